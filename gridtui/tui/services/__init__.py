"""Systemd units: all units of some nodes, one unit on each node, and changes."""
