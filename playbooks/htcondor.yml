---
# HTCondor: a pool of servers and idle workstations
#
# One node, the head, holds the queue, and every node runs jobs. Idle jobs yield to a node's owner.
# Run it again to add or remove nodes. The head admits new nodes even if it is outside the selection.
#
# gridtui: can be undone
- name: Set up an HTCondor pool
  hosts: "{{ gridtui_hosts | default('all') }}"
  become: true
  gather_facts: false
  roles:
    - htcondor
