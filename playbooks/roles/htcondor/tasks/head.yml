---
# With run_once, an unreachable delegate would end the play without an error.
- name: Choose one node to ask on behalf of all
  ansible.builtin.set_fact:
    htcondor_asker: "{{ inventory_hostname }}"
    htcondor_outside: "{{ [] if htcondor_known_heads else (htcondor_members | reject('in', ansible_play_hosts_all) | list)[:8] }}"
  run_once: true

- name: Ask members outside the selection for their head
  ansible.builtin.command:
    argv: "{{ htcondor_command + ['current_head'] }}"
    expand_argument_vars: false
  loop: "{{ htcondor_outside }}"
  delegate_to: "{{ item }}"
  register: htcondor_others
  when: inventory_hostname == htcondor_asker
  ignore_unreachable: true
  changed_when: false
  failed_when: false
  check_mode: false

- name: Choose the head
  ansible.builtin.set_fact:
    htcondor_chosen: >-
      {{ ([htcondor_head] + htcondor_known_heads + htcondor_others.results | default([]) | map(attribute='stdout', default='') | list
          + htcondor_selected) | select('in', htcondor_members) | first }}
  run_once: true

- name: Inspect the head
  ansible.builtin.command:
    argv: >-
      {{ htcondor_command + ['inspect', htcondor_forced, htcondor_at.htcondor_address | default(''), htcondor_at.ansible_host | default(htcondor_chosen)] }}
    expand_argument_vars: false
  vars:
    htcondor_at: "{{ hostvars[htcondor_chosen] }}"
  delegate_to: "{{ htcondor_chosen }}"
  register: htcondor_head_inspection
  when: inventory_hostname == htcondor_asker
  failed_when: false
  ignore_unreachable: true
  changed_when: false
  check_mode: false

- name: Check that the head stays
  ansible.builtin.assert:
    that: htcondor_force | bool or htcondor_here.head in ['', htcondor_chosen]
    fail_msg: >-
      cannot move the head from {{ htcondor_here.head }} to {{ htcondor_chosen }}: its queue would be lost;
      fix: let the jobs end, then add -e htcondor_force=true
    quiet: true

- name: Check that the head is set up
  ansible.builtin.assert:
    that:
      - htcondor_pool.address is defined
      - htcondor_chosen in ansible_play_batch or htcondor_pool.head == htcondor_chosen
    fail_msg: "the head {{ htcondor_chosen }} is unreachable or not set up; fix: run the playbook there first"
    quiet: true
