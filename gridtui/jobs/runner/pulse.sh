# The pulse: one process that sends `tick` to all keepers, for as long as any exist. Each keeper has a marker in $run/live.
TICK_SECONDS=5

request_fast_ticks() { printf 1 >"$run/live/$key"; } # one per second

ensure_pulse() { # cheap, but a reused PID deceives it. So each heartbeat checks the start time too
    local id
    { IFS=' ' read -r id _ <"$run/pulse" && kill -0 "$id"; } 2>/dev/null || start_pulse
}

start_pulse() {
    ( (
        exec 8>&- </dev/null >/dev/null 2>&1 3<&-
        run_pulse
    ) &)
}

has_keepers() {
    set -- "$run"/live/*
    [ -e "$1" ] || [ $# != 1 ]
}

run_pulse() {
    local identity current idle_rounds=0 round=0
    trap '' HUP INT PIPE
    read_process self || exit
    identity="$process_id $process_start"
    printf '%s\n' "$identity" >"$run/pulse"
    while :; do
        sleep 1
        IFS= read -r current <"$run/pulse" && [ "$current" != "$identity" ] && exit
        idle_rounds=$((idle_rounds + 1)) round=$((round + 1))
        ! send_ticks $((round % TICK_SECONDS)) || idle_rounds=0
        [ $idle_rounds -ge 10 ] || continue
        # No race: a new keeper creates its marker and then checks for the pulse; we remove our file and then check for markers.
        rm -f "$run/pulse"
        has_keepers || break
        idle_rounds=0
        printf '%s\n' "$identity" >"$run/pulse"
    done
    stop_idle_units
}

send_ticks() { # 0 for all keepers. Also removes the markers and claims of ended ones. Fails if there is no keeper
    local phase="$1" status=1 path attempt fields id
    set --
    for path in "$run"/live/*; do
        attempt=$spool/${path##*/}
        [ "${path##*/}" != '*' ] || break
        if [ -e "$attempt/ended" ] || ! [ -p "$attempt/ctl" ]; then
            set -- "$@" "$path"
        else
            status=0
            if [ -s "$path" ] || [ "$phase" = 0 ]; then write_fifo "$attempt/ctl" tick; fi
        fi
    done
    for path in "$claims/$uid",*; do
        fields=${path#"$claims/$uid,"*,*,} id=${fields%%,*} fields=${fields#*,}
        if [ -s "$path" ] || { [ "$phase" = 0 ] && ! is_alive "$id" "${fields%%,*}"; }; then set -- "$@" "$path"; fi
    done
    [ $# = 0 ] || rm -f "$@"
    return $status
}

stop_idle_units() { # ends root's units if no job is left. The scope ends by itself with its last process
    local path id
    [ "$uid" = 0 ] && [ -d /run/systemd/system ] || return 0
    for path in "$run"/live/*; do [ ! -e "$path" ] || [ -e "$spool/${path##*/}/ended" ] || [ ! -d "$spool/${path##*/}" ] || return 0; done
    for path in "$run"/holder-*/holder; do
        IFS= read -r id <"$path" && [ "/proc/$id/cwd" -ef "${path%/*}" ] && kill "$id"
    done
    # We may be inside the slice. Ignoring dependencies spares a job that starts between the test and the stop.
    [ -e /etc/systemd/system/grid.slice ] || ! systemctl is-active grid.slice || systemd-run --quiet --collect --no-block /bin/sh -c \
        'sleep 1; systemctl show -p RequiredBy grid.slice | grep -q =. || systemctl stop --job-mode=ignore-dependencies grid.slice'
} >/dev/null 2>&1
