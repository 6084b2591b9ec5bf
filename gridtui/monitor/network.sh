# shellcheck shell=sh
# Prepare a node's shell for listing its network interfaces.
#
# `read_listing` in network.py sends this to the node, followed by `INTERFACES` from probes/facts.py, which prints them.

# `ip` may be in a folder that an ordinary login does not search.
PATH=$PATH:/usr/sbin:/sbin
