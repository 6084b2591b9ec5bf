---
# Only the names: the list may hold hashes of passwords, and facts are logged.
- name: Check the list of people
  ansible.builtin.set_fact:
    users_names: "{{ users_people | map(attribute='name') | list }}"

- name: Find the leavers
  ansible.builtin.import_tasks: leavers.yml

- name: Ask whether the directories answer
  ansible.builtin.command:
    argv: [sh, -c, "{{ users_survey_script }}"]
  register: users_survey
  changed_when: false
  check_mode: false

- name: Look up their accounts
  ansible.builtin.command:
    argv: "{{ ['getent', 'passwd', 'root'] + users_names + users_states.leavers }}"
  register: users_accounts
  changed_when: false
  failed_when: users_accounts.rc not in [0, 2]
  check_mode: false

- name: Apply the list
  gridtui_people:
    people: >-
      {{ users_people | gridtui_complete_people(users_states.leavers,
           ansible_play_hosts | map('extract', hostvars, ['users_accounts', 'stdout']) | list, users_states.leavers_keys) }}
    active: "{{ users_states.active }}"
    login: "{{ ansible_user | default('') }}"
    own_keys: "{{ users_ssh_options | gridtui_find_own_keys(ansible_ssh_host | default(ansible_host) | default(inventory_hostname)) }}"
    login_group: "{{ ssh_group | default('ssh-login') }}"
    survey: "{{ users_survey.stdout_lines }}"
    undo: "{{ users_state == 'absent' }}"
  register: users_result

- name: Report
  ansible.builtin.debug:
    msg: "{{ (users_result.changes + users_result.notes) | join('\n') }}"
  when: (users_result.changes + users_result.notes) | length > 0 and not (ansible_diff_mode and users_result is changed)

- name: Stop at what could not be applied
  ansible.builtin.fail:
    msg: "{{ users_result.problems | join('; ') }}"
  when: users_result.problems | length > 0
