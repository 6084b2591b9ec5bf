"""Private: operations on nodes that are no commands: files, logs, port forwards, the list of GPUs, and the audit log of all changes."""
