---
# Documented in meta/argument_specs.yml.
updates_state: "{{ gridtui_undo | default(false) | bool | ternary('absent', 'present') }}"

updates_which: security
updates_left_out: []
updates_gpu_drivers: false
updates_at: "*-*-* 02:00:00"
updates_spread: 90min
updates_restart_services: true
updates_never_restart: []

updates_reboot_at: ""
updates_reboot_spread: 1h
# systemd refuses logins in the last five minutes, so a check needs the time before them to learn of the reboot.
updates_reboot_notice_minutes: 7
updates_reboot_with_users: false
