---
# Slurm: a cluster with a controller and a backup controller
#
# Every node runs and submits jobs. slurm_users adds users, accounting, fair share and limits.
# Run it again to add or remove nodes. Members outside the selection receive the new configuration too.
#
# gridtui: can be undone
- name: Set up a Slurm cluster
  hosts: "{{ gridtui_hosts | default('all') }}"
  become: true
  gather_facts: false
  roles:
    - slurm
