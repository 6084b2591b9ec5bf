# The mesh of WireGuard on one node, written by the playbook mesh. POSIX sh.
#
#   key ROTATE CHECK   create a key if needed (ROTATE 1: the next key), and print the public data
#   adopt              switch to the next key
#   up                 make the interface and configure it; safe to repeat, and then nothing is lost
#   configure          the same for an interface that is there
#   down               remove it
#   state              print files, units and the live configuration; the output changes only with drift
#   remove CHECK       remove the mesh and every copy of its keys, and print what was removed
#   tell               read peers from standard input, in the format of the file `peers`, in place of those of the same names
set -u
umask 077
LC_ALL=C
PATH=/usr/sbin:/usr/bin:/sbin:/bin
# An endpoint that does not resolve must not delay the others for minutes.
WG_ENDPOINT_RESOLUTION_RETRIES=3
export LC_ALL PATH WG_ENDPOINT_RESOLUTION_RETRIES
folder=/etc/gridtui/mesh
units=/etc/systemd/system
applied=/run/gridtui-mesh-applied

INTERFACE='' ADDRESSES='' MTU=1420 RELAY=0
# shellcheck source=/dev/null # written by the playbook, on the node
[ ! -f $folder/settings ] || . $folder/settings

has() { command -v "$1" >/dev/null 2>&1; }

die() {
    echo "mesh: $*" >&2
    exit 1
}

sum() { if [ -f "$1" ]; then echo "$(sha256sum <"$1" | cut -d' ' -f1) $(stat -c '0%a %u:%g' "$1")"; fi; }

# Everything that `configure` sets up, except endpoints: WireGuard updates those itself.
live() {
    stat -c '%a %u:%g' $folder $folder/private.key
    wg pubkey <$folder/private.key
    for field in public-key listen-port allowed-ips persistent-keepalive; do wg show "$INTERFACE" $field | sort; done
    ip -o address show dev "$INTERFACE" scope global | awk '{ print $4 }' | sort
    ip -o link show dev "$INTERFACE" up | grep -o 'mtu [0-9]*'
    [ "$RELAY" = 1 ] || return 0
    nft -s -n list table inet gridtui-mesh
    cat "/proc/sys/net/ipv4/conf/$INTERFACE/forwarding" /proc/sys/net/ipv6/conf/all/forwarding
} 2>/dev/null

state() { key 0 1 | grep -v '^|'; }

update_firewall() { [ ! -f /etc/gridtui/firewall.sh ] || sh /etc/gridtui/firewall.sh mesh || :; }

# -- keys: created on the node and read only by wg

key() {
    [ -d /run/systemd/system ] || die "this node has no systemd, which the mesh needs"
    if [ -d /sys/module/wireguard ] || modprobe -n -q wireguard 2>/dev/null; then echo kernel=1; fi
    name=private.key
    [ "$1" = 0 ] || name=private.new
    # In check mode before the first run, there is neither wg nor a key.
    if has wg && [ "$2" = 0 ] && { [ "$1" = 1 ] || [ ! -s $folder/private.key ]; }; then
        (umask 022 && mkdir -p ${folder%/*})
        { mkdir -p $folder && wg genkey >$folder/made && mv $folder/made $folder/$name; } || die "cannot create a key"
    fi
    if has wg && [ -s $folder/$name ]; then
        echo "public=$(wg pubkey <$folder/$name)"
        echo "since=$(stat -c %Y $folder/$name)"
    fi
    for file in settings peers mesh; do echo "$file=$(sum $folder/$file)"; done
    for unit in gridtui-mesh gridtui-mesh-go; do echo "$unit=$(sum $units/$unit.service)"; done
    echo "enabled=$(systemctl is-enabled gridtui-mesh.service 2>/dev/null)"
    echo "active=$(systemctl is-active gridtui-mesh.service 2>/dev/null)"
    echo "up=$([ -n "$INTERFACE" ] && ip link show dev "$INTERFACE" >/dev/null 2>&1 && echo 1)"
    echo "interface=$INTERFACE"
    echo "intact=$([ "$(live)" = "$(cat $applied 2>/dev/null)" ] && echo 1)"
    if [ -f $folder/peers ]; then sed 's/^/| /' $folder/peers; fi
}

adopt() { [ ! -s $folder/private.new ] || mv -f $folder/private.new $folder/private.key; }

# -- the interface

up() {
    if ! ip link show dev "$INTERFACE" >/dev/null 2>&1; then
        modprobe -q wireguard 2>/dev/null
        if ! ip link add dev "$INTERFACE" type wireguard 2>/dev/null; then
            has wireguard-go || die "this kernel has no WireGuard, and there is no wireguard-go"
            if [ ! -c /dev/net/tun ]; then { mkdir -p /dev/net && mknod -m 666 /dev/net/tun c 10 200; } || die "no TUN device"; fi
            systemctl start gridtui-mesh-go.service || die "cannot start wireguard-go"
            return
        fi
    fi
    configure
}

configure() {
    waited=0
    until wg show "$INTERFACE" >/dev/null 2>&1; do
        [ $waited -lt 100 ] || die "$INTERFACE does not come up"
        sleep 0.1
        waited=$((waited + 1))
    done
    chown 0:0 $folder $folder/private.key && chmod 700 $folder && chmod 600 $folder/private.key
    update_firewall
    # The key goes through a pipe, never through an argument. Peers that stay keep their sessions.
    { echo "[Interface]" && printf 'PrivateKey = %s\n' "$(cat $folder/private.key)" && cat $folder/peers; } |
        wg syncconf "$INTERFACE" /dev/stdin || die "wg refuses the configuration"
    # Containers and hardened hosts have IPv6 switched off by default; here it is the point.
    if [ -e "/proc/sys/net/ipv6/conf/$INTERFACE/disable_ipv6" ]; then echo 0 >"/proc/sys/net/ipv6/conf/$INTERFACE/disable_ipv6"; fi
    for address in $ADDRESSES; do ip address replace "$address" dev "$INTERFACE" || die "no address $address"; done
    ip -o address show dev "$INTERFACE" scope global | awk '{ print $4 }' | while read -r address; do
        case " $ADDRESSES " in *" $address "*) ;; *) ip address del "$address" dev "$INTERFACE" ;; esac
    done
    ip link set dev "$INTERFACE" mtu "$MTU" up || die "cannot bring up $INTERFACE"
    relay || die "cannot enable forwarding"
    live >$applied || :
}

# A relay forwards within the mesh only; other routing stays as it was.
relay() {
    [ "$RELAY" = 1 ] || { stop_relay; return 0; }
    nft delete table inet gridtui-mesh 2>/dev/null
    has nft || die "a relay needs nft"
    if [ -e "/proc/sys/net/ipv4/conf/$INTERFACE/forwarding" ]; then echo 1 >"/proc/sys/net/ipv4/conf/$INTERFACE/forwarding"; fi
    rest=''
    all=/proc/sys/net/ipv6/conf/all/forwarding
    if [ -e $all ]; then
        if [ "$(cat $all)" = 0 ]; then
            # Forwarding disables router advertisements by default, which would lose the default route.
            for file in /proc/sys/net/ipv6/conf/*/accept_ra; do [ "$(cat "$file")" != 1 ] || echo 2 >"$file"; done
            : >/run/gridtui-mesh-forwards
        fi
        [ ! -e /run/gridtui-mesh-forwards ] || rest='meta nfproto ipv6 drop'
    fi
    # Load the rules before forwarding starts.
    nft -f - <<NFT || die "nft refuses the relay's rules"
table inet gridtui-mesh {
    chain forward {
        type filter hook forward priority -5; policy accept;
        iifname "$INTERFACE" oifname "$INTERFACE" accept
        iifname "$INTERFACE" drop
        oifname "$INTERFACE" drop
        $rest
    }
}
NFT
    [ ! -e $all ] || echo 1 >$all
}

stop_relay() {
    if [ -e /run/gridtui-mesh-forwards ]; then
        echo 0 >/proc/sys/net/ipv6/conf/all/forwarding
        for file in /proc/sys/net/ipv6/conf/*/accept_ra; do [ "$(cat "$file")" != 2 ] || echo 1 >"$file"; done
        rm -f /run/gridtui-mesh-forwards
    fi
    if nft delete table inet gridtui-mesh; then echo 0 >"/proc/sys/net/ipv4/conf/$INTERFACE/forwarding"; fi 2>/dev/null
}

down() {
    stop_relay
    rm -f $applied
    systemctl stop gridtui-mesh-go.service 2>/dev/null
    [ -z "$INTERFACE" ] || ip link del dev "$INTERFACE" 2>/dev/null
    return 0
}

remove() {
    if [ "$1" = 0 ]; then
        systemctl stop gridtui-mesh.service 2>/dev/null
        down
    fi
    for path in $units/multi-user.target.wants/gridtui-mesh.service $units/gridtui-mesh.service $units/gridtui-mesh-go.service $folder; do
        [ -e "$path" ] || [ -L "$path" ] || continue
        echo "removed $path"
        [ "$1" = 1 ] || rm -rf "$path" || exit 1
    done
    # The guard's saved changes hold private keys. Other playbooks in the same change keep their parts.
    for part in /var/lib/gridtui/changes/*/*/*; do
        if ! grep -qsx mesh "$part/playbook" || [ ! -f "$part/1.path" ]; then continue; fi
        echo "removed the saved keys in $part"
        [ "$1" = 0 ] || continue
        rm -rf "$part"/*.path "$part"/*.copy "$part/before" "$part/after" || exit 1
        grep -qvx mesh "${part%/*}"/*/playbook || { rm -rf "${part%/*}" && rmdir "${part%/*/*}" 2>/dev/null; }
    done
    [ "$1" = 0 ] || return 0
    update_firewall
    {
        systemctl daemon-reload
        systemctl reset-failed 'gridtui-mesh*.service'
        rmdir /run/wireguard
    } 2>/dev/null || :
}

# -- peers

# Tells the role `record` that the new file is ours, and no edit, unless the old one has been edited.
record_new_peers() {
    checksums=/var/lib/gridtui/record/mesh/checksums
    if grep -qsxF "$(sha256sum $folder/peers)" $checksums; then
        sha256sum $folder/peers.new | sed 's/\.new$//' >>$checksums
    fi
}

tell() {
    [ -s $folder/peers ] || exit 0
    cat >$folder/told && [ -s $folder/told ] || exit 1
    # Blocks begin with `# peer NAME ...`; what stands before the first one is the node's own.
    # Sorted by name as in plan.py, so that the next run finds the file that it would write.
    awk '
        FNR == 1 { file++; name = "" }
        /^# peer / { name = $3 }
        file == 1 { told[name] = 1 }
        file == 1 || !(name in told) { print name "|" FNR "|" $0 }
    ' $folder/told $folder/peers | sort -t '|' -k1,1 -k2,2n | cut -d '|' -f3- >$folder/peers.new || exit 1
    rm -f $folder/told
    if cmp -s $folder/peers $folder/peers.new; then
        rm -f $folder/peers.new
    else
        record_new_peers
        mv -f $folder/peers.new $folder/peers
        echo told
        configure
    fi
}

verb=$1
shift
case $verb in
    key | adopt | up | configure | down | state | remove | tell) $verb "$@" ;;
    *) die "no such verb: $verb" ;;
esac
