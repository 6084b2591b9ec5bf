---
- name: Stop Slurm and save its data
  gridtui_slurm_node:
    step: remove
    node: "{{ inventory_hostname }}"
  register: slurm_removed

- name: Report saved data
  ansible.builtin.debug:
    msg: "{{ slurm_removed.actions | select('match', 'save') | join('\n') }}"
  when: slurm_removed.actions | select('match', 'save') | list | length > 0

- name: Restore the original state
  ansible.builtin.import_role:
    name: record
    tasks_from: undo
  vars:
    record_for: slurm
