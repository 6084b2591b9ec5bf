---
argument_specs:
  main:
    short_description: Sets up a Slurm cluster with a backup controller.
    options:
      slurm_state:
        description: Per node. `absent` removes the node from the cluster, and Slurm from the node.
        type: str
        choices: [present, absent]
      slurm_group:
        description: The inventory group of the members. A node with `gridtui_slots` below 1 only submits jobs.
        type: str
      slurm_controllers:
        description: The controller and, optionally, its backup. By default the current ones, else the first two members.
        type: list
        elements: str
      slurm_state_directory:
        description: A directory that both controllers mount. Without one, the backup copies the state every second. Cannot be changed later.
        type: str
      slurm_users:
        description: Names, or entries with `name`, `uid`, `share` (default 1) and `limits`. Missing users are created without a password.
        type: list
        elements: raw
      slurm_limits:
        description: Default limits of each user, out of `jobs` (running), `submitted`, `cpus`, `gpus`, `memory_mb` and `minutes` (per job).
        type: dict
      slurm_accounting:
        description: Run slurmdbd and MariaDB. With users or limits, only those users, root, your login and the grid user can submit.
        type: bool
      slurm_settings:
        description: Additional or replaced keywords of slurm.conf(5).
        type: dict
      slurm_force:
        description: Remove nodes that have jobs, replace an unreachable controller, or create a cluster while most nodes are unreachable.
        type: bool
      slurm_address:
        description: Per node, the IP address for other members. By default `ansible_host` if the node has that address, else that of its default route.
        type: str
      slurm_memory_percent:
        description: Per node, the part of the memory that jobs can reserve.
        type: int
      slurm_cgroups:
        description: Per node, enforce limits with cgroups if they are writable. Otherwise Slurm polls memory use.
        type: bool
