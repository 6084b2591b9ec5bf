---
argument_specs:
  main:
    short_description: The grid user, a narrow sudo rule, time, limits and packages.
    options:
      base_state:
        description: Use absent to restore the original state.
        choices: [present, absent]
      base_user:
        description: >-
          The user that runs jobs (`gridtui_grid_user` for all roles). Created without a usable
          password if missing; an existing user is not changed.
        type: str
      base_shell:
        description: The login shell of a newly created user.
        type: path
      base_authorized_keys:
        description: >-
          Public keys that may log in as the user. An empty list removes all
          that this role added. If unset, no keys change.
        type: list
        elements: str
      base_packages:
        description: >-
          Packages that gridtui needs. `a|b` means the first that is installed or available;
          `a?` is optional.
        type: list
        elements: str
      base_extra_packages:
        description: Additional packages, by the distribution's names. An undo keeps them.
        type: list
        elements: str
      base_time_packages:
        description: Time services; an installed one is preferred. If empty, time synchronisation is not managed.
        type: list
        elements: str
      base_sudo_commands:
        description: >-
          Commands, by absolute path and with their arguments, that the user may run as root without a
          password. A command listed without arguments accepts any.
        type: list
        elements: str
      base_sudo_all:
        description: Give the user full sudo rights. Every job can then become root.
        type: bool
      base_limits:
        description: >-
          Soft and hard limits of the user's sessions, named as in limits.conf(5). A value above
          the node's maximum is lowered to that maximum.
        type: dict
      base_replace_keys:
        description: Remove the keys of earlier runs that are not in base_authorized_keys.
        type: bool
      base_sysctls:
        description: Kernel settings, applied now and at boot. `*` stands for all network interfaces.
        type: dict
