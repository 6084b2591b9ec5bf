---
- name: Stop at a kernel that lacks the module for the GPU
  ansible.builtin.assert:
    that: reboot_force | bool or reboot_before.no_gpu | length == 0
    fail_msg: >-
      {{ inventory_hostname }} would boot without its GPU, because the kernel {{ reboot_before.no_gpu }} lacks the module;
      fix: gridtui updates --apply --reboot, or set reboot_force=true
    quiet: true

- name: List the data file systems
  ansible.builtin.command:
    argv: [sh, -c, "{{ lookup('ansible.builtin.file', 'data_mounts.sh') }}"]
  register: reboot_mounts_before
  changed_when: false
  check_mode: false

- name: Reboot
  ansible.builtin.reboot:
    msg: "gridtui: {{ reboot_before.why or 'reboot requested by an administrator' }}"
    reboot_timeout: "{{ reboot_seconds }}"
    connect_timeout: 10
    boot_time_command: "sh -c {{ (lookup('ansible.builtin.file', 'reboot.sh')) | quote }} reboot mark"

# The retries alone would take several times as long on a slow node. Only one that is still booting gets them all.
- name: Limit the wait for failed units
  ansible.builtin.set_fact:
    reboot_deadline: "{{ now().timestamp() + reboot_settle_seconds | int }}"

- name: Wait until the node is healthy
  ansible.builtin.command:
    argv: [sh, -c, "{{ lookup('ansible.builtin.file', 'reboot.sh') }}", reboot, well, "{{ reboot_before.failed }}"]
  register: reboot_health
  until: reboot_health.rc == 0 or (reboot_health.rc != reboot_still_booting and now().timestamp() > reboot_deadline | float)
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

# systemd has finished booting, and so has tried all its mounts. Only a daemon or a cron job can still bring one.
- name: Limit the wait for the data file systems
  ansible.builtin.set_fact:
    reboot_deadline: "{{ now().timestamp() + reboot_settle_seconds | int / 4 }}"

- name: Wait for the data file systems
  ansible.builtin.command:
    argv: [sh, -c, "{{ lookup('ansible.builtin.file', 'data_mounts.sh') }}"]
  register: reboot_mounts_after
  until: reboot_lost_mounts | length == 0 or now().timestamp() > reboot_deadline | float
  retries: "{{ (reboot_settle_seconds | int / 3) | int }}"
  delay: 3
  changed_when: false
  failed_when: false
  when: not ansible_check_mode and reboot_data_mounts | length > 0

- name: Stop at a node that has lost a file system
  ansible.builtin.assert:
    that: reboot_lost_mounts | length == 0
    fail_msg: >-
      {{ inventory_hostname }} booted, but no longer has
      {{ reboot_lost_mounts[:5] | join(', ') | replace(reboot_escaped_space, ' ') }}{{ ' and more' if reboot_lost_mounts[5:] else '' }}.
      No further node is rebooted; fix: mount it, or accept that with `gridtui ack {{ inventory_hostname }}`
    quiet: true
  when: not ansible_check_mode and reboot_data_mounts | length > 0
