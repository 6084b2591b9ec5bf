# The probe `units`: the systemd units that are not active. units.py parses the output.
# It is part of the probe loop. loop.sh has the rules, and defines begin_section, $newline and $time_limit.
# shellcheck disable=SC2034,SC2086,SC2154

# Print the units that have failed, are starting or are stopping, and then `status N` with systemctl's exit status.
# Without systemd the section is empty.
probe_units() {
    begin_section units
    [ -d /run/systemd/system ] || return 0

    query_units
    # query_units has set $inactive_units, and $? is the status that it has returned.
    printf '%s\nstatus %s\n' "$inactive_units" $?
}

# Ask systemd, and return the status of systemctl. Sets two variables, which `restarts` and `unfinished` also read:
#   $inactive_units     the lines of the units that are not active
#   $timer_properties   the properties of the timers whose service runs
query_units() {
    inactive_units=
    timer_properties=
    unit_list=$($time_limit systemctl list-units --state=failed,activating,deactivating,running,waiting \
        --all --full --plain --no-legend --no-pager) || return
    classify_units

    # A timer is `running` if it has started its service, but it stays `waiting` if a person has.
    # So also count a waiting NAME.timer if NAME.service runs. Each name in $running_services has a space on both sides.
    for timer in $waiting_timers; do
        case $running_services in
            *" ${timer%.timer}.service "*) running_timers="$running_timers $timer" ;;
        esac
    done
    if [ "$running_timers" ]; then
        timer_properties=$($time_limit systemctl show -p Unit,TimersCalendar,TimersMonotonic -- $running_timers)
    fi
}

# Go through $unit_list, whose lines are `NAME LOADED STATE SUBSTATE DESCRIPTION`. Collect names in $running_timers,
# $waiting_timers and $running_services, and the lines of the units that are not active in $inactive_units.
# For example: `ssh.service loaded active running OpenBSD Secure Shell server`.
classify_units() {
    running_timers=
    waiting_timers=
    running_services=
    # The loop splits the list into lines once, at its start. Inside it, `set` splits each line into words.
    IFS=$newline
    for line in $unit_list; do
        IFS=' '
        set -- $line
        unit=$1
        state="$3 $4"
        case "$state $unit" in
            'active running '*.timer) running_timers="$running_timers $unit" ;;
            'active waiting '*.timer) waiting_timers="$waiting_timers $unit" ;;
            'active running '*.service) running_services="$running_services $unit " ;;
            'active '*) ;;
            *) inactive_units=$inactive_units$line$newline ;;
        esac
    done
    # Restore the probe loop's IFS, in case the list was empty.
    IFS=' '
}
