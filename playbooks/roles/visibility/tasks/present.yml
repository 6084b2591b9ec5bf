---
- name: Find the login, its sudo and the disks
  ansible.builtin.command:
    argv:
      - sh
      - -c
      - |
        {{ visibility_reports }}
        login=${SUDO_USER:-$(id -un)}
        printf '%s\n' "$login" && id -u "$login" || exit
        if command -v sudo-rs >/dev/null || sudo --version 2>&1 | grep -q sudo-rs; then echo has sudo-rs; fi
        PATH=$PATH:/usr/sbin:/usr/local/sbin
        if ! command -v smartctl >/dev/null && list_disks | grep -qv virtual; then echo needs smartctl; fi
    expand_argument_vars: false
  become: false
  register: visibility_node
  changed_when: false
  check_mode: false

- name: Record the original state and install packages
  ansible.builtin.import_role:
    name: record
    tasks_from: keep
  vars:
    record_for: visibility
    # Without a physical disk, the service of smartmontools would fail.
    record_packages: >-
      {{ (['sudo|sudo-rs|sudo-ldap'] if visibility_name != 'root' else [])
         + (['smartmontools'] if 'needs smartctl' in visibility_node.stdout_lines else []) }}
    record_files: ["{{ visibility_script | dirname }}", "{{ visibility_script }}", "{{ visibility_sudoers }}"]
    record_looks:
      - echo "${SUDO_USER-}" /dev/sd? /dev/nvme?; command -v smartctl; command -v sudo-rs; cat /etc/sudoers 2>/dev/null | cksum

- name: Install the script and the sudo rule
  ansible.builtin.import_role:
    name: record
    tasks_from: write
  vars:
    record_for: visibility
    record_write:
      - path: "{{ visibility_script }}"
        mode: "0755"
        content: "#!/bin/sh\n{{ visibility_reports }}\n\n{{ lookup('ansible.builtin.file', 'main.sh', rstrip=false) }}"
      - path: "{{ visibility_sudoers }}"
        mode: "0440"
        content: "{{ visibility_rule }}"
        absent: "{{ visibility_name == 'root' }}"
        validate: "{{ '' if visibility_name == 'root' else 'visudo -cf %s' }}"

- name: Try the sudo rule
  ansible.builtin.command:
    argv:
      - sh
      - -c
      - >-
        error=$(LC_ALL=C runuser -u "$1" -- sudo -kn "$2" 2>&1 </dev/null) && exit;
        case $error in *'is required'*)
        error="sudoers overrides the new rule; fix: with visudo, make '@includedir /etc/sudoers.d' its last line";; esac;
        echo "$error" >&2; exit 1
      - visibility
      - "{{ visibility_name }}"
      - "{{ visibility_script }}"
    expand_argument_vars: false
  changed_when: false
  when: not ansible_check_mode and visibility_name != 'root'
