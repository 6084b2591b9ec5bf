# shellcheck shell=sh disable=SC2034,SC2154 # variables are shared with the other parts and the launcher
# The pulse: one process that wakes all keepers, for as long as any exist.

pulse_on() { # liveness test (`there` in keepers, the stricter `alive` in heartbeats): starts the pulse if needed
    IFS=' ' read -r beat_id beat_born 2>/dev/null <"$run/pulse" && "$@" "$beat_id" "$beat_born" 2>/dev/null && return
    ( (
        exec 8>&- </dev/null >/dev/null 2>&1 3<&-
        pulse
    ) &)
}

pulse() {
    trap '' HUP INT PIPE
    process self || exit
    mine="$proc_id $proc_born"
    printf '%s\n' "$mine" >"$run/pulse"
    none=0 round=0
    while [ $none -lt 10 ]; do
        sleep 1
        IFS= read -r current 2>/dev/null <"$run/pulse" && [ "$current" != "$mine" ] && exit
        none=$((none + 1)) round=$((round + 1))
        set --
        for mark in "$run"/live/*; do
            name=${mark##*/}
            [ "$name" != '*' ] || break
            if [ -e "$spool/$name/ended" ] || ! [ -p "$spool/$name/ctl" ]; then
                set -- "$@" "$mark"
            else
                none=0
                # Tick every five seconds, or every second on request.
                if [ -s "$mark" ] || [ $((round % 5)) = 0 ]; then put "$spool/$name/ctl" tick; fi
            fi
        done
        for claim in "$claims/$uid",*; do
            if [ -s "$claim" ]; then
                set -- "$@" "$claim"
            elif [ $((round % 5)) = 0 ]; then
                # Remove claims of killed keepers.
                mark=${claim#"$claims/$uid,"*,*,} number=${mark%%,*} mark=${mark#*,}
                alive "$number" "${mark%%,*}" || set -- "$@" "$claim"
            fi
        done
        [ $# = 0 ] || rm -f "$@"
        # No race: a new keeper creates its marker and then checks for the pulse; we remove our file and then check for markers.
        [ $none -lt 10 ] || {
            rm -f "$run/pulse"
            for mark in "$run"/live/*; do [ ! -e "$mark" ] || none=0; done
            [ $none != 0 ] || printf '%s\n' "$mine" >"$run/pulse"
        }
    done
    retire
}

retire() { # ends root's units if no job is left. The scope ends by itself with its last process
    [ "$uid" = 0 ] && [ -d /run/systemd/system ] || return 0
    for mark in "$run"/live/*; do [ ! -e "$mark" ] || [ -e "$spool/${mark##*/}/ended" ] || [ ! -d "$spool/${mark##*/}" ] || return 0; done
    for mark in "$run"/holder-*/holder; do
        # shellcheck disable=SC3013 # supported by dash, bash and busybox
        IFS= read -r number <"$mark" && [ "/proc/$number/cwd" -ef "${mark%/*}" ] && kill "$number"
    done
    # We may be inside the slice. Ignoring dependencies spares a job that starts between the test and the stop.
    [ -e /etc/systemd/system/grid.slice ] || ! systemctl is-active grid.slice || systemd-run --quiet --collect --no-block /bin/sh -c \
        'sleep 1; systemctl show -p RequiredBy grid.slice | grep -q =. || systemctl stop --job-mode=ignore-dependencies grid.slice'
} >/dev/null 2>&1
