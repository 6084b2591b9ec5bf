# Idle detection: user activity, other load, battery and opt-out files. The playbook `htcondor` uses it too.
system_root='' # for tests
idle_seconds=0 on_battery=0
other_load=0 # per core, in thousandths

check_opt_out() { # jobs or idle-jobs
    local file text=''
    for file in "$system_root/etc/gridtui/no-$1" "$system_root${HOME:-}/.config/gridtui/no-$1"; do
        [ -e "$file" ] || continue
        IFS= read -r text 2>/dev/null <"$file"
        refuse "its owner allows no $1 ($file${text:+: $text})"
        return
    done
    return 0
}

read_desktops() { # lowers idle_seconds to those of any graphical session
    local session name value is_graphical is_user hint since seconds
    for session in "$system_root"/run/systemd/sessions/*; do
        is_graphical='' is_user='' hint=no since=0 seconds=0
        [ -f "$session" ] || continue
        while IFS='=' read -r name value; do
            case $name=$value in TYPE=x11 | TYPE=wayland | TYPE=mir) is_graphical=1 ;; CLASS=user) is_user=1 ;; esac
        done 2>/dev/null <"$session"
        [ "$is_graphical$is_user" = 11 ] || continue
        for value in $(loginctl show-session "${session##*/}" -p IdleHint -p IdleSinceHintMonotonic 2>/dev/null); do
            case $value in IdleHint=*) hint=${value#*=} ;; IdleSinceHintMonotonic=*) since=${value#*=} ;; esac
        done
        case $hint$since in yes*[!0-9]*) ;; yes?*) seconds=$((now / 100 - since / 1000000)) ;; esac
        [ $seconds -ge "$idle_seconds" ] || idle_seconds=$((seconds < 0 ? 0 : seconds))
    done
}

read_battery() { # sets on_battery
    local supply type status scope
    on_battery=0
    for supply in "$system_root"/sys/class/power_supply/*; do
        type='' status='' scope=''
        IFS= read -r type <"$supply/type"
        IFS= read -r status <"$supply/status"
        IFS= read -r scope <"$supply/scope"
        case $type-$status-$scope in *-Device) ;; Battery-Discharging* | UPS-Discharging*) on_battery=1 ;; esac
    done
} 2>/dev/null

# Results are cached for five seconds. The clock may be set at any time, so after the first check only a change of the terminals' newest
# access time counts. Jobs run with nice 1 or more, which the kernel counts separately.
read_activity() { # sets idle_seconds, other_load and on_battery
    local read_at='' old_access active_at old_other old_all end='' access=0 value user nice system rest other all
    read_clock
    IFS=' ' read -r read_at old_access active_at old_other old_all idle_seconds other_load on_battery end 2>/dev/null <"$run/owner"
    [ "$end" = . ] || read_at=''
    [ -z "$read_at" ] || [ $((now - read_at)) -ge 500 ] || return 0
    for value in $(stat -c %X "$system_root"/dev/pts/[0-9]* "$system_root"/dev/tty[0-9]* 2>/dev/null); do
        [ "$value" -le "$access" ] || access=$value
    done
    if [ "$read_at" ]; then
        [ "$access" = "$old_access" ] || active_at=$now
    else
        # A future time was written before the clock was set back, so treat it as now.
        active_at=0
        [ "$access" = 0 ] || active_at=$((now - ($(date +%s) - access) * 100))
        [ $active_at -le "$now" ] || active_at=$now
    fi
    idle_seconds=$(((now - active_at) / 100))
    read_desktops
    read_battery
    IFS=' ' read -r _ user nice system rest 2>/dev/null <"$system_root/proc/stat"
    # idle iowait irq softirq steal. Attribute system time in proportion to user time.
    # shellcheck disable=SC2086
    set -- $rest
    other=$((user + (user + nice > 0 ? system * user / (user + nice) : system) + ${3:-0} + ${4:-0}))
    all=$((user + nice + system + $1 + $2 + ${3:-0} + ${4:-0} + ${5:-0}))
    if [ "$read_at" ] && [ $all -gt "$old_all" ]; then
        value=$(((other - old_other) * 1000 / (all - old_all)))
        other_load=$(((other_load * 3 + (value < 0 ? 0 : value)) / 4))
    else
        other_load=0
    fi
    printf '%s\n' "$now $access $active_at $other $all $idle_seconds $other_load $on_battery ." >"$run/owner"
}

check_idle() { # required idle seconds, allowed load, 1 if the battery may be used
    check_opt_out jobs && check_opt_out idle-jobs || return
    read_activity
    if [ "$idle_seconds" -lt "$1" ]; then
        refuse 'a user is active'
    elif [ "$other_load" -gt "$2" ]; then
        refuse 'busy with other work'
    elif [ "$on_battery$3" = 10 ]; then
        refuse 'running on battery'
    fi
}

print_activity() { # root of the file system, directory of the cache
    local system_root="${1-}" run="${2:-$run}"
    check_opt_out jobs && check_opt_out idle-jobs
    read_activity
    printf 'closed=%s\nidle=%s\nbusy=%s\nbattery=%s\n' "$refusal" "$idle_seconds" "$other_load" "$on_battery"
}
