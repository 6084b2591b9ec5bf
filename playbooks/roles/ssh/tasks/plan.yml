---
- name: Plan the change
  gridtui_ssh_plan:
    daemon: "{{ ssh_daemon_script }}"
    state: "{{ ssh_state }}"
    group: "{{ ssh_group }}"
    users: "{{ ssh_logins }}"
    leavers: "{{ (ssh_leavers or '').split(':') | map('trim') | select | list + users_states.leavers | default([]) }}"
    keep_login_port: "{{ ssh_keep_login_port | bool }}"
    wanted: "{{ lookup('ansible.builtin.template', 'wanted.j2') if ssh_state == 'present' else omit }}"
  register: ssh_asked
