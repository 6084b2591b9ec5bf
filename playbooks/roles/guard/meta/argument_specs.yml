---
argument_specs:
  arm:
    short_description: Back up the current state and start the rollback timer
    options:
      guard_name:
        description: The playbook's name in `guard status`.
        type: str
        required: true
      guard_paths:
        description: Files, links and directories that a rollback restores, or removes if they do not exist yet.
        type: list
        elements: str
        default: []
      guard_saves:
        description: Named commands that run now. Rollback commands find their output in $SAVED/NAME.
        type: dict
        default: {}
      guard_before:
        description: Commands that a rollback runs before it restores the paths.
        type: list
        elements: str
        default: []
      guard_after:
        description: Commands that a rollback runs after it restores the paths.
        type: list
        elements: str
        default: []
      guard_checks:
        description: Commands that must succeed in the confirming login. The last line of one that fails is reported.
        type: list
        elements: str
        default: []
      guard_watches:
        description: Commands, by a plural noun for what they print. A rollback refuses if their output has changed since the confirmation.
        type: dict
        default: {}
      guard_window:
        description: Seconds until the node rolls back the change.
        type: int
        default: 60
  idle:
    short_description: Fail while an earlier change of the playbook is neither confirmed nor rolled back
    options:
      guard_name:
        description: The playbook's name in `guard status`.
        type: str
        required: true
  confirm:
    short_description: Confirm over a new login
    options:
      guard_name:
        description: The playbook, for messages.
        type: str
        required: true
  rollback:
    short_description: Roll back now and fail
    options:
      guard_name:
        description: The playbook, for messages.
        type: str
        required: true
