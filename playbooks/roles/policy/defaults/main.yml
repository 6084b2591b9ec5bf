---
# Documented in meta/argument_specs.yml.
policy_state: "{{ gridtui_undo | default(false) | bool | ternary('absent', 'present') }}"
