---
argument_specs:
  main:
    short_description: Automatic security updates and an optional reboot window.
    options:
      updates_state:
        description: Use absent to restore the original state.
        choices: [present, absent]
      updates_which:
        description: Add the security updates, or all updates of the distribution's release, to the origins that the node allows.
        choices: [security, all]
      updates_left_out:
        description: Packages to exclude besides the node's own list, as regular expressions for apt or wildcards for dnf.
        type: list
        elements: str
      updates_gpu_drivers:
        description: Also update the drivers of NVIDIA and AMD. A new driver breaks CUDA until the next reboot.
        type: bool
      updates_at:
        description: When updates are installed (systemd.time(7)).
        type: str
      updates_spread:
        description: Maximum random delay on each node.
        type: str
      updates_restart_services:
        description: With apt, let needrestart restart services that use an updated library. Otherwise it only lists them.
        type: bool
      updates_never_restart:
        description: Prefixes of unit names that needrestart never restarts, besides those of jobs, people, containers and guests.
        type: list
        elements: str
      updates_reboot_at:
        description: >-
          Start of the window for nodes that need a reboot (systemd.time(7), e.g. `Sun *-*-* 04:00:00`).
          If empty, no node reboots automatically; use the playbook reboot.
        type: str
      updates_reboot_spread:
        description: The length of that window; each node picks a random time in it.
        type: str
      updates_reboot_notice_minutes:
        description: Minutes between the announcement on the node's terminals and the reboot; `shutdown -c` cancels it.
        type: int
      updates_reboot_with_users:
        description: Reboot even while people or jobs use the node.
        type: bool
