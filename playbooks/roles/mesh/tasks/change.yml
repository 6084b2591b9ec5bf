---
- name: Prepare automatic rollback
  ansible.builtin.include_role:
    name: guard
    tasks_from: arm
  vars:
    guard_name: mesh
    guard_paths: "{{ [mesh_folder, mesh_link] + mesh_written | map(attribute='path') | select('match', '/etc/systemd/') }}"
    guard_saves:
      active: systemctl is-active gridtui-mesh.service 2>/dev/null || true
    guard_checks: ["{{ guard_is_activated }}"]
    guard_before:
      - systemctl stop gridtui-mesh.service 2>/dev/null || true
    guard_after:
      - systemctl daemon-reload
      - systemctl reset-failed 'gridtui-mesh*.service' || true
      - sh /etc/gridtui/firewall.sh mesh || true
      # systemd may still report a removed unit as active.
      - "[ \"$(cat $SAVED/active)\" != active ] || [ ! -e /etc/systemd/system/gridtui-mesh.service ] || systemctl start gridtui-mesh.service"

- name: Activate the mesh
  block:
    - name: Remove the interface with the old name
      ansible.builtin.command:
        argv: [sh, "{{ mesh_folder }}/mesh", down]
      changed_when: true
      when: mesh_here.up == '1' and mesh_here.interface != mesh_interface

    - name: Write the files
      ansible.builtin.import_role:
        name: record
        tasks_from: write
      vars:
        record_for: mesh
        record_write: "{{ mesh_written }}"

    # Only while the guard is armed: nothing would roll back a change made after the window.
    - name: Start the mesh, now and at every boot
      ansible.builtin.command:
        argv:
          - /var/lib/gridtui/guard
          - during
          - "{{ guard_id }}"
          - sh
          - -c
          - >-
            {{ mesh_rotate | bool | ternary('sh ' ~ mesh_folder ~ '/mesh adopt &&', '') }}
            systemctl daemon-reload && systemctl -q enable gridtui-mesh.service && systemctl "$1" gridtui-mesh.service
          - sh
          # A reload keeps the peers' sessions. A new interface needs a restart.
          - "{{ mesh_runs | bool | ternary('reload', 'restart') }}"
      changed_when: true
      when: not ansible_check_mode

    - name: Report the pending reload
      ansible.builtin.debug:
        msg: "{{ mesh_interface }} would be reconfigured"
      changed_when: true
      when: ansible_check_mode
  rescue:
    - name: Roll back after a failure
      ansible.builtin.include_role:
        name: guard
        tasks_from: rollback
      vars:
        guard_name: mesh

- name: Confirm the change
  ansible.builtin.include_role:
    name: guard
    tasks_from: confirm
  vars:
    guard_name: mesh
