---
- name: Find the leavers
  ansible.builtin.import_role:
    name: users
    tasks_from: leavers

- name: Plan the change
  ansible.builtin.import_tasks: plan.yml

- name: Record the original state and install packages
  ansible.builtin.import_role:
    name: record
    tasks_from: keep
  vars:
    record_for: ssh
    record_packages: [openssh-server]
    record_files: >-
      {{ ['/etc/ssh/sshd_config.d'] + ssh_own_files
         + ([ssh_plan.socket_file | dirname, ssh_plan.socket_file] if ssh_plan.socket_file | default('') else []) }}
    # A missing group counts as a change, and none is created where logins are already restricted.
    record_groups: "{{ [ssh_group] | select | list if ssh_plan.joins | default(true) else [] }}"
    record_looks: "{{ ssh_looks }}"
    record_sources: "{{ [(ssh_ca_key | regex_replace('[.]pub$', '') ~ '.pub') | expanduser | realpath] if ssh_ca_key else [] }}"
    # The old port or the ECDSA key is kept until something changes on the controller.
    record_always: "{{ ssh_plan.pending | default(true) }}"

- name: Plan again now that sshd is installed
  ansible.builtin.include_tasks: plan.yml
  when: ssh_plan.refused is defined and record_kept.stdout is search('installed')

- name: Report the plan
  ansible.builtin.debug:
    msg: "{{ ssh_plan.refused | default(ssh_plan.notes | default([]) | join('\n')) }}"
  failed_when: ssh_plan.refused is defined
  # A dry run skips the task that adds people to the group.
  changed_when: ansible_check_mode and ssh_plan.joins | default([]) | length > 0
  when: ssh_plan.refused is defined or ssh_plan.notes | length > 0

- name: Change sshd under the guard
  ansible.builtin.include_tasks: change.yml
  when: ssh_plan.differs
