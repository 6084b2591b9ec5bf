---
# People: accounts, keys, groups and sudo from the variable gridtui_users
#
# Creates the listed accounts with the same uid on all nodes, and locks those with `state: locked`, which keep their homes.
# Revokes the keys of these leavers in all accounts. It never locks out the login that runs it.
#
# gridtui: can be undone
- name: Manage people
  hosts: "{{ gridtui_hosts | default('all') }}"
  become: true
  gather_facts: false
  roles:
    - users
