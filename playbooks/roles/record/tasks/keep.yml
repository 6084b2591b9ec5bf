---
- name: Record the original state and install packages for {{ record_for }}
  ansible.builtin.command:
    argv: >-
      {{ ['sh', '-c', record_script, 'record', 'keep', record_for,
          ansible_check_mode | ternary('1', '0'), record_cache_seconds | string, record_lock_seconds | string]
         + ['--package'] + record_packages + ['--file'] + record_files + ['--unit'] + record_units
         + ['--user'] + record_users + ['--group'] + record_groups + ['--look'] + record_looks
         + ['--source'] + record_sources + ['--host'] + record_hosts + record_always | bool | ternary(['--always', 'yes'], []) }}
    expand_argument_vars: false
  register: record_kept
  changed_when: record_kept.stdout | length > 0
  check_mode: false

- name: Report the backup of {{ record_for }}
  ansible.builtin.debug:
    msg: "{{ record_kept.stdout_lines | select('match', 'note: ') | join('\n') }}"
  when: "'note: ' in record_kept.stdout"
