# An inventory for gridtui: an ordinary Ansible inventory, so `ansible-playbook -i` takes the same file.
# Copy it to ./inventory.yaml or to ~/.config/gridtui/inventory.yaml, and try it with
#
#     gridtui inventory validate -i inventory.yaml      # errors come with file, line and column
#     gridtui inventory graph -i inventory.yaml
#
# Variables inherit: `all`, then its groups, then groups within groups, then the host; the nearest one wins.
# gridtui's variables start with `gridtui_`; see docs/reference/inventory.md.

all:
  vars:
    # Connection: Ansible's variables. Unset values come from ~/.ssh/config.
    ansible_user: admin          # the administration login: root, or a user with sudo
    # gridtui_job_user: grid     # the login for jobs and the dashboard's metrics; `gridtui provision` creates it
    # ansible_port: 22
    # ansible_ssh_private_key_file: ~/.ssh/id_ed25519

    # The node on which `gridtui watch` runs. Mutes, drains, alerts and history are shared through it.
    # gridtui_watcher: gate.example.net

    # Labels: for selections such as `site=berlin & load<0.5`, and a column on the screen.
    # As with every variable in Ansible, a nearer `gridtui_labels` replaces this one as a whole.
    gridtui_labels:
      site: berlin
      owner: lab
    # A single label is inherited separately, and overrides the same name above.
    gridtui_label_stage: production

    # Intervals, in seconds, or as 500ms, 5s, 2m.
    gridtui_ping_interval: 1
    gridtui_interval: 2
    gridtui_slow_interval: 30s

    # Health thresholds per rule, in the range syntax of the monitoring plugins.
    gridtui_thresholds:
      disk: {warn: 80, crit: 90}
      mem.free: {warn: "2G:", crit: "500M:"}   # alert below these values

  children:
    gateways:
      hosts:
        gate.example.net:

    # Twenty nodes in one line; [01:20] counts with leading zeros, [a:f] and [1:10:2] work too.
    render:
      hosts:
        node[01:20].example.net:
      vars:
        # Reached through the gateway: when it fails there is one alert, not twenty-one.
        gridtui_parent: gate.example.net
        ansible_ssh_common_args: -o ProxyJump=gate.example.net
        gridtui_label_stage: "{{ render_stage }}"   # gridtui resolves references; Ansible evaluates other templates
        render_stage: rendering

    storage:
      hosts:
        store1.example.net:
          ansible_host: 192.0.2.11
          ansible_port: 2222
        store2.example.net:
          ansible_host: 192.0.2.12
          # In maintenance: monitored, but raises no alerts.
          gridtui_maintenance: true
          # Accepted findings: shown by `gridtui posture`, but not counted.
          gridtui_posture_accept: [ssh-x11, ids-missing]
          # Jobs may use four CPUs in total, regardless of load. Default: all CPUs minus other load.
          gridtui_slots: 4
          # The engine that runs jobs here: ssh, slurm, htcondor or kubernetes. Default: any of them.
          gridtui_engine: ssh
          # Bytes per second for transfers to and from a node on a thin link.
          # gridtui_bwlimit: 2M
          # Wake the node for waiting jobs, and put it back to sleep. Without the commands: Wake-on-LAN and suspend.
          # gridtui_power: auto
          # gridtui_wake_command: ipmitool -H "$1-bmc" -U admin -f ~/.ipmi chassis power on
          # gridtui_sleep_command: ipmitool -H "$1-bmc" -U admin -f ~/.ipmi chassis power soft
          # Your own checks: Nagios plugins, or any command with their exit statuses.
          gridtui_checks:
            backup: check_file_age -w 90000 -c 180000 /srv/backup/latest
            # URLs and TCP ports are tested from your machine. A certificate warns 14 days before it expires.
            wiki: {url: "https://wiki.example.org/", contains: Welcome}
            db: {port: 5432}
          # For a switch or printer without SSH: only ping it.
          gridtui_ping_only: false
      vars:
        gridtui_thresholds:
          disk: {warn: 90, crit: 97}

    # Groups within groups.
    berlin:
      children:
        render:
        storage:

  hosts:
    # This machine, without sshd.
    controller:
      ansible_connection: local
      gridtui_labels: {site: here}
