---
- name: Check the settings
  ansible.builtin.assert:
    that: updates_never_restart | reject('match', '[A-Za-z0-9@:._-]+$') | length == 0
    fail_msg: "invalid updates_never_restart `{{ updates_never_restart | join(', ') }}`; use prefixes of unit names, e.g. postgresql"
    quiet: true

- name: Find the package manager
  ansible.builtin.command:
    argv: [sh, -c, "{{ lookup('ansible.builtin.file', 'updates.sh') }}", updates, look]
  register: updates_inspection
  changed_when: false
  check_mode: false

# Proxmox supports only full upgrades, which unattended-upgrades cannot do. So its repositories are not among our origins.
- name: Say what a Proxmox node gets
  ansible.builtin.debug:
    msg: Automatic updates install only Debian's packages here. For Proxmox's own and its kernel, run `gridtui updates --apply`.
  when: updates_inspection.stdout == 'proxmox'

- name: Look for settings of apt that win over ours
  ansible.builtin.command:
    argv: [sh, -c, "{{ lookup('ansible.builtin.file', 'overrides.sh') }}", overrides, "{{ lookup('ansible.builtin.template', 'apt.conf') }}"]
    expand_argument_vars: false
  register: updates_overrides
  changed_when: false
  check_mode: false
  when: updates_apt | bool

- name: Report the overridden settings
  ansible.builtin.debug:
    msg: "{{ updates_overrides.stdout }}"
  when: updates_overrides.stdout | default('') | length > 0

- name: Record the original state and install packages
  ansible.builtin.import_role:
    name: record
    tasks_from: keep
  vars:
    record_for: updates
    record_packages: "{{ updates_packages }}"
    record_files: >-
      {{ updates_files | map(attribute='path') + [updates_window_link] + ([updates_hold, updates_spare_hold] if updates_apt | bool else []) }}
    record_units: "{{ updates_timers }}"
    record_looks:
      - systemctl show -p ActiveState gridtui-reboot.timer
      - systemctl is-enabled apt-daily.service apt-daily-upgrade.service
      - apt-config dump APT::Periodic Unattended-Upgrade
      - grep -s ^exclude /etc/dnf/dnf.conf || true
    record_sources: ["{{ updates_window_script }}", "{{ updates_uses_script }}", "{{ updates_gpus_script }}"]

# After the installation, which creates the file.
- name: Read the settings of dnf
  ansible.builtin.command:
    argv: [sh, -c, "{{ lookup('ansible.builtin.file', 'kernels.sh') }}\n{{ lookup('ansible.builtin.file', 'updates.sh') }}", updates, dnf]
  register: updates_dnf_read
  changed_when: false
  check_mode: false
  when: not updates_apt | bool

- name: Write the files
  ansible.builtin.import_role:
    name: record
    tasks_from: write
  vars:
    record_for: updates
    record_write: "{{ updates_files + ([] if updates_reboot_at else [{'path': updates_window_link, 'absent': true}]) }}"

# The package lists may already offer such a kernel.
- name: Hold a kernel that lacks its NVIDIA module
  ansible.builtin.command:
    argv: [sh, "{{ updates_hold_script }}"]
  register: updates_held
  changed_when: updates_held.stdout | length > 0
  when: updates_apt | bool and not ansible_check_mode

- name: Start the timers
  ansible.builtin.command:
    argv: >-
      {{ ['sh', '-c', lookup('ansible.builtin.file', 'updates.sh'), 'updates', 'apply', ansible_check_mode | ternary('1', '0'),
          (record_wrote is changed) | ternary('1', '0')] + updates_timers + (['gridtui-reboot.timer'] if updates_reboot_at else []) }}
  register: updates_applied
  changed_when: updates_applied.stdout | length > 0
  check_mode: false
