---
# Documented in meta/argument_specs.yml.
htcondor_state: "{{ gridtui_undo | default(false) | bool | ternary('absent', 'present') }}"
htcondor_group: all
htcondor_head: ""
htcondor_address: ""
htcondor_memory_percent: 90
htcondor_settings: {}
htcondor_force: false
