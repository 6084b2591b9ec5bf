---
# Debian 13 starts slurmd during the installation, which then searches for a configuration for 90 s.
- name: Keep slurmd from starting before it is configured
  ansible.builtin.import_role:
    name: record
    tasks_from: write
  vars:
    record_for: slurm
    record_write:
      - path: /run/systemd/system/slurmd.service.d/gridtui-install.conf
        content: "[Unit]\nConditionPathExists=/etc/slurm/slurm.conf\n"
  when: inventory_hostname in slurm_plan.keyless

- name: Record the original state and install Slurm
  ansible.builtin.import_role:
    name: record
    tasks_from: keep
  vars:
    record_for: slurm
    # Every member can become a controller.
    record_packages: >-
      {{ ['munge', 'slurm-client', 'slurmd', 'slurmctld', 'rsync']
         + (inventory_hostname == slurm_plan.database) | ternary(['slurmdbd', 'mariadb-server'], []) }}
    record_files: "{{ slurm_plan.cluster | gridtui_slurm_files(inventory_hostname) | map(attribute='path') | list + ['/etc/munge/munge.key'] }}"
    record_looks:
      - systemctl show -p ActiveState -p UnitFileState munge slurmd slurmctld slurmdbd gridtui-slurm-replica
      - nproc; grep MemTotal /proc/meminfo; grep ^cgroup /proc/mounts; ls /dev/nvidia[0-9]* /dev/dri; uname -n; cat /etc/passwd
      # The controller's view reveals changes that this node missed.
      - timeout 5 sinfo -h -N -o '%N %o %c %m %G'
    # Shares and limits can change in the database.
    record_always: "{{ inventory_hostname == slurm_plan.database }}"
  when: inventory_hostname in slurm_targets

- name: Distribute the munge key
  when: slurm_plan.keyless | length > 0
  no_log: true
  vars:
    # Without pipelining, Ansible writes a module's arguments to a temporary file.
    ansible_pipelining: true
    ansible_ssh_pipelining: true
  block:
    - name: Read the munge key
      gridtui_slurm_node:
        step: read_key
      delegate_to: "{{ slurm_plan.key_source }}"
      run_once: true
      register: slurm_key

    - name: Install the munge key
      gridtui_slurm_node:
        step: write_key
        key: "{{ slurm_key.key }}"
      delegate_to: "{{ item }}"
      loop: "{{ slurm_targets | intersect(slurm_plan.keyless) }}"

- name: Save the edits on members outside the selection
  ansible.builtin.include_role:
    name: record
    tasks_from: save
  vars:
    record_for: slurm
    record_nodes: "{{ slurm_targets | difference([inventory_hostname]) }}"

- name: Write the configuration
  gridtui_files:
    files: "{{ slurm_files }}"
    checksums: /var/lib/gridtui/record/slurm/checksums
  delegate_to: "{{ item }}"
  loop: "{{ slurm_targets }}"

- name: Set up users and accounting
  gridtui_slurm_node:
    step: prepare
    node: "{{ item }}"
    cluster: "{{ slurm_plan.cluster }}"
  delegate_to: "{{ item }}"
  loop: "{{ slurm_targets }}"

- name: Start Slurm, now and at every boot
  gridtui_slurm_node:
    step: start
    node: "{{ item }}"
    cluster: "{{ slurm_plan.cluster }}"
  delegate_to: "{{ item }}"
  loop: "{{ slurm_targets }}"

- name: Wait for the controller and set limits
  gridtui_slurm_node:
    step: verify
    node: "{{ item }}"
    cluster: "{{ slurm_plan.cluster }}"
  delegate_to: "{{ item }}"
  loop: "{{ slurm_targets }}"
