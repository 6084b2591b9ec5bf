---
argument_specs:
  main:
    short_description: A default-drop nftables table, with automatic rollback.
    options:
      firewall_state:
        description: Use absent to remove the table and restore the original state.
        choices: [present, absent]
      firewall_table:
        description: The table's name. No other table is ever touched.
        type: str
      firewall_controllers:
        description: Addresses, networks or names that may use SSH. If empty, the network of this login. Earlier entries are kept.
        type: list
        elements: str
      firewall_remove:
        description: Earlier addresses, networks or interfaces to remove; `all` removes every entry that this run does not ask for.
        type: list
        elements: str
      firewall_ssh_ports:
        description: More SSH ports. The ports that sshd uses now or after a reboot are always allowed.
        type: list
        elements: int
      firewall_ssh_rate:
        description: Rate limit for new SSH connections per address, in nft syntax.
        type: str
      firewall_ssh_burst:
        description: Connections that are allowed before the rate limit applies.
        type: int
      firewall_grid_group:
        description: The inventory group whose hosts form the grid.
        type: str
      firewall_grid:
        description: More addresses, networks or names of the grid, e.g. those of a network between the nodes.
        type: list
        elements: str
      firewall_grid_ports:
        description: Ports that are open between nodes, in the format of firewall_services. If empty, all ports.
        type: list
        elements: dict
        options: &ports
          port:
            description: A port, or a range as 8000-8010.
            type: str
            required: true
          proto:
            description: The protocol.
            choices: [tcp, udp, sctp]
            default: tcp
          from:
            description: Allowed source addresses or networks. If empty, any address (in firewall_grid_ports, any node).
            type: list
            elements: str
      firewall_services:
        description: Ports to open, including published container ports.
        type: list
        elements: dict
        options: *ports
      firewall_interfaces:
        description: Interfaces on which all traffic is accepted. A name may end in `*`.
        type: list
        elements: str
      firewall_guests:
        description: Interfaces of containers and virtual machines, which may ask this node for DNS and DHCP and use its published ports.
        type: list
        elements: str
      firewall_filter_published:
        description: Filter published container ports (DNAT) like the node's own ports.
        type: bool
      firewall_rules:
        description: Additional input rules in nft syntax, placed before the final drop. Validated before anything changes.
        type: list
        elements: str
      firewall_log:
        description: Log dropped packets.
        type: bool
      firewall_log_rate:
        description: Rate limit for that log, in nft syntax.
        type: str
      firewall_beside:
        description: Continue if firewalld, ufw or other default-drop rules are active. A packet must then pass both firewalls.
        type: bool
