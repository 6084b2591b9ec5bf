# The node's part of gridtui's firewall playbook.
#
#   look TABLE              print what the controller needs to plan the rules
#   state TABLE             print what a run depends on; the output changes only with drift
#   check                   test the rules on standard input with nft and this kernel
#   load TABLE UNIT SCRIPT  load the rules on standard input atomically, now and at every boot
#   mesh                    allow the mesh's port and interface if this node has a mesh
#   unload TABLE CHECK      remove the table, and print what was done
set -u
LC_ALL=C
PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin
export LC_ALL PATH
RULES=/etc/gridtui/firewall.nft
SCRIPT=/etc/gridtui/firewall.sh
MESH=/etc/gridtui/mesh
UNIT=gridtui-firewall.service
LOADED=/var/lib/gridtui/firewall
CHECKSUMS=/var/lib/gridtui/record/firewall/checksums

digest() { sha256sum | cut -d' ' -f1; }

# The loaded table without the sets that change between runs. Numeric, because protocol names depend on /etc/protocols.
table() { nft -s -n list table inet "$1" 2>/dev/null | awk '/^\tset (counted|mesh)/ { skip = 1 } !skip { print } /^\t}/ { skip = 0 }'; }

# SSH_CONNECTION of the current login. sudo removes it from the environment, so search the parent processes.
login() {
    process=$$
    while [ "${process:-0}" -gt 1 ]; do
        found=$(tr '\0' '\n' <"/proc/$process/environ" 2>/dev/null | sed -n 's/^SSH_CONNECTION=//p')
        [ -z "$found" ] || break
        process=$(sed -n 's/^PPid:[[:space:]]*//p' "/proc/$process/status" 2>/dev/null)
    done
    echo "${found:-}"
}

runs() { systemctl is-active --quiet "$1" || [ "$(systemctl is-enabled "$1")" = enabled ]; } # now, or after the next boot

# Other tables that filter incoming packets: `closed NAME` if one drops by default, else `open NAME`. Bans are no firewall.
tables() {
    if command -v nft >/dev/null; then nft -s list ruleset; fi | awk -v own="inet $1" '
        $1 == "table" { name = $2 " " $3 }
        $1 == "chain" { input = 0 }
        name == own || name ~ / f2b-/ { next }
        / hook input / { input = 1; if (/policy drop/) kind[name] = "closed"; next }
        input && /^[ \t]*(counter )?(log .*)?(counter )?(drop|reject)( |$)/ { kind[name] = "closed" }
        input && / (drop|reject)( |$)/ && !(name in kind) { kind[name] = "open" }
        END { for (name in kind) print kind[name], "the nftables table " name }' | sort
    ! iptables-save | grep -qE '^:INPUT DROP|^-A INPUT -j (DROP|REJECT)' || echo closed iptables
}

others() {
    ! runs firewalld.service || echo firewalld
    # `ufw enable` loads the rules without starting its unit.
    if ufw status | grep -q '^Status: active' || { grep -qi '^ENABLED=.\{0,1\}yes' /etc/ufw/ufw.conf && runs ufw.service; } ||
        { ! command -v ufw >/dev/null && systemctl is-active --quiet ufw.service; }; then
        echo ufw
    fi
    # Where our rules are already set up, somebody has decided to use both.
    [ -e $RULES ] || tables "$1" | sed -n 's/^closed //p'
} 2>/dev/null

# The ports that sshd listens on now, and those that it will listen on after a reboot; `unknown` if its settings lack them.
ports() {
    {
        # Sessions ("sshd: USER") listen too, for forwarded ports.
        ss -Hltnp | sed -n 's/^[^ ]* *[^ ]* *[^ ]* *\([^ ]*\) .*("sshd",pid=\([0-9]*\),.*/\1 \2/p' | while read -r address pid; do
            grep -qa '^sshd: [^/]' "/proc/$pid/cmdline" || echo "$address"
        done
        options=$(sed -nE 's/^(SSHD_OPTS|OPTIONS)=//p' /etc/default/ssh /etc/sysconfig/sshd /etc/sysconfig/ssh | tr -d "\"'")
        # shellcheck disable=SC2086 # several options
        { sshd -T $options || sshd -T; } | awk 'tolower($1) == "listenaddress" { print $2; found = 1 } END { if (NR && !found) print "unknown" }'
        for socket in ssh.socket sshd.socket; do
            systemctl -q is-active $socket || systemctl -q is-enabled $socket || continue
            systemctl show -p Listen $socket | sed -n 's/^Listen=\(.*\) (Stream)$/\1/p'
            # systemd may not have read these files yet.
            sed -n 's/^ *ListenStream *= *//p' /etc/systemd/system/$socket /etc/systemd/system/$socket.d/*.conf
        done
    } 2>/dev/null | sed -n '/^unknown$/p; s/^\(.*:\)\{0,1\}\([0-9][0-9]*\) *$/\2/p' | sort -nu
}

mesh_interface() { sed -n 's/^INTERFACE=\("[A-Za-z0-9_-]*"\)$/\1/p' $MESH/settings 2>/dev/null; }

mesh_port() { sed -n 's/^ListenPort = \([0-9]*\)$/\1/p' $MESH/peers 2>/dev/null; }

# The mesh calls this too, so the two playbooks can run in either order.
mesh() {
    name=$(sed -n 's/^add table inet //p' $RULES)
    for set in mesh_interface mesh_port; do
        echo "flush set inet $name $set"
        $set | sed "s/.*/add element inet $name $set { & }/"
    done | nft -f -
}

# Everything that `load` sets up.
installed() {
    table "$1"
    for set in mesh_interface mesh_port; do
        [ "$(nft -n list set inet "$1" $set | sed -n 's/.*elements = { //p' | sed 's/ }$//')" = "$($set)" ] || echo "$set differs"
    done
    sha256sum $RULES $SCRIPT /etc/systemd/system/$UNIT
    stat -c '%a %u %g' $RULES $SCRIPT /etc/systemd/system/$UNIT
    systemctl is-enabled $UNIT
    systemctl is-active $UNIT
} 2>/dev/null

look() {
    printf '== %s\n%s\n' \
        version "$(nft --version | sed -n 's/^nftables v\([0-9.]*\).*/\1/p')" \
        systemd "$(ls -d /run/systemd/system)" \
        others "$(others "$1")" \
        tables "$(tables "$1" | sed 's/^[a-z]* //')" \
        login "$(login)" \
        links "$(ip -o address)" \
        ports "$(ports)" \
        mesh "$(mesh_interface)" \
        file "$(cat $RULES)" \
        table "$(table "$1")" \
        intact "$([ "$(installed "$1" | digest)" != "$(cat $LOADED)" ] || digest <$RULES)"
} 2>/dev/null

# write FILE MODE: standard input, whole or not at all.
write() {
    mkdir -p "${1%/*}" && cat >"$1.new" && chmod "$2" "$1.new" && mv -f "$1.new" "$1"
}

# As `write`. The checksum tells the role `record` whether someone has edited the file since.
write_configuration() {
    write "$1" "$2" && sha256sum "$1" >>$CHECKSUMS
}

load() {
    umask 022
    write_configuration $RULES 0600 || exit 1
    printf '%s\n' "$3" | write_configuration $SCRIPT 0600 || exit 1
    if [ -d /run/systemd/system ]; then
        printf '%s\n' "$2" | write_configuration /etc/systemd/system/$UNIT 0644 || exit 1
        if ! { systemctl daemon-reload && systemctl -q enable $UNIT && systemctl restart $UNIT; }; then
            journalctl -q -n 5 -o cat -u $UNIT >&2
            exit 1
        fi
    else
        nft -f $RULES || exit 1
    fi
    installed "$1" | digest | write $LOADED 0600
}

unload() {
    if [ -d /run/systemd/system ] && [ -e /etc/systemd/system/$UNIT ]; then
        echo "disabled $UNIT"
        [ "$2" = 1 ] || systemctl -q disable --now $UNIT
        [ "$2" = 1 ] || systemctl reset-failed $UNIT 2>/dev/null
    fi
    if nft list table inet "$1" >/dev/null 2>&1; then
        echo "removed the table $1"
        [ "$2" = 1 ] || nft delete table inet "$1" || exit 1
    fi
}

case $1 in
    look) look "$2" ;;
    state) installed "$2" | digest && others "$2" && ports ;;
    check) nft -c -f - ;;
    load) load "$2" "$3" "$4" ;;
    mesh) mesh ;;
    unload) unload "$2" "$3" ;;
esac
