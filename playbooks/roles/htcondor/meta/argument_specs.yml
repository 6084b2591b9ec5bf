---
argument_specs:
  main:
    short_description: An HTCondor pool with token security, partitionable slots and a policy for idle workstations.
    options:
      htcondor_state:
        description: Use absent to restore the original state.
        choices: [present, absent]
      htcondor_group:
        description: The members. Selected nodes outside this group leave the pool.
        type: str
      htcondor_head:
        description: The member that holds the queue. By default the current head, else the first member that responds.
        type: str
      htcondor_address:
        description: Per node, the IP address at which other members reach it on TCP port 9618. By default that of `ansible_host`.
        type: str
      htcondor_memory_percent:
        description: Memory that jobs can reserve, in per cent.
        type: int
      htcondor_settings:
        description: Additional HTCondor configuration, which overrides that of the role.
        type: dict
      htcondor_force:
        description: Move the head, take over another pool's node, or restart or remove a node that has jobs.
        type: bool
