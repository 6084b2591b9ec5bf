# Functions for the sshd daemon: how it is started, where it listens now and after a boot, and how a change is applied.
# The module gridtui_ssh_plan calls them. The guard saves a copy with each change, to confirm it or roll it back.
set -u
LC_ALL=C
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export LC_ALL PATH
MAIN=/etc/ssh/sshd_config

die() {
    echo "$*" >&2
    exit 1
}

contains() { case " $1 " in *" $2 "*) ;; *) return 1 ;; esac; }
property() { systemctl show --property="$2" "$1" 2>/dev/null | sed "s/^$2=//"; }
is_active() { [ -n "$1" ] && systemctl -q is-active "$1" 2>/dev/null; }

starts_at_boot() {
    [ -n "$1" ] || return
    case $(systemctl is-enabled "$1" 2>/dev/null) in
        enabled) ;;
        enabled-runtime | masked) return 1 ;;
        *) [ -n "$(property "$1" WantedBy)$(property "$1" RequiredBy)" ] ;;
    esac
}

# Sets $service, $socket and the service's $command_line; each is empty where there is none.
find_units() {
    service='' socket='' command_line=''
    # `sshd -t` needs it. The service creates it, but a socket may not have started the service yet.
    [ -d /run/sshd ] || mkdir -m 0755 /run/sshd 2>/dev/null
    [ -d /run/systemd/system ] || return 0
    for unit in sshd ssh; do
        [ "$(property $unit.service LoadState)" != loaded ] || service=$unit.service
        if is_active $unit.socket || starts_at_boot $unit.socket; then socket=$unit.socket; fi
    done
    [ -z "$service" ] || command_line=$(property "$service" ExecStart | sed -n 's/.* argv\[\]=[^ ]*sshd \([^;]*\) ;.*/\1/p')
}

# The value that the service's environment gives variable $1, without our own lines.
service_variable() {
    {
        property "$service" Environment | xargs -n 1
        property "$service" EnvironmentFiles | while read -r path _; do
            sed '/^# begin gridtui$/,/^# end gridtui$/d' "$path" && echo
        done
    } 2>/dev/null | sed -n "s/^[[:space:]]*$1=//p" | tail -n 1 | sed "s/^\([\"']\)\(.*\)\1[[:space:]]*\$/\2/"
}

# The service's arguments, with $1 as the crypto policy (EL8). They take precedence over all configuration files.
service_arguments() {
    for argument in $command_line; do
        case $argument in
            \$CRYPTO_POLICY) argument=$1 ;;
            \$*) argument=$(service_variable "$(echo "$argument" | tr -cd 'A-Za-z0-9_')") ;;
        esac
        printf '%s ' "$argument"
    done
}

# settings FILE [ARGUMENTS]: sshd's effective settings. xargs splits quoted arguments as systemd does.
# Keywords come out in lower case: from OpenSSH 10.4, sshd prints them in mixed case. Fails if sshd prints nothing.
settings() {
    printf '%s\n' "${2-} -T -f $1" | xargs "$(command -v sshd)" 2>/dev/null |
        awk '{ print tolower($1) substr($0, length($1) + 1) } END { exit !NR }'
}

# -- where sshd listens

# The TCP ports of the addresses on standard input, in one line.
ports() { sed -n '/^vsock/d; s/ .*//; s/^\(.*:\)\{0,1\}\([0-9][0-9]*\)$/\2/p' | sort -nu | xargs; }
configured_ports() { sed -n 's/^listenaddress //p' | ports; }

# socket_addresses SKIP [PORTS]: the addresses in the socket's unit files, without the files that match SKIP.
# PORTS replace the addresses of the first file.
socket_addresses() {
    systemctl cat "$socket" 2>/dev/null | awk -v skip="$1" -v ports="${2-}" '
        BEGIN { count = split(ports, found) }
        /^# \/[^ ]*\.socket(\.d\/.*)?$/ && previous == "" { skipped = files++ ? $2 ~ skip : count }
        { previous = $0 }
        !skipped && sub(/^[ \t]*ListenStream[ \t]*=/, "") { if (NF) found[++count] = $1; else count = 0 }
        END { for (i = 1; i <= count; i++) print found[i] }'
}

main_process() {
    if [ -n "$service" ]; then
        property "$service" MainPID
    else
        cat "$(settings $MAIN | sed -n 's/^pidfile //p')" 2>/dev/null
    fi
}

open_ports() {
    {
        ! is_active "$socket" || property "$socket" Listen
        for descriptor in "/proc/$(main_process)/fd/"*; do
            inode=$(readlink "$descriptor" | sed -n 's/^socket:\[\(.*\)\]$/\1/p')
            [ -z "$inode" ] || cat /proc/net/tcp /proc/net/tcp6 2>/dev/null |
                awk -v inode="$inode" '$4 == "0A" && $10 == inode { sub(/.*:/, "0x", $2); print $2 }'
        done | xargs -r printf '%d\n'
    } | ports
}

# The port that this login came through. sudo removes SSH_CONNECTION, so the parent processes are searched too.
login_port() {
    process=$$
    while [ "${process:-0}" -gt 1 ]; do
        tr '\0' '\n' <"/proc/$process/environ" | sed -n 's/^SSH_CONNECTION=.* //p' | grep -x '[0-9][0-9]*' && return
        process=$(sed -n 's/^PPid:[[:space:]]*//p' "/proc/$process/status")
    done 2>/dev/null
}

# Prints the problem if systemd would not start sshd at the next boot.
boot_problem() {
    if [ -z "$service$socket" ]; then
        return
    elif [ -e /etc/ssh/sshd_not_to_be_run ]; then
        echo "sshd will not start after a reboot; fix: rm /etc/ssh/sshd_not_to_be_run"
    elif ! starts_at_boot "$socket" && ! starts_at_boot "$service"; then
        echo "sshd will not start after a reboot; fix: systemctl enable ${socket:-$service}"
    fi
}

# -- commands for the guard

# verify_boot OLD_PORTS: fails unless the port of this login will be open after a reboot.
verify_boot() {
    find_units
    login=$(login_port)
    # A console and another SSH server do not depend on this sshd.
    [ -n "$login" ] && contains "$1 $(open_ports)" "$login" || return 0
    problem=$(boot_problem)
    [ -z "$problem" ] || die "$problem"
    sshd -t 2>/dev/null || die "sshd will not start after a reboot: invalid configuration; see sshd -t"
    if starts_at_boot "$socket"; then
        systemctl daemon-reload # runs the generators, as a boot does
        after=$(socket_addresses '^/run/systemd/system' | ports) source="systemctl cat $socket"
    else
        after=$(settings $MAIN "$(service_arguments '')" | configured_ports) source='sshd -T'
    fi
    contains "$after" "$login" || die "after a reboot sshd will listen on port ${after:-none}, but this login uses port $login; see $source"
}

# apply UNIT [PORT...]: make sshd use its configuration, and wait for the new PORTs. UNIT listened before the change.
apply() {
    find_units
    sshd -t || exit 1
    case $1 in *.socket) socket=$1 ;; esac
    [ -z "$socket" ] || systemctl daemon-reload
    for unit in $socket $service; do systemctl reset-failed "$unit" 2>/dev/null; done
    if [ "$1" = "${socket:-none}" ] || is_active "$socket"; then
        restart_socket
    elif [ -z "$service" ]; then
        kill -HUP "$(main_process)"
    elif [ -n "$1" ] || is_active "$service"; then
        case $command_line in
            *CRYPTO_POLICY*) systemctl restart "$service" ;; # a reload keeps the old arguments
            *) systemctl reload-or-restart "$service" ;;
        esac
    fi || exit 1
    shift
    for port; do
        tries=0
        until contains "$(open_ports)" "$port"; do
            [ $((tries += 1)) -le 10 ] || die "sshd cannot listen on port $port: it may be in use, or denied by SELinux"
            sleep 1
        done
    done
}

# Never a reload: after SIGHUP sshd tries to bind the port that systemd holds, and exits. Open sessions survive a restart.
restart_socket() {
    [ "$(property "$socket" Accept)" = no ] || service='' # one sshd per connection
    # A socket does not start while its service runs.
    systemctl stop "$socket" ${service:+"$service"}
    systemctl start "$socket" 2>/dev/null || die "cannot start $socket: one of its ports may be in use"
    [ -z "$service" ] || systemctl start "$service"
}
