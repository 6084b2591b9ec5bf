---
- name: Check the variables
  ansible.builtin.assert:
    that: item.valid | bool
    fail_msg: "{{ item.message }}"
    quiet: true
  loop:
    - valid: "{{ htcondor_members | length > 0 }}"
      message: "invalid htcondor_group {{ htcondor_group }}: the inventory has no such nodes"
    - valid: "{{ htcondor_head in [''] + htcondor_members }}"
      message: "invalid htcondor_head {{ htcondor_head }}: choose a node of the group {{ htcondor_group }}"
    - valid: "{{ 0 < htcondor_memory_percent | int <= 100 }}"
      message: "invalid htcondor_memory_percent: use 1 to 100"
    - valid: "{{ htcondor_settings | reject('match', '[A-Za-z_][A-Za-z0-9_.]*$') | list == [] and htcondor_settings.values() | join is not search('\n') }}"
      message: "invalid htcondor_settings: use names such as CLAIM_WORKLIFE, and values of one line"
  loop_control:
    label: "{{ item.message.split()[1] }}"
  when: htcondor_state == 'present'

- name: Apply or undo the role
  ansible.builtin.include_tasks: "{{ htcondor_state if inventory_hostname in htcondor_members else 'absent' }}.yml"
