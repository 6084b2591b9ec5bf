---
record_script: "{{ lookup('ansible.builtin.file', 'adopted.sh', rstrip=false) }}{{ lookup('ansible.builtin.file', 'record.sh') }}"
