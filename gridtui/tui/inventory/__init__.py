"""Follow the inventory's files (`controls`), and change nodes through a form and a diff (`dialogs`)."""
