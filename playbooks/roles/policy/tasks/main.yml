---
- name: Apply or undo the role
  ansible.builtin.include_tasks: "{{ policy_state }}.yml"
