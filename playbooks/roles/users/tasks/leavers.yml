---
# Sets users_states. The role ssh needs the leavers too.
- name: Find the leavers of all nodes
  ansible.builtin.set_fact:
    users_states: >-
      {{ groups['all'] | map('extract', hostvars) | selectattr('gridtui_users', 'defined') | map(attribute='gridtui_users')
         | gridtui_find_states if users_state == 'present' else {'leavers': [], 'active': [], 'leavers_keys': {} } }}
  run_once: true # noqa: run-once[task]
