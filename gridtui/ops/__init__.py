"""Private: what gridtui does on nodes, apart from commands, transfers, playbooks and jobs.

operation, outcome     the class that an operation extends, and its result on one node
executor, handles      run an operation on many nodes, and give it access to each
gate, audit            what every change passes: read-only mode, the sudo password and the audit log
accounts, space        `users` and `du`
updates, upgrades      list the updates of one node, and install those of many; also `kernels` and `upgrade_results`
reboots                `reboot`; `failed_reboots` is its memory of broken nodes, and `team` its colleagues;
                       `boot_health` waits for a node to be healthy, and `boot_services` finds its lost services
services, processes    the dashboard's changes to units, containers and processes; also `docker_units`
files, logs, forwards  browse and edit files, follow logs, and forward ports
network                `sleep` and `wake`, and the latency between nodes
service_key            the dedicated key of `cron` and `watch`
"""
