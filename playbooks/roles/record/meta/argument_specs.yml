---
argument_specs:
  keep:
    short_description: Records the state that a role is about to change, and installs packages.
    options:
      record_for:
        description: The role's name.
        type: str
        required: true
      record_packages:
        description: Packages to install. `a|b` means the first that is installed or available; `a?` is optional.
        type: list
        elements: str
      record_files:
        description: Absolute paths that the role creates or replaces. List a directory before its files.
        type: list
        elements: str
      record_units:
        description: systemd units that the role enables, starts, stops or disables.
        type: list
        elements: str
      record_users:
        description: Users that the role creates if they are missing.
        type: list
        elements: str
      record_groups:
        description: Groups that the role creates if they are missing.
        type: list
        elements: str
      record_sources:
        description: Files on the controller that the result depends on, as absolute paths.
        type: list
        elements: str
        default: []
      record_hosts:
        description: Host names that the controller resolves for this role.
        type: list
        elements: str
        default: []
      record_always:
        description: With these variables the role has work at every run, so gridtui never skips it.
        type: bool
        default: false
      record_looks:
        description: >-
          One-line shell commands that print state outside the recorded files, units, users and packages,
          e.g. `sshd -T`. They must be read-only, and their output must be stable while nothing changes.
        type: list
        elements: str
      record_cache_seconds:
        description: Maximum age of the node's package lists.
        type: int
      record_lock_seconds:
        description: How long to wait while another program holds the package manager.
        type: int
  save:
    short_description: Saves people's edits on other nodes, whose files this node is about to overwrite.
    options:
      record_for:
        description: The role's name.
        type: str
        required: true
      record_nodes:
        description: Their names in the inventory.
        type: list
        elements: str
        required: true
  write:
    short_description: Writes several files and directories in one task.
    options:
      record_for:
        description: The role's name.
        type: str
        required: true
      record_write:
        description: >-
          Entries, written in order, with `path`, `content` (without it the path is a directory), `mode`, `owner`, `group`, and `validate`, a command
          that has to accept the file (`%s`) before any is replaced. `absent: true` removes a file. Content is logged: use no_log for secrets.
        type: list
        elements: dict
        required: true
  restore:
    short_description: Does the first step of `undo`. It restores the files, and keeps the record.
    options:
      record_for:
        description: The role's name.
        type: str
        required: true
  undo:
    short_description: Restores the state before a role, and removes the packages that the role installed.
    options:
      record_for:
        description: The role's name.
        type: str
        required: true
      record_remove_packages:
        description: Remove the packages too (`gridtui_remove_packages` for all roles).
        type: bool
      record_members_of:
        description: The group to which the role has added the users in its record's file `members`.
        type: str
      record_lock_seconds:
        description: How long to wait while another program holds the package manager.
        type: int
