---
# Evaluated on use.
ssh_plan: "{{ ssh_asked.plan }}"
ssh_ca_public: "{{ lookup('ansible.builtin.file', ssh_ca_key | regex_replace('\\.pub$', '') ~ '.pub') if ssh_ca_key else '' }}"
ssh_ca_principals: "{{ ([inventory_hostname, ansible_host | default(inventory_hostname)] + ssh_ca_names) | unique }}"
ssh_cert_paths: "{{ ssh_plan.certs | map(attribute='file') | map('regex_replace', '$', '-cert.pub') | list }}"
ssh_cert_texts: "{{ [] if ansible_check_mode else ssh_signed.results | default([]) | map(attribute='stdout') | list }}"
# Those of the playbook users, without the leavers.
ssh_people: >-
  {% set people = gridtui_users | default([], true) %}{% for entry in people %}
  {% set person = people[entry] or {} if people is mapping else entry %}
  {{ (entry if people is mapping else person.name) if person.state | default('present') == 'present' else '' }}{% endfor %}
# The leavers in this node's list. A colon follows each, because a directory's names may have spaces.
ssh_leavers: >-
  {% set people = gridtui_users | default([], true) %}{% for entry in people %}
  {% set person = people[entry] or {} if people is mapping else entry %}
  {{ (entry if people is mapping else person.name) if person.state | default('') in ['locked', 'absent'] else '' }}:{% endfor %}
ssh_logins: "{{ (ssh_users + (ssh_people or '').split() + [ansible_user | default(''), gridtui_job_user | default('')]) | select | unique }}"
ssh_daemon_script: "{{ lookup('ansible.builtin.file', 'daemon.sh', rstrip=false) }}"
ssh_own_files:
  - /etc/ssh/sshd_config.d/00-gridtui.conf
  - /etc/ssh/ssh_host_ed25519_key-cert.pub
  - /etc/ssh/ssh_host_ecdsa_key-cert.pub
  - /etc/ssh/ssh_host_rsa_key-cert.pub

# known.sh with the arguments that Ansible gives ssh. xargs splits them without expanding anything.
ssh_known_command: >-
  printf %s {{ ssh_client_options | quote }} |
  xargs sh -c 'script=$1 host=$2; shift 2; sh "$script" "$@" -- "$host"' known
  {{ (role_path ~ '/files/known.sh') | quote }} {{ ansible_ssh_host | default(ansible_host) | default(inventory_hostname) | quote }} || true
ssh_client_options: >-
  {{ query('ansible.builtin.config', 'ssh_args', 'ssh_common_args', 'ssh_extra_args', plugin_type='connection', plugin_name='ssh') | select | join(' ') }}
  {{ query('ansible.builtin.config', 'port', plugin_type='connection', plugin_name='ssh') | select | map('regex_replace', '^', '-p ') | join }}

# For the guard. A change of ports names the firewall's rules too, so that both can only be rolled back in reverse order.
ssh_guard_paths: >-
  {{ (['/etc/ssh/sshd_config', ssh_own_files[0], ssh_plan.socket_file, '/etc/gridtui/firewall.nft' if ssh_plan.open != ssh_plan.planned else '']
      + ssh_plan.blocks | map(attribute='path') | list) | select | unique }}
ssh_guard_saves:
  daemon: echo {{ ssh_daemon_script | b64encode }} | base64 -d
  hardened: grep -ls -e '^# Made by gridtui' -e '^# begin gridtui' {{ ssh_own_files[0] }} /etc/ssh/sshd_config || true
# The new members leave the group only when sshd has its old settings again, and only if those are an earlier hardening.
# Otherwise sshd ignores the group, and the node's own rules may rely on it by now.
ssh_guard_after:
  - >-
    . "$SAVED/daemon"; apply {{ ssh_plan.listener | quote }} || exit; test -s "$SAVED/hardened" || exit 0;
    for user in {{ ssh_plan.joins | select | map('quote') | join(' ') }}; do gpasswd -d "$user" {{ ssh_group | quote }} || true; done
ssh_guard_watches:
  sshd's settings: sshd -T; cat /etc/ssh/sshd_config.d/*.conf
  # Only if a rollback returns to an earlier hardening, which may keep new people out.
  the accounts: test ! -s "$SAVED/hardened" || awk -F':' '$3 >= 1000 { print $1 }' /etc/passwd
ssh_guard_checks: ["{{ guard_is_activated }}", '. "$SAVED/daemon"; verify_boot {{ ssh_plan.open | quote }}']
ssh_apply_script: "{{ ssh_daemon_script }}rm -f {{ ssh_plan.obsolete | default('') | quote }}; apply {{ ssh_plan.listener | quote }} {{ ssh_plan.added }}"

# The state that the plan reads and that is not in the role's own files.
ssh_looks:
  - PATH=$PATH:/usr/sbin:/sbin sshd -T 2>&1 | cksum
  - >-
    cksum /etc/ssh/sshd_config /etc/ssh/sshd_config.d/*.conf /etc/ssh/ssh_host_*_key.pub /etc/ssh/sshd_not_to_be_run /etc/default/ssh
    /etc/sysconfig/ssh* /etc/crypto-policies/back-ends/opensshserver.config 2>/dev/null || true
  - systemctl cat ssh.service sshd.service ssh.socket sshd.socket 2>/dev/null | cksum
  - systemctl show --property=UnitFileState,ActiveState ssh.service sshd.service ssh.socket sshd.socket 2>/dev/null || true
  - getent group sudo wheel admin | cut -d':' -f1; getent passwd root {{ ssh_logins | map('quote') | join(' ') }} | cut -d':' -f1
  - getent group {{ ssh_group | quote }}; cut -d':' -f1 /etc/passwd | cksum
  - >-
    for file in /etc/ssh/ssh_host_*_key-cert.pub; do ssh-keygen -L -f "$file" 2>/dev/null; done |
    awk -v limit="$(date -d '+{{ ssh_ca_renew_days | int }} days' +%FT%T)" '$1 == "Valid:" && $NF <= limit { print "renew" }'
