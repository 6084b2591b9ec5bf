---
# Not in /usr/local, which some people hand over to their login.
visibility_script: /usr/libexec/gridtui-visibility
visibility_reports: "{{ lookup('ansible.builtin.file', 'reports.sh') }}"
visibility_name: "{{ visibility_node.stdout_lines[0] }}"
visibility_uid: "{{ visibility_node.stdout_lines[1] | int }}"
# The last rule that matches wins, so the file comes last. Each login has its own.
visibility_sudoers: /etc/sudoers.d/zz-gridtui-visibility-{{ visibility_uid }}
# sudo would log three lines for each call. sudo-rs rejects the settings that prevent it.
visibility_rule: |
  # Made by gridtui (playbook visibility).
  {{ visibility_name if visibility_name is match('[a-z_][a-z0-9_.-]*$') else '#' ~ visibility_uid }} ALL=(root) NOPASSWD: {{ visibility_script }} ""
  {% if 'has sudo-rs' not in visibility_node.stdout_lines %}
  Defaults!{{ visibility_script }} !syslog, !pam_session
  {% endif %}
