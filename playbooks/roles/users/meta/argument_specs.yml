---
argument_specs:
  main:
    short_description: The accounts, keys, groups and sudo of the people in gridtui_users.
    options:
      users_state:
        description: Use absent to restore what the role has changed. It removes the accounts that it created, but not their homes.
        choices: [present, absent]
