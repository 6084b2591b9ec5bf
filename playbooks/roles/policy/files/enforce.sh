# shellcheck shell=sh disable=SC2154 # appended to policy.sh
# Runs as root and trusts no guest: limits are set on user-UID.slice, which holds all processes of a login.

state=/run/gridtui-policy
INTERVAL=5
# Outside the hours, enough to monitor the node and fetch results.
CLOSED_MILLICORES=100 CLOSED_BYTES=268435456
# Rounds before closing, so that gridtui's jobs can end in an orderly way.
GRACE_ROUNDS=4

# Reads `systemctl cat`, and prints those of our limits that are stricter than the slice's other settings.
# shellcheck disable=SC2016
stricter_program='
function amount(text, percent) {
    if (text ~ /%$/) return text * percent
    return text ~ /^[0-9]/ ? text * 1024 ^ index("KMGTPE", substr(text, length(text))) : -1
}
BEGIN { cpu = memory = -1; while ((getline <"/proc/meminfo") > 0) if ($1 == "MemTotal:") total = $2 * 1024 }
/^# \// { is_ours = $2 ~ /zz-gridtui-policy/ }
!is_ours { gsub(/[ \t\r]/, ""); split($0, parts, "=") }
!is_ours && parts[1] == "CPUQuota" { cpu = amount(parts[2], 10) }
!is_ours && parts[1] == "MemoryMax" { memory = amount(parts[2], total / 100) }
END {
    if (millicores > 0 && (cpu < 0 || millicores < cpu)) printf "CPUQuota=%d%%\n", (millicores + 9) / 10
    if (bytes > 0 && (memory < 0 || bytes < memory)) printf "MemoryMax=%.0f\n", bytes
}'

# The drop-in sorts last. Those of `systemctl set-property` do not, so they lose against others at the next reload.
limit() { # uid, millicores, bytes; 0 for no limit
    drop_in=/run/systemd/system/user-$1.slice.d/zz-gridtui-policy.conf
    # Earlier releases used set-property, and noted the values in this file.
    [ ! -s "$state/$1.limits" ] || systemctl set-property --runtime "user-$1.slice" CPUQuota= MemoryMax=infinity
    : >"$state/$1.limits"
    wanted=$(systemctl cat "user-$1.slice" 2>/dev/null | awk -v millicores="$2" -v bytes="$3" "$stricter_program")
    [ "$wanted" != "$(sed 1d "$drop_in" 2>/dev/null)" ] || return 0
    if [ "$wanted" ]; then
        mkdir -p "${drop_in%/*}" && printf '[Slice]\n%s\n' "$wanted" >"$drop_in"
    else
        rm -f "$drop_in"
    fi && systemctl daemon-reload
}

close() { # login, uid
    rounds=$(cat "$state/$2.closed" 2>/dev/null) || rounds=0
    [ "$rounds" -gt $GRACE_ROUNDS ] || echo $((rounds + 1)) >"$state/$2.closed"
    [ "$rounds" -ge $GRACE_ROUNDS ] || [ "$policy_role" = banned ] || return 0
    if { [ "$rounds" = $GRACE_ROUNDS ] || [ "$policy_role" = banned ]; } && pgrep -U "$2" >/dev/null; then
        echo "$1: ending all processes: $policy_closed"
        systemctl kill --signal=KILL "user-$2.slice"
    fi
    limit "$2" $CLOSED_MILLICORES $CLOSED_BYTES
}

# Log each process once it has used two seconds of CPU. End processes that were started around the limits, such as by cron.
inspect() { # login, uid
    seen=$(cat "$state/$2.seen" 2>/dev/null)
    ps -U "$2" -o pid=,times=,comm= | while read -r pid seconds name; do
        if ! grep -q "/user-$2\.slice/" "/proc/$pid/cgroup" 2>/dev/null; then
            kill -s KILL "$pid" 2>/dev/null && printf '%s: ended %s (process %s), which ran outside its limits\n' "$1" "$name" "$pid"
        elif [ "$seconds" -ge 2 ]; then
            printf ' %s ' "$pid" >&3
            case $seen in *" $pid "*) ;; *) printf '%s: runs %s (process %s)\n' "$1" "$name" "$pid" ;; esac
        fi
    done 3>"$state/$2.seen"
}

release() { # uids that stay limited
    for file in "$state"/*.limits; do
        uid=${file##*/} uid=${uid%.*}
        case " $1 * " in *" $uid "*) ;; *) limit "$uid" 0 0 && rm -f "$state/$uid".* ;; esac
    done
}

enforce() { # one round. While the file is invalid, the current limits stay
    read_policy ''
    if [ "$policy_role" = invalid ]; then
        [ "$policy_closed" = "${reported-}" ] || printf '%s\n' "$policy_closed"
        reported=$policy_closed
        return
    fi
    uids='' reported=''
    for login in $policy_guests; do
        uid=$(id -u "$login" 2>/dev/null) || continue
        read_policy "$login"
        [ "$uid" != 0 ] || continue
        uids="$uids $uid"
        case $policy_role in guest | banned) ;; *) continue ;; esac # the file has just changed
        if [ "$policy_closed" ]; then
            close "$login" "$uid"
        else
            rm -f "$state/$uid.closed"
            limit "$uid" "$policy_cpus" "$policy_memory"
        fi
        inspect "$login" "$uid"
    done
    release "$uids"
}

check() {
    read_policy ''
    [ "$policy_role" ] || fail "$policy_file does not exist; fix: write it, with at least: guests = LOGIN"
    [ "$policy_role" != invalid ] || fail "$policy_closed"
    [ "$policy_guests" ] || fail "$policy_file lists no guests; fix: add the line: guests = LOGIN"
    for login in $policy_guests; do
        [ "$(id -u "$login" 2>/dev/null)" != 0 ] || fail "cannot limit $login, which is root; fix: give the guest a login without privileges"
        read_policy "$login"
        [ "$policy_cpus" = 0 ] || require_controller cpu cpus
        [ "$policy_memory" = 0 ] || require_controller memory memory
        echo "$login: ${policy_closed:-may run jobs now}"
    done
}

# systemd accepts a limit that the kernel cannot enforce.
require_controller() { # controller, setting
    grep -qsw "$1" /sys/fs/cgroup/cgroup.controllers || [ -w "/sys/fs/cgroup/$1" ] ||
        fail "cannot enforce $2: the cgroup controller $1 is unavailable; fix: enable it, or remove the limit"
}

fail() {
    printf '%s\n' "$1" >&2
    exit 1
}

case ${1-} in
    check) check ;;
    log) shift && exec journalctl "$@" SYSLOG_IDENTIFIER=gridtui-job + _SYSTEMD_UNIT=gridtui-policy.service ;; # any login can use an identifier
    enforce) while :; do enforce; sleep $INTERVAL; done ;;
    release) release '' ;;
    *) fail 'usage: gridtui-policy check | log [OPTIONS OF journalctl]' ;;
esac
