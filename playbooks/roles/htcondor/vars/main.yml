---
# Internal variables: do not set them in an inventory.
htcondor_command: [sh, -c, "{{ lookup('ansible.builtin.file', 'htcondor.sh') }}", htcondor, "{{ ansible_check_mode | ternary('1', '0') }}"]
htcondor_forced: "{{ htcondor_force | bool | ternary('1', '0') }}"
htcondor_user: gridtui-condor
htcondor_members: "{{ groups[htcondor_group] | default([]) }}"
htcondor_field: (?m)^([a-z]+)=(.*)
htcondor_here: "{{ dict(htcondor_inspection.stdout | regex_findall(htcondor_field)) }}"
htcondor_pool: "{{ dict(hostvars[htcondor_asker].htcondor_head_inspection.stdout | default('') | regex_findall(htcondor_field)) }}"
htcondor_selected: "{{ htcondor_members | select('in', ansible_play_batch) | list }}"
htcondor_known_heads: >-
  {{ htcondor_selected | map('extract', hostvars, ['htcondor_inspection', 'stdout']) | map('regex_findall', '(?m)^head=(.+)') | flatten }}
htcondor_is_head: "{{ inventory_hostname == htcondor_chosen }}"
# Names that are safe as host names, in tokens and in the configuration.
htcondor_name: "{{ inventory_hostname | regex_replace('[^A-Za-z0-9_.-]', '-') }}"
htcondor_names: "{{ htcondor_members | map('regex_replace', '[^A-Za-z0-9_.-]', '-') | list }}"
htcondor_paths:
  - /etc/condor
  - /etc/condor/config.d
  - /etc/condor/config.d/50-gridtui.conf
  - /etc/condor/config.d/51-gridtui-members.conf
  - /etc/condor/passwords.d
  - /etc/condor/tokens.d
  - /etc/condor/known_hosts
  - /etc/condor/gridtui-owner
  - /etc/systemd/system/gridtui-condor-owner.service
