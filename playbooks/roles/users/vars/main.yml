---
users_people: "{{ gridtui_users | default([], true) | gridtui_parse_people if users_state == 'present' else [] }}"
# What decides which keys ssh offers.
users_ssh_options: >-
  {{ query('ansible.builtin.config', 'ssh_args', 'ssh_common_args', 'ssh_extra_args', plugin_type='connection', plugin_name='ssh') | select | join(' ') }}
  {{ query('ansible.builtin.config', 'private_key_file', plugin_type='connection', plugin_name='ssh')
     | select | map('quote') | map('regex_replace', '^', '-i ') | join }}
  {{ query('ansible.builtin.config', 'remote_user', plugin_type='connection', plugin_name='ssh')
     | select | map('quote') | map('regex_replace', '^', '-l ') | join }}
users_survey_script: |
  {{ lookup('ansible.builtin.file', 'records.sh') }}
  {{ lookup('ansible.builtin.file', 'directories.sh') }}
  {{ lookup('ansible.builtin.file', 'history.sh') }}
  {{ lookup('ansible.builtin.file', 'main.sh') }}
  {{ lookup('ansible.builtin.file', 'survey.sh') }}
