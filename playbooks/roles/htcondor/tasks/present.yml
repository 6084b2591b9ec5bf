---
- name: Inspect the node
  ansible.builtin.command:
    argv: "{{ htcondor_command + ['inspect', htcondor_forced, htcondor_address, ansible_host | default(inventory_hostname)] }}"
    expand_argument_vars: false
  register: htcondor_inspection
  changed_when: false
  check_mode: false

- name: Find the head
  ansible.builtin.import_tasks: head.yml

- name: Record the original files, and save edits
  ansible.builtin.import_role:
    name: record
    tasks_from: keep
  vars:
    record_for: htcondor
    record_files: "{{ htcondor_paths }}"
    record_units: "{{ [] if htcondor_here.head else ['condor.service'] }}"

# The package starts HTCondor, which would otherwise change kernel settings.
- name: Write the configuration before the first start
  ansible.builtin.import_role:
    name: record
    tasks_from: write
  vars:
    record_for: htcondor
    record_write:
      - path: /etc/condor/config.d/50-gridtui.conf
        content: "{{ lookup('ansible.builtin.template', 'condor.conf.j2') }}"
      - path: /etc/condor/gridtui-owner
        content: "{{ lookup('ansible.builtin.template', 'owner.j2') }}"
      - path: /etc/systemd/system/gridtui-condor-owner.service
        content: "{{ lookup('ansible.builtin.file', 'gridtui-condor-owner.service', rstrip=false) }}"

# Before the first start, at which the collector would create a key of its own.
- name: Admit the members on the head
  ansible.builtin.command:
    argv: "{{ htcondor_command + ['admit'] + htcondor_names }}"
    expand_argument_vars: false
  delegate_to: "{{ htcondor_chosen }}"
  register: htcondor_admitted
  run_once: true
  changed_when: htcondor_admitted.stdout | length > 0
  check_mode: false

- name: Install HTCondor
  ansible.builtin.import_role:
    name: record
    tasks_from: keep
  vars:
    record_for: htcondor
    record_packages: [condor]
    record_files: "{{ htcondor_paths }}"
    record_users: ["{{ htcondor_user }}"]
    # The result depends on the head's state.
    record_always: true

- name: Give the node a token
  when: not ansible_check_mode and htcondor_here.token != htcondor_name ~ ' ' ~ htcondor_pool.key
  block:
    - name: Sign a token on the head
      ansible.builtin.command:
        argv: "{{ htcondor_command + ['sign', htcondor_name, htcondor_is_head | bool | ternary('1', '0')] }}"
        expand_argument_vars: false
      delegate_to: "{{ htcondor_chosen }}"
      register: htcondor_token
      throttle: 4
      changed_when: false
      no_log: true

    - name: Store the token
      ansible.builtin.command:
        argv: "{{ htcondor_command + ['store'] }}"
        stdin: "{{ htcondor_token.stdout }}"
        expand_argument_vars: false
      changed_when: true
      no_log: true

- name: Start or reload HTCondor
  ansible.builtin.command:
    argv: "{{ htcondor_command + ['activate', htcondor_forced, htcondor_user] }}"
    expand_argument_vars: false
  register: htcondor_activated
  changed_when: htcondor_activated.stdout | length > 0
  check_mode: false

- name: Wait until the node has joined
  ansible.builtin.command:
    argv: "{{ htcondor_command + ['await'] }}"
    expand_argument_vars: false
  changed_when: false
  when: not ansible_check_mode
