---
# Documented in meta/argument_specs.yml and playbooks/README.md.
guard_name: change
guard_paths: []
guard_saves: {}
guard_before: []
guard_after: []
guard_checks: []
guard_watches: {}
guard_window: "{{ gridtui_window | default(60) }}"
