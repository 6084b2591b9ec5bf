---
argument_specs:
  main:
    short_description: A read-only script that the login may run as root, and smartctl on nodes with physical disks.
    options:
      visibility_state:
        description: Use absent to remove the script and the sudo rules of all logins.
        choices: [present, absent]
