---
- name: Check the sudo commands
  ansible.builtin.assert:
    that: base_sudo_commands | reject('match', '/[^\n]+$') | length == 0
    fail_msg: "base_sudo_commands takes absolute paths, one command each: {{ base_sudo_commands | join('; ') }}"
    quiet: true

- name: Check the kernel settings
  ansible.builtin.assert:
    that: base_invalid_sysctls | length == 0
    fail_msg: "invalid base_sysctls `{{ base_invalid_sysctls | join(', ') }}`; try `kernel.kptr_restrict: 2`"
    quiet: true

- name: Find the supported limits and kernel settings
  ansible.builtin.command:
    argv:
      - sh
      - -c
      - "{{ base_script }}"
      - base
      - look
      - "{{ base_limits | dictsort | map('join', '=') | join('\n') }}"
      - "{{ base_sysctls | dictsort | map('join', '=') | join('\n') }}"
  register: base_inspection
  changed_when: false
  check_mode: false

- name: Record the original state and install packages
  ansible.builtin.import_role:
    name: record
    tasks_from: keep
  vars:
    record_for: base
    record_packages: "{{ base_packages + base_extra_packages + base_time_packages }}"
    record_files: [/etc/sudoers.d/90-gridtui, /etc/security/limits.d/90-gridtui.conf, /etc/sysctl.d, /etc/sysctl.d/90-gridtui-base.conf]
    record_units: "{{ base_time_units }}"
    record_users: ["{{ base_user }}"]
    record_looks:
      - >-
        timeout 5 head -c 1000000 "$(getent passwd {{ base_user | quote }} | cut -d: -f6)/.ssh/authorized_keys" 2>/dev/null
        | sed -n '/^# begin gridtui$/,/^# end gridtui$/p' | cksum
      # The distinct values only: interfaces come and go.
      - >-
        for name in {{ base_sysctls | sort | map('replace', '.', '/') | map('quote') | join(' ') }};
        do cat /proc/sys/$name 2>/dev/null | sort -u; done

- name: Create the grid user
  ansible.builtin.user:
    name: "{{ base_user }}"
    # Matches no password. Without PAM, sshd would treat `!` as a locked account.
    password: "*"
    update_password: on_create
    shell: "{{ base_is_new | bool | ternary(base_shell, omit) }}"
    home: "{{ base_needs_other_home | bool | ternary('/var/lib/' ~ base_user, omit) }}"

# Before the files: a value that the kernel rejects must not reach the next boot.
- name: Apply the keys, the kernel settings and the time service
  ansible.builtin.command:
    argv: "{{ ['sh', '-c', base_script, 'base', 'apply', ansible_check_mode | ternary('1', '0'), base_user, base_keys_mode,
      base_authorized_keys | default([]) | join('\n'), base_settable_sysctls | map('join', '=') | join('\n')]
      + (base_time_units if base_time_packages else []) }}"
    expand_argument_vars: false
  register: base_applied
  changed_when: base_applied.stdout_lines | reject('match', 'note:') | length > 0
  check_mode: false

- name: Write the sudo rule, the limits and the kernel settings
  ansible.builtin.import_role:
    name: record
    tasks_from: write
  vars:
    record_for: base
    record_write:
      - path: /etc/sudoers.d/90-gridtui
        content: "{{ lookup('ansible.builtin.template', 'sudoers.j2') }}"
        mode: "0440"
        validate: /usr/sbin/visudo -cf %s
      - path: /etc/security/limits.d/90-gridtui.conf
        content: "{{ lookup('ansible.builtin.template', 'limits.j2') }}"
      - path: /etc/sysctl.d/90-gridtui-base.conf
        content: "{{ lookup('ansible.builtin.template', 'sysctl.j2') }}"

- name: Report skipped changes
  ansible.builtin.debug:
    msg: "{{ base_notes | join('\n') }}"
  when: base_notes | length > 0
