---
- name: Refuse while an earlier change is pending
  ansible.builtin.include_role:
    name: guard
    tasks_from: idle
  vars:
    guard_name: mesh

- name: Apply or undo the role
  ansible.builtin.include_tasks: "{{ mesh_state }}.yml"
