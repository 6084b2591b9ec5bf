---
- name: Apply or undo the role
  ansible.builtin.include_tasks: "{{ visibility_state }}.yml"
