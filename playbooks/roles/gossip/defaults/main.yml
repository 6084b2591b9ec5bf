---
# Documented in meta/argument_specs.yml.
gossip_state: "{{ gridtui_undo | default(false) | bool | ternary('absent', 'present') }}"
gossip_group: all
gossip_key: ""
gossip_join: []
gossip_address: ""
gossip_tags: {}
