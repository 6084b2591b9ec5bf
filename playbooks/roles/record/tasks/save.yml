---
- name: Save the edits on other nodes of {{ record_for }}
  ansible.builtin.command:
    argv: [sh, -c, "{{ record_script }}", record, save, "{{ record_for }}", "{{ ansible_check_mode | ternary('1', '0') }}"]
    expand_argument_vars: false
  delegate_to: "{{ item }}"
  loop: "{{ record_nodes }}"
  register: record_saved
  changed_when: record_saved.stdout | length > 0
  check_mode: false

- name: Report the backups of {{ record_for }}
  ansible.builtin.debug:
    msg: "{% for saved in record_saved.results | select('changed') %}{{ saved.item }}: {{ saved.stdout }}\n{% endfor %}"
  when: record_saved.results | select('changed') | length > 0
