---
# Documented in meta/argument_specs.yml.
slurm_state: "{{ gridtui_undo | default(false) | bool | ternary('absent', 'present') }}"
slurm_group: all
slurm_controllers: []
slurm_state_directory: ""
slurm_users: []
slurm_limits: {}
slurm_accounting: "{{ slurm_users | length > 0 or slurm_limits | length > 0 }}"
slurm_settings: {}
slurm_force: false
slurm_address: ""
slurm_memory_percent: 90
slurm_cgroups: true
