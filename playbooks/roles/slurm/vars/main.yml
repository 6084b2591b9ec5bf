---
# The selected nodes share the work on the other nodes, because a loop is sequential.
slurm_unselected: >-
  {{ (groups[slurm_group] | default([]) | difference(ansible_play_hosts_all + gridtui_unreachable | default([])) | sort)
     [ansible_play_hosts.index(inventory_hostname)::ansible_play_hosts | length] }}
slurm_targets: "{{ slurm_plan.targets[inventory_hostname] }}"
slurm_files: "{{ slurm_plan.cluster | gridtui_slurm_files(item) }}"
slurm_request:
  leave: "{{ slurm_state == 'absent' }}"
  slots: "{{ gridtui_slots | default('') }}"
  address: "{{ slurm_address }}"
  memory_percent: "{{ slurm_memory_percent }}"
  cgroups: "{{ slurm_cgroups | bool }}"
  common:
    group: "{{ slurm_group }}"
    controllers: "{{ slurm_controllers }}"
    state_directory: "{{ slurm_state_directory }}"
    users: "{{ slurm_users }}"
    limits: "{{ slurm_limits }}"
    accounting: "{{ slurm_accounting | bool }}"
    settings: "{{ slurm_settings }}"
    force: "{{ slurm_force | bool }}"
