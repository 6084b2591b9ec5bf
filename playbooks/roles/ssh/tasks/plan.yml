---
- name: Plan the change
  gridtui_ssh_plan:
    script: "{{ ssh_daemon_script }}{{ lookup('ansible.builtin.file', 'plan.sh') }}"
    arguments:
      - "{{ ssh_state }}"
      - "{{ ssh_group }}"
      - "{{ ssh_logins | join(',') }}"
      - "{{ ssh_keep_login_port | bool | ternary('keep', 'close') }}"
    wanted: "{{ lookup('ansible.builtin.template', 'wanted.j2') if ssh_state == 'present' else omit }}"
  register: ssh_asked
