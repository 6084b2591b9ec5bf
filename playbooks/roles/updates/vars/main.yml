---
# Internal variables: do not set them in an inventory.
updates_apt: "{{ updates_inspection.stdout == 'apt' }}"
updates_timer: "{{ {'apt': 'apt-daily-upgrade.timer', 'dnf5': 'dnf5-automatic.timer'}[updates_inspection.stdout] | default('dnf-automatic.timer') }}"
# apt refreshes its package lists with a separate timer.
updates_timers: "{{ (updates_apt | bool) | ternary(['apt-daily.timer'], []) + [updates_timer] }}"
updates_packages: >-
  {{ (updates_apt | bool) | ternary(['unattended-upgrades', 'needrestart?'], ['dnf-automatic|dnf5-plugin-automatic', 'dnf-utils|yum-utils?']) }}
updates_window_link: /etc/systemd/system/timers.target.wants/gridtui-reboot.timer
# The window and the playbook reboot decide by the same scripts.
updates_window_script: "{{ role_path | dirname }}/reboot/files/reboot.sh"
updates_next_boot_script: "{{ role_path | dirname }}/reboot/files/next_boot.sh"
updates_gpus_script: "{{ role_path | dirname }}/reboot/files/gpus.sh"
updates_uses_script: "{{ role_path | dirname }}/reboot/files/uses.sh"
# apt runs this script, which writes the hold while a new kernel lacks its NVIDIA module.
updates_hold_script: /var/lib/gridtui/hold-kernels
updates_hold: /etc/apt/apt.conf.d/61gridtui-kernel
updates_files: "{{ (updates_apt_files if updates_apt | bool else updates_dnf_files) + updates_timer_files }}"
updates_apt_files:
  - path: "{{ updates_hold_script }}"
    content: |
      {{ lookup('ansible.builtin.file', 'kernels.sh') }}
      {{ lookup('ansible.builtin.file', 'hold.sh') }}
  - {path: /etc/apt/apt.conf.d/60gridtui, content: "{{ lookup('ansible.builtin.template', 'apt.conf') }}"}
  - {path: /etc/needrestart}
  - {path: /etc/needrestart/conf.d}
  - {path: /etc/needrestart/conf.d/gridtui.conf, content: "{{ lookup('ansible.builtin.template', 'needrestart.conf') }}"}
# Not Ubuntu's linux-modules-nvidia-*: a new kernel needs them, and waits with them if they need a new driver (files/kernels.sh).
updates_apt_drivers: [nvidia-, libnvidia-, ".*-nvidia[0-9]$", xserver-xorg-video-nvidia, firmware-nvidia, cuda-drivers, libcuda1, libnvcuvid1, amdgpu]
updates_dnf_drivers: ["*nvidia*", "cuda-driver*", "amdgpu*"]
# A prebuilt NVIDIA module fits only some kernels, and rpm cannot tell which. With one, these count as drivers too.
updates_dnf_kernels: [kernel, kernel-core, "kernel-modules*", "kernel-64k*", "kernel-rt*", "kernel-uek*"]
updates_dnf_has_module_packages: "{{ '== prebuilt modules' in updates_dnf_read.stdout_lines }}"
updates_dnf_texts: "{{ updates_dnf_read.stdout.split('== dnf.conf') }}"
updates_dnf_commands:
  upgrade_type: "{{ (updates_which == 'all') | ternary('default', 'security') }}"
  download_updates: "yes"
  apply_updates: "yes"
  reboot: never # reboots have a window of their own
updates_dnf_gpu_packages: "{{ updates_dnf_drivers + (updates_dnf_kernels if updates_dnf_has_module_packages | bool else []) }}"
updates_dnf_excludes: "{{ updates_left_out + ([] if updates_gpu_drivers | bool else updates_dnf_gpu_packages) }}"
updates_dnf_files:
  - path: /etc/dnf/automatic.conf
    content: >-
      {{ updates_dnf_texts[0] | gridtui_merge_automatic(updates_dnf_commands, updates_dnf_excludes, updates_dnf_texts[1])
         if updates_dnf_read.stdout is defined else '' }}
updates_timer_files:
  - path: /etc/systemd/system/{{ updates_timer }}.d
  - path: /etc/systemd/system/{{ updates_timer }}.d/gridtui.conf
    content: "{{ lookup('ansible.builtin.template', 'when.conf') }}"
  - path: /var/lib/gridtui/reboot-window
    content: |
      {{ lookup('ansible.builtin.file', updates_gpus_script) }}
      {{ lookup('ansible.builtin.file', updates_uses_script) }}
      {{ lookup('ansible.builtin.file', updates_next_boot_script) }}
      {{ lookup('ansible.builtin.file', updates_window_script) }}
    absent: "{{ not updates_reboot_at }}"
  - path: /etc/systemd/system/gridtui-reboot.service
    content: "{{ lookup('ansible.builtin.template', 'gridtui-reboot.service') }}"
    absent: "{{ not updates_reboot_at }}"
  - path: /etc/systemd/system/gridtui-reboot.timer
    content: "{{ lookup('ansible.builtin.template', 'gridtui-reboot.timer') }}"
    absent: "{{ not updates_reboot_at }}"
