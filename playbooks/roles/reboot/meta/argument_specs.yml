---
argument_specs:
  main:
    short_description: Reboots a node if needed, and waits until it is healthy.
    options:
      reboot_force:
        description: Reboot even if the system does not require it.
        type: bool
      reboot_batch:
        description: Nodes per batch, as a number, a percentage such as `10%`, or a list of them. The default is 1.
        type: raw
      reboot_seconds:
        description: Time limit until the node accepts logins again.
        type: int
      reboot_settle_seconds:
        description: >-
          Additional time limit until systemd has finished booting without newly failed units.
          After that, missing data file systems get a quarter of this time.
        type: int
