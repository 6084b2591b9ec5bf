---
# The node may be halfway through an earlier run's change, which its rollback will take back. A plan for that state would be wrong.
- name: Check that no earlier change is pending
  ansible.builtin.command:
    argv: [sh, -c, "{{ guard_script }}", guard, idle, "{{ gridtui_run | default(guard_id | default('none')) }}", "{{ guard_name }}"]
    expand_argument_vars: false
  changed_when: false
  when: not ansible_check_mode
