# The node's part of gridtui's firewall playbook. It runs as root, with one of these commands:
#
#   look TABLE              print what the controller needs to plan the rules
#   state TABLE             print what a run depends on; the output changes only with drift
#   check                   test the rules on standard input with nft and this kernel
#   load TABLE UNIT SCRIPT  load the rules on standard input atomically, now and at every boot
#   mesh                    allow the mesh's port and interface if this node has a mesh
#   unload TABLE CHECK      remove the table, and print what was done
#
#   TABLE         the name of gridtui's nftables table
#   UNIT, SCRIPT  the texts of the systemd unit and of this script, which `load` installs
#   CHECK         1 for a dry run, or 0
#
# The "controller" is the machine that runs the playbook. The "mesh" is the WireGuard network of the playbook `mesh`.
# "Drift" is a change that someone has made by hand since the last run.
# gridtui also sends this script without comment lines and indentation, so it must have no here-document.
set -u
LC_ALL=C
PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin
export LC_ALL PATH
RULES=/etc/gridtui/firewall.nft
SCRIPT=/etc/gridtui/firewall.sh
MESH=/etc/gridtui/mesh
UNIT=gridtui-firewall.service
UNIT_FILE=/etc/systemd/system/$UNIT
# Holds the digest of what describe_installation printed after the last `load`.
LOADED=/var/lib/gridtui/firewall
# The checksums of the files that `load` has written, for the role `record`, which undoes playbooks.
CHECKSUMS=/var/lib/gridtui/record/firewall/checksums

# Prints the SHA-256 of the input.
print_digest() {
    sha256sum | cut -d' ' -f1
}

# print_table TABLE
# Prints the loaded table, without the sets that change between runs: `counted...`, in which the kernel counts recent
# SSH connections, and `mesh...`, which allow_mesh fills. A set ends with a brace that is indented by one tab.
# The output has no counters (-s), and is numeric (-n), because protocol names depend on /etc/protocols.
print_table() {
    local table="$1"
    nft -s -n list table inet "$table" 2>/dev/null | awk '
        /^\tset (counted|mesh)/, /^\t}/ { next }
        { print }'
}

# Prints SSH_CONNECTION of the current login, or an empty line.
# sudo removes it from the environment, so this searches the parent processes.
find_ssh_connection() {
    local process=$$
    local connection=''
    while [ "${process:-0}" -gt 1 ]; do
        connection=$(tr '\0' '\n' <"/proc/$process/environ" 2>/dev/null | sed -n 's/^SSH_CONNECTION=//p')
        if [ -n "$connection" ]; then
            break
        fi
        process=$(sed -n 's/^PPid:[[:space:]]*//p' "/proc/$process/status" 2>/dev/null)
    done
    echo "$connection"
}

# ---- other firewalls

# Succeeds if the systemd unit runs now, or will run after the next boot.
is_active_or_enabled() {
    local unit="$1"
    systemctl is-active --quiet "$unit" || [ "$(systemctl is-enabled "$unit")" = enabled ]
}

# Prints all rules of nftables, or nothing if nft is not installed.
print_ruleset() {
    if command -v nft >/dev/null; then
        nft -s list ruleset
    fi
}

# Prints the tables, other than our own, that filter incoming packets.
# A line is `closed NAME` if any chain of the table drops packets by default, and `open NAME` if it drops only some.
list_filtering_tables() {
    local own_table="$1"
    # nft prints `table FAMILY NAME {`, and within that `chain NAME {`. A chain for incoming packets begins with a line
    # such as `type filter hook input priority filter; policy drop;`, and its rules follow.
    print_ruleset | awk -v own="inet $own_table" '
        $1 == "table" { name = $2 " " $3 }
        $1 == "chain" { in_input_chain = 0 }
        # The bans of fail2ban are no firewall.
        name == own || name ~ / f2b-/ { next }
        / hook input / {
            in_input_chain = 1
            if (/policy drop/) kind[name] = "closed"
            next
        }
        # A rule without a condition drops all that is left.
        in_input_chain && /^[ \t]*(counter )?(log .*)?(counter )?(drop|reject)( |$)/ {
            kind[name] = "closed"
            next
        }
        in_input_chain && / (drop|reject)( |$)/ && !(name in kind) { kind[name] = "open" }
        END {
            for (name in kind) print kind[name], "the nftables table " name
        }' | sort

    # iptables drops by default if that is the policy of its chain INPUT, or a rule there has no condition.
    if iptables-save | grep -qE '^:INPUT DROP|^-A INPUT -j (DROP|REJECT)'; then
        echo closed iptables
    fi
}

# Succeeds if the firewall ufw filters packets now, or will do so after the next boot.
uses_ufw() {
    # `ufw enable` loads the rules without starting its unit.
    if ufw status | grep -q '^Status: active'; then
        return 0
    fi
    # At a boot, the unit loads the rules if ufw.conf has ENABLED=yes. The value may be in quotes.
    if grep -qi '^ENABLED=.\{0,1\}yes' /etc/ufw/ufw.conf && is_active_or_enabled ufw.service; then
        return 0
    fi
    # Without the program, we cannot ask for the status. Then an active unit counts.
    ! command -v ufw >/dev/null && systemctl is-active --quiet ufw.service
}

# Prints the names of the node's other firewalls, one per line.
list_other_firewalls() {
    local own_table="$1"
    if is_active_or_enabled firewalld.service; then
        echo firewalld
    fi
    if uses_ufw; then
        echo ufw
    fi
    # Other tables that drop by default count only before our first `load`. Where our rules are already set up, somebody
    # has decided to use both.
    if [ ! -e $RULES ]; then
        list_filtering_tables "$own_table" | sed -n 's/^closed //p'
    fi
} 2>/dev/null

# ---- sshd's ports

# Prints the addresses on which sshd listens now, such as `0.0.0.0:22`.
list_open_sshd_addresses() {
    local address pid
    # Turns `LISTEN 0 128 0.0.0.0:22 0.0.0.0:* users:(("sshd",pid=7,fd=3))` into `0.0.0.0:22 7`.
    local address_and_pid='s/^[^ ]* *[^ ]* *[^ ]* *\([^ ]*\) .*("sshd",pid=\([0-9]*\),.*/\1 \2/p'
    ss -Hltnp | sed -n "$address_and_pid" | while read -r address pid; do
        # Leave out sessions, which listen for forwarded ports. Their command line is `sshd: USER`, and that of the
        # server is `sshd: /usr/sbin/sshd ...`.
        if ! grep -qa '^sshd: [^/]' "/proc/$pid/cmdline"; then
            echo "$address"
        fi
    done
}

# Prints the addresses in sshd's settings, or `unknown` if sshd prints settings but no address.
list_configured_sshd_addresses() {
    local options
    # The options with which the service starts sshd, without their quotes.
    options=$(sed -nE 's/^(SSHD_OPTS|OPTIONS)=//p' /etc/default/ssh /etc/sysconfig/sshd /etc/sysconfig/ssh |
        tr -d "\"'")
    # `sshd -T` prints the settings. If it fails with these options, try without them.
    # With a block `Match LocalPort`, some releases need an example of a port.
    # shellcheck disable=SC2086 # several options
    { sshd -T $options || sshd -T $options -C lport=1 || sshd -T; } | awk '
        tolower($1) == "listenaddress" {
            print $2
            found = 1
        }
        END {
            if (NR && !found) print "unknown"
        }'
}

# Prints the addresses on which systemd listens for sshd, now or after a reboot.
list_sshd_socket_addresses() {
    local socket
    for socket in ssh.socket sshd.socket; do
        if systemctl -q is-active $socket || systemctl -q is-enabled $socket; then
            # A line is like `Listen=[::]:22 (Stream)`.
            systemctl show -p Listen $socket | sed -n 's/^Listen=\(.*\) (Stream)$/\1/p'
            # systemd may not have read these files yet.
            sed -n 's/^ *ListenStream *= *//p' /etc/systemd/system/$socket /etc/systemd/system/$socket.d/*.conf
        fi
    done
}

# Prints the ports that sshd listens on now, and those that it will listen on after a reboot.
# It prints `unknown` if sshd's settings lack them.
list_sshd_ports() {
    # Keeps the line `unknown`, and turns `[::]:22` or `22` into `22`.
    local keep_port='/^unknown$/p; s/^\(.*:\)\{0,1\}\([0-9][0-9]*\) *$/\2/p'
    {
        list_open_sshd_addresses
        list_configured_sshd_addresses
        list_sshd_socket_addresses
    } 2>/dev/null | sed -n "$keep_port" | sort -nu
}

# ---- the mesh

# read_mesh_element mesh_interface|mesh_port
# Prints what belongs in one of the table's two sets for the mesh: its interface, in quotes, or its UDP port.
# It prints nothing if this node has no mesh.
read_mesh_element() {
    local set_name="$1"
    case $set_name in
        mesh_interface) sed -n 's/^INTERFACE=\("[A-Za-z0-9_-]*"\)$/\1/p' $MESH/settings 2>/dev/null ;;
        mesh_port) sed -n 's/^ListenPort = \([0-9]*\)$/\1/p' $MESH/peers 2>/dev/null ;;
    esac
}

# Fills the table's sets with the mesh's interface and port.
# The mesh calls this too, so the two playbooks can run in either order.
allow_mesh() {
    local table set_name
    # The file with the rules names its table in a line `add table inet NAME`. The loop prints commands for nft.
    table=$(sed -n 's/^add table inet //p' $RULES)
    for set_name in mesh_interface mesh_port; do
        echo "flush set inet $table $set_name"
        read_mesh_element $set_name | sed "s/.*/add element inet $table $set_name { & }/"
    done | nft -f -
}

# ---- the current state

# Prints the state of everything that `load` sets up: the table, the files and the unit. Only its digest is used, to
# notice drift. The mesh may change its two sets, so they get a line only if they differ from the mesh's settings.
describe_installation() {
    local table="$1"
    local set_name elements
    print_table "$table"
    for set_name in mesh_interface mesh_port; do
        # nft prints a line such as `elements = { 51820 }`.
        elements=$(nft -n list set inet "$table" $set_name | sed -n 's/.*elements = { //p' | sed 's/ }$//')
        if [ "$elements" != "$(read_mesh_element $set_name)" ]; then
            echo "$set_name differs"
        fi
    done
    sha256sum $RULES $SCRIPT $UNIT_FILE
    stat -c '%a %u %g' $RULES $SCRIPT $UNIT_FILE
    systemctl is-enabled $UNIT
    systemctl is-active $UNIT
} 2>/dev/null

# Prints the digest of the file with the rules, but only if everything is still as `load` has left it.
print_digest_if_intact() {
    local table="$1"
    if [ "$(describe_installation "$table" | print_digest)" = "$(cat $LOADED)" ]; then
        print_digest <$RULES
    fi
}

# Prints what the controller needs to plan the rules. Each section is a line `== NAME`, followed by its text.
# printf repeats its format for each pair of a name and a text. These names need a word:
#   others   the other firewalls
#   tables   the other tables that filter incoming packets, without the word `open` or `closed`
#   file     the installed rules; `table` has the loaded ones
#   intact   the digest of the installed rules, or nothing after drift
print_facts() {
    local table="$1"
    printf '== %s\n%s\n' \
        version "$(nft --version | sed -n 's/^nftables v\([0-9.]*\).*/\1/p')" \
        systemd "$(ls -d /run/systemd/system)" \
        others "$(list_other_firewalls "$table")" \
        tables "$(list_filtering_tables "$table" | sed 's/^[a-z]* //')" \
        login "$(find_ssh_connection)" \
        links "$(ip -o address)" \
        ports "$(list_sshd_ports)" \
        mesh "$(read_mesh_element mesh_interface)" \
        file "$(cat $RULES)" \
        table "$(print_table "$table")" \
        intact "$(print_digest_if_intact "$table")"
} 2>/dev/null

# Prints what a run depends on. If the output is the same as after the last run, there is no drift.
print_state() {
    local table="$1"
    describe_installation "$table" | print_digest || return
    list_other_firewalls "$table" || return
    list_sshd_ports
}

# ---- changes

# write_file PATH MODE
# Writes the input to a file, completely or not at all.
write_file() {
    local path="$1"
    local mode="$2"
    local directory="${path%/*}"
    mkdir -p "$directory" || return
    cat >"$path.new" || return
    chmod "$mode" "$path.new" || return
    mv -f "$path.new" "$path"
}

# Like write_file, but also stores a checksum. It tells the role `record` whether someone has edited the file since.
write_configuration() {
    local path="$1"
    local mode="$2"
    write_file "$path" "$mode" && sha256sum "$path" >>$CHECKSUMS
}

# Enables and restarts the unit, which loads the rules.
restart_unit() {
    systemctl daemon-reload || return
    systemctl -q enable $UNIT || return
    systemctl restart $UNIT
}

# load_rules TABLE UNIT_TEXT SCRIPT_TEXT
# Installs the rules from the input, this script and the unit, and loads the rules. Exits if that fails.
load_rules() {
    local table="$1"
    local unit_text="$2"
    local script_text="$3"
    umask 022
    write_configuration $RULES 0600 || exit 1
    printf '%s\n' "$script_text" | write_configuration $SCRIPT 0600 || exit 1

    if [ -d /run/systemd/system ]; then
        printf '%s\n' "$unit_text" | write_configuration $UNIT_FILE 0644 || exit 1
        if ! restart_unit; then
            journalctl -q -n 5 -o cat -u $UNIT >&2
            exit 1
        fi
    else
        nft -f $RULES || exit 1
    fi

    # Remember this state, so that print_digest_if_intact can notice later changes.
    describe_installation "$table" | print_digest | write_file $LOADED 0600
}

# unload_rules TABLE DRY_RUN
# Disables the unit and removes the table, and prints a line for each. If `dry_run` is 1, it only prints.
unload_rules() {
    local table="$1"
    local dry_run="$2"
    if [ -d /run/systemd/system ] && [ -e $UNIT_FILE ]; then
        echo "disabled $UNIT"
        if [ "$dry_run" != 1 ]; then
            systemctl -q disable --now $UNIT
            systemctl reset-failed $UNIT 2>/dev/null
        fi
    fi
    if nft list table inet "$table" >/dev/null 2>&1; then
        echo "removed the table $table"
        if [ "$dry_run" != 1 ]; then
            nft delete table inet "$table" || exit 1
        fi
    fi
}

case $1 in
    look) print_facts "$2" ;;
    state) print_state "$2" ;;
    check) nft -c -f - ;;
    load) load_rules "$2" "$3" "$4" ;;
    mesh) allow_mesh ;;
    unload) unload_rules "$2" "$3" ;;
esac
