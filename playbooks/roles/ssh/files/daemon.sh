# Functions for the sshd daemon: how it is started, where it listens now and after a boot, and how a change is applied.
# They run as root. The module gridtui_ssh_plan calls them to plan a change. The "guard", which rolls a change back if
# it locks the administrator out, saves a copy of this file with each change, and calls `apply` and `verify_boot`.
#
# systemd runs sshd as a service, or listens in its place with a socket unit. find_units sets these global variables,
# and the module passes them on in the environment. Each is empty where there is no such thing.
#   service        ssh.service or sshd.service
#   socket         ssh.socket or sshd.socket, if it is in use
#   command_line   the arguments with which the service starts sshd, such as `-D $SSHD_OPTS`
set -u
LC_ALL=C
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export LC_ALL PATH
# The main configuration file of sshd.
MAIN=/etc/ssh/sshd_config

# Prints an error, and exits.
die() {
    echo "$*" >&2
    exit 1
}

# Succeeds if the word is in the list, whose words are separated by spaces.
contains() {
    local list="$1"
    local word="$2"
    case " $list " in
        *" $word "*) return 0 ;;
        *) return 1 ;;
    esac
}

# ---- how sshd is started

# Prints the value of a property of a systemd unit.
read_property() {
    local unit="$1"
    local name="$2"
    systemctl show --property="$name" "$unit" 2>/dev/null | sed "s/^$name=//"
}

# Succeeds if the unit runs. Its name may be empty.
is_active() {
    local unit="$1"
    [ -n "$unit" ] && systemctl -q is-active "$unit" 2>/dev/null
}

# Succeeds if systemd will start the unit at the next boot. Its name may be empty.
starts_at_boot() {
    local unit="$1"
    [ -n "$unit" ] || return 1
    case $(systemctl is-enabled "$unit" 2>/dev/null) in
        enabled) return 0 ;;
        enabled-runtime | masked) return 1 ;;
        # In any other state, the unit starts if another unit wants or requires it.
        *) [ -n "$(read_property "$unit" WantedBy)$(read_property "$unit" RequiredBy)" ] ;;
    esac
}

# Finds out how systemd starts sshd, and sets $service, $socket and $command_line. Without systemd, they are empty.
# It also creates /run/sshd if that is missing.
find_units() {
    local name
    service=''
    socket=''
    command_line=''
    # `sshd -t` needs this directory. The service creates it, but a socket may not have started the service yet.
    if [ ! -d /run/sshd ]; then
        mkdir -m 0755 /run/sshd 2>/dev/null
    fi
    [ -d /run/systemd/system ] || return 0

    for name in sshd ssh; do
        if [ "$(read_property $name.service LoadState)" = loaded ]; then
            service=$name.service
        fi
        if is_active $name.socket || starts_at_boot $name.socket; then
            socket=$name.socket
        fi
    done
    if [ -n "$service" ]; then
        # The property is like `{ path=/usr/sbin/sshd ; argv[]=/usr/sbin/sshd -D $SSHD_OPTS ; ... }`.
        # sed prints the arguments, here `-D $SSHD_OPTS`.
        command_line=$(read_property "$service" ExecStart | sed -n 's/.* argv\[\]=[^ ]*sshd \([^;]*\) ;.*/\1/p')
    fi
}

# Prints $service, $socket and $command_line, separated by null bytes.
print_units() {
    find_units
    printf '%s\0%s\0%s' "$service" "$socket" "$command_line"
}

# Prints the unit that listens for logins now: the socket, else the service, else nothing.
find_listening_unit() {
    local unit
    for unit in $socket $service; do
        if is_active "$unit"; then
            echo "$unit"
            break
        fi
    done
}

# Prints the service's environment as lines NAME=VALUE, from its unit and its files, but without our own lines in them.
print_service_environment() {
    local path
    # The property has all assignments in one line. xargs puts each on its own, and removes quotes.
    read_property "$service" Environment | xargs -n 1
    # A line is like `/etc/default/ssh (ignore_errors=yes)`. sed prints that file without the block that gridtui wrote.
    read_property "$service" EnvironmentFiles | while read -r path _; do
        # echo ends the file's last line, in case that has no newline.
        sed '/^# begin gridtui$/,/^# end gridtui$/d' "$path" && echo
    done
} 2>/dev/null

# Prints the value that the service's environment gives a variable. The last assignment counts.
read_service_variable() {
    local name="$1"
    # Turns "text" and 'text' into text.
    local remove_quotes="s/^\([\"']\)\(.*\)\1[[:space:]]*\$/\2/"
    print_service_environment | sed -n "s/^[[:space:]]*$name=//p" | tail -n 1 | sed "$remove_quotes"
}

# print_service_arguments CRYPTO_POLICY
# Prints $command_line, with values in place of variables. Such arguments take precedence over all configuration files.
# Red Hat 8 passes its choice of ciphers in the variable CRYPTO_POLICY. That one is replaced with the argument of this
# function, which may be empty. The others get their values from the service's environment.
print_service_arguments() {
    local crypto_policy="$1"
    local argument name
    for argument in $command_line; do
        case $argument in
            \$CRYPTO_POLICY) argument=$crypto_policy ;;
            \$*)
                name=$(echo "$argument" | tr -cd 'A-Za-z0-9_') # without the dollar sign and braces
                argument=$(read_service_variable "$name")
                ;;
        esac
        printf '%s ' "$argument"
    done
}

# Prints sshd's effective settings for a configuration file, as lines `KEYWORD VALUE`. Fails if sshd prints nothing.
# The optional second argument holds further arguments for sshd.
print_settings() {
    local config_file="$1"
    local arguments="${2-}"
    local example
    # With -T, sshd prints its settings and exits. xargs splits quoted arguments as systemd does.
    # With a block `Match LocalPort`, some releases need an example of a port.
    for example in '' '-C lport=1'; do
        printf '%s\n' "$arguments -T -f $config_file $example" | xargs "$(command -v sshd)" 2>/dev/null && break
    done | awk '
        # From OpenSSH 10.4, sshd prints the keywords in mixed case.
        { print tolower($1) substr($0, length($1) + 1) }
        END { if (NR == 0) exit 1 }'
}

# Prints why sshd would not start with a configuration file, or nothing if it would.
print_config_error() {
    local config_file="$1"
    local output
    if ! output=$(sshd -t -f "$config_file" 2>&1); then
        printf '%s\n' "$output" "sshd -t failed"
    fi
}

# ---- where sshd listens

# Reads one address per line, such as `[::]:22 (Stream)` or `22`, and prints their TCP ports, sorted, in one line.
extract_ports() {
    # sed drops vsock addresses, which are not TCP, cuts each line at its first space, and prints the number after
    # the last colon, or the number that stands alone.
    sed -n -e '/^vsock/d' -e 's/ .*//' -e 's/^\(.*:\)\{0,1\}\([0-9][0-9]*\)$/\2/p' | sort -nu | xargs
}

# list_socket_addresses SKIP_PATTERN [PORTS]
# Prints the addresses on which $socket is configured to listen: the ListenStream lines of its unit file and drop-ins.
# It leaves out the drop-ins whose path matches the regular expression SKIP_PATTERN.
# PORTS, separated by spaces, replace the addresses of the unit file, which is the first file. That imitates a generator
# of Ubuntu 24.04, which gives the socket the ports from sshd's settings.
list_socket_addresses() {
    local skip_pattern="$1"
    local ports="${2-}"
    systemctl cat "$socket" 2>/dev/null | awk -v skip_pattern="$skip_pattern" -v ports="$ports" '
        BEGIN {
            count = split(ports, addresses)
            ports_replace_unit_file = (count > 0)
        }

        # Each file begins with a comment that holds its path, after an empty line.
        /^# \/[^ ]*\.socket(\.d\/.*)?$/ && previous_line == "" {
            file_number++
            if (file_number == 1) is_skipped = ports_replace_unit_file
            else is_skipped = ($2 ~ skip_pattern)
        }
        { previous_line = $0 }

        # Remove the keyword, so that $1 is the address. An empty value clears the list.
        !is_skipped && /^[ \t]*ListenStream[ \t]*=/ {
            sub(/^[^=]*=/, "")
            if (NF > 0) addresses[++count] = $1
            else count = 0
        }

        END {
            for (i = 1; i <= count; i++) print addresses[i]
        }'
}

# Prints the process id of the main sshd, which accepts the connections.
find_main_process() {
    local pid_file
    if [ -n "$service" ]; then
        read_property "$service" MainPID
    else
        pid_file=$(print_settings $MAIN | sed -n 's/^pidfile //p')
        cat "$pid_file" 2>/dev/null
    fi
}

# Prints the ports on which a process listens, one per line and in hexadecimal, such as `0x0016`.
list_ports_of_process() {
    local pid="$1"
    local descriptor inode
    for descriptor in "/proc/$pid/fd/"*; do
        # The link of a socket leads to `socket:[INODE]`.
        inode=$(readlink "$descriptor" | sed -n 's/^socket:\[\(.*\)\]$/\1/p')
        [ -n "$inode" ] || continue
        # Field 2 is ADDRESS:PORT, field 4 the state (0A means listening), and field 10 the inode.
        cat /proc/net/tcp /proc/net/tcp6 2>/dev/null | awk -v inode="$inode" '
            $4 == "0A" && $10 == inode {
                sub(/.*:/, "0x", $2)
                print $2
            }'
    done
}

# Prints the ports on which the socket and sshd listen now, in one line.
list_open_ports() {
    {
        if is_active "$socket"; then
            read_property "$socket" Listen
        fi
        # printf turns the hexadecimal ports into decimal ones.
        list_ports_of_process "$(find_main_process)" | xargs -r printf '%d\n'
    } | extract_ports
}

# Prints the port that this login came through, or nothing. It is the last word of SSH_CONNECTION.
# sudo removes that variable, so this searches the parent processes too.
find_login_port() {
    local process=$$
    while [ "${process:-0}" -gt 1 ]; do
        # Null bytes separate the variables in environ. grep prints the port, and succeeds if there is one.
        if tr '\0' '\n' <"/proc/$process/environ" | sed -n 's/^SSH_CONNECTION=.* //p' | grep -x '[0-9][0-9]*'; then
            return 0
        fi
        # Go on with the parent.
        process=$(sed -n 's/^PPid:[[:space:]]*//p' "/proc/$process/status")
    done 2>/dev/null
}

# Prints the problem if systemd would not start sshd at the next boot.
print_boot_problem() {
    # If systemd has no unit for sshd, something else starts it, and nothing can be told.
    if [ -z "$service" ] && [ -z "$socket" ]; then
        return 0
    fi
    # Debian's unit does not start while this file exists.
    if [ -e /etc/ssh/sshd_not_to_be_run ]; then
        echo "sshd will not start after a reboot; fix: rm /etc/ssh/sshd_not_to_be_run"
    elif ! starts_at_boot "$socket" && ! starts_at_boot "$service"; then
        echo "sshd will not start after a reboot; fix: systemctl enable ${socket:-$service}"
    fi
}

# ---- commands for the guard

# Exits with an error unless the port of this login will be open after a reboot.
# The argument holds the ports that were open before the change.
verify_boot() {
    local old_ports="$1"
    local login_port problem boot_ports source
    find_units
    login_port=$(find_login_port)
    # A login on the console, or through another SSH server, does not depend on this sshd.
    [ -n "$login_port" ] || return 0
    contains "$old_ports $(list_open_ports)" "$login_port" || return 0

    problem=$(print_boot_problem)
    [ -z "$problem" ] || die "$problem"
    sshd -t 2>/dev/null || die "sshd will not start after a reboot: invalid configuration; see sshd -t"

    if starts_at_boot "$socket"; then
        systemctl daemon-reload # runs the generators, as a boot does
        # The drop-ins in this directory do not survive a reboot.
        boot_ports=$(list_socket_addresses '^/run/systemd/system' | extract_ports)
        source="systemctl cat $socket"
    else
        # CRYPTO_POLICY is left empty, because the ciphers do not affect the ports.
        boot_ports=$(print_settings $MAIN "$(print_service_arguments '')" |
            sed -n 's/^listenaddress //p' | extract_ports)
        source='sshd -T'
    fi
    if ! contains "$boot_ports" "$login_port"; then
        die "after a reboot sshd will listen on port ${boot_ports:-none}," \
            "but this login uses port $login_port; see $source"
    fi
}

# Restarts the socket and its service. Open sessions survive that.
# It must never reload: after SIGHUP, sshd tries to bind the port that systemd holds, and exits.
restart_socket() {
    # A socket with Accept=yes starts one sshd per connection, and does not use the service. So empty $service.
    if [ "$(read_property "$socket" Accept)" != no ]; then
        service=''
    fi
    # A socket does not start while its service runs, so stop the service too, if there is one.
    systemctl stop "$socket" ${service:+"$service"}
    systemctl start "$socket" 2>/dev/null || die "cannot start $socket: one of its ports may be in use"
    if [ -n "$service" ]; then
        systemctl start "$service"
    fi
}

# Makes a running sshd read its configuration, in the way that fits how it was started.
# The argument is the unit that listened before the change, or empty.
reload_sshd() {
    local old_listener="$1"
    if [ "$old_listener" = "${socket:-none}" ] || is_active "$socket"; then
        # The socket listened before the change, or listens now. Without a socket, `none` matches no listener.
        restart_socket
    elif [ -z "$service" ]; then
        # systemd does not manage this sshd. The signal makes it read its configuration.
        kill -HUP "$(find_main_process)"
    elif [ -n "$old_listener" ] || is_active "$service"; then
        # The service runs, or ran before the change. One that someone has stopped stays stopped.
        case $command_line in
            *CRYPTO_POLICY*) systemctl restart "$service" ;; # a reload keeps the old arguments
            *) systemctl reload-or-restart "$service" ;;
        esac
    fi
}

# Waits until sshd listens on the port. Exits with an error after about ten seconds.
wait_for_port() {
    local port="$1"
    local tries=0
    until contains "$(list_open_ports)" "$port"; do
        tries=$((tries + 1))
        [ $tries -le 10 ] || die "sshd cannot listen on port $port: it may be in use, or denied by SELinux"
        sleep 1
    done
}

# apply UNIT [PORT...]
# Makes sshd use its configuration, and waits for the new PORTs. UNIT listened before the change, and may be empty.
apply() {
    local old_listener="$1"
    shift
    local unit port
    find_units
    sshd -t || exit 1

    # find_units misses a socket that is neither active nor enabled by now, so go by what listened before.
    case $old_listener in
        *.socket) socket=$old_listener ;;
    esac
    if [ -n "$socket" ]; then
        # The socket's ports come from its drop-ins, or from a generator. systemd must read those again.
        systemctl daemon-reload
    fi
    for unit in $socket $service; do
        # A unit that has failed too often would otherwise refuse to start.
        systemctl reset-failed "$unit" 2>/dev/null
    done
    reload_sshd "$old_listener" || exit 1

    for port in "$@"; do
        wait_for_port "$port"
    done
}
