---
# First, while the record says who has installed the package.
- name: Turn off the automatic updates of a package that may stay
  ansible.builtin.command:
    argv: [sh, -c, "{{ lookup('ansible.builtin.file', 'updates.sh') }}", updates, leave, "{{ ansible_check_mode | ternary('1', '0') }}"]
  register: updates_left
  changed_when: updates_left.stdout | length > 0
  check_mode: false

- name: Restore the original state
  ansible.builtin.import_role:
    name: record
    tasks_from: undo
  vars:
    record_for: updates
