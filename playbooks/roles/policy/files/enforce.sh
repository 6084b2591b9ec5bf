# shellcheck shell=sh disable=SC2154 # appended to policy.sh
# Runs as root and trusts no guest: limits are set on user-UID.slice, which holds all processes of a login.

state=/run/gridtui-policy
INTERVAL=5
# Outside the hours, enough to monitor the node and fetch results.
CLOSED_MILLICORES=100 CLOSED_BYTES=268435456
# Rounds before closing, so that gridtui's jobs can end in an orderly way.
GRACE_ROUNDS=4

limit() { # uid, millicores, bytes; 0 for no limit
    [ "$(cat "$state/$1.limits" 2>/dev/null)" != "$2 $3" ] || return 0
    quota='' bytes=infinity
    [ "$2" = 0 ] || quota=$((($2 + 9) / 10))%
    [ "$3" = 0 ] || bytes=$3
    systemctl set-property --runtime "user-$1.slice" "CPUQuota=$quota" "MemoryMax=$bytes" && echo "$2 $3" >"$state/$1.limits"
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
