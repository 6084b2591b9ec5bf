# shellcheck shell=sh
# The node's side of the role gossip. `activate` and `leave` print what they have changed.

CONFIG=/etc/serf/gridtui.json
PATH=$PATH:/usr/sbin:/sbin

fail() {
    echo "$1" >&2
    exit 1
}

addresses() { ip -o addr show "$@" scope global 2>/dev/null | awk '{ sub("/.*", "", $4); print $4 }'; }

# The mesh's address, else the one that the inventory names, else the first one: the node may be behind NAT.
choose_address() { # ansible_host
    own=$(addresses)
    for candidate in $(addresses dev gridtui0) $(getent ahosts "$1" | awk '{ print $1 }') $own; do
        if printf '%s\n' "$own" | grep -qxF "$candidate"; then
            echo "$candidate"
            return
        fi
    done
}

case $1 in
    check)
        [ -d /run/systemd/system ] || fail 'cannot run Serf without systemd'
        [ "$(addresses)" ] || fail 'cannot find an address of this node; fix: install iproute2'
        [ -e $CONFIG ] || ! systemctl is-active --quiet serf.service || fail 'a Serf agent is already running; gridtui -i serf:NODE works with it'
        ;;
    inspect) # prints the address in one line, then the configuration
        address=${2:-$(choose_address "$3")}
        case $address in *:*) address=[$address] ;; esac
        printf '%s:7946\n%s\n' "$address" "$(cat $CONFIG 2>/dev/null || echo '{}')"
        ;;
    activate)
        systemctl is-active --quiet serf.service || echo started
        [ "$2" = start ] || systemctl daemon-reload
        systemctl enable --quiet serf.service && systemctl "$2" serf.service || exit
        # Alone only if there is no other member to join.
        wanted=2
        ! grep -q '"retry_join": \[\]' $CONFIG || wanted=1
        tries=0
        until [ "$(serf members -status=alive 2>/dev/null | grep -c alive)" -ge $wanted ]; do
            tries=$((tries + 1))
            [ $tries -lt 120 ] || fail "cannot join the other members; check the key and port 7946: $(journalctl -u serf -n 2 -o cat | tr '\n' ' ')"
            sleep 0.5
        done
        ;;
    leave)
        if [ -e $CONFIG ] && systemctl is-active --quiet serf.service; then systemctl stop serf.service && echo left; fi
        # The package may stay. Without our configuration, the next boot would start it unencrypted and on all addresses.
        if grep -qsx serf /var/lib/gridtui/record/gossip/packages && systemctl is-enabled --quiet serf.service; then
            systemctl disable --quiet serf.service && echo disabled
        fi
        ;;
esac
