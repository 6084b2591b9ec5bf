---
# In check mode nothing changes, so nothing has to be armed.
- name: Prepare automatic rollback
  when: not ansible_check_mode
  block:
    - name: Name the change
      ansible.builtin.set_fact:
        guard_id: "{{ gridtui_run | default(guard_id | default(now(utc=true, fmt='%Y%m%dT%H%M%S') ~ '-' ~ '%04x' | format(65535 | random))) }}"

    - name: Arm the guard
      ansible.builtin.command:
        argv:
          - sh
          - -c
          - "{{ lookup('ansible.builtin.file', role_path ~ '/files/install.sh') }}"
          - install
          - "{{ guard_script }}"
          - arm
          - "{{ guard_id }}"
          - "{{ guard_window }}"
        expand_argument_vars: false
        stdin: |
          playbook {{ guard_name }}
          who {{ lookup('ansible.builtin.env', 'USER') | default('unknown', true) }}@{{ lookup('ansible.builtin.pipe', 'uname -n') }}
          {% for path in guard_paths %}
          path {{ path }}
          {% endfor %}
          {% for name, command in guard_saves.items() %}
          save {{ name }} {{ command }}
          {% endfor %}
          {% for command in guard_before %}
          before {{ command }}
          {% endfor %}
          {% for command in guard_after %}
          after {{ command }}
          {% endfor %}
          {% for command in guard_checks %}
          check {{ command }}
          {% endfor %}
          {% for what, command in guard_watches.items() %}
          watch {{ what }}={{ command }}
          {% endfor %}
      changed_when: false
