---
- name: Stop HTCondor and delete its keys
  ansible.builtin.command:
    argv: "{{ htcondor_command + ['remove', htcondor_forced, htcondor_state] }}"
    expand_argument_vars: false
  register: htcondor_removed
  changed_when: htcondor_removed.stdout | length > 0
  check_mode: false

- name: Restore the original state
  ansible.builtin.import_role:
    name: record
    tasks_from: undo
  vars:
    record_for: htcondor
