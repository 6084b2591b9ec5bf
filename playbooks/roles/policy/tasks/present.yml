---
- name: Check the policy
  ansible.builtin.command:
    argv: [sh, -c, "{{ lookup('ansible.builtin.file', 'policy.sh') }}\n{{ lookup('ansible.builtin.file', 'enforce.sh') }}", gridtui-policy, check]
    expand_argument_vars: false
  changed_when: false
  check_mode: false

- name: Record the original state
  ansible.builtin.import_role:
    name: record
    tasks_from: keep
  vars:
    record_for: policy
    record_packages: [procps|procps-ng, "libpam-systemd|systemd-pam?"]
    record_files: [/usr/local/sbin/gridtui-policy, /etc/systemd/system/gridtui-policy.service]
    record_units: [gridtui-policy.service]

- name: Install the program and its unit
  ansible.builtin.import_role:
    name: record
    tasks_from: write
  vars:
    record_for: policy
    record_write:
      - path: /usr/local/sbin/gridtui-policy
        mode: "0755"
        content: "#!/bin/sh\n{{ lookup('ansible.builtin.file', 'policy.sh') }}\n{{ lookup('ansible.builtin.file', 'enforce.sh', rstrip=false) }}"
      - path: /etc/systemd/system/gridtui-policy.service
        content: "{{ lookup('ansible.builtin.file', 'gridtui-policy.service', rstrip=false) }}"

- name: Start the service
  ansible.builtin.systemd_service:
    name: gridtui-policy.service
    state: "{{ record_wrote is changed | ternary('restarted', 'started') }}"
    enabled: true
    daemon_reload: "{{ record_wrote is changed }}"
  when: not ansible_check_mode
