---
- name: Inspect the node
  gridtui_slurm_inspect: &inspect
    host: "{{ hostvars[inventory_hostname].ansible_host | default(inventory_hostname) }}"
    grid_user: "{{ gridtui_grid_user | default('grid') }}"
    request: "{{ slurm_request }}"
  register: slurm_inspected

- name: Inspect the nodes outside the selection
  gridtui_slurm_inspect: *inspect
  delegate_to: "{{ item }}"
  loop: "{{ slurm_unselected }}"
  register: slurm_others
  ignore_unreachable: true
  failed_when: false

- name: Plan the cluster
  ansible.builtin.set_fact:
    slurm_plan: >-
      {{ ansible_play_hosts | gridtui_slurm_plan(ansible_play_hosts | map('extract', hostvars, 'slurm_inspected') | list,
                                                 ansible_play_hosts | map('extract', hostvars, 'slurm_others') | list, groups) }}
  run_once: true

- name: Check the settings and the nodes
  ansible.builtin.fail:
    msg: "{{ slurm_plan.error }}; nothing was changed"
  when: slurm_plan.error | length > 0

- name: Show the plan
  ansible.builtin.debug:
    msg: "{{ slurm_plan.notes | join('\n') }}"
  run_once: true
  when: slurm_plan.notes | length > 0

- name: Remove Slurm
  ansible.builtin.include_tasks: absent.yml
  when: inventory_hostname in slurm_plan.leaving

- name: Configure the members
  ansible.builtin.include_tasks: present.yml
  when: slurm_targets | length > 0
