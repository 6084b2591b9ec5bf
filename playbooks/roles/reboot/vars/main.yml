---
# The exit status of `reboot.sh well` until systemd has finished booting.
reboot_still_booting: 3
# The mount points that must be back after the boot, those that are there, and the difference.
# data_mounts.sh prints lines `KIND POINT POOL`.
reboot_data_mounts: "{{ reboot_mounts_before.stdout | regex_findall('^data (/[^ ]*) ', multiline=true) }}"
reboot_present_mounts: "{{ reboot_mounts_after.stdout | default('') | regex_findall('^[a-z]+ (/[^ ]*) ', multiline=true) }}"
reboot_lost_mounts: "{{ reboot_data_mounts | reject('in', reboot_present_mounts) | list }}"
# How the mount table writes a space.
reboot_escaped_space: '\040'
