---
- name: Check the variables
  ansible.builtin.assert:
    that: gossip_key is match('([A-Za-z0-9+/]{22}==|[A-Za-z0-9+/]{32}|[A-Za-z0-9+/]{43}=)?$')
    fail_msg: "invalid gossip_key: use the output of `serf keygen`"
    quiet: true
  when: gossip_state == 'present'

- name: Apply or undo the role
  ansible.builtin.include_tasks: "{{ gossip_state if inventory_hostname in gossip_members else 'absent' }}.yml"
