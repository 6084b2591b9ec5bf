---
# Documented in meta/argument_specs.yml.
users_state: "{{ gridtui_undo | default(false) | bool | ternary('absent', 'present') }}"
