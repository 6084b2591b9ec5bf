"""Private: operations on nodes that are no commands: files, logs, port forwards, updates, disk usage, accounts, and the audit log of all changes."""
