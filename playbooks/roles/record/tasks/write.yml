---
- name: Write the files of {{ record_for }}
  gridtui_files:
    files: "{{ record_write }}"
    checksums: /var/lib/gridtui/record/{{ record_for }}/checksums
  register: record_wrote
