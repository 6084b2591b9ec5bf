# Describes a node's network interfaces. facts.py sends this file and parses the output.
# It is sent as one line between single quotes: shell.py says what that requires.

# Print the addresses of this SSH connection and of each interface, the links in /sys that show which interfaces are
# cards (`device`) and which lie on top of others (`lower_NAME`), and `PATH:MAC` for each hardware address.
print_interfaces() {
    echo "login $SSH_CONNECTION"
    ip -o addr
    set +f
    echo /sys/class/net/*/device /sys/class/net/*/lower_*
    # `grep .` prints the content of each file. With /dev/null as a further file, it always prints the path too.
    grep -s . /dev/null /sys/class/net/*/address /sys/class/net/*/bonding_slave/perm_hwaddr
    set -f
}
