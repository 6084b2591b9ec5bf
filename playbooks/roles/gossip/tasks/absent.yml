---
- name: Leave the cluster
  ansible.builtin.command:
    argv: "{{ gossip_command + ['leave'] }}"
    expand_argument_vars: false
  register: gossip_left
  changed_when: gossip_left.stdout | length > 0
  when: not ansible_check_mode

- name: Restore the original state
  ansible.builtin.import_role:
    name: record
    tasks_from: undo
  vars:
    record_for: gossip
