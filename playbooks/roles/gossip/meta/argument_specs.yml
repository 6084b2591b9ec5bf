---
argument_specs:
  main:
    short_description: A Serf agent with a group key. Its tags are the node's labels, groups and SSH address.
    options:
      gossip_state:
        description: Use absent to leave the cluster and restore the original state.
        choices: [present, absent]
      gossip_group:
        description: The members. A new node gets the key and addresses from the first eight, even if they are outside the selection.
        type: str
      gossip_key:
        description: >-
          To join the nodes of another owner: their `encrypt_key` in /etc/serf/gridtui.json. Encrypt it with ansible-vault.
          By default the key that the members have, else a new one. Every login on a member can ask Serf for it.
        type: str
      gossip_join:
        description: Addresses of other owners' members.
        type: list
        elements: str
      gossip_address:
        description: Per node, its own IP address for gossip. By default that of the mesh, else that of `ansible_host`.
        type: str
      gossip_tags:
        description: Additional tags. Serf allows 512 bytes for all.
        type: dict
