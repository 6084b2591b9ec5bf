---
guard_script: "{{ lookup('ansible.builtin.file', role_path ~ '/files/guard') }}"
# For guard_checks. It fails if the run was interrupted before its `guard during` had succeeded.
guard_is_activated: >-
  test -e "${SAVED%/*}/activated" || ! echo 'the change was interrupted before it took effect; fix: gridtui playbook rollback'
