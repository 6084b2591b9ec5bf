---
# Let your login see the faults that only root can see
#
# Installs a read-only script that reports on disks, pools, root's containers and private file systems,
# and a sudo rule with which your login runs it without a password. Other users get nothing.
#
# gridtui: can be undone
- name: Let the login read the node's health
  hosts: "{{ gridtui_hosts | default('all') }}"
  become: true
  gather_facts: false
  roles:
    - visibility
