# Sets up one node of the mesh, an encrypted network (WireGuard) between the nodes. Written by the playbook mesh.
# Its tasks and the units gridtui-mesh and gridtui-mesh-go run this POSIX script as root, with one of these commands:
#
#   key ROTATE CHECK   create a key if needed (ROTATE 1: the next key), and print the public data
#   adopt              switch to the next key
#   up                 make the interface and configure it; safe to repeat, and then nothing is lost
#   configure          the same for an interface that is there
#   down               remove it
#   state              print files, units and the live configuration; the output changes only with drift
#   remove CHECK       remove the mesh and every copy of its keys, and print what was removed
#   tell               read peers from standard input, in the format of the file `peers`, and replace those of the
#                      same names
#
# CHECK is 1 for a dry run, or 0. A "peer" is another node of the mesh. A "relay" forwards packets between peers that
# cannot reach each other. "Drift" is a change that someone has made by hand since the last run.
#
# The files in $FOLDER:
#   private.key   this node's key; it is created on the node, and never leaves it
#   private.new   the next key, during a rotation
#   peers         WireGuard's configuration, without the key
#   settings      sets INTERFACE, ADDRESSES, MTU and RELAY (1 on a relay)
#   mesh          this script
#   told          for a moment, the input of the command `tell`
set -u
umask 077
LC_ALL=C
PATH=/usr/sbin:/usr/bin:/sbin:/bin
# An endpoint that does not resolve must not delay the others for minutes.
WG_ENDPOINT_RESOLUTION_RETRIES=3
export LC_ALL PATH WG_ENDPOINT_RESOLUTION_RETRIES
FOLDER=/etc/gridtui/mesh
UNITS=/etc/systemd/system
# Holds what describe_live_state printed after the interface was last configured.
APPLIED=/run/gridtui-mesh-applied
IPV6_FORWARDING=/proc/sys/net/ipv6/conf/all/forwarding
# Exists if IPv6 forwarding was off until this script turned it on.
FORWARDING_MARK=/run/gridtui-mesh-forwards

INTERFACE=''
ADDRESSES=''
MTU=1420
RELAY=0
if [ -f $FOLDER/settings ]; then
    # shellcheck source=/dev/null # written by the playbook, on the node
    . $FOLDER/settings
fi

# Succeeds if the program is installed.
has_program() {
    command -v "$1" >/dev/null 2>&1
}

# Prints an error, and exits.
die() {
    echo "mesh: $*" >&2
    exit 1
}

# Succeeds if the mesh's interface exists.
has_interface() {
    ip link show dev "$INTERFACE" >/dev/null 2>&1
}

# Prints the interface's addresses, such as `10.9.0.1/24`, one per line.
list_interface_addresses() {
    # A line is like `5: gridtui0 inet 10.9.0.1/24 ...`.
    ip -o address show dev "$INTERFACE" scope global | awk '{ print $4 }'
}

# Makes gridtui's firewall allow the mesh as it is now, if the node has that firewall. It never fails.
update_firewall() {
    if [ -f /etc/gridtui/firewall.sh ]; then
        sh /etc/gridtui/firewall.sh mesh || :
    fi
}

# ---- the current state

# Prints `SHA256 MODE UID:GID` for a file, or nothing if it does not exist.
describe_file() {
    local path="$1"
    if [ -f "$path" ]; then
        echo "$(sha256sum <"$path" | cut -d' ' -f1) $(stat -c '0%a %u:%g' "$path")"
    fi
}

# Prints everything that configure_interface sets up, except the peers' endpoints: WireGuard updates those itself.
# Nothing parses this text. It is only compared with the copy in $APPLIED, to find drift.
describe_live_state() {
    local field
    stat -c '%a %u:%g' $FOLDER $FOLDER/private.key
    wg pubkey <$FOLDER/private.key
    for field in public-key listen-port allowed-ips persistent-keepalive; do
        wg show "$INTERFACE" $field | sort
    done
    list_interface_addresses | sort
    ip -o link show dev "$INTERFACE" up | grep -o 'mtu [0-9]*'

    if [ "$RELAY" = 1 ]; then
        # -s leaves out counters, which change all the time.
        nft -s -n list table inet gridtui-mesh
        cat "/proc/sys/net/ipv4/conf/$INTERFACE/forwarding" $IPV6_FORWARDING
    fi
} 2>/dev/null

# Prints the state of the mesh on this node, as lines NAME=VALUE:
#   settings, peers, mesh, gridtui-mesh, gridtui-mesh-go   what describe_file prints for these files and units
#   enabled, active   what systemctl says about gridtui-mesh.service
#   up                1 if the interface exists, or empty
#   interface         its name
#   intact            1 if there is no drift, or empty
# The lines of the file `peers` follow, each after `| `.
describe_installation() {
    local file unit
    local is_up=''
    local is_intact=''
    for file in settings peers mesh; do
        echo "$file=$(describe_file $FOLDER/$file)"
    done
    for unit in gridtui-mesh gridtui-mesh-go; do
        echo "$unit=$(describe_file $UNITS/$unit.service)"
    done
    echo "enabled=$(systemctl is-enabled gridtui-mesh.service 2>/dev/null)"
    echo "active=$(systemctl is-active gridtui-mesh.service 2>/dev/null)"

    if [ -n "$INTERFACE" ] && has_interface; then
        is_up=1
    fi
    echo "up=$is_up"
    echo "interface=$INTERFACE"
    if [ "$(describe_live_state)" = "$(cat $APPLIED 2>/dev/null)" ]; then
        is_intact=1
    fi
    echo "intact=$is_intact"

    if [ -f $FOLDER/peers ]; then
        sed 's/^/| /' $FOLDER/peers
    fi
}

# Prints the same as the command `key`, without the lines of the file `peers`. It changes nothing.
print_state() {
    local rotate=0
    local dry_run=1
    # The lines of `peers` are those that begin with `|`.
    prepare_key $rotate $dry_run | grep -v '^|'
}

# ---- keys

# Writes a new private key to this path in $FOLDER, completely or not at all.
create_key() {
    local path="$1"
    # Others may read the parent directory, /etc/gridtui, but not $FOLDER itself.
    (umask 022 && mkdir -p ${FOLDER%/*})
    mkdir -p $FOLDER || return
    wg genkey >$FOLDER/made || return
    mv $FOLDER/made "$path"
}

# prepare_key ROTATE DRY_RUN
# Creates the node's key if it has none, or the next key if ROTATE is 1. If DRY_RUN is 1, it creates nothing.
# It then prints these lines, and those of describe_installation:
#   kernel=1      if the kernel has WireGuard
#   public=KEY    the public half of the key, or of the next key if ROTATE is 1; missing if there is no such key
#   since=TIME    when that key was made, in seconds since 1970
prepare_key() {
    local rotate="$1"
    local dry_run="$2"
    local key_file=$FOLDER/private.key
    local needs_key=''
    if [ "$rotate" != 0 ]; then
        key_file=$FOLDER/private.new
    fi

    [ -d /run/systemd/system ] || die "this node has no systemd, which the mesh needs"
    # The module is loaded, or could be: with -n, modprobe only tests that.
    if [ -d /sys/module/wireguard ] || modprobe -n -q wireguard 2>/dev/null; then
        echo kernel=1
    fi

    if [ "$rotate" = 1 ] || [ ! -s $FOLDER/private.key ]; then
        needs_key=1
    fi
    if [ -n "$needs_key" ] && [ "$dry_run" = 0 ] && has_program wg; then
        create_key $key_file || die "cannot create a key"
    fi
    # In a dry run before the first real run, there is neither wg nor a key to print.
    if has_program wg && [ -s $key_file ]; then
        echo "public=$(wg pubkey <$key_file)"
        echo "since=$(stat -c %Y $key_file)"
    fi
    describe_installation
}

# Replaces the node's key with the next key, if there is one.
adopt_next_key() {
    if [ -s $FOLDER/private.new ]; then
        mv -f $FOLDER/private.new $FOLDER/private.key
    fi
}

# ---- the interface

# Starts WireGuard as a program, for a kernel that lacks it. Its unit then runs the command `configure`.
start_wireguard_go() {
    has_program wireguard-go || die "this kernel has no WireGuard, and there is no wireguard-go"
    if [ ! -c /dev/net/tun ]; then
        mkdir -p /dev/net || die "no TUN device"
        # 10 and 200 are the fixed numbers of this device.
        mknod -m 666 /dev/net/tun c 10 200 || die "no TUN device"
    fi
    systemctl start gridtui-mesh-go.service || die "cannot start wireguard-go"
}

# Creates the interface if it does not exist, and configures it.
start_interface() {
    if ! has_interface; then
        modprobe -q wireguard 2>/dev/null
        if ! ip link add dev "$INTERFACE" type wireguard 2>/dev/null; then
            # The kernel has no WireGuard. The unit that this starts configures the interface itself.
            start_wireguard_go
            return
        fi
    fi
    configure_interface
}

# Waits until WireGuard knows the interface. Exits with an error after about ten seconds.
wait_for_interface() {
    local tries=0
    until wg show "$INTERFACE" >/dev/null 2>&1; do
        [ $tries -lt 100 ] || die "$INTERFACE does not come up"
        sleep 0.1
        tries=$((tries + 1))
    done
}

# Makes the key and its directory private to root.
protect_key() {
    chown 0:0 $FOLDER $FOLDER/private.key || return
    chmod 700 $FOLDER || return
    chmod 600 $FOLDER/private.key
}

# Prints WireGuard's whole configuration, with the private key.
print_wireguard_config() {
    echo "[Interface]" || return
    printf 'PrivateKey = %s\n' "$(cat $FOLDER/private.key)" || return
    cat $FOLDER/peers
}

# Gives the interface the addresses in $ADDRESSES, and removes all others.
set_addresses() {
    local address
    local disable_ipv6="/proc/sys/net/ipv6/conf/$INTERFACE/disable_ipv6"
    # Containers and hardened hosts have IPv6 switched off by default, but the mesh uses it.
    if [ -e "$disable_ipv6" ]; then
        echo 0 >"$disable_ipv6"
    fi
    for address in $ADDRESSES; do
        ip address replace "$address" dev "$INTERFACE" || die "no address $address"
    done
    list_interface_addresses | while read -r address; do
        case " $ADDRESSES " in
            *" $address "*) ;;
            *) ip address del "$address" dev "$INTERFACE" ;;
        esac
    done
}

# Applies the key, the peers and the settings to the existing interface. Exits if that fails.
configure_interface() {
    wait_for_interface
    protect_key
    update_firewall
    # The key goes through a pipe, never through an argument. Peers that stay keep their sessions.
    print_wireguard_config | wg syncconf "$INTERFACE" /dev/stdin || die "wg refuses the configuration"
    set_addresses
    ip link set dev "$INTERFACE" mtu "$MTU" up || die "cannot bring up $INTERFACE"
    if [ "$RELAY" = 1 ]; then
        start_relay || die "cannot enable forwarding"
    else
        stop_relay
    fi
    # A later `state` compares with this, to find drift.
    describe_live_state >$APPLIED || :
}

# Changes accept_ra on all interfaces that have the old value. With 1, an interface accepts router advertisements only
# while the node does not forward. With 2, it always does.
replace_accept_ra() {
    local old_value="$1"
    local new_value="$2"
    local file
    for file in /proc/sys/net/ipv6/conf/*/accept_ra; do
        if [ "$(cat "$file")" = "$old_value" ]; then
            echo "$new_value" >"$file"
        fi
    done
}

# load_relay_rules LAST_RULE
# Loads firewall rules that let packets be forwarded within the mesh, but neither into it nor out of it.
# LAST_RULE is a rule of nft for all other forwarded packets, or empty to leave them alone.
load_relay_rules() {
    local last_rule="$1"
    nft -f - <<NFT
table inet gridtui-mesh {
    chain forward {
        type filter hook forward priority -5; policy accept;
        iifname "$INTERFACE" oifname "$INTERFACE" accept
        iifname "$INTERFACE" drop
        oifname "$INTERFACE" drop
        $last_rule
    }
}
NFT
}

# Makes this node forward packets within the mesh. Other routing stays as it was.
start_relay() {
    local ipv4_forwarding="/proc/sys/net/ipv4/conf/$INTERFACE/forwarding"
    local last_rule=''
    # Remove the rules of an earlier run, because nft would add the new ones to them.
    nft delete table inet gridtui-mesh 2>/dev/null
    has_program nft || die "a relay needs nft"
    if [ -e "$ipv4_forwarding" ]; then
        echo 1 >"$ipv4_forwarding"
    fi

    if [ -e $IPV6_FORWARDING ]; then
        if [ "$(cat $IPV6_FORWARDING)" = 0 ]; then
            # Forwarding disables router advertisements by default, which would lose the default route. With accept_ra 2
            # in place of 1, an interface goes on accepting them.
            replace_accept_ra 1 2
            : >$FORWARDING_MARK
        fi
        # IPv6 has one forwarding switch for all interfaces. The mark says that it is on only for the mesh, since this
        # run or an earlier one. Then the firewall must keep the other interfaces from forwarding.
        if [ -e $FORWARDING_MARK ]; then
            last_rule='meta nfproto ipv6 drop'
        fi
    fi

    # Load the rules before forwarding starts.
    load_relay_rules "$last_rule" || die "nft refuses the relay's rules"
    if [ -e $IPV6_FORWARDING ]; then
        echo 1 >$IPV6_FORWARDING
    fi
}

# Undoes start_relay. It does nothing on a node that was no relay.
stop_relay() {
    if [ -e $FORWARDING_MARK ]; then
        echo 0 >$IPV6_FORWARDING
        # From "always accept router advertisements" back to "only while not forwarding".
        replace_accept_ra 2 1
        rm -f $FORWARDING_MARK
    fi
    # The table exists only on a relay, so this fails on other nodes.
    if nft delete table inet gridtui-mesh; then
        echo 0 >"/proc/sys/net/ipv4/conf/$INTERFACE/forwarding"
    fi 2>/dev/null
}

# Removes the interface, and stops forwarding. It never fails.
stop_interface() {
    stop_relay
    rm -f $APPLIED
    systemctl stop gridtui-mesh-go.service 2>/dev/null
    if [ -n "$INTERFACE" ]; then
        ip link del dev "$INTERFACE" 2>/dev/null
    fi
    return 0
}

# ---- undo

# Removes the mesh's units and $FOLDER, and prints a line for each. If `dry_run` is 1, it only prints.
remove_files() {
    local dry_run="$1"
    local path
    local boot_link=$UNITS/multi-user.target.wants/gridtui-mesh.service
    for path in $boot_link $UNITS/gridtui-mesh.service $UNITS/gridtui-mesh-go.service $FOLDER; do
        if [ -e "$path" ] || [ -L "$path" ]; then
            echo "removed $path"
            if [ "$dry_run" != 1 ]; then
                rm -rf "$path" || exit 1
            fi
        fi
    done
}

# Removes the copies of private keys that the role `guard` has saved for rollbacks. If `dry_run` is 1, it only prints.
# The guard keeps each backup, or "part", in changes/ID/ROUND/PART. A round may have parts of other playbooks, which
# stay. In a part, the file `playbook` names its playbook, N.path and N.copy are a saved path and its copy, and `before`
# and `after` have the commands of a rollback.
remove_saved_keys() {
    local dry_run="$1"
    local part round
    for part in /var/lib/gridtui/changes/*/*/*; do
        # A part that has saved any file has `1.path`.
        if ! grep -qsx mesh "$part/playbook" || [ ! -f "$part/1.path" ]; then
            continue
        fi
        echo "removed the saved keys in $part"
        [ "$dry_run" = 0 ] || continue
        rm -rf "$part"/*.path "$part"/*.copy "$part/before" "$part/after" || exit 1

        round=${part%/*}
        if ! has_other_playbook "$round"; then
            # The directory ID goes too, if this was its last round.
            rm -rf "$round" && rmdir "${round%/*}" 2>/dev/null
        fi
    done
}

# Succeeds if a part of this round of the guard belongs to another playbook than mesh.
has_other_playbook() {
    local round="$1"
    grep -qvx mesh "$round"/*/playbook
}

# Stops the mesh, removes its files and every copy of its keys, and prints what it has removed.
# If `dry_run` is 1, it only prints.
remove_mesh() {
    local dry_run="$1"
    if [ "$dry_run" = 0 ]; then
        systemctl stop gridtui-mesh.service 2>/dev/null
        stop_interface
    fi
    remove_files "$dry_run"
    remove_saved_keys "$dry_run"

    [ "$dry_run" = 0 ] || return 0
    update_firewall
    {
        systemctl daemon-reload
        systemctl reset-failed 'gridtui-mesh*.service'
        rmdir /run/wireguard
    } 2>/dev/null || :
}

# ---- peers

# The role `record` takes a file for edited by hand unless it knows the file's checksum. So this adds the checksum of
# `peers.new`, which is about to replace `peers`. If `peers` itself was edited, it adds none: the file stays edited.
record_new_peers() {
    local checksums=/var/lib/gridtui/record/mesh/checksums
    if grep -qsxF "$(sha256sum $FOLDER/peers)" $checksums; then
        # List the new checksum under the name `peers`, which the file is about to get.
        sha256sum $FOLDER/peers.new | sed 's/\.new$//' >>$checksums
    fi
}

# Prints the file `peers`, with the blocks of the file `told` added, or in place of those of the same names.
# A block begins with `# peer NAME ...`. What stands before the first one is the node's own.
# The blocks are sorted by name as in plan.py, so that the next run finds the file that it would write.
merge_peers() {
    # awk takes all blocks of the first file, `told`, and those of `peers` whose names were not in it.
    # It prints `NAME|LINE_NUMBER|LINE`, and cut removes the first two after sorting.
    awk '
        {
            is_first_line = (FNR == 1)
            if (is_first_line) {
                file_number++
                name = ""
            }
            if ($0 ~ /^# peer /) name = $3

            is_from_told = (file_number == 1)
            if (is_from_told) told_names[name] = 1
            if (is_from_told || !(name in told_names)) print name "|" FNR "|" $0
        }
    ' $FOLDER/told $FOLDER/peers | sort -t '|' -k1,1 -k2,2n | cut -d '|' -f3-
}

# The command `tell`: updates a node that is not part of the playbook's run, when its peers have changed.
# Merges the peers from the input into the file `peers`. If that changes it, this prints `told` and applies the file.
# It does nothing on a node without that file, and fails if the input is empty.
update_peers() {
    [ -s $FOLDER/peers ] || exit 0
    cat >$FOLDER/told || exit 1
    [ -s $FOLDER/told ] || exit 1
    merge_peers >$FOLDER/peers.new || exit 1
    rm -f $FOLDER/told

    if cmp -s $FOLDER/peers $FOLDER/peers.new; then
        rm -f $FOLDER/peers.new
    else
        record_new_peers
        mv -f $FOLDER/peers.new $FOLDER/peers
        echo told
        configure_interface
    fi
}

verb=$1
shift
case $verb in
    key) prepare_key "$@" ;;
    adopt) adopt_next_key ;;
    up) start_interface ;;
    configure) configure_interface ;;
    down) stop_interface ;;
    state) print_state ;;
    remove) remove_mesh "$@" ;;
    tell) update_peers ;;
    *) die "no such verb: $verb" ;;
esac
