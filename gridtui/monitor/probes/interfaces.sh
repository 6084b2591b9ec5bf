# Describes a node's network interfaces. facts.py sends this file and parses the output.
# It is sent as one line between single quotes: shell.py says what that requires.

# Print, in this order:
# - the addresses of this SSH connection, and then those of each interface;
# - one line with paths in /sys. A card has a link `device`. An interface that lies on top of NAME has `lower_NAME`;
# - `PATH:MAC` for each hardware address.
# facts.sh runs with globbing off. So this turns it on for the paths (set +f), and off again at the end.
print_interfaces() {
    echo "login $SSH_CONNECTION"
    ip -o addr
    set +f
    echo /sys/class/net/*/device /sys/class/net/*/lower_*
    # `grep .` prints the content of each file. With /dev/null as a further file, it always prints the path too.
    grep -s . /dev/null /sys/class/net/*/address /sys/class/net/*/bonding_slave/perm_hwaddr
    set -f
}
