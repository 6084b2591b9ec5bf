---
- name: Stop at a kernel that lacks the module for the GPU
  ansible.builtin.assert:
    that: reboot_force | bool or reboot_before.no_gpu | length == 0
    fail_msg: >-
      {{ inventory_hostname }} would boot without its GPU, because the kernel {{ reboot_before.no_gpu }} lacks the module;
      fix: gridtui updates --apply --reboot, or set reboot_force=true
    quiet: true

- name: Reboot
  ansible.builtin.reboot:
    msg: "gridtui: {{ reboot_before.why or 'reboot requested by an administrator' }}"
    reboot_timeout: "{{ reboot_seconds }}"
    connect_timeout: 10
    boot_time_command: "sh -c {{ (lookup('ansible.builtin.file', 'reboot.sh')) | quote }} reboot mark"

- name: Wait until the node is healthy
  ansible.builtin.command:
    argv: [sh, -c, "{{ lookup('ansible.builtin.file', 'reboot.sh') }}", reboot, well, "{{ reboot_before.failed }}"]
  register: reboot_health
  until: reboot_health.rc == 0
  retries: "{{ (reboot_settle_seconds | int / 3) | int }}"
  delay: 3
  changed_when: false
  failed_when: false
  when: not ansible_check_mode

- name: Stop at an unhealthy node
  ansible.builtin.assert:
    that: reboot_health.rc == 0
    fail_msg: "{{ inventory_hostname }} booted, but is unhealthy: {{ reboot_health.stdout | default('', true) }}. No further node is rebooted"
    quiet: true
  when: not ansible_check_mode
