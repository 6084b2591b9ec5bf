# shellcheck shell=sh disable=SC2154 # appended to policy.sh
# Enforces the owner's policy: the file in which a node's owner says which "guests" may use the node, when, and within
# which limits. The playbook `policy` installs it as the program gridtui-policy, with these commands:
#
#   check              fail if the policy cannot be enforced, and print whether each guest may run jobs now
#   log [OPTION...]    show the guests' jobs and processes from the journal
#   enforce            apply the policy again and again; one pass over all guests is a "round"
#   release            remove all limits
#
# It runs as root and trusts no guest. Limits are set on systemd's user-UID.slice, which holds all processes of a login.
#
# policy.sh stands in front of this text. It defines $policy_file, and `read_policy LOGIN`, which sets:
#   policy_role     owner, guest, banned, other, or invalid (the file is); empty without a file
#   policy_guests   all logins that are listed as guests or as banned
#   policy_closed   why the login may not run jobs now, or why the file is invalid; empty if it may
#   policy_cpus, policy_memory   its limits in millicores and bytes; 0 is no limit

# Has these files for each guest: UID.limits (exists while it is limited), UID.closed (counts the rounds since the node
# was closed to it) and UID.seen (the processes that have been logged).
STATE=/run/gridtui-policy
SECONDS_PER_ROUND=5
# The limits outside a guest's hours: a tenth of a core and 256 MiB, enough to monitor the node and fetch results.
CLOSED_MILLICORES=100
CLOSED_BYTES=268435456
# Rounds before closing, so that gridtui's jobs can end in an orderly way.
GRACE_ROUNDS=4

# An awk program. It reads `systemctl cat SLICE`, and prints those of our limits that are stricter than the slice's
# other settings. It gets our limits in the variables `millicores` and `bytes`.
# shellcheck disable=SC2016
STRICTER_LIMITS_PROGRAM='
# Converts a value such as 50% or 8G to a number. Returns -1 for no limit, such as infinity.
# one_percent is the amount that 1% stands for. In arithmetic, awk uses the number at the beginning of a text.
function parse_amount(text, one_percent) {
    if (text ~ /%$/) return text * one_percent
    if (text !~ /^[0-9]/) return -1
    suffix = substr(text, length(text))
    # K is 1024 to the power of 1, M to the power of 2, and so on. Without such a suffix, the power is 0.
    return text * 1024 ^ index("KMGTPE", suffix)
}

BEGIN {
    other_millicores = -1
    other_bytes = -1
    while ((getline <"/proc/meminfo") > 0) {
        if ($1 == "MemTotal:") total_bytes = $2 * 1024
    }
}

# Each file begins with a comment that holds its path.
/^# \// { is_ours = $2 ~ /zz-gridtui-policy/ }

# A setting in another file, such as CPUQuota=50%. The last one wins, as in systemd.
!is_ours {
    gsub(/[ \t\r]/, "")
    split($0, setting, "=")
    if (setting[1] == "CPUQuota") other_millicores = parse_amount(setting[2], 10)
    if (setting[1] == "MemoryMax") other_bytes = parse_amount(setting[2], total_bytes / 100)
}

END {
    # One per cent is 10 millicores. Adding 9 rounds up.
    if (millicores > 0 && (other_millicores < 0 || millicores < other_millicores))
        printf "CPUQuota=%d%%\n", (millicores + 9) / 10
    if (bytes > 0 && (other_bytes < 0 || bytes < other_bytes))
        printf "MemoryMax=%.0f\n", bytes
}'

# Prints an error, and exits.
fail() {
    printf '%s\n' "$1" >&2
    exit 1
}

# set_limits UID MILLICORES BYTES
# Limits the CPU and the memory of all processes of a user. A limit of 0 is none.
# It writes a drop-in for the user's slice, with only those limits that are stricter than the ones it has otherwise.
# If none is, it removes the drop-in. systemd is reloaded only if that changes something.
set_limits() {
    local uid="$1"
    local millicores="$2"
    local bytes="$3"
    local slice="user-$uid.slice"
    # Because of the `zz`, systemd reads this drop-in last, and its values win. `systemctl set-property` would not do:
    # its values can lose against other drop-ins at the next reload.
    local drop_in="/run/systemd/system/$slice.d/zz-gridtui-policy.conf"
    local wanted current

    # Earlier releases used set-property, and noted the values in this file. If it has any, take those limits back.
    # From then on the file is empty, and only tells release_all_except that this user is limited.
    if [ -s "$STATE/$uid.limits" ]; then
        systemctl set-property --runtime "$slice" CPUQuota= MemoryMax=infinity
    fi
    : >"$STATE/$uid.limits"

    wanted=$(systemctl cat "$slice" 2>/dev/null |
        awk -v millicores="$millicores" -v bytes="$bytes" "$STRICTER_LIMITS_PROGRAM")
    current=$(sed 1d "$drop_in" 2>/dev/null) # without the line `[Slice]`
    if [ "$wanted" = "$current" ]; then
        return 0
    fi

    if [ -n "$wanted" ]; then
        mkdir -p "${drop_in%/*}" || return
        printf '[Slice]\n%s\n' "$wanted" >"$drop_in" || return
    else
        rm -f "$drop_in" || return
    fi
    systemctl daemon-reload
}

# close_node_to LOGIN UID
# Handles one round for a guest who may not run jobs now. It needs the variables of `read_policy LOGIN`.
# For the first GRACE_ROUNDS rounds, it only counts. Then it ends the guest's processes once, and from then on leaves
# the guest only a small share of the node. A banned login gets no grace, and its processes are ended in every round.
close_node_to() {
    local login="$1"
    local uid="$2"
    local rounds
    rounds=$(cat "$STATE/$uid.closed" 2>/dev/null) || rounds=0
    # Count this round. The count stops one above GRACE_ROUNDS, so it equals GRACE_ROUNDS in exactly one round.
    # `! [ A -gt B ]` means A <= B. Unlike -le, it also holds if the file was empty, which then counts as 0.
    if ! [ "$rounds" -gt $GRACE_ROUNDS ]; then
        echo $((rounds + 1)) >"$STATE/$uid.closed"
    fi
    # Do nothing more while the grace lasts.
    if ! [ "$rounds" -ge $GRACE_ROUNDS ] && [ "$policy_role" != banned ]; then
        return 0
    fi

    if [ "$rounds" = $GRACE_ROUNDS ] || [ "$policy_role" = banned ]; then
        if pgrep -U "$uid" >/dev/null; then
            echo "$login: ending all processes: $policy_closed"
            systemctl kill --signal=KILL "user-$uid.slice"
        fi
    fi
    set_limits "$uid" $CLOSED_MILLICORES $CLOSED_BYTES
}

# Logs each process of a guest once it has used two seconds of CPU.
# Ends processes that were started outside the guest's slice and so have no limits, such as by cron.
watch_processes() {
    local login="$1"
    local uid="$2"
    local logged_pids pid cpu_seconds name
    logged_pids=$(cat "$STATE/$uid.seen" 2>/dev/null)
    # ps prints `PID CPU_SECONDS NAME` for each process. Descriptor 3 collects the new list of logged processes, in
    # which each PID has a space on both sides.
    ps -U "$uid" -o pid=,times=,comm= | while read -r pid cpu_seconds name; do
        if ! grep -q "/user-$uid\.slice/" "/proc/$pid/cgroup" 2>/dev/null; then
            if kill -s KILL "$pid" 2>/dev/null; then
                printf '%s: ended %s (process %s), which ran outside its limits\n' "$login" "$name" "$pid"
            fi
        elif [ "$cpu_seconds" -ge 2 ]; then
            printf ' %s ' "$pid" >&3
            case $logged_pids in
                *" $pid "*) ;;
                *) printf '%s: runs %s (process %s)\n' "$login" "$name" "$pid" ;;
            esac
        fi
    done 3>"$STATE/$uid.seen"
}

# Removes the limits and the state of all users, except those in the argument: uids, separated by spaces.
release_all_except() {
    local kept_uids="$1"
    local file file_name uid
    for file in "$STATE"/*.limits; do
        # The file is $STATE/UID.limits.
        file_name=${file##*/}
        uid=${file_name%.*}
        # If there is no such file, the pattern stays as it is, and the uid is `*`. That is skipped too.
        case " $kept_uids * " in
            *" $uid "*) ;;
            # A CPU limit and a memory limit of 0 remove the limits.
            *) set_limits "$uid" 0 0 && rm -f "$STATE/$uid".* ;;
        esac
    done
}

# Applies the policy to all guests once. While the file is invalid, the current limits stay.
# $reported_error lasts from round to round, so that each error is printed only once.
enforce_round() {
    local guest_uids=''
    local login uid
    # No login is needed to learn whether the file is valid, and who the guests are.
    read_policy ''
    if [ "$policy_role" = invalid ]; then
        if [ "$policy_closed" != "${reported_error-}" ]; then
            printf '%s\n' "$policy_closed"
        fi
        reported_error=$policy_closed
        return
    fi
    reported_error=''

    for login in $policy_guests; do
        uid=$(id -u "$login" 2>/dev/null) || continue
        read_policy "$login"
        # root is never limited.
        [ "$uid" != 0 ] || continue
        guest_uids="$guest_uids $uid"
        if [ "$policy_role" != guest ] && [ "$policy_role" != banned ]; then
            # The file has changed since the list of guests was read. The next round handles that.
            continue
        fi

        if [ -n "$policy_closed" ]; then
            close_node_to "$login" "$uid"
        else
            rm -f "$STATE/$uid.closed"
            set_limits "$uid" "$policy_cpus" "$policy_memory"
        fi
        watch_processes "$login" "$uid"
    done
    release_all_except "$guest_uids"
}

# Applies the policy until the service is stopped.
enforce_for_ever() {
    while :; do
        enforce_round
        sleep $SECONDS_PER_ROUND
    done
}

# require_controller CONTROLLER SETTING
# Exits with an error if the kernel lacks this cgroup controller, such as `cpu`. SETTING is the name of the policy's
# limit that needs it, for the message. systemd would accept such a limit, without any effect.
require_controller() {
    local controller="$1"
    local setting="$2"
    # The first is for cgroups version 2, and the second for version 1.
    if grep -qsw "$controller" /sys/fs/cgroup/cgroup.controllers || [ -w "/sys/fs/cgroup/$controller" ]; then
        return 0
    fi
    local fix='enable it, or remove the limit'
    fail "cannot enforce $setting: the cgroup controller $controller is unavailable; fix: $fix"
}

# Exits with an error if the policy cannot be enforced. Prints whether each guest may run jobs now.
check_policy() {
    local login
    # No login is needed to learn about the file itself. $policy_role is empty if there is no file.
    read_policy ''
    [ "$policy_role" ] || fail "$policy_file does not exist; fix: write it, with at least: guests = LOGIN"
    [ "$policy_role" != invalid ] || fail "$policy_closed"
    [ "$policy_guests" ] || fail "$policy_file lists no guests; fix: add the line: guests = LOGIN"

    for login in $policy_guests; do
        if [ "$(id -u "$login" 2>/dev/null)" = 0 ]; then
            fail "cannot limit $login, which is root; fix: give the guest a login without privileges"
        fi
        read_policy "$login"
        if [ "$policy_cpus" != 0 ]; then
            require_controller cpu cpus
        fi
        if [ "$policy_memory" != 0 ]; then
            require_controller memory memory
        fi
        echo "$login: ${policy_closed:-may run jobs now}"
    done
}

case ${1-} in
    check) check_policy ;;
    log)
        shift
        # The jobs' entries are found by an identifier, which any login can use. Ours are found by their unit.
        exec journalctl "$@" SYSLOG_IDENTIFIER=gridtui-job + _SYSTEMD_UNIT=gridtui-policy.service
        ;;
    enforce) enforce_for_ever ;;
    release) release_all_except '' ;;
    *) fail 'usage: gridtui-policy check | log [OPTIONS OF journalctl]' ;;
esac
