---
# Gossip: let the nodes find each other, with Serf
#
# Any member then lists all others for `gridtui -i serf:NODE`. Messages are encrypted with a key that the members share,
# and use the WireGuard mesh if the node has one. Otherwise the members need TCP and UDP port 7946 of each other.
#
# gridtui: can be undone
- name: Join the nodes to a Serf cluster
  hosts: "{{ gridtui_hosts | default('all') }}"
  become: true
  gather_facts: false
  roles:
    - gossip
