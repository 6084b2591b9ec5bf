---
# Documented in meta/argument_specs.yml.
visibility_state: "{{ gridtui_undo | default(false) | bool | ternary('absent', 'present') }}"
