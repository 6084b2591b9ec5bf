# The steps of the role htcondor, which joins nodes into a pool of the batch system HTCondor. One node is the "head":
# it has the queue, and the key that signs the tokens with which the other nodes ("members") log in.
#
# The role's tasks run this script as root: htcondor.sh CHECK FUNCTION [ARGUMENT...]. CHECK is 1 for a dry run, or 0.
# FUNCTION is current_head, inspect, admit, sign, store, activate, await or remove. Each change prints one line.
# An argument `force` is 1 if the user has set htcondor_force, or 0.
set -u
export LC_ALL=C
# The role writes this file. It exists only on nodes that the role has set up.
CONFIG=/etc/condor/config.d/50-gridtui.conf
MEMBERS=/etc/condor/config.d/51-gridtui-members.conf
KEY=/etc/condor/passwords.d/gridtui
TOKEN=/etc/condor/tokens.d/gridtui
# The role's own state. Its files restart-UNIT and reload-UNIT say which configuration a unit has last read.
RECORD=/var/lib/gridtui/record/htcondor
# The service that tells HTCondor whether the node's owner is using it.
OWNER_UNIT=gridtui-condor-owner.service

# Prints an error, and exits.
die() {
    echo "$*" >&2
    exit 1
}

# Succeeds if the script must only say what it would change.
is_dry_run() {
    [ "$CHECK" = 1 ]
}

# Succeeds if the program is installed.
has_program() {
    command -v "$1" >/dev/null 2>&1
}

# Succeeds if our configuration starts this daemon: STARTD runs jobs, and SCHEDD keeps the queue.
runs_daemon() {
    local daemon="$1"
    grep -qs "^DAEMON_LIST.* $daemon" $CONFIG
}

# Prints the name of the head in this node's configuration, or nothing.
current_head() {
    # The role writes it in a comment, `# head: NAME`.
    sed -n 's/^# head: //p' $CONFIG 2>/dev/null
}

# Prints a short digest that identifies the signing key, or nothing if this node has no key.
print_key_id() {
    if [ -s $KEY ]; then
        sha256sum <$KEY | cut -c -16
    fi
}

# make_change MESSAGE COMMAND...
# Prints the message, and runs the command unless this is a dry run. Exits if the command fails.
make_change() {
    local message="$1"
    shift
    echo "$message"
    if ! is_dry_run; then
        "$@" || exit 1
    fi
}

# ---- before any change

# Succeeds if apt's current package lists have HTCondor.
apt_offers_condor() {
    apt-cache policy condor | grep -q 'Candidate: [^(]' # not `Candidate: (none)`
}

# Succeeds if the node's package sources offer HTCondor.
is_package_available() {
    if ! has_program apt-get; then
        dnf -q list condor
    elif apt_offers_condor; then
        return 0
    elif is_dry_run; then
        # A dry run must not fetch the package lists. If there are none, it assumes that the package exists.
        ! ls /var/lib/apt/lists/*_Packages*
    else
        apt-get -q update
        apt_offers_condor
    fi
} >/dev/null 2>&1

# Prints the first address of a host name that is one of this node's own, or else the node's first address.
find_address() {
    local host="$1"
    local own_addresses
    # One address on each line. `grep .` drops the empty line at the end.
    own_addresses=$(hostname -I | tr ' ' '\n' | grep .)
    # List the candidates, the best ones first, and print only the first.
    {
        # These are the host's addresses that the node has. grep takes each line of $own_addresses as a pattern.
        getent ahosts -- "$host" | cut -d ' ' -f 1 | grep -xF -e "$own_addresses"
        echo "$own_addresses"
    } | head -n 1
}

# Exits with an error if HTCondor cannot be set up here, or if the node is in a pool that someone else has set up.
# If `force` is 1, such a pool is no obstacle: the role takes the node over.
require_usable_node() {
    local force="$1"
    [ -d /run/systemd/system ] || die 'cannot set up HTCondor: the node does not run systemd'
    # condor_master is HTCondor's main daemon. Without it, the role must be able to install the package.
    if ! has_program condor_master; then
        if ! is_package_available; then
            die "no package condor for $(sed -n 's/^PRETTY_NAME=//p' /etc/os-release);" \
                "fix: use Debian 13 or Ubuntu 24.04, or add HTCondor's repository"
        fi
    elif [ ! -e $CONFIG ] && [ "$force" = 0 ]; then
        # Someone else has installed HTCondor. It is in use if it runs jobs, keeps a queue, or manages a pool.
        if condor_config_val DAEMON_LIST | grep -qiE 'startd|schedd|collector'; then
            die 'the node belongs to another HTCondor pool, which gridtui can use as it is;' \
                'to take it over, add -e htcondor_force=true'
        fi
    fi
}

# inspect FORCE WANTED_ADDRESS ANSIBLE_HOST
# Prints what the role needs to know about the node, as lines NAME=VALUE. Exits if the node cannot join.
# WANTED_ADDRESS is the variable htcondor_address, and may be empty. ANSIBLE_HOST is the node's host in the inventory.
#   head      the head of the pool that the node is in now
#   address   the node's address for the pool
#   key       the digest of its signing key
#   token     `NODE KEY_DIGEST`: for whom and with which key its token was signed. `sign` puts that in a comment
#   login     the login that runs the playbook
#   gpus      `yes` if it has the driver for an NVIDIA or AMD card
# A value is empty if the node has no such thing.
inspect() {
    local force="$1"
    local wanted_address="$2"
    local ansible_host="$3"
    local address expected_address
    require_usable_node "$force"

    address=$(find_address "${wanted_address:-$ansible_host}")
    # If the user wants no particular address, any will do.
    expected_address=${wanted_address:-$address}
    # A node without any address gets the error too, because `none` differs from what is expected.
    if [ "${address:-none}" != "$expected_address" ]; then
        die "invalid htcondor_address $wanted_address: use one of $(hostname -I)"
    fi

    printf '%s=%s\n' \
        head "$(current_head)" \
        address "$address" \
        key "$(print_key_id)" \
        token "$(sed -n 's/^# //p' $TOKEN 2>/dev/null)" \
        login "${SUDO_USER:-root}"
    if has_program nvidia-smi || [ -e /dev/kfd ]; then # /dev/kfd is AMD's
        echo gpus=yes
    else
        echo gpus=
    fi
}

# ---- keys and tokens

# Writes the input to a file that only root can read, completely or not at all.
# The text goes to PATH~ first, which is then renamed. The subshell keeps the umask from affecting later commands.
write_secret() {
    local path="$1"
    local directory="${path%/*}"
    (
        umask 077
        mkdir -p "$directory" || exit
        cat >"$path~" || exit
        mv "$path~" "$path"
    )
}

# Creates a random signing key.
create_key() {
    head -c 48 /dev/urandom | base64 | write_secret $KEY
}

# Stores the token from the input, which `sign` has printed on the head.
store() {
    write_secret $TOKEN
}

# Writes the setting that lists the pool's members, and makes a running HTCondor read it.
write_members() {
    local setting="$1"
    (umask 022 && echo "$setting" >$MEMBERS) || return
    if systemctl -q is-active condor; then
        systemctl reload condor
    fi
}

# admit NAME...
# On the head: creates the signing key if there is none, and lets exactly these nodes into the pool.
admit() {
    local setting
    if [ ! -s $KEY ]; then
        make_change 'created the signing key' create_key
    fi
    # For example, `GRIDTUI_MEMBERS = web1@members web2@members`. These are the identities in the members' tokens.
    # The role's configuration grants its rights to this list.
    setting="GRIDTUI_MEMBERS =$(printf ' %s@members' "$@")"
    if [ "$(cat $MEMBERS 2>/dev/null)" != "$setting" ]; then
        make_change "admitted $*" write_members "$setting"
    fi
}

# On the head: prints a token for a node, after a comment that names the node and the key.
# `is_head` is 1 or 0. The head's own token has all rights. A member's can only read the pool and announce its node.
sign() {
    local name="$1"
    local is_head="$2"
    echo "# $name $(print_key_id)"
    if [ "$is_head" != 0 ]; then
        # Without -authz, a token has no limits. exec ends this script, so the member's token below is not made.
        exec condor_token_create -identity condor@gridtui
    fi
    condor_token_create -identity "$name@members" -authz READ -authz ADVERTISE_STARTD -authz ADVERTISE_MASTER
}

# ---- the services

# Exits with an error if jobs run on this node, unless `force` is 1. The action is the verb for the message.
require_no_jobs() {
    local force="$1"
    local action="$2"
    # HTCondor runs one process condor_starter for each job.
    if [ "$force" != 1 ] && grep -qsx condor_starter /proc/[0-9]*/comm; then
        die "cannot $action HTCondor: jobs are running; fix: drain the node and wait, or add -e htcondor_force=true"
    fi
}

# Succeeds if the last `restart` or `reload` of the unit was for the configuration with this checksum.
is_applied() {
    local action="$1"
    local unit="$2"
    local checksum="$3"
    [ "$(cat "$RECORD/$action-$unit" 2>/dev/null)" = "$checksum" ]
}

# Runs `systemctl restart` or `reload` for the unit, and stores the checksum of its configuration for is_applied.
# Prints `restarted UNIT` or `reloaded UNIT`. A dry run only prints.
apply_configuration() {
    local action="$1"
    local unit="$2"
    local checksum="$3"
    make_change "${action}ed $unit" systemctl "$action" "$unit"
    if ! is_dry_run; then
        echo "$checksum" >"$RECORD/$action-$unit"
    fi
}

# Restarts the service that watches the node's owner, if its script or its unit has changed.
update_owner_service() {
    local checksum
    checksum=$(cksum /etc/condor/gridtui-owner /etc/systemd/system/$OWNER_UNIT 2>&1)
    if is_applied restart $OWNER_UNIT "$checksum"; then
        return
    fi
    if ! is_dry_run; then
        systemctl daemon-reload
    fi
    apply_configuration restart $OWNER_UNIT "$checksum"
}

# Prints the settings that need a restart, because a reload does not change slots or addresses.
# The node's token is among them. The caller compares the checksum of this text with that of the last restart.
print_restart_settings() {
    grep -iE '^(CONDOR_HOST|NETWORK_|DAEMON_LIST|NUM_|MEMORY|SLOT_|use )' $CONFIG
    cat $TOKEN
}

# Restarts or reloads HTCondor, if its configuration has changed. Exits if a restart would end jobs.
update_condor() {
    local force="$1"
    local restart_checksum reload_checksum
    restart_checksum=$(print_restart_settings 2>&1 | cksum)
    if ! is_applied restart condor "$restart_checksum"; then
        require_no_jobs "$force" restart
        apply_configuration restart condor "$restart_checksum"
    elif systemctl -q is-active condor; then
        reload_checksum=$(cksum $CONFIG)
        if ! is_applied reload condor "$reload_checksum"; then
            apply_configuration reload condor "$reload_checksum"
        fi
    fi
    # In every case, record for is_applied that no reload is due. A restart has read the whole configuration too.
    # If HTCondor is stopped, it reads the configuration when `activate` starts it.
    if ! is_dry_run; then
        cksum $CONFIG >$RECORD/reload-condor
    fi
}

# activate FORCE USER
# Creates the system account USER for jobs, if it is missing. Then makes HTCondor and the service that watches the owner
# run with the current configuration, now and after a boot.
activate() {
    local force="$1"
    local user="$2"
    local unit
    if ! id "$user" >/dev/null 2>&1; then
        make_change "created user $user" \
            useradd --system --create-home --home-dir "/var/lib/$user" --shell /bin/false "$user"
    fi
    update_owner_service
    update_condor "$force"
    for unit in $OWNER_UNIT condor; do
        if ! systemctl -q is-active "$unit" || ! systemctl -q is-enabled "$unit"; then
            make_change "enabled $unit" systemctl -q enable --now "$unit"
        fi
    done
}

# Succeeds if the head lists the machine. `daemon_option` is -startd or -master: which of its daemons to look for.
is_in_pool() {
    local machine="$1"
    local daemon_option="$2"
    local reply
    # -af prints only this attribute of each match, so the reply is empty if there is none.
    reply=$(timeout 20 condor_status "$daemon_option" -constraint "Machine == \"$machine\"" -af Machine 2>&1) || return
    [ -n "$reply" ]
}

# Waits until this node has joined the pool. Exits with an error after two minutes.
await() {
    local daemon_option=-master
    local machine deadline
    machine=$(condor_config_val FULL_HOSTNAME)
    deadline=$(($(date +%s) + 120))
    # Each node has the daemon master. One that runs jobs has joined only when its daemon startd is listed.
    if runs_daemon STARTD; then
        daemon_option=-startd
    fi
    until is_in_pool "$machine" $daemon_option; do
        if [ "$(date +%s)" -ge $deadline ]; then
            die "cannot join the pool at $(condor_config_val CONDOR_HOST); fix: open TCP port 9618 between the nodes" \
                "(firewall_grid_ports), or see /var/log/condor/MasterLog"
        fi
        sleep 1
    done
}

# On the head: succeeds if the queue has a job. Removed jobs (status 3) do not count.
has_queued_jobs() {
    [ -n "$(timeout 20 condor_q -allusers -limit 1 -constraint 'JobStatus != 3' -af ClusterId 2>/dev/null)" ]
}

# Stops both services, and deletes the key and the token. Unless `force` is 1, it refuses if jobs would be lost.
# `state` is the variable htcondor_state: `absent` for an undo, or `present` if only this node leaves the pool.
remove() {
    local force="$1"
    local state="$2"
    local unit
    [ -e $CONFIG ] || return 0

    require_no_jobs "$force" remove
    # Only the head has the queue.
    if [ "$force" = 0 ] && runs_daemon SCHEDD; then
        if [ "$state" != absent ]; then
            die 'cannot remove the head from its pool; fix: add it to htcondor_group, or add -e htcondor_force=true'
        fi
        if has_queued_jobs; then
            die 'cannot remove HTCondor: its queue has jobs; fix: cancel them, or add -e htcondor_force=true'
        fi
    fi

    for unit in condor $OWNER_UNIT; do
        if systemctl cat "$unit" >/dev/null 2>&1; then
            make_change "stopped $unit" systemctl -q disable --now "$unit"
        fi
    done
    make_change 'deleted the keys' rm -f $KEY $TOKEN
}

CHECK=$1
shift
"$@"
