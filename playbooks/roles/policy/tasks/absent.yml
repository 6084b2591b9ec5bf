---
# First, because the service needs its program to lift the limits.
- name: Stop and disable the service
  ansible.builtin.shell: "[ ! -e /etc/systemd/system/gridtui-policy.service ] || systemctl disable --now gridtui-policy.service"
  changed_when: false
  when: not ansible_check_mode

- name: Restore the original state
  ansible.builtin.import_role:
    name: record
    tasks_from: undo
  vars:
    record_for: policy
