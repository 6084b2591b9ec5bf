---
# Internal variables: do not set them in an inventory.
updates_apt: "{{ updates_inspection.stdout in ['apt', 'proxmox'] }}"
updates_timer: "{{ 'apt-daily-upgrade' if updates_apt | bool else updates_inspection.stdout ~ '-automatic' }}.timer"
# apt refreshes its package lists with a separate timer.
updates_timers: "{{ (updates_apt | bool) | ternary(['apt-daily.timer'], []) + [updates_timer] }}"
updates_packages: >-
  {{ (updates_apt | bool) | ternary(['unattended-upgrades', 'needrestart?'], ['dnf-automatic|dnf5-plugin-automatic', 'dnf-utils|yum-utils?']) }}
updates_window_link: /etc/systemd/system/timers.target.wants/gridtui-reboot.timer
# The window and the playbook reboot decide by the same scripts.
updates_window_script: "{{ role_path | dirname }}/reboot/files/reboot.sh"
updates_next_boot_script: "{{ role_path | dirname }}/reboot/files/next_boot.sh"
updates_gpus_script: "{{ role_path | dirname }}/reboot/files/gpus.sh"
updates_judge_script: "{{ role_path | dirname }}/reboot/files/judge.sh"
updates_uses_script: "{{ role_path | dirname }}/reboot/files/uses.sh"
# apt runs this script, which writes the hold while a new kernel lacks its NVIDIA module.
updates_hold_script: /var/lib/gridtui/hold-kernels
updates_hold: /etc/apt/apt.conf.d/61gridtui-kernel
# Before each automatic update, this script holds the packages that would end somebody's work. needrestart asks it too.
# Afterwards, it reports the containers that were ended nevertheless.
updates_spare_script: /var/lib/gridtui/spare-work
updates_spare_hold: /etc/apt/apt.conf.d/62gridtui-work
updates_service: "{{ updates_timer | replace('.timer', '.service') }}"
updates_files: "{{ updates_spare_files + (updates_apt_files if updates_apt | bool else updates_dnf_files) + updates_timer_files }}"
updates_spare_files:
  - path: "{{ updates_spare_script }}"
    content: |
      {{ lookup('ansible.builtin.file', updates_judge_script) }}
      {{ lookup('ansible.builtin.file', updates_uses_script) }}
      {{ lookup('ansible.builtin.file', 'restarts.sh') }}
      {{ lookup('ansible.builtin.file', 'starts.sh') }}
      {{ lookup('ansible.builtin.file', 'spare.sh') }}
  - path: /etc/systemd/system/{{ updates_service }}.d
  - path: /etc/systemd/system/{{ updates_service }}.d/gridtui.conf
    content: "{{ lookup('ansible.builtin.template', 'spare.conf') }}"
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
# A driver is the kernel's module and all that must have the same version, including its own firmware: Ubuntu's
# nvidia-firmware-550-* and Debian's firmware-nvidia-gsp. The container toolkit, CUDA's tools and nouveau's firmware are not.
updates_apt_drivers:
  - nvidia-(?!container|docker|cuda-(dev|gdb|samples|toolkit)|cudnn|(visual-)?profiler|openjdk|opencl-dev|prime|detect|vaapi)
  - libnvidia-(?!container|egl-(gbm|wayland|xcb|xlib))
  - ".*-nvidia[0-9]$"
  - xserver-xorg-video-nvidia
  - firmware-nvidia-.*gsp
  - cuda-drivers
  - libcuda1
  - libnvcuvid1
  - amdgpu(?!-install|-top)
# The names in the repositories of NVIDIA, RPM Fusion, ELRepo and AMD.
updates_dnf_drivers:
  - "*kmod-nvidia*"
  - dkms-nvidia*
  - nvidia-*kmod*
  - nvidia-driver*
  - nvidia-open*
  - nvidia-x11-drv*
  - xorg-x11-*nvidia*
  - nvidia-fabric*
  - nvidia-imex*
  - nvidia-libXNVCtrl*
  - nvidia-modprobe*
  - nvidia-persistenced*
  - nvidia-settings*
  - nvidia-xconfig*
  - libnvidia-cfg*
  - libnvidia-fbc*
  - libnvidia-gpucomp*
  - libnvidia-ml*
  - libnvidia-nscq*
  - cuda-drivers*
  - amdgpu
  - amdgpu-core
  - amdgpu-dkms*
  - amdgpu-lib*
  - amdgpu-pro*
  - kmod-amdgpu*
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
# files/spare.sh writes the packages that it holds behind the last word.
updates_dnf_excludes: "{{ updates_left_out + ([] if updates_gpu_drivers | bool else updates_dnf_gpu_packages) + ['gridtui-holds'] }}"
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
      {{ lookup('ansible.builtin.file', updates_judge_script) }}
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
