# The keeper: a process that supervises one attempt, in its directory. It reads events from the FIFO `ctl` on descriptor 8.
# `launch`, `signal`, `freeze`, `thaw`, `weight`, `usage`, `oom`, `began` and `sweep` come from the launcher (sandbox/script.py).
CHECK_INTERVAL=450 DRAIN_TIMEOUT=500 KILL_TIMEOUT=6000
MAX_SURVIVORS=11 # one more than the controller names
state='' # only handle_event changes it
# shellcheck disable=SC2034 # the launcher reads these
job='' work='' unit='' pid=''
keeper_id='' keeper_start='' limiter_id='' started_at=0 checked_at=0 measure_at=0
deadline=0                                      # of the grace period, or of the wait for the output
last_signal='' next_signal=TERM signal_grace=0  # while the job is being stopped
signalled_at=0
is_held='' owner_returned_at='' yielded_at=''   # why it is frozen
time_limit='' owner_limit=0 frozen_at=0         # see extend_time_limit
is_forgotten='' got_sigterm=''
survivors='' announced_survivors=''             # see find_survivors
cause='' reason='' exit_status='' cpu_time='' throttled_time='' peak_memory='' output_bytes='' has_begun='' is_oom='' is_disk_full='' # for the report

# The table of transitions; docs/DEVELOPMENT.md explains it. The first matching line counts.
handle_event() { # name, arguments
    case $state:$1 in
        :gate) state=gated; write_state waiting ;;
        :go) state=starting; post_event begin ;; # behind earlier requests, so that a cancelled job does not start
        gated:go) state=starting; open_gate ;;
        gated:tick) has_dispatcher "${key%%.*}" || handle_event end '0 refused the start was interrupted' ;;
        gated:end) state=ended; record_cause "${2#* }" ;;

        starting:begin) start_processes ;;
        starting:pid) state=running pid=$2; apply_hold ;;
        running:suspend) state=frozen; freeze; read_clock; frozen_at=$now; find_survivors freeze; announce_state ;;
        frozen:resume) state=running; thaw; extend_time_limit; survivors=''; announce_state ;;
        starting:tick | running:tick | frozen:tick) enforce_rules ;;
        starting:end | running:end | frozen:end) stop_job "$2"; state=stopping ;;
        running:exit | frozen:exit) state=draining; record_exit "$2" ;;

        stopping:begin) state=ended ;;
        stopping:pid) pid=$2; signal KILL ;;
        stopping:tick) escalate_signal || state=ended ;;
        stopping:end | lingering:end) stop_job "$2" ;;
        stopping:exit | lingering:exit) if await_programs "$2"; then state=lingering; else state=draining; record_exit "$2"; fi ;;
        lingering:drained | lingering:gone) post_event "$1 $2" ;;

        draining:tick) close_output ;;
        draining:end) record_cause "${2#* }" ;;
        *:drained | *:gone) state=ended; record_event "$@" ;;
        *) record_event "$@" ;;
    esac
}

record_event() { # name, arguments: for events that mean the same in all states
    case $1 in
        freeze) is_held=1; apply_hold ;;
        thaw) is_held=''; apply_hold ;;
        forget) is_forgotten=1; handle_event end '0 cancelled' ;;
        interrupt) next_signal=INT ;;  # precedes `end`; a keeper of an earlier release skips it
        [0-9]*m*) cpu_time="$1,$2" ;;  # output of `times`; the last line is for the children
        cpu) cpu_time=$2 ;;
        throttled) throttled_time=$2 ;;
        memory) peak_memory=$2 ;;
        oom) is_oom=1 ;;
        began) has_begun=1 ;;
        copier) record_copier "$2" ;;
        drained) output_bytes=${2%% *}; [ "${2#* }" = - ] || is_disk_full=1 ;;
    esac
}

write_state() { printf '%s\n' "$1" 1<>state; } # only the first line counts. In place, so that it works on a full disk

post_event() { printf '%s\n' "$1" >&8; }

supervise_attempt() { # the one that parse_request has described
    local event arguments
    trap '' HUP INT PIPE
    prepare_attempt
    if [ "$is_gated" ]; then handle_event gate; else handle_event go; fi
    log_for_owner "started${description:+: $description}"
    printf '' >"$run/live/$key"
    [ "$wall" = - ] || [ "$wall" -gt 1000 ] || request_fast_ticks
    ensure_pulse
    eval "$launcher"
    [ "${box_watched:-0}" = 0 ] || request_fast_ticks
    begin_checkpoints
    read_clock
    checked_at=$now
    while [ "$state" != ended ]; do
        IFS=' ' read -r event arguments <&8 || continue # a signal interrupts `read`
        [ "$event" != tick ] || follow_survivors
        handle_event "$event" "$arguments"
    done
    determine_cause
    finish_attempt
    log_for_owner "ended after $(((now - started_at) / 100)) s: $cause ${exit_status:--}"
}

log_for_owner() { [ -z "$policy_role" ] || logger -t gridtui-job -- "$login: job $key of $person $1"; }

# --- starting

enter_attempt() { # key
    # shellcheck disable=SC2034
    job=$spool/$1 work=$spool/$1/work unit=gridtui-$1
    cd "$job" || exit
}

prepare_attempt() { # writes its files, reserves its resources and places its inputs, or reports a refusal and exits
    local error
    read_process self || exit
    read_clock
    keeper_id=$process_id keeper_start=$process_start started_at=$now time_limit=$wall owner_limit=$((policy_wall * 100))
    enter_attempt "$key"
    if ! write_job_files && ! { (prune_kept "$output_limit") && write_job_files; }; then
        send_report "ended exit=- cause=refused level=$level took=0 cpu=- memory=- wrote=- why=no space left for the job directory"
        cd / && remove_trees "$job"
        exit
    fi
    trap 'got_sigterm=1 && write_fifo "$job/ctl" "end 5 evicted terminated by a shutdown or logout"' TERM
    if check_cleaning && reserve_resources; then
        [ -z "$is_gated" ] || write_state held
        if [ -z "$inputs" ] || error=$( (eval "$inputs") 2>&1 >/dev/null); then
            [ "$level" = plain ] || [ ! -L workspace ] || work=$(cd -P workspace/root/project && pwd)
            return
        fi
        record_cause "refused ${error##*"$nl"}"
    else
        exit_status=75
        record_cause "refused $refusal"
    fi
    finish_attempt
    exit
}

write_job_files() { # optional shell text that precedes the command
    local environment="$login_environment"
    [ "$level" != container ] || environment=''
    printf '%s %s %s %s %s\n' "$keeper_id" "$keeper_start" "$started_at" "$boot" "$level" >keeper &&
        printf '%4000s\n' '' >report && write_state '' && printf %s "$launcher" >launcher &&
        printf '%s\n%s' "${inputs:+$MARK_START}$environment$variables${1:+$nl$1}" "$job_command" >cmd &&
        { [ -z "$job_script" ] || printf %s "$job_script" >script; }
} 2>/dev/null

open_gate() { # starts a rank, now that all ranks of its job are ready
    read_clock
    started_at=$now
    write_job_files "$(cat go)" || handle_event end '0 refused no space left for the job directory'
    write_state ''
    post_event begin
}

start_processes() {
    run_command | limit_output &
    limiter_id=$!
}

run_command() { # starts the job, waits for it, and posts the result
    local status
    if [ "${text_secrets-}" ] && mkfifo secrets.pipe && ln secrets.pipe tmp/.gridtui-secrets; then # a job cannot replace the first name
        { printf %s "$text_secrets" >secrets.pipe; } >/dev/null 2>&1 8>&- &
    fi
    (
        trap - PIPE TERM INT
        [ "$checkpoints" ] || trap - HUP # at a shutdown, logind sends it right after SIGTERM, while the job is saving
        exec 8>&-
        printf 500 >/proc/self/oom_score_adj
        restore_login
        # kill_orphaned_job also creates this file, so a job that was reported as lost cannot start.
        read_process self
        create_exclusively "$job/pid" "$process_id $process_start$nl" || { echo "cannot write $job/pid" && exit 126; }
        cd "$work" && launch
    ) 2>&1 &
    pid=$!
    post_event "pid $pid"
    trap '' PIPE TERM INT HUP
    wait "$pid"
    status=$?
    [ ! -p secrets.pipe ] || : <>secrets.pipe # ends the writer
    times >&8
    usage >&8
    if oom; then post_event oom; fi
    if began; then post_event began; fi
    post_event "exit $status"
}

# --- running

enforce_rules() { # the limits at each tick, and the rest every five seconds
    read_clock
    if [ "$wall" != - ]; then
        [ "$state" != frozen ] || extend_time_limit
        [ $((now - started_at)) -lt "$time_limit" ] || { handle_event end "$grace wall time limit exceeded"; return; }
        [ $((started_at + time_limit - now)) -gt 1000 ] || request_fast_ticks
    fi
    ! exceeds_memory || { handle_event end "0 memory memory limit exceeded: $((peak_memory >> 20)) MB in use"; return; }
    [ "$now" -ge $((checked_at + CHECK_INTERVAL)) ] || return 0
    checked_at=$now
    # run_command and limit_output may both have been killed. If they exited normally, their events precede this one.
    read_process "$limiter_id" || read_process "${pid:-0}" || post_event gone
    [ -e "$own_claim" ] || create_claim "$own_claim" # logind may have removed it with the login's session (RemoveIPC)
    save_periodically
    { check_admission && yield_to_owner; } || handle_event end "$grace evicted $refusal"
}

extend_time_limit() { # by the time frozen. That counts only for the owner's limit, because the job keeps its memory
    [ "$wall" != - ] || return 0
    read_clock
    time_limit=$((time_limit + now - frozen_at)) frozen_at=$now
    [ "$owner_limit" = 0 ] || [ "$time_limit" -le "$owner_limit" ] || time_limit=$owner_limit
}

exceeds_memory() { # where no cgroup limits it. Slow measurements are repeated less often, up to ten seconds apart
    local bytes since="$now"
    [ "${box_watched:-0}" != 0 ] && [ "$state" = running ] && [ "$now" -ge "$measure_at" ] || return
    # Measure twice: a child that is about to start a program shares all pages of its parent, and both report them.
    bytes=$(box_measure) && [ "$bytes" -gt "$box_watched" ] && pause && bytes=$(box_measure)
    read_clock
    measure_at=$((now + (now - since < 50 ? 20 * (now - since) : 1000)))
    [ "$bytes" -gt "$box_watched" ] && peak_memory=$bytes
}

yield_to_owner() { # throttles an idle job, freezes it, then refuses it; resumes it if the owner leaves
    [ "$idle_after" ] || return 0
    check_opt_out idle-jobs || return
    [ "$idle_until" = - ] || [ "$now" -lt $((started_at + idle_until)) ] || refuse 'outside the allowed hours' || return
    if check_idle "$idle_after" "$idle_load" "$idle_battery"; then
        [ "$owner_returned_at" ] || return 0
        owner_returned_at='' yielded_at=''
        apply_hold
        weight normal
        return 0
    fi
    if [ -z "$owner_returned_at" ]; then
        owner_returned_at=$now
        weight low || yielded_at=$((now + idle_freeze)) # freeze early, but evict at the usual time
    fi
    [ "$yielded_at" ] || [ "$now" -lt $((owner_returned_at + idle_freeze)) ] || yielded_at=$now
    apply_hold
    [ -z "$yielded_at" ] || [ "$now" -lt $((yielded_at + idle_evict)) ]
}

apply_hold() { if [ "$is_held$yielded_at" ]; then handle_event suspend; else handle_event resume; fi; }

announce_state() { # running or frozen
    local text=running
    [ "$state" != frozen ] || text=frozen
    text="$text${survivors:+ survivors=$survivors}"
    announced_survivors=$survivors
    write_state "$text"
    (send_report "$text") &
}

# --- survivors

# Without a cgroup that freezes or kills them, a job's processes need signals. Those that `sudo` has started refuse ours.
find_survivors() { # freeze or kill: sets survivors to their PIDs, with commas
    local id count=0 members earlier="$survivors" IFS="$IFS,"
    [ "$level" = plain ] || return 0
    # shellcheck disable=SC2154 # the launcher sets it
    members=$(box_reset && [ ! -e "$box_v2/cgroup.$1" ] && box_members)
    survivors=''
    # One that has lost its parent may no longer count as a member.
    for id in $earlier $members; do
        case ,$survivors, in *,"$id",*) continue ;; esac
        if kill -s 0 "$id" 2>/dev/null || ! read_process "$id"; then continue; fi
        survivors=${survivors:+$survivors,}$id
        count=$((count + 1))
        [ "$count" -lt "$MAX_SURVIVORS" ] || break
    done
}

follow_survivors() { # they may end by themselves, because `sudo` passes SIGTERM on to its command
    [ "$survivors" ] || return 0
    find_survivors kill
    [ "$survivors" != "$announced_survivors" ] || return 0
    # A job that stops has just lost its last process, and this report must not overtake its final one.
    [ "$survivors" ] || [ "$state" = frozen ] || return 0
    announce_state
}

# --- stopping

record_cause() { # "CAUSE REASON": the first one counts
    [ "$cause" ] || cause=${1%% *} reason=${1#"$cause"} reason=${reason# }
}

stop_job() { # "SECONDS CAUSE REASON". A repeated request can only shorten the grace period
    local name="$next_signal" seconds="${1%% *}"
    next_signal=TERM
    [ "$seconds" != 0 ] || name=KILL
    request_fast_ticks
    record_cause "${1#* }"
    [ "$last_signal" ] || find_survivors kill
    read_clock
    case $last_signal:$name in
        :* | INT:TERM | *:KILL) send_signal "$name" "$seconds" ;;
        *) [ $((now + seconds * 100)) -ge "$deadline" ] || deadline=$((now + seconds * 100)) ;;
    esac
}

send_signal() { # name, seconds of grace
    if [ "$checkpoints" ] && [ "$pid" ] && [ -z "$is_forgotten" ]; then
        [ "$state" = frozen ] || freeze # so that the job starts no write before the signal arrives
        save_before_signal
        signal "$1"
        thaw
    else
        signal "$1"
        [ "$state" != frozen ] || thaw
    fi
    read_clock
    last_signal=$1 signal_grace=$2 signalled_at=$now deadline=$((now + $2 * 100))
}

escalate_signal() { # after the grace period, SIGTERM follows SIGINT, and SIGKILL follows SIGTERM. Fails if even that has no effect
    read_clock
    [ "$now" -ge "$deadline" ] || return 0
    case $last_signal in
        INT) send_signal TERM "$signal_grace" ;;
        TERM) send_signal KILL 0 ;;
        *)
            [ "$now" -ge $((signalled_at + 50)) ] || return 0 # on a slow node, many ticks may wait before the event `exit`
            signal KILL
            read_clock
            signalled_at=$now
            ;;
    esac
    [ "$now" -lt $((deadline + KILL_TIMEOUT)) ] || { reason="$reason; cannot terminate the job" && return 1; }
}

# A signal ends a script at once, but its programs get their grace period too.
await_programs() { # exit status: waits a moment and repeats the event. Fails if there is nothing to wait for
    [ "$level" = plain ] && [ "$last_signal" != KILL ] && [ "$(box_reset && box_members)" ] || return
    pause
    escalate_signal
    post_event "exit $1"
}

record_exit() { # status
    read_clock
    exit_status=$1 deadline=$((now + DRAIN_TIMEOUT))
    request_fast_ticks
    sweep || find_survivors kill
}

close_output() {
    read_clock
    [ "$now" -ge "$deadline" ] || return 0
    if read_process "$limiter_id"; then stop_copying; else post_event gone; fi
}

# --- reporting

# Jobs may get SIGTERM seconds before the keeper, and their exit status then means nothing.
was_ended_by_shutdown() {
    if [ -z "$got_sigterm$is_oom" ] && [ ! -e /run/nologin ] && [ "${exit_status:-255}" -ge 128 ]; then sleep 1; fi
    [ -z "$got_sigterm" ] || return 0
    [ -e /run/nologin ] || return # systemd creates it early, and it is cheap to check
    case $(systemctl is-system-running 2>/dev/null) in stopping | offline | '') [ -d /run/systemd/system ] ;; *) return 1 ;; esac
}

is_shutting_down() { [ -d /run/systemd/system ] && [ "$(systemctl is-system-running 2>/dev/null)" = stopping ]; }

determine_cause() {
    [ "$output_bytes" ] || [ ! -e out ] || output_bytes=$(($(wc -c <out)))
    [ "$cause" ] || ! was_ended_by_shutdown || record_cause 'evicted the node went down'
    trap '' TERM
    if [ -z "$exit_status" ]; then
        sweep || find_survivors kill
        ! began || has_begun=1
        record_cause 'broken the parent process of the job was killed'
    fi
    if [ "$is_disk_full" ]; then
        cause=${cause:-disk} reason='no space left for its output'
    elif [ -e refused ]; then
        record_cause "refused $(cat refused)"
    elif [ -z "$has_begun" ]; then
        record_cause "broken $(tail -n 1 out | head -c 300)"
    elif [ "$is_oom" ]; then
        record_cause 'memory memory limit exceeded'
    elif [ "$exit_status" = 126 ] && findmnt -no OPTIONS -T "$job" | tail -n 1 | grep -qw noexec; then
        record_cause "exit exit 126: $home is mounted noexec; fix: name the interpreter, or set XDG_STATE_HOME on the node"
    fi
    record_cause exit
}

# A program in a script may run out of memory or be killed without the script, also in the grace period.
has_crashed() { # whether the job ended at a moment at which the keeper has not inspected its files
    if [ "$is_oom" ] || [ "$exit_status" = 137 ]; then return 0; fi
    case $cause in
        exit) [ "$exit_status" -gt 128 ] && [ "$exit_status" -le 192 ] ;; # Linux has 64 signals
        evicted) [ -z "$last_signal" ] ;;
        disk | broken) ;;
        *) return 1 ;;
    esac
}

finish_attempt() { # writes the report. Allocates no data blocks, so it works on a full disk
    local path files='files=0 bytes=0 disk=0' names='' line
    read_clock
    release_claim # before reporting, because the controller sends the next job at once
    [ "$cause" != refused ] || rm -f "$own_claim" # the pulse normally removes claims, but may not be running
    [ -z "$survivors" ] || find_survivors kill
    if [ "$is_forgotten" ]; then
        [ -z "$survivors" ] || send_report "ended exit=- cause=cancelled survivors=$survivors"
        cd / && remove_trees "$job"
        return
    fi
    [ -z "$has_begun" ] || [ "$cause:$exit_status" = exit:0 ] || save_at_end
    [ ! -L workspace ] || leave_workspace "$has_begun"
    unnest_work
    collect_strays
    remove_unchanged
    for path in work/* work/.[!.]* work/..?*; do
        [ -e "$path" ] || [ -L "$path" ] || continue
        [ -z "$has_begun" ] || files=$(count_files)
        break
    done
    case $files in *"$nl"*) names=${files#*"$nl"}$nl ;; esac
    line="exit=${exit_status:--} cause=$cause level=$level took=$((now - started_at)) cpu=${cpu_time:--} memory=${peak_memory:--}"
    [ ! -e workspace.changes ] || line="$line changes=1"
    [ -z "$survivors" ] || line="$line survivors=$survivors"
    line="$line${throttled_time:+ throttled=$throttled_time} wrote=${output_bytes:--} ${files%%"$nl"*} why=${reason%%"$nl"*}"
    ! find_entry "$key" started/ || ! continue_unfinished || line="continued=1 $line"
    printf '%.480s\n%s.\n' "$line" "$names" 1<>"$job/report"
    printf '' >"$job/ended" || mv -f "$job/cmd" "$job/ended" # the job may have taken the last inode
    send_report "ended $line"
}

continue_unfinished() { # fails if the job is done, or if the controller has to decide
    case $cause:$exit_status in
        exit:0) return 1 ;;
        exit:* | wall:* | memory:* | disk:*) [ -z "$survivors" ] && continue_job "$key" failed ;;
        broken:*) [ "${key##*.}" -lt 3 ] && continue_job "$key" lost ;;
        refused:75) continue_job "$key" displaced ;; # another user was faster
        evicted:*) ! { is_shutting_down && has_dispatcher "$queue"; } && continue_job "$key" displaced ;; # it need not wait for the boot
        *) return 1 ;;
    esac
}

collect_strays() { # keeps what a job without a project has written to `..`. Unlike nest_work, this usually starts no process
    local name
    for name in *; do
        case $name in
            beat | began | box | box.* | buried | checkpoint | checkpoint.* | cmd | ctl | door | end | end.[01] | folder | forgotten | go) ;;
            enter.* | in | keeper | launcher | out | over | pid | refused | report | script | secrets.pipe | sent | state | times | tmp | work | workspace.* | [0-9]) ;;
            *) [ "$level" != plain ] || { mkdir -p work/.gridtui-parent && mv "./$name" work/.gridtui-parent; } ;;
        esac
    done
} 2>/dev/null

# Inactive channels are skipped: they may be disconnected, so a write could block forever. The next controller polls anyway.
send_report() { # text, for the queue's controllers
    local directory
    for directory in "$run/ears/${key%%.*}".* "$run"/ears/-.*; do
        if [ ! -p "$directory/fifo" ] || ! is_channel_active "$directory"; then continue; fi
        # Open as a reader only briefly, so that the write fails if the real reader exits.
        { { exec 6>"$directory/fifo"; } 5<>"$directory/fifo" && printf '! %s %.480s\n' "$key" "$1" >&6; } 2>/dev/null
        exec 6>&-
    done
}
