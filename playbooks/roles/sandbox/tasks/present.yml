---
- name: Record the original state and install packages
  ansible.builtin.import_role:
    name: record
    tasks_from: keep
  vars:
    record_for: sandbox
    record_packages: "{{ ['bubblewrap', 'dbus-user-session?'] + (sandbox_container_packages if sandbox_podman | bool else []) }}"
    record_files:
      - /etc/systemd/system/grid.slice
      - /etc/sysctl.d/90-gridtui.conf
      - /etc/apparmor.d/gridtui-bwrap
      # Created by podman's services at installation.
      - /etc/cni
      - /etc/cni/net.d
      - /etc/cni/net.d/cni.lock
    record_looks:
      - >-
        user={{ sandbox_user | quote }}; uid=$(id -u "$user"); echo "$uid"; getconf _NPROCESSORS_ONLN; cat /etc/subuid /etc/subgid;
        cd /etc/systemd/system && for file in "user-$uid.slice.d/90-gridtui.conf" "user@$uid.service.d/90-gridtui.conf" "/var/lib/systemd/linger/$user";
        do stat -c '%a %u %g' "$file" && cksum "$file"; done; true
      - >-
        grep -sx 0 /proc/sys/kernel/unprivileged_userns_clone /proc/sys/user/max_user_namespaces /proc/sys/kernel/apparmor_restrict_unprivileged_userns;
        grep -s '^gridtui-bwrap ' /sys/kernel/security/apparmor/profiles; ls /etc/apparmor.d/abi 2>/dev/null; true
      - cd / && runuser -u {{ sandbox_user | quote }} -- bwrap --ro-bind / / --unshare-all --proc /proc --dev /dev true; echo $?

- name: Plan the changes
  ansible.builtin.command:
    argv:
      - sh
      - -c
      - "{{ lookup('ansible.builtin.file', 'look.sh') }}"
      - look
      - "{{ sandbox_user }}"
      - "{{ sandbox_cpu }}"
      - "{{ sandbox_memory }}"
      - "{{ sandbox_tasks }}"
      - "{{ sandbox_weight }}"
      - "{{ sandbox_ids }}"
  register: sandbox_inspection
  changed_when: false
  check_mode: false

- name: Check that the grid user exists
  ansible.builtin.assert:
    that: ansible_check_mode or sandbox_inspection.stdout != 'missing'
    fail_msg: "unknown user {{ sandbox_user }}: run the playbook base first"
    quiet: true

- name: Write slices and kernel settings
  ansible.builtin.import_role:
    name: record
    tasks_from: write
  vars:
    record_for: sandbox
    record_write: "{{ sandbox_contents | dict2items('path', 'content') + sandbox_removals | dict2items('path', 'absent') }}"

- name: Apply the changes
  ansible.builtin.command:
    argv: >-
      {{ ['true'] if ansible_check_mode else
         ['sh', '-c', lookup('ansible.builtin.file', 'apply.sh'), 'apply', 'apply', sandbox_user, '/var/lib/gridtui/record/sandbox'] + sandbox_actions }}
  changed_when: true
  check_mode: false
  when: sandbox_actions | length > 0

- name: Try a sandbox as the grid user
  block:
    - name: Run bubblewrap and podman
      ansible.builtin.command:
        argv: [sh, -c, "{{ lookup('ansible.builtin.file', 'try.sh') }}", try, "{{ sandbox_user }}", "{{ sandbox_podman | bool | ternary('1', '0') }}"]
      register: sandbox_tried
      changed_when: false
  always:
    - name: Report unsupported features
      ansible.builtin.debug:
        msg: "{{ sandbox_notes | join('\n') }}"
      when: sandbox_notes | length > 0
