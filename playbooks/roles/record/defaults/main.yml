---
# Documented in meta/argument_specs.yml.
record_packages: []
record_files: []
record_units: []
record_users: []
record_groups: []
record_members_of: ""
record_looks: []
record_sources: []
record_hosts: []
record_always: false
record_write: []
record_cache_seconds: 86400
record_lock_seconds: 120
record_remove_packages: "{{ gridtui_remove_packages | default(true) }}"
