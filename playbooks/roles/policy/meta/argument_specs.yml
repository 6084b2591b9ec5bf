---
argument_specs:
  main:
    short_description: A service that enforces /etc/gridtui/policy with systemd. The file itself stays the owner's, and is never changed.
    options:
      policy_state:
        description: Use absent to lift the limits and remove the service.
        choices: [present, absent]
