---
- name: Inspect the node
  ansible.builtin.command:
    argv: [sh, -c, "{{ reboot_script }}", reboot, look]
  vars:
    reboot_script: |
      {{ lookup('ansible.builtin.file', 'next_boot.sh') }}
      {{ lookup('ansible.builtin.file', 'reboot.sh') }}
  register: reboot_inspection
  changed_when: false
  check_mode: false

- name: Reboot and check the node
  ansible.builtin.include_tasks: reboot.yml
  when: reboot_force | bool or reboot_before.why | length > 0
  vars:
    reboot_before: "{{ dict(reboot_inspection.stdout_lines | map('split', '=', 1)) }}"
