---
- name: Show the rule changes
  ansible.builtin.import_role:
    name: record
    tasks_from: write
  vars:
    record_for: firewall
    record_write: [{path: "{{ firewall_file }}", mode: "0600", content: "{{ firewall_ruleset }}"}]
  check_mode: true
  when: ansible_diff_mode

- name: Prepare automatic rollback
  ansible.builtin.include_role:
    name: guard
    tasks_from: arm
  vars:
    guard_name: firewall
    guard_paths:
      - "{{ firewall_file }}"
      - "{{ firewall_program }}"
      - "{{ firewall_unit }}"
      - /etc/systemd/system/sysinit.target.wants/gridtui-firewall.service
      - /var/lib/gridtui/firewall
    guard_saves:
      table: nft list table inet {{ firewall_table }} 2>/dev/null || true
      active: systemctl is-active gridtui-firewall.service 2>/dev/null || true
    guard_checks: ["{{ guard_is_activated }}"]
    guard_watches:
      the firewall's rules or sshd's ports: sh {{ firewall_program }} state {{ firewall_table }}
      the services that need the firewall: >-
        systemctl show -p RequiredBy,RequisiteOf,BoundBy,ConsistsOf gridtui-firewall.service | tr ' =' '\n\n' | sort
      your own files that name the firewall: >-
        grep -rlIsF -D skip --exclude='*gridtui*' --exclude-dir=gridtui --exclude-dir=.git --exclude=.etckeeper
        -e /etc/gridtui/firewall -e gridtui-firewall /etc | sort
    guard_before:
      - "[ ! -d /run/systemd/system ] || systemctl stop gridtui-firewall.service || true"
    guard_after:
      - "[ ! -d /run/systemd/system ] || systemctl daemon-reload"
      - "[ \"$(cat $SAVED/active)\" != active ] || systemctl start gridtui-firewall.service || true"
      # Restore atomically. If that fails, no table is better than one that locks administrators out.
      - >-
        if [ -s $SAVED/table ]; then
        { echo 'add table inet {{ firewall_table }}'; echo 'delete table inet {{ firewall_table }}'; cat $SAVED/table; } | nft -f - ||
        nft -f {{ firewall_file }} || nft delete table inet {{ firewall_table }};
        else nft delete table inet {{ firewall_table }} || ! nft list table inet {{ firewall_table }}; fi
      - sh {{ firewall_program }} mesh || true

# One command, and only while the guard is armed: the node may already have rolled back.
- name: Activate the rules
  when: not ansible_check_mode
  block:
    - name: Load the rules, now and at every boot
      ansible.builtin.command:
        argv:
          - /var/lib/gridtui/guard
          - during
          - "{{ guard_id }}"
          - sh
          - -c
          - "{{ firewall_script }}"
          - firewall
          - load
          - "{{ firewall_table }}"
          - "{{ firewall_service }}"
          - "{{ firewall_script }}"
        stdin: "{{ firewall_ruleset }}"
        stdin_add_newline: false
      changed_when: true
  rescue:
    - name: Roll back after a failure
      ansible.builtin.include_role:
        name: guard
        tasks_from: rollback
      vars:
        guard_name: firewall

- name: Warn that the rules are not persistent
  ansible.builtin.debug:
    msg: "Without systemd the rules are lost at the next boot; fix: run `nft -f {{ firewall_file }}` at boot"
  when: not firewall_plan.systemd and not ansible_check_mode

- name: Confirm the change
  ansible.builtin.include_role:
    name: guard
    tasks_from: confirm
  vars:
    guard_name: firewall
