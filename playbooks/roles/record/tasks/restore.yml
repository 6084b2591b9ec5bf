---
- name: Restore the files before {{ record_for }}
  ansible.builtin.command:
    argv: [sh, -c, "{{ record_script }}", record, restore, "{{ record_for }}", "0"]
    expand_argument_vars: false
  register: record_restored
  changed_when: record_restored.stdout | length > 0
  when: not ansible_check_mode

- name: Report the backup of {{ record_for }}
  ansible.builtin.debug:
    msg: "{{ record_restored.stdout_lines | select('match', 'note: ') | join('\n') }}"
  when: "'note: ' in record_restored.stdout | default('')"
