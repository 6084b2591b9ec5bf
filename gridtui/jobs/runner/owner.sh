# Find out whether the node's owner needs it: user activity, other load, battery and opt-out files.
#
# An idle job runs only while nobody uses the node. An opt-out file, `no-jobs` or `no-idle-jobs`, lets the owner forbid
# jobs. Times are centiseconds since boot, unless a name says otherwise.
#
# This is a part of the runner, and the playbook `htcondor` uses it too. It needs these from common.sh, or else from
# that playbook's publish.sh:
#   read_clock      sets `now`
#   refuse REASON   sets `refusal`, and fails
#   run             the directory for this boot's state

# Tests put a directory with a fake /dev, /proc, /sys, /run and /etc here.
system_root=''

# The results of read_activity. other_load is the load of other programs per core, in thousandths. on_battery is 0 or 1.
idle_seconds=0
other_load=0
on_battery=0

# The results of its helpers.
terminal_access=0
other_cpu_ticks=0
all_cpu_ticks=0

ACTIVITY_CACHE_TIME=500

# check_opt_out KIND
# Refuse if the owner has forbidden this kind of jobs: `jobs` or `idle-jobs`. The reason includes the file's first line.
# The file is `no-KIND`, in /etc/gridtui or in the login's ~/.config/gridtui.
check_opt_out() {
    local kind="$1" file text=''
    for file in "$system_root/etc/gridtui/no-$kind" "$system_root${HOME:-}/.config/gridtui/no-$kind"; do
        if [ -e "$file" ]; then
            IFS= read -r text 2>/dev/null <"$file"
            refuse "its owner allows no $kind ($file${text:+: $text})"
            return
        fi
    done
    return 0
}

# is_desktop_session FILE
# Succeed if this session file of systemd-logind describes a user's graphical session.
is_desktop_session() {
    local file="$1" name value is_graphical='' is_user=''
    [ -f "$file" ] || return 1
    while IFS='=' read -r name value; do
        case $name=$value in
            TYPE=x11 | TYPE=wayland | TYPE=mir) is_graphical=1 ;;
            CLASS=user) is_user=1 ;;
        esac
    done 2>/dev/null <"$file"
    [ "$is_graphical" ] && [ "$is_user" ]
}

# read_desktop SESSION_ID
# Lower idle_seconds to the time for which this graphical session has been idle.
# A session that is not idle, or does not say since when, counts as idle for 0 seconds. Uses `now`.
read_desktop() {
    local session="$1" property is_idle=no since_microseconds=0 seconds=0
    # loginctl prints `IdleHint=yes`, and `IdleSinceHintMonotonic=N` with the microseconds from the boot to that moment.
    for property in $(loginctl show-session "$session" -p IdleHint -p IdleSinceHintMonotonic 2>/dev/null); do
        case $property in
            IdleHint=*) is_idle=${property#*=} ;;
            IdleSinceHintMonotonic=*) since_microseconds=${property#*=} ;;
        esac
    done

    if [ "$is_idle" = yes ]; then
        case $since_microseconds in
            '' | *[!0-9]*) ;;
            *) seconds=$((now / 100 - since_microseconds / 1000000)) ;;
        esac
    fi
    if [ $seconds -lt "$idle_seconds" ]; then
        idle_seconds=$((seconds < 0 ? 0 : seconds))
    fi
}

# Lower idle_seconds to the shortest time for which any graphical session has been idle.
read_desktops() {
    local session
    for session in "$system_root"/run/systemd/sessions/*; do
        if is_desktop_session "$session"; then
            read_desktop "${session##*/}"
        fi
    done
}

# Set on_battery to 1 if a battery or a UPS is discharging, and else to 0.
read_battery() {
    local supply type status scope
    on_battery=0
    for supply in "$system_root"/sys/class/power_supply/*; do
        type=''
        status=''
        scope=''
        IFS= read -r type <"$supply/type"
        IFS= read -r status <"$supply/status"
        IFS= read -r scope <"$supply/scope"
        case $type-$status-$scope in
            # This is the battery of a device, such as a mouse.
            *-Device) ;;
            Battery-Discharging* | UPS-Discharging*) on_battery=1 ;;
        esac
    done
} 2>/dev/null

# Set terminal_access to the time of the latest input at any terminal, in seconds since 1970, or to 0 without terminals.
read_terminals() {
    local access
    terminal_access=0
    # Typing at a terminal updates the access time (%X) of its device.
    for access in $(stat -c %X "$system_root"/dev/pts/[0-9]* "$system_root"/dev/tty[0-9]* 2>/dev/null); do
        if [ "$access" -gt "$terminal_access" ]; then
            terminal_access=$access
        fi
    done
}

# Set all_cpu_ticks to the CPU time since boot, and other_cpu_ticks to the part that programs other than jobs have used.
# Jobs run with nice 1 or more. The kernel counts their user time as `nice`, so `user` is that of the other programs.
read_cpu_ticks() {
    local user nice system idle iowait irq softirq steal other_system
    # The first line of /proc/stat is `cpu USER NICE SYSTEM ...`, with the ticks of all CPUs together (proc(5)).
    IFS=' ' read -r _ user nice system idle iowait irq softirq steal _ 2>/dev/null <"$system_root/proc/stat"

    # The kernel does not divide system time in this way. So attribute it in proportion to user time.
    other_system=$system
    if [ $((user + nice)) -gt 0 ]; then
        other_system=$((system * user / (user + nice)))
    fi
    other_cpu_ticks=$((user + other_system + irq + softirq))
    all_cpu_ticks=$((user + nice + system + idle + iowait + irq + softirq + steal))
}

# update_other_load OTHER_TICKS ALL_TICKS
# Move other_load towards the share of the CPU time that other programs have used since the previous reading.
update_other_load() {
    local other_ticks="$1" all_ticks="$2" load
    load=$((other_ticks * 1000 / all_ticks))
    [ $load -ge 0 ] || load=0
    # This is a moving average, in which the new value counts for a quarter.
    other_load=$(((other_load * 3 + load) / 4))
}

# Set idle_seconds, other_load and on_battery.
# The file $run/owner caches them for five seconds. It also has the readings with which the next call compares its own.
# It has one line, which the last command here writes: the time, four readings, the three results, and a dot.
read_activity() {
    local read_at='' old_access active_at old_other_ticks old_all_ticks end_mark='' has_earlier_reading=''
    read_clock
    IFS=' ' read -r read_at old_access active_at old_other_ticks old_all_ticks \
        idle_seconds other_load on_battery end_mark 2>/dev/null <"$run/owner"
    # Without the dot at its end, the file is missing or incomplete.
    if [ "$end_mark" = . ]; then
        has_earlier_reading=1
    fi
    if [ "$has_earlier_reading" ] && [ $((now - read_at)) -lt $ACTIVITY_CACHE_TIME ]; then
        return 0
    fi

    # Set active_at to when a user has last typed at a terminal.
    read_terminals
    if [ "$has_earlier_reading" ]; then
        # terminal_access is a date, which misleads once somebody sets the clock. So only ask whether it has changed.
        [ "$terminal_access" = "$old_access" ] || active_at=$now
    elif [ "$terminal_access" = 0 ]; then
        # There is no terminal, so nobody has typed since the boot.
        active_at=0
    else
        # Convert the access time from seconds since 1970 to centiseconds since boot.
        active_at=$((now - ($(date +%s) - terminal_access) * 100))
        # A future time was written before the clock was set back, so treat it as now.
        [ $active_at -le "$now" ] || active_at=$now
    fi
    idle_seconds=$(((now - active_at) / 100))
    read_desktops
    read_battery

    read_cpu_ticks
    if [ "$has_earlier_reading" ] && [ $all_cpu_ticks -gt "$old_all_ticks" ]; then
        update_other_load "$((other_cpu_ticks - old_other_ticks))" "$((all_cpu_ticks - old_all_ticks))"
    else
        other_load=0
    fi

    printf '%s %s .\n' "$now $terminal_access $active_at $other_cpu_ticks $all_cpu_ticks" \
        "$idle_seconds $other_load $on_battery" >"$run/owner"
}

# check_idle SECONDS LOAD BATTERY
# Refuse unless an idle job may run now. It needs SECONDS without user activity, and at most LOAD thousandths of other
# load per core. BATTERY is 1 if it may run on battery, and else 0.
check_idle() {
    local required_seconds="$1" allowed_load="$2" may_use_battery="$3"
    check_opt_out jobs || return
    check_opt_out idle-jobs || return

    read_activity
    if [ "$idle_seconds" -lt "$required_seconds" ]; then
        refuse 'a user is active'
    elif [ "$other_load" -gt "$allowed_load" ]; then
        refuse 'busy with other work'
    elif [ "$on_battery" = 1 ] && [ "$may_use_battery" = 0 ]; then
        refuse 'running on battery'
    fi
}

# print_activity [ROOT] [CACHE_DIRECTORY]
# Print the node's idle state, for the command `runner-VERSION owner`. Only tests give the arguments.
# The lines are closed=REASON (empty unless the owner has opted out), idle=SECONDS, busy=THOUSANDTHS and battery=0|1.
print_activity() {
    # The functions above see these two in place of the global variables.
    local system_root="${1-}" run="${2:-$run}"
    # Set `refusal` for the first opt-out file that exists. check_opt_out fails if it finds one.
    check_opt_out jobs && check_opt_out idle-jobs
    read_activity
    printf 'closed=%s\nidle=%s\nbusy=%s\nbattery=%s\n' "$refusal" "$idle_seconds" "$other_load" "$on_battery"
}
