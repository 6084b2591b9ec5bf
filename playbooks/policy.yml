---
# Policy: hold guests to the owner's hours and limits, whatever their controller does
#
# The node's owner runs this. A service limits the CPU and memory of each guest in /etc/gridtui/policy,
# ends their processes outside the allowed hours, and logs what they run: see `gridtui-policy log` on the node.
#
# gridtui: can be undone
- name: Enforce the owner's policy
  hosts: "{{ gridtui_hosts | default('all') }}"
  become: true
  gather_facts: false
  roles:
    - policy
