---
# The script is one argument of a command, which the node logs. So it is sent without comment lines and indentation.
record_script: >-
  {{ (lookup('ansible.builtin.file', 'adopted.sh', rstrip=false) ~ lookup('ansible.builtin.file', 'record.sh'))
     | regex_replace('(?m)^ *(#.*)?', '') }}
