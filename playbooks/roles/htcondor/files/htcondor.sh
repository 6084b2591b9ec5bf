# Steps of the role htcondor: htcondor.sh CHECK FUNCTION [ARGUMENT...]. CHECK 1 is a dry run. Changes print one line each.
set -u
export LC_ALL=C
CONFIG=/etc/condor/config.d/50-gridtui.conf
MEMBERS=/etc/condor/config.d/51-gridtui-members.conf
KEY=/etc/condor/passwords.d/gridtui
TOKEN=/etc/condor/tokens.d/gridtui
RECORD=/var/lib/gridtui/record/htcondor
OWNER=gridtui-condor-owner.service

die() {
    echo "$*" >&2
    exit 1
}

has() { command -v "$1" >/dev/null 2>&1; }
runs() { grep -qs "^DAEMON_LIST.* $1" $CONFIG; }
current_head() { sed -n 's/^# head: //p' $CONFIG 2>/dev/null; }
key_id() { [ ! -s $KEY ] || sha256sum <$KEY | cut -c -16; }

change() { # message, command
    echo "$1"
    shift
    [ "$CHECK" = 1 ] || "$@" || exit 1
}

offered() { apt-cache policy condor | grep -q 'Candidate: [^(]'; }

available() {
    if ! has apt-get; then
        dnf -q list condor
    elif [ "$CHECK" = 1 ]; then
        offered || ! ls /var/lib/apt/lists/*_Packages*
    else
        offered || { apt-get -q update; offered; }
    fi
} >/dev/null 2>&1

find_address() { # the first address of a name that the node has, else its first address
    own=$(hostname -I | tr ' ' '\n' | grep .)
    { getent ahosts -- "$1" | cut -d ' ' -f 1 | grep -xF -e "$own"; echo "$own"; } | head -n 1
}

inspect() { # force, htcondor_address, ansible_host
    [ -d /run/systemd/system ] || die 'cannot set up HTCondor: the node does not run systemd'
    if ! has condor_master; then
        available || die "no package condor for $(sed -n 's/^PRETTY_NAME=//p' /etc/os-release);" \
            "fix: use Debian 13 or Ubuntu 24.04, or add HTCondor's repository"
    elif [ ! -e $CONFIG ] && [ "$1" = 0 ] && condor_config_val DAEMON_LIST | grep -qiE 'startd|schedd|collector'; then
        die 'the node belongs to another HTCondor pool, which gridtui can use as it is; to take it over, add -e htcondor_force=true'
    fi
    address=$(find_address "${2:-$3}")
    [ "${2:-$address}" = "${address:-none}" ] || die "invalid htcondor_address $2: use one of $(hostname -I)"
    printf '%s=%s\n' head "$(current_head)" address "$address" key "$(key_id)" token "$(sed -n 's/^# //p' $TOKEN 2>/dev/null)" login "${SUDO_USER:-root}"
    if has nvidia-smi || [ -e /dev/kfd ]; then echo gpus=yes; else echo gpus=; fi
}

write_secret() (umask 077 && mkdir -p "${1%/*}" && cat >"$1~" && mv "$1~" "$1")
create_key() { head -c 48 /dev/urandom | base64 | write_secret $KEY; }
store() { write_secret $TOKEN; }

write_members() {
    (umask 022 && echo "$1" >$MEMBERS) || return
    ! systemctl -q is-active condor || systemctl reload condor
}

admit() { # names
    [ -s $KEY ] || change 'created the signing key' create_key
    wanted="GRIDTUI_MEMBERS =$(printf ' %s@members' "$@")"
    [ "$(cat $MEMBERS 2>/dev/null)" = "$wanted" ] || change "admitted $*" write_members "$wanted"
}

sign() { # name, is head
    echo "# $1 $(key_id)"
    [ "$2" = 0 ] || exec condor_token_create -identity condor@gridtui
    condor_token_create -identity "$1@members" -authz READ -authz ADVERTISE_STARTD -authz ADVERTISE_MASTER
}

require_no_jobs() { # force, verb
    [ "$1" = 1 ] || ! grep -qsx condor_starter /proc/[0-9]*/comm ||
        die "cannot $2 HTCondor: jobs are running; fix: drain the node and wait, or add -e htcondor_force=true"
}

apply() { # verb, unit, checksum: skipped if the unit has this configuration
    [ "$(cat "$RECORD/$1-$2" 2>/dev/null)" != "$3" ] || return 0
    [ "$1 $2" != 'restart condor' ] || require_no_jobs "$force" restart
    [ "$CHECK" = 1 ] || [ "$2" != $OWNER ] || systemctl daemon-reload
    change "$1ed $2" systemctl "$1" "$2"
    [ "$CHECK" = 1 ] || echo "$3" >"$RECORD/$1-$2"
    return 1
}

activate() { # force, user
    force=$1
    id "$2" >/dev/null 2>&1 || change "created user $2" useradd --system --create-home --home-dir "/var/lib/$2" --shell /bin/false "$2"
    apply restart $OWNER "$(cksum /etc/condor/gridtui-owner /etc/systemd/system/$OWNER 2>&1)"
    # A reload does not change slots or addresses.
    if apply restart condor "$({ grep -iE '^(CONDOR_HOST|NETWORK_|DAEMON_LIST|NUM_|MEMORY|SLOT_|use )' $CONFIG; cat $TOKEN; } 2>&1 | cksum)"; then
        ! systemctl -q is-active condor || apply reload condor "$(cksum $CONFIG)"
    fi
    [ "$CHECK" = 1 ] || cksum $CONFIG >$RECORD/reload-condor
    for unit in $OWNER condor; do
        { systemctl -q is-active "$unit" && systemctl -q is-enabled "$unit"; } || change "enabled $unit" systemctl -q enable --now "$unit"
    done
}

await() {
    kind=-master name=$(condor_config_val FULL_HOSTNAME) deadline=$(($(date +%s) + 120))
    ! runs STARTD || kind=-startd
    until reply=$(timeout 20 condor_status $kind -constraint "Machine == \"$name\"" -af Machine 2>&1) && [ -n "$reply" ]; do
        [ "$(date +%s)" -lt $deadline ] ||
            die "cannot join the pool at $(condor_config_val CONDOR_HOST); fix: open TCP port 9618 between the nodes" \
                "(firewall_grid_ports), or see /var/log/condor/MasterLog"
        sleep 1
    done
}

remove() { # force, htcondor_state
    [ -e $CONFIG ] || return 0
    require_no_jobs "$1" remove
    if [ "$1" = 0 ] && runs SCHEDD; then
        [ "$2" = absent ] || die 'cannot remove the head from its pool; fix: add it to htcondor_group, or add -e htcondor_force=true'
        [ -z "$(timeout 20 condor_q -allusers -limit 1 -constraint 'JobStatus != 3' -af ClusterId 2>/dev/null)" ] ||
            die 'cannot remove HTCondor: its queue has jobs; fix: cancel them, or add -e htcondor_force=true'
    fi
    for unit in condor $OWNER; do
        ! systemctl cat "$unit" >/dev/null 2>&1 || change "stopped $unit" systemctl -q disable --now "$unit"
    done
    change 'deleted the keys' rm -f $KEY $TOKEN
}

CHECK=$1
shift
"$@"
