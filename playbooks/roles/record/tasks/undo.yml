---
- name: Restore the state before {{ record_for }}
  ansible.builtin.command:
    argv:
      - sh
      - -c
      - "{{ record_script }}"
      - record
      - undo
      - "{{ record_for }}"
      - "{{ ansible_check_mode | ternary('1', '0') }}"
      - "{{ record_remove_packages | bool | ternary('1', '0') }}"
      - "{{ record_lock_seconds }}"
      - "{{ record_members_of }}"
    expand_argument_vars: false
  register: record_undone
  changed_when: record_undone.stdout | length > 0
  check_mode: false

- name: Report remaining files of {{ record_for }}
  ansible.builtin.debug:
    msg: "{{ record_undone.stdout_lines | select('match', 'note: ') | join('\n') }}"
  when: "'note: ' in record_undone.stdout"
