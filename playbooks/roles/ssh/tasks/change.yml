---
- name: Add users to the login group
  ansible.builtin.command:
    argv: >-
      {{ ['sh', '-c', lookup('ansible.builtin.file', 'members.sh'), 'members', ssh_group, '/var/lib/gridtui/record/ssh/members']
         + ssh_plan.joins }}
  changed_when: true
  when: ssh_plan.joins | length > 0

- name: Prepare automatic rollback
  ansible.builtin.include_role:
    name: guard
    tasks_from: arm
  vars:
    guard_name: ssh
    guard_paths: "{{ ssh_guard_paths + ssh_cert_paths }}"
    guard_saves: "{{ ssh_guard_saves }}"
    guard_after: "{{ ssh_guard_after }}"
    guard_checks: "{{ ssh_guard_checks }}"
    guard_watches: "{{ ssh_guard_watches }}"

- name: Change sshd, with rollback on failure
  block:
    - name: Sign the host keys
      ansible.builtin.command:
        argv:
          - sh
          - -c
          - "{{ lookup('ansible.builtin.file', 'sign.sh') }}"
          - sign
          - "{{ ssh_ca_key }}"
          - "{{ inventory_hostname }}"
          - "{{ ssh_ca_principals | join(',') }}"
          - "{{ ssh_ca_days }}"
        stdin: "{{ ssh_cert.key }}"
        strip_empty_ends: false
      loop: "{{ ssh_plan.certs }}"
      loop_control:
        loop_var: ssh_cert
        label: "{{ ssh_cert.file }}"
      register: ssh_signed
      changed_when: true
      delegate_to: localhost
      become: false

    - name: Write the drop-ins and certificates
      ansible.builtin.import_role:
        name: record
        tasks_from: write
      vars:
        record_for: ssh
        record_write: >-
          {{ ssh_plan.files + dict(ssh_cert_paths | zip(ssh_cert_texts)) | dict2items(key_name='path', value_name='content') }}

    - name: Edit the distribution's files
      ansible.builtin.import_tasks: blocks.yml

    # Only while the guard is armed: nothing would roll back a change made after the window.
    - name: Test the configuration and reload sshd
      ansible.builtin.command:
        argv: [/var/lib/gridtui/guard, during, "{{ guard_id }}", sh, -c, "{{ ssh_apply_script }}"]
        expand_argument_vars: false
      changed_when: true
      when: not ansible_check_mode
  rescue:
    - name: Roll back after a failure
      ansible.builtin.include_role:
        name: guard
        tasks_from: rollback
      vars:
        guard_name: ssh

- name: Show the known_hosts line for the CA
  ansible.builtin.debug:
    msg: "known_hosts: @cert-authority {{ ssh_ca_principals | join(',') }} {{ ssh_ca_public | trim }}"
  when: ssh_plan.certs | length > 0

- name: Confirm the change
  ansible.builtin.include_role:
    name: guard
    tasks_from: confirm
  vars:
    guard_name: ssh
