# shellcheck shell=sh
# The node's side of the role gossip, which runs an agent of Serf on each node. The agents ("members") find and watch
# each other. The role's tasks run this script as root, with one of these commands:
#
#   check                         fail if the agent cannot be set up here
#   inspect ADDRESS ANSIBLE_HOST  print the agent's address and its configuration; ADDRESS may be empty
#   activate start|restart        run the agent, and wait until it has joined the others
#   leave                         stop the agent
#
# `activate` and `leave` print what they have changed.

# The agent's configuration, which the role writes. If it is missing, a running agent is someone else's.
CONFIG=/etc/serf/gridtui.json
PATH=$PATH:/usr/sbin:/sbin

# Prints an error, and exits.
fail() {
    echo "$1" >&2
    exit 1
}

# Prints the node's global addresses, without their prefix lengths. With `dev NAME`, only those of that interface.
list_addresses() {
    # A line is like `2: eth0 inet 192.0.2.1/24 ...`. awk prints its fourth word, up to the slash.
    ip -o addr show "$@" scope global 2>/dev/null | awk '{ sub("/.*", "", $4); print $4 }'
}

# choose_address ANSIBLE_HOST
# Prints the address for the agent. The first choice is the node's address in gridtui's WireGuard mesh, the second is
# its address in the inventory, and the last is any of its addresses.
# ANSIBLE_HOST is the node's name or address in the inventory.
choose_address() {
    local ansible_host="$1"
    local own_addresses mesh_addresses inventory_addresses candidate
    own_addresses=$(list_addresses)
    mesh_addresses=$(list_addresses dev gridtui0)
    # getent resolves a name to lines such as `192.0.2.1 STREAM web1`.
    inventory_addresses=$(getent ahosts "$ansible_host" | awk '{ print $1 }')
    for candidate in $mesh_addresses $inventory_addresses $own_addresses; do
        # The node must have the address itself. Behind NAT, it does not have the address in the inventory.
        if printf '%s\n' "$own_addresses" | grep -qxF "$candidate"; then
            echo "$candidate"
            return
        fi
    done
}

# Exits with an error if the agent cannot be set up on this node.
check_node() {
    [ -d /run/systemd/system ] || fail 'cannot run Serf without systemd'
    [ "$(list_addresses)" ] || fail 'cannot find an address of this node; fix: install iproute2'
    if [ ! -e $CONFIG ] && systemctl is-active --quiet serf.service; then
        fail 'a Serf agent is already running; gridtui -i serf:NODE works with it'
    fi
}

# print_address_and_config ADDRESS ANSIBLE_HOST
# Prints the agent's address with Serf's port, such as `192.0.2.1:7946`. Then prints its current configuration, or `{}`.
# If ADDRESS is empty, choose_address finds one from ANSIBLE_HOST.
print_address_and_config() {
    local address="$1"
    local ansible_host="$2"
    if [ -z "$address" ]; then
        address=$(choose_address "$ansible_host")
    fi
    case $address in
        *:*) address="[$address]" ;; # IPv6
    esac
    printf '%s:7946\n%s\n' "$address" "$(cat $CONFIG 2>/dev/null || echo '{}')"
}

# Waits until the agent sees another member, or only itself if there is none to join. Exits after about a minute.
wait_until_joined() {
    local wanted_members=2
    local tries=0
    local log
    # retry_join lists the addresses of the members to join. The agent itself also counts as a member.
    if grep -q '"retry_join": \[\]' $CONFIG; then
        wanted_members=1
    fi
    until [ "$(serf members -status=alive 2>/dev/null | grep -c alive)" -ge $wanted_members ]; do
        tries=$((tries + 1))
        if [ $tries -ge 120 ]; then
            log=$(journalctl -u serf -n 2 -o cat | tr '\n' ' ')
            fail "cannot join the other members; check the key and port 7946: $log"
        fi
        sleep 0.5
    done
}

# activate_agent start|restart
# Enables and runs the agent, and waits until it has joined. The role passes `restart` if it has changed a file.
# Prints `started` if the agent was not running. Exits if a step fails.
activate_agent() {
    local action="$1"
    if ! systemctl is-active --quiet serf.service; then
        echo started
    fi
    if [ "$action" != start ]; then
        systemctl daemon-reload
    fi
    systemctl enable --quiet serf.service || exit
    systemctl "$action" serf.service || exit
    wait_until_joined
}

# Stops the agent if it is ours, and disables it if the role has installed its package.
# Prints `left` and `disabled` for these changes.
stop_agent() {
    if [ -e $CONFIG ] && systemctl is-active --quiet serf.service; then
        systemctl stop serf.service && echo left
    fi
    # The package may stay. Without our configuration, the next boot would start it unencrypted and on all addresses.
    # The file `packages` lists those that the role has installed.
    if grep -qsx serf /var/lib/gridtui/record/gossip/packages && systemctl is-enabled --quiet serf.service; then
        systemctl disable --quiet serf.service && echo disabled
    fi
}

case $1 in
    check) check_node ;;
    inspect) print_address_and_config "$2" "$3" ;;
    activate) activate_agent "$2" ;;
    leave) stop_agent ;;
esac
