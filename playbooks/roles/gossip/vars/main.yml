---
gossip_command: [sh, -c, "{{ lookup('ansible.builtin.file', 'gossip.sh') }}", gossip]
gossip_members: "{{ groups[gossip_group] | default([]) }}"
gossip_here:
  address: "{{ gossip_inspection.stdout_lines[0] }}"
  config: "{{ gossip_inspection.stdout.partition('\n')[2] | from_json }}"
gossip_others: "{{ gossip_asked.results | selectattr('rc', 'defined') | selectattr('rc', '==', 0) | map(attribute='stdout') | list }}"
gossip_selected: "{{ ansible_play_batch | map('extract', hostvars, 'gossip_inspection') | selectattr('stdout', 'defined') | map(attribute='stdout') | list }}"
gossip_known: "{{ (gossip_others + gossip_selected) | map('split', '\n', 1) | map('last') | map('from_json') | selectattr('encrypt_key', 'defined') | list }}"
gossip_seeds: "{{ ((gossip_known | map(attribute='bind') | list + gossip_selected | map('split', '\n') | map('first') | list) | unique)[:8] }}"
gossip_labels: >-
  {%- set labels = dict(gridtui_labels | default({}, true)) -%}
  {%- for name in query('ansible.builtin.varnames', '^gridtui_label_') -%}
  {%- set _ = labels.update({name[14:]: lookup('ansible.builtin.vars', name)}) -%}
  {%- endfor -%}
  {{ labels }}
gossip_all_tags: >-
  {{ gossip_labels | combine({'groups': group_names | reject('==', 'ungrouped') | reject('match', 'serf(_|$)') | join(','),
  'ssh_host': ansible_host | default(inventory_hostname), 'ssh_port': ansible_port | default('')}, gossip_tags)
  | dict2items | rejectattr('value', 'in', ['', none]) | rejectattr('key', '==', 'serf') | items2dict }}
gossip_config:
  node_name: "{{ inventory_hostname }}"
  bind: "{{ gossip_here.address }}"
  encrypt_key: "{{ gossip_key or gossip_chosen.ansible_facts.gossip_shared_key }}"
  # Earlier addresses stay, so that a member that is down changes nothing.
  retry_join: "{{ (gossip_join + gossip_here.config.retry_join | default([]) + gossip_seeds) | unique | reject('==', gossip_here.address) | sort }}"
  retry_interval: 5s
  log_level: warn
  tags: "{{ dict(gossip_all_tags.keys() | zip(gossip_all_tags.values() | map('string'))) }}"
