---
- name: Plan the change
  ansible.builtin.import_tasks: plan.yml

- name: Refuse an unsafe undo
  ansible.builtin.fail:
    msg: "{{ ssh_plan.refused }}"
  when: ssh_plan.refused is defined

- name: Prepare automatic rollback
  ansible.builtin.include_role:
    name: guard
    tasks_from: arm
  vars:
    guard_name: ssh
    guard_paths: "{{ ssh_guard_paths | union(ssh_own_files + ['/var/lib/gridtui/record/ssh']) }}"
    # AllowGroups with a missing group would lock its users out.
    guard_before:
      - >-
        group={{ ssh_group | quote }}; test -z "$group" || getent group "$group" || groupadd --system "$group";
        for user in {{ ssh_plan.members | split | map('quote') | join(' ') }}; do gpasswd -a "$user" "$group"; done
    guard_saves: "{{ ssh_guard_saves }}"
    guard_after: "{{ ssh_guard_after }}"
    guard_checks: "{{ ssh_guard_checks }}"
    guard_watches: "{{ ssh_guard_watches }}"
  when: ssh_plan.differs

- name: Restore sshd's configuration, with rollback on failure
  when: ssh_plan.differs
  block:
    - name: Remove gridtui's configuration lines
      ansible.builtin.import_tasks: blocks.yml

    - name: Remove the drop-ins and certificates
      ansible.builtin.import_role:
        name: record
        tasks_from: restore
      vars:
        record_for: ssh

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

# Not before the reload: until then, sshd lets only the members of the login group in.
- name: Restore the original state
  ansible.builtin.import_role:
    name: record
    tasks_from: undo
  vars:
    record_for: ssh
    record_members_of: "{{ ssh_group }}"

- name: Confirm the change
  ansible.builtin.include_role:
    name: guard
    tasks_from: confirm
  vars:
    guard_name: ssh
  when: ssh_plan.differs
