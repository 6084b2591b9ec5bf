# shellcheck shell=sh disable=SC2034,SC2154,SC3043 # variables are shared with the other parts and the launcher
# The keeper: supervises one attempt.

heard() { # channel directory: whether its controller made a request in the last 45 s
    IFS= read -r beat 2>/dev/null <"$1/beat" || return 1
    uptime
    beat=${beat##*[!0-9]}
    while case $beat in 0?*) ;; *) break ;; esac do beat=${beat#0}; done
    [ $((now - ${beat:-0})) -lt 4500 ]
}

# Send an event to the queue's controllers. Skip inactive ones: they may be disconnected, so a write could block forever.
# The next controller polls anyway.
tell() {
    for ear in "$run/ears/${key%%.*}".* "$run"/ears/-.*; do
        [ -p "$ear/fifo" ] || continue
        # Read twice, because the file may be in the middle of a write.
        heard "$ear" || heard "$ear" || continue
        # Open as a reader only briefly, so that the write fails if the real reader exits.
        { { exec 6>"$ear/fifo"; } 5<>"$ear/fifo" && printf '! %s %.480s\n' "$key" "$1" >&6; } 2>/dev/null
        exec 6>&-
    done
}

finish() { # cause, reason: writes the report. Allocates no data blocks, so it works on a full disk
    uptime
    release # before reporting, because the controller sends the next job at once
    [ "$1" != refused ] || rm -f "$mine" # the pulse normally removes claims, but may not be running
    if [ "$forgotten" ]; then
        cd / && rm_tree "$job"
        return
    fi
    unnest_work
    collect_strays
    save_at_end "$1"
    remove_unchanged
    found='files=0 bytes=0 disk=0'
    for each in work/* work/.[!.]* work/..?*; do
        [ "$begun" ] || break
        [ -e "$each" ] || [ -L "$each" ] || continue
        found=$(count_files)
        break
    done
    line="exit=${code:--} cause=$1 level=$level took=$((now - since)) cpu=${cpu:--} memory=${memory:--} wrote=${wrote:--} ${found%%"$nl"*} why=${2%%"$nl"*}"
    case $found in *"$nl"*) found=${found#*"$nl"}$nl ;; *) found='' ;; esac
    printf '%.480s\n%s.\n' "$line" "$found" 1<>"$job/report"
    printf '' >"$job/ended"
    tell "ended $line"
}

collect_strays() { # keeps what a job without a project has written to `..`. Unlike nest_work, this usually starts no process
    local name
    for name in *; do
        case $name in
            beat | began | box | box.* | buried | checkpoint | checkpoint.* | cmd | ctl | door | end | end.[01] | folder | forgotten | go) ;;
            in | keeper | launcher | out | over | pid | refused | report | script | sent | state | times | tmp | work | [0-9]) ;;
            *) [ "$level" != plain ] || { mkdir -p work/.gridtui-parent && mv "./$name" work/.gridtui-parent; } ;;
        esac
    done
} 2>/dev/null

rm_tree() {
    rm -rf "$@" 2>/dev/null && return
    chmod -R u+rwx "$@" 2>/dev/null
    rm -rf "$@" 2>/dev/null
}

copy() { # maximum bytes, file: appends standard input. Sets size and eof; fails on a write error
    size=0 eof=
    while [ $size -lt "$1" ]; do
        block=65536 count=$((($1 - size) / 65536))
        [ $count -gt 0 ] || block=$(($1 - size)) count=1
        [ $count -lt 256 ] || count=256
        said=$(process self && printf 'copier %s\n' "$proc_id" >&8 && exec dd bs=$block count=$count 2>&1 >>"$2")
        result=$?
        # "12+3 records in", "12+3 records out", "4567 bytes ..."; each read is a record, whole or not
        records=${said%%' records in'*} records=${records##*"$nl"}
        case $said in
            *' byte'*) got=${said%' byte'*} got=${got##*"$nl"} ;; # use the last line, since warnings also mention bytes
            # Some busybox builds print no byte count.
            *) if [ -f "$2" ]; then got=$(($(wc -c <"$2") - size)); else got=$((block * count)); fi ;;
        esac
        case $got in '' | *[!0-9]*) got=0 ;; esac
        size=$((size + got))
        [ ! -e "$job/over" ] || { eof=1 && return 0; }
        [ $result != 137 ] || continue # dd was killed, which is not a disk error
        [ $result = 0 ] || return 1
        case $records in
            *[!0-9+]* | *+*+* | +* | *+ | '') eof=1 ;;
            *+*) [ $((${records%+*} + ${records#*+})) -lt $count ] && eof=1 ;;
        esac
        [ -z "$eof" ] || return 0
    done
}

bound() { # stores the start of the job's output in out, and the rest alternately in end.0 and end.1
    last=$((limit / 16)) flaw=-
    trap '' PIPE TERM INT HUP
    if copy $((limit - last)) "$job/out"; then
        wrote=$size turn=0 turns=0
        while [ -z "$eof" ]; do
            # After 32 rounds, throttle the job to 1/16 of the limit per quarter second.
            : >"$job/end.$turn"
            copy $((last < 262144 ? 262144 : last)) "$job/end.$turn" || { flaw=disk && break; }
            wrote=$((wrote + size)) newest=$turn newest_size=$size
            turn=$((1 - turn)) turns=$((turns + 1))
            [ "$eof" ] || [ $turns -lt 32 ] || pause
        done
        [ -z "${newest-}" ] || join
    else
        wrote=$size flaw=disk
    fi
    # On a full disk, discard the output so that the job can continue.
    while [ $flaw != - ] && ! [ "$eof" ]; do
        size=0
        copy 1048576 /dev/null
        wrote=$((wrote + size))
        [ "$eof" ] || pause
    done
    printf 'drained %s %s\n' "$wrote" "$flaw" >&8
}

pause() { sleep 0.25 2>/dev/null || sleep 1; }

join() { # appends the end of the output to its start
    kept=$((limit - last)) older=$((1 - newest))
    [ -e "$job/end.$older" ] || older=$newest
    if [ "$older" = "$newest" ]; then cat "$job/end.$newest"; else cat "$job/end.$older" "$job/end.$newest"; fi |
        tail -c "$last" >"$job/end" || flaw=disk
    left=$((wrote - kept - last))
    {
        [ $left -le 0 ] || printf '\n[gridtui: %s bytes omitted]\n' $left
        cat "$job/end"
    } >>"$job/out" || flaw=disk
    rm -f "$job/end" "$job/end.0" "$job/end.1"
}

attend() { # starts the job, waits for it, and reports the result
    (
        trap - PIPE TERM INT HUP
        exec 8>&-
        printf 500 >/proc/self/oom_score_adj
        restore_login
        # `bury` also creates this file exclusively, so a job that was reported as lost cannot start.
        process self
        set -C
        printf '%s %s\n' "$proc_id" "$proc_born" >"$job/pid" || exit 126
        set +C
        cd "$work" && launch
    ) 2>&1 &
    pid=$!
    printf 'pid %s\n' "$pid" >&8
    trap '' PIPE TERM INT HUP
    wait "$pid"
    code=$?
    times >&8
    usage >&8
    if oom; then printf 'oom\n' >&8; fi
    if began; then printf 'began\n' >&8; fi
    printf 'exit %s\n' "$code" >&8
}

keep() {
    trap '' HUP INT PIPE
    process self || exit
    keeper_id=$proc_id keeper_born=$proc_born
    uptime
    since=$now
    job=$spool/$key work=$spool/$key/work unit=gridtui-$key
    cd "$job" || exit
    code='' cpu='' memory='' wrote='' pid='' cause=exit why='' forgotten='' ending='' oomed='' begun='' left=''
    held='' frozen='' back='' yielded='' told='' copier='' copied=0 idle=''
    checkpoints='' crashed='' last_signal='' next_signal=TERM
    [ "$level" != container ] || environment=''
    write_order || { (prune "$limit") && write_order; } || full
    trap 'told=1 && put "$job/ctl" "end 5 evicted terminated by a shutdown or logout"' TERM
    reserve
    [ -z "$closed" ] || { code=75 && finish refused "$closed" && exit; }
    [ -z "$gated" ] || printf held >state
    if [ "$inputs" ]; then
        said=$( (eval "$inputs") 2>&1 >/dev/null)
        case $? in
            0) ;;
            *) finish refused "${said##*"$nl"}" && exit ;;
        esac
    fi
    # Earlier requests are read first, so a job that is already cancelled does not start.
    if [ "$gated" ]; then printf waiting >state; else printf 'begin\n' >&8; fi
    [ -z "$policy_role" ] || note "started${about:+: $about}"
    printf '' >"$run/live/$key"
    [ "$wall" = - ] || [ "$wall" -gt 1000 ] || eager
    pulse_on there
    eval "$launcher"
    begin_checkpoints
    uptime
    looked=$now
    while IFS=' ' read -r word rest <&8 || uptime; do
        case $word in
            go) [ -z "$gated" ] || open_gate ;;
            begin)
                [ -z "$ending" ] || break
                attend | bound &
                printer=$!
                ;;
            pid)
                pid=$rest
                if [ "$ending" ]; then signal KILL; else hold; fi
                ;;
            [0-9]*m*) cpu="$word,$rest" ;; # output of `times`; the last line is for the children
            cpu) cpu=$rest ;;
            memory) memory=$rest ;;
            oom) oomed=1 ;;
            began) begun=1 ;;
            exit)
                linger
                code=$rest copied=0
                uptime
                left=$((now + 500))
                eager
                sweep
                ;;
            copier) copier=$rest copied=$((copied + 1)) ;;
            drained)
                wrote=${rest%% *}
                [ "${rest#* }" = - ] || cause=disk why='no space left for its output'
                break
                ;;
            interrupt) next_signal=INT ;; # precedes `end`; a keeper of an earlier release skips it
            end) stop "${rest%% *}" "${rest#* }" ;;
            freeze) held=1 && hold ;;
            thaw) held='' && hold ;;
            forget) forgotten=1 && stop 0 'cancelled' ;;
            tick) tick || break ;;
            gone) break ;;
        esac
        [ -z "$gated" ] || [ -z "$ending" ] || break
    done
    [ "$wrote" ] || [ ! -e out ] || wrote=$(($(wc -c <out)))
    if [ -z "$ending" ] && goes_down; then
        ending=evicted why='the node went down' crashed=1
    fi
    trap '' TERM
    if [ -z "$code" ]; then
        sweep
        ! began || begun=1
        [ "$ending" ] || cause=broken why='the parent process of the job was killed'
    fi
    if [ -z "$ending" ] && [ "$cause" = exit ]; then
        if [ -e refused ]; then
            cause=refused && IFS= read -r why <refused
        elif [ -z "$begun" ]; then
            cause=broken && why=$(tail -n 1 out | head -c 300)
        elif [ "$oomed" ]; then
            cause=memory why='memory limit exceeded'
        elif [ "$code" = 126 ] && findmnt -no OPTIONS -T "$job" | tail -n 1 | grep -qw noexec; then
            why="exit 126: $home is mounted noexec; fix: name the interpreter, or set XDG_STATE_HOME on the node"
        fi
    fi
    finish "${ending:-$cause}" "$why"
    [ -z "$policy_role" ] || note "ended after $(((now - since) / 100)) s: ${ending:-$cause} ${code:--}"
}

open_gate() { # starts a rank, now that all ranks of its job are ready
    uptime
    gated='' since=$now proc_id=$keeper_id proc_born=$keeper_born extra=$extra$nl$(cat go)
    write_order || stop 0 'refused no space left for the job directory'
    printf '' >state
    printf 'begin\n' >&8
}

note() { logger -t gridtui-job -- "$login: job $key of $person $1"; } # for the owner, in the system's log

write_order() { # creates the attempt's files
    printf '%s %s %s %s %s\n' "$proc_id" "$proc_born" "$since" "$boot" "$level" >keeper &&
        printf '%4000s\n' '' >report && printf '%s' "$launcher" >launcher &&
        printf '%s%s\n%s' "${inputs:+$dated}$environment" "$extra" "$command" >cmd && { [ -z "$scripted" ] || printf '%s' "$scripted" >script; }
} 2>/dev/null

# Whether the job ended because the node is shutting down. Jobs may get SIGTERM seconds before the keeper, and their exit status
# then means nothing. systemd creates /run/nologin first, which is cheap to check.
goes_down() {
    [ -z "$told" ] || return 0
    if [ ! -e /run/nologin ]; then
        [ "${code:-255}" -ge 128 ] && [ -z "$oomed" ] || return 1
        sleep 1
        [ -z "$told" ] || return 0
        [ -e /run/nologin ] || return 1
    fi
    case $(systemctl is-system-running 2>/dev/null) in stopping | offline | '') [ -d /run/systemd/system ] ;; *) return 1 ;; esac
}

full() { # not even the attempt's files can be written
    uptime
    tell "ended exit=- cause=refused level=$level took=0 cpu=- memory=- wrote=- why=no space left for the job directory"
    cd / && rm_tree "$job"
    exit 0
}

linger() { # a signal ends a script at once, but its programs get their grace period too
    local word rest postponed=''
    [ "$ending" ] && [ "$level" = plain ] || return 0
    while [ "$last_signal" != KILL ] && [ "$(box_reset && box_members)" ]; do
        pause
        printf 'pause\n' >&8
        while IFS=' ' read -r word rest <&8 && [ "$word" != pause ]; do
            case $word in
                interrupt) next_signal=INT ;;
                end) stop "${rest%% *}" "${rest#* }" ;;
                tick | copier) ;;
                *) postponed="$postponed$word $rest$nl" ;;
            esac
        done
        escalate
    done
    printf %s "$postponed" >&8
}

stop() { # grace period in seconds, "cause reason". A repeated request can only shorten the wait
    local name="$next_signal"
    next_signal=TERM
    [ "$1" != 0 ] || name=KILL
    eager
    [ "$ending" ] || ending=${2%% *} why=${2#"$ending"} why=${why# }
    [ -z "$code" ] || return
    case $last_signal:$name in
        :* | INT:TERM | *:KILL) grace=$1 && send_signal "$name" ;;
        *) uptime && [ $((now + $1 * 100)) -ge "$kill_at" ] || kill_at=$((now + $1 * 100)) ;;
    esac
}

escalate() { # after the grace period, SIGTERM follows SIGINT, and SIGKILL follows SIGTERM
    uptime
    [ "$now" -ge "$kill_at" ] || return 0
    case $last_signal in INT) send_signal TERM ;; TERM) grace=0 && send_signal KILL ;; *) signal KILL ;; esac
}

send_signal() { # name: starts a grace period
    [ "$forgotten" ] || save_before_signal
    signal "$1"
    [ -z "$frozen" ] || thaw
    uptime
    frozen='' last_signal=$1 kill_at=$((now + grace * 100))
}

eager() { printf 1 >"$run/live/$key"; } # requests a tick every second

hold() { # freezes or resumes the job, as the controller and the idle policy require
    [ "$pid" ] && [ -z "$ending$code" ] || return
    if [ "$held$yielded" ]; then
        [ -z "$frozen" ] || return
        freeze
        frozen=1
        printf frozen >state
        (tell frozen) &
    elif [ "$frozen" ]; then
        thaw
        frozen=''
        printf '' >state
        (tell running) &
    fi
}

tick() { # periodic checks; fails if there is nothing left to wait for
    uptime
    if [ "$gated" ]; then
        for ear in "$run/ears/${key%%.*}".*; do ! { heard "$ear" || heard "$ear"; } || return 0; done
        stop 0 'refused the start was interrupted'
    elif [ "$code" ]; then
        [ "$now" -lt "$left" ] || stop_copying || printf 'gone\n' >&8
    elif [ "$ending" ]; then
        escalate
        [ "$now" -lt $((kill_at + 6000)) ] || { why="$why; cannot terminate the job" && return 1; }
    elif [ "$wall" != - ] && [ $((now - since)) -ge "$wall" ]; then
        stop "$grace" "wall time limit exceeded"
        return 0
    else
        [ "$wall" = - ] || [ $((wall - now + since)) -gt 1000 ] || eager
        [ "$now" -ge $((looked + 450)) ] || return 0
        looked=$now
        # `attend` and `bound` report the end, but both may have been killed.
        # If they exited normally, their messages precede this one in the FIFO.
        process "$printer" || process "${pid:-0}" || printf 'gone\n' >&8
        [ -e "$mine" ] || claim # logind may have removed it with the login's session (RemoveIPC)
        save_periodically
        admit
        if [ "$closed" ]; then
            stop "$grace" "evicted $closed"
        elif [ "$yields" != - ]; then
            give_way
        fi
    fi
    return 0
}

# An escaped process can hold the output open forever. The job's own output is complete once the same dd sleeps at two checks, or once dd
# has restarted more often than a pipe holds blocks. Waiting for a busy CPU or disk does not count as sleeping.
stop_copying() { # fails if the copier has exited
    process "$printer" || return
    IFS= read -r state 2>/dev/null <"/proc/$copier/stat" || state=''
    case ${state##*') '} in
        S*) [ "$idle" != "$copier" ] || copied=99 && idle=$copier ;;
        *) idle='' ;;
    esac
    [ "$copied" -gt 20 ] || return 0
    printf '' >over
    [ -z "$idle" ] || kill -s KILL "$idle"
    return 0
} 2>/dev/null

give_way() { # throttles, freezes, then evicts; resumes if the owner leaves
    no idle-jobs
    if [ "$closed" ]; then
        stop "$grace" "evicted $closed"
    elif [ "$idle_until" != - ] && [ "$now" -ge $((since + idle_until)) ]; then
        stop "$grace" "evicted outside the allowed hours"
    else
        disturbed
        if [ -z "$closed" ]; then
            [ "$back" ] || return 0
            back='' yielded=''
            hold
            weight normal
            return 0
        fi
        if [ -z "$back" ]; then
            back=$now
            weight low || { yielded=$((now + idle_freeze)) && hold; } # freeze early, but evict at the usual time
        fi
        if [ -z "$yielded" ] && [ "$now" -ge $((back + idle_freeze)) ]; then
            yielded=$now
            hold
        fi
        [ -z "$yielded" ] || [ "$now" -lt $((yielded + idle_evict)) ] || stop "$grace" "evicted $closed"
    fi
}
