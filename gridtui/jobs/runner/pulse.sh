# The pulse: one process that wakes all keepers with the event `tick`, so that they need no timers of their own.
#
# A keeper is the process that supervises one attempt, which is one run of a job. It reads events from the FIFO `ctl` in
# the attempt's directory, $spool/KEY. The pulse starts with the first keeper, and exits ten seconds after the last.
#
# Files in $run, the directory for this host and boot:
#   live/KEY   A keeper's marker. If it is not empty, that keeper gets a tick every second.
#   pulse      The PID and start time of the pulse.
#
# From other parts of the runner: run, spool, read_process, is_alive and write_fifo from common.sh; key and uid from
# start.sh; and `claims`, the directory with the reservations of jobs, from claims.sh.
# `read_process PID` sets process_id and process_start.
# `find_process FILE` succeeds if the process whose PID and start time are in the file is alive.

TICK_SECONDS=5
PULSE_LINGER_SECONDS=10

# Ask for a tick every second, for the rest of this keeper's life.
request_fast_ticks() {
    printf 1 >"$run/live/$key"
}

# Start the pulse unless it is running.
# This test is cheap, but a reused PID deceives it. revive_pulse makes up for that.
ensure_pulse() {
    local id
    { IFS=' ' read -r id _ <"$run/pulse" && kill -0 "$id"; } 2>/dev/null || start_pulse
}

# Start the pulse if keepers exist and it is not running. This checks its start time too, and is called regularly.
revive_pulse() {
    if has_keepers && ! find_process "$run/pulse"; then
        start_pulse
    fi
}

# Start the pulse in the background. The outer subshell exits at once, so that init adopts it.
start_pulse() {
    (
        (
            # It must not keep open a keeper's FIFO (descriptor 8), nor a controller's connection (3, and the output).
            exec 8>&- </dev/null >/dev/null 2>&1 3<&-
            run_pulse
        ) &
    )
}

# Succeed if any keeper has a marker.
has_keepers() {
    set -- "$run"/live/*
    if [ $# -gt 1 ]; then
        return 0
    fi
    # A single argument is either a marker, or the pattern itself if it has matched nothing.
    [ -e "$1" ]
}

# The main function of the pulse: send ticks until there has been no keeper for ten seconds.
run_pulse() {
    local identity recorded seconds=0 idle_seconds=0
    trap '' HUP INT PIPE
    read_process self || exit
    identity="$process_id $process_start"
    printf '%s\n' "$identity" >"$run/pulse"

    while :; do
        sleep 1
        # If two pulses have started at once, the one that is in the file remains.
        if IFS= read -r recorded <"$run/pulse" && [ "$recorded" != "$identity" ]; then
            exit 0
        fi

        seconds=$((seconds + 1))
        # send_ticks fails if there is no keeper. Its argument is 0 at every fifth second, when all keepers get a tick.
        if send_ticks $((seconds % TICK_SECONDS)); then
            idle_seconds=0
        else
            idle_seconds=$((idle_seconds + 1))
        fi
        [ $idle_seconds -ge $PULSE_LINGER_SECONDS ] || continue

        # There is no race: a new keeper creates its marker and then looks for the pulse, while we remove our file and
        # then look for markers.
        rm -f "$run/pulse"
        has_keepers || break
        idle_seconds=0
        printf '%s\n' "$identity" >"$run/pulse"
    done
    stop_idle_units
}

# send_ticks PHASE
# Send a tick to all keepers if PHASE is 0, and else to those that want one every second. Fails if there is no keeper.
# Also removes the markers and claims of attempts that have ended. A claim is the file that reserves their resources.
send_ticks() {
    local phase="$1" status=1 marker attempt claim fields keeper_id keeper_start
    # The arguments are now the list of the files to remove, so that one `rm` is enough.
    set --

    for marker in "$run"/live/*; do
        # A pattern that matches nothing stays as it is.
        if [ "$marker" = "$run/live/*" ]; then
            break
        fi
        attempt=$spool/${marker##*/}
        # The attempt has ended, or its directory has been removed.
        if [ -e "$attempt/ended" ] || [ ! -p "$attempt/ctl" ]; then
            set -- "$@" "$marker"
            continue
        fi
        status=0
        if [ -s "$marker" ] || [ "$phase" = 0 ]; then
            write_fifo "$attempt/ctl" tick
        fi
    done

    # A claim is over if its file is not empty, or if its keeper has died. Keepers are checked only in PHASE 0.
    for claim in "$claims/$uid",*; do
        if [ -s "$claim" ]; then
            set -- "$@" "$claim"
        elif [ "$phase" = 0 ]; then
            # The claim's name is UID,KEY,USER,PID,START,... PID and START identify the keeper.
            fields=${claim#"$claims/$uid,"*,*,}
            keeper_id=${fields%%,*}
            fields=${fields#*,}
            keeper_start=${fields%%,*}
            is_alive "$keeper_id" "$keeper_start" || set -- "$@" "$claim"
        fi
    done

    if [ $# != 0 ]; then
        rm -f "$@"
    fi
    return $status
}

# Succeed if an attempt that has a marker still exists and has not ended.
has_running_attempts() {
    local marker attempt
    for marker in "$run"/live/*; do
        attempt=$spool/${marker##*/}
        if [ -e "$marker" ] && [ ! -e "$attempt/ended" ] && [ -d "$attempt" ]; then
            return 0
        fi
    done
    return 1
}

# If we are root and no job is left, end the systemd units that jobs have shared: the holders, and grid.slice.
# A holder is a service in which sandboxed jobs run (../sandbox/holder.sh).
# The scopes of single jobs need no such help: systemd ends a scope with its last process.
stop_idle_units() {
    local file id
    # This shell text succeeds if a unit still requires the slice. `RequiredBy=` is then followed by that unit's name.
    local is_needed='systemctl show -p RequiredBy grid.slice | grep -q =.'
    # With ignore-dependencies, systemd spares a job that starts between the test and the stop.
    local stop_slice="sleep 1; $is_needed || systemctl stop --job-mode=ignore-dependencies grid.slice"
    if [ "$uid" != 0 ] || [ ! -d /run/systemd/system ] || has_running_attempts; then
        return 0
    fi

    # Each holder has a directory, in which this file has its PID.
    for file in "$run"/holder-*/holder; do
        # The PID may have been reused. It is still the holder if it works in the holder's directory.
        if IFS= read -r id <"$file" && [ "/proc/$id/cwd" -ef "${file%/*}" ]; then
            kill "$id"
        fi
    done

    # A slice that has a unit file was set up on purpose, and stays.
    if [ ! -e /etc/systemd/system/grid.slice ] && systemctl is-active grid.slice; then
        # We may be inside the slice ourselves, so let a unit outside it do the stopping.
        systemd-run --quiet --collect --no-block /bin/sh -c "$stop_slice"
    fi
} >/dev/null 2>&1
