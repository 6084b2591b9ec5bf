---
- name: Check the node
  ansible.builtin.command:
    argv: "{{ gossip_command + ['check'] }}"
    expand_argument_vars: false
  changed_when: false
  check_mode: false

- name: Read the node's address and configuration
  ansible.builtin.command:
    argv: "{{ gossip_command + ['inspect', gossip_address, ansible_host | default(inventory_hostname)] }}"
    expand_argument_vars: false
  register: gossip_inspection
  changed_when: false
  check_mode: false
  no_log: true

- name: Ask the members outside the selection
  ansible.builtin.command:
    argv: "{{ gossip_command + ['inspect', '', ''] }}"
    expand_argument_vars: false
  delegate_to: "{{ item }}"
  loop: "{{ (gossip_members | reject('in', ansible_play_batch) | list)[:8] if not gossip_key else [] }}"
  register: gossip_asked
  run_once: true
  ignore_unreachable: true
  failed_when: false
  changed_when: false
  check_mode: false
  no_log: true

- name: Choose the group key
  ansible.builtin.set_fact:
    gossip_shared_key: "{{ gossip_known | map(attribute='encrypt_key') | first
      | default(lookup('ansible.builtin.password', '/dev/null', length=32, chars=['ascii_letters', 'digits']) | b64encode) }}"
  register: gossip_chosen
  run_once: true
  no_log: true

- name: Record the original files
  ansible.builtin.import_role:
    name: record
    tasks_from: keep
  vars:
    record_for: gossip
    record_files: [/etc/serf, /etc/serf/gridtui.json, /etc/systemd/system/serf.service.d, /etc/systemd/system/serf.service.d/gridtui.conf]
    record_units: [serf.service]
    # The result depends on the other members.
    record_always: true

# Debian's package starts the agent at once, by default unencrypted and on all addresses.
- name: Write the configuration before the first start
  no_log: true
  block:
    - name: Write the configuration
      ansible.builtin.import_role:
        name: record
        tasks_from: write
      vars:
        record_for: gossip
        record_write:
          - path: /etc/serf/gridtui.json
            mode: "0600"
            content: "{{ gossip_config | to_nice_json }}\n"
          - path: /etc/systemd/system/serf.service.d/gridtui.conf
            content: "{{ lookup('ansible.builtin.file', 'gridtui.conf', rstrip=false) }}"

- name: Install Serf
  ansible.builtin.import_role:
    name: record
    tasks_from: keep
  vars:
    record_for: gossip
    record_packages: [serf]
    record_users: [_serf]
    record_groups: [_serf]
    record_always: true

- name: Start the agent and wait until it has joined
  ansible.builtin.command:
    argv: "{{ gossip_command + ['activate', record_wrote is changed | ternary('restart', 'start')] }}"
    expand_argument_vars: false
  register: gossip_activated
  changed_when: gossip_activated.stdout | length > 0
  when: not ansible_check_mode
