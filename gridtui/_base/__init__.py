"""Private helpers that several packages share. Importing this package loads nothing."""
