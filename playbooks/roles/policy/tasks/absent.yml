---
# First, because the service needs its program to lift the limits.
- name: Stop the service
  ansible.builtin.shell: "! systemctl is-active --quiet gridtui-policy.service || systemctl stop gridtui-policy.service"
  changed_when: false
  when: not ansible_check_mode

- name: Restore the original state
  ansible.builtin.import_role:
    name: record
    tasks_from: undo
  vars:
    record_for: policy
