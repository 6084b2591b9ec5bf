# The keeper: a process that supervises one attempt, which is one run of a job. It outlives the connection.
#
# The keeper works in the attempt's directory. It reads events, one per line, from the FIFO `ctl`, which is open as
# descriptor 8. They come from its own children, from the controller, and from the pulse, which sends `tick` every five
# seconds, or every second on request. docs/DEVELOPMENT.md explains the states and events. report.sh writes the result.
#
# Terms:
#   dispatcher   The process on the controller that starts a queue's jobs.
#   owner        The person whose machine this is. A policy (policy.sh) lets the owner limit the jobs of others.
#   checkpoint   The files from which a further run of the job can resume. `checkpoints` is empty if the job has none.
#   rank         One node's attempt of a job on several nodes. It is gated: it waits until all ranks are ready.
#   idle job     A job that runs only while the node's owner does not use the node.
#   survivor     A process of the job that refuses our signals, because `sudo` has started it.
#   cause        One word for why an attempt has ended: exit, cancelled, wall (time limit), memory, disk, evicted (the
#                node is needed otherwise), refused (the job did not start), or broken (not the job's fault).
#   launcher     Shell text from the controller that runs the job in its sandbox (../sandbox/script.py). It defines:
#                  launch            become the job
#                  signal NAME, freeze, thaw, weight low|normal (CPU share)   act on the job's processes
#                  sweep             kill them all, and fail if some remain
#                  began, oom        succeed if the job's own command was started, or has run out of memory
#                  usage             print the events `cpu`, `throttled` and `memory`
#                  box_members       print the job's PIDs. box_reset must precede it, and box_v2 is the job's cgroup
#                  box_watched       the memory limit, if no cgroup enforces it. box_measure prints the bytes in use
#
# Times are centiseconds since boot, and read_clock (common.sh) sets `now`. The functions check_* set `refusal` and fail
# if the job must not run. start.sh describes the attempt in these variables:
#   key, level (of the sandbox; `plain` is none), wall (the time limit or `-`), grace (seconds from SIGTERM to SIGKILL),
#   is_gated, idle_*, need_disk, and the shell texts launcher, inputs, variables, job_command and job_script.
# start.sh also sets description (of the job), login (our account), person (the user on the controller), output_limit
# (the most bytes of output), and login_environment (shell text that restores the login's PATH and locale).
#
# From other parts of the runner:
#   common.sh        nl (a newline), pause (a quarter second), `refuse REASON` (sets `refusal` and fails),
#                    is_interactive, and
#                    `read_process PID`, which sets process_id and process_start, or fails if the process has ended
#   pulse.sh         ensure_pulse (starts the pulse if needed), request_fast_ticks (a tick every second from now on)
#   report.sh        send_report (sends a line to the controller), finish_attempt (collects the files, and reports)
#   claims.sh        reserve_resources, and own_claim: the file that reserves the job's CPUs, memory and GPUs
#   checkpoints.sh   begin_checkpoints, save_periodically, save_before_signal
#   environments.sh  date_own_removals
#   kernels.sh       update_kernels
#   policy.sh        policy_role (empty without a policy), policy_wall (the owner's time limit in seconds, or 0)

# How often enforce_rules makes its slower checks. It is a little less than the time between two ticks.
CHECK_INTERVAL=450
# How long the output may stay open after the job has exited.
DRAIN_TIMEOUT=500
# How long a job may withstand SIGKILL before the keeper gives up.
KILL_TIMEOUT=6000
# How long before its time limit a job gets a tick every second.
FAST_TICKS_LEAD=1000
# How long a job waits for the controller to begin its streamed input.
STDIN_TIMEOUT=12000
# The most survivors to report. It is one more than the controller names in its message.
MAX_SURVIVORS=11

# Only handle_event changes it.
state=''

# The launchers of all releases read these four. They are the attempt's directory, the directory in which the job runs,
# the name for its cgroup or systemd unit, and the PID of the job's first process once that runs.
job=''
work=''
unit=''
pid=''

# The keeper's PID and start time, and the PID of the process that stores the output (output.sh).
keeper_id=''
keeper_start=''
limiter_id=''

# When the attempt started, when the slower checks were last made, and when the memory is next measured.
started_at=0
checked_at=0
measure_at=0
# When the streamed input must have begun. It is empty until the job is first seen waiting for that.
stdin_deadline=''

# The job's time limit, which grows while it is frozen, and the owner's limit, which does not (0 for none).
time_limit=''
owner_limit=0
frozen_at=0

# The job is frozen while the controller holds it, and once it has yielded to an owner who has returned.
is_held=''
owner_returned_at=''
yielded_at=''
# How many slow checks in a row have found no heartbeat of a frozen job's terminal.
silent_checks=0

# While the job is being stopped: the signals, the seconds of grace after the last one, and when that was sent.
last_signal=''
next_signal=TERM
signal_grace=0
signalled_at=0
# The end of the grace period, or of the wait for the output.
deadline=0

# Whether the controller wants the attempt removed, and whether the keeper itself has got SIGTERM.
is_forgotten=''
got_sigterm=''

# The PIDs of the survivors, with commas, and those that the controller knows.
survivors=''
announced_survivors=''

# For the report.
cause=''
reason=''
exit_status=''
cpu_time=''
throttled_time=''
peak_memory=''
output_bytes=''
has_begun=''
is_oom=''
is_disk_full=''

# --- events

# The keeper's main function: run the attempt that parse_request (start.sh) has described, and report its end.
supervise_attempt() {
    local event arguments
    trap '' HUP INT PIPE
    prepare_attempt
    if [ "$is_gated" ]; then
        # Wait for the other ranks.
        handle_event gate
    else
        handle_event go
    fi
    log_for_owner "started${description:+: $description}"

    # This marker makes the pulse send us ticks.
    printf '' >"$run/live/$key"
    if [ "$wall" != - ] && [ "$wall" -le $FAST_TICKS_LEAD ]; then
        request_fast_ticks
    fi
    ensure_pulse

    # Define the launcher's functions. If we must watch the job's memory ourselves, that needs frequent ticks.
    eval "$launcher"
    if [ "${box_watched:-0}" != 0 ]; then
        request_fast_ticks
    fi
    begin_checkpoints

    read_clock
    checked_at=$now
    while [ "$state" != ended ]; do
        # A signal interrupts `read`.
        IFS=' ' read -r event arguments <&8 || continue
        if [ "$survivors" ] && [ "$event" = tick ]; then
            follow_survivors
        fi
        handle_event "$event" "$arguments"
    done

    determine_cause
    finish_attempt
    log_for_owner "ended after $(((now - started_at) / 100)) s: $cause ${exit_status:--}"
}

# handle_event EVENT [ARGUMENTS]
# The table of transitions: act on an event, and change `state`. The first matching STATE:EVENT counts.
#
# The states: gated (waits for the other ranks), starting, running, frozen, stopping (has got a signal), lingering (its
# script has exited, but not all its programs), draining (has exited, but its output is still open), and ended.
#
# The events:
#   gate, go                   the attempt must wait for the other ranks, or may start
#   begin                      start the job's command
#   pid PID, exit STATUS       that command has started, or has exited
#   suspend, resume            freeze the job, or let it go on
#   end SECONDS CAUSE REASON   stop the job, with so many seconds of grace. `${arguments#* }` is `CAUSE REASON`
#   drained, gone              the output is stored, or the process that stores it has disappeared
#   tick                       some time has passed
# record_event handles all others, and those that do not apply in the present state.
handle_event() {
    local event="$1" arguments="${2-}"
    case $state:$event in
        # The state is empty at first.
        :gate)
            state=gated
            write_state waiting
            ;;
        :go)
            state=starting
            # This waits behind earlier requests, so that a cancelled job does not start.
            post_event begin
            ;;

        gated:go)
            state=starting
            open_gate
            ;;
        gated:tick)
            # Only the dispatcher can open the gate, so give up if it is no longer connected.
            # The key begins with the id of the job's queue and a dot.
            if ! has_dispatcher "${key%%.*}"; then
                handle_event end '0 refused the start was interrupted'
            fi
            ;;
        gated:end)
            state=ended
            record_cause "${arguments#* }"
            ;;

        starting:begin) start_processes ;;
        starting:pid)
            state=running
            pid=$arguments
            # The controller may have asked to freeze the job while it was starting.
            apply_hold
            ;;
        running:suspend)
            state=frozen
            suspend_job
            ;;
        frozen:resume)
            state=running
            resume_job
            ;;
        starting:tick | running:tick | frozen:tick) enforce_rules ;;
        starting:end | running:end | frozen:end)
            # stop_job needs the old state, to thaw a frozen job.
            stop_job "$arguments"
            state=stopping
            ;;
        running:exit | frozen:exit)
            if is_interactive "$job"; then
                # The shell has gone, perhaps with its connection. The programs that it has started may save their work.
                send_signal TERM "$grace"
                state=lingering
                post_event "exit $arguments"
            else
                state=draining
                record_exit "$arguments"
            fi
            ;;

        # The job was stopped before its command had started, so there is nothing to wait for.
        stopping:begin) state=ended ;;
        stopping:pid)
            # The command has started too late for the signal.
            pid=$arguments
            signal KILL
            ;;
        # escalate_signal fails if the job withstands even SIGKILL. The keeper then gives up.
        stopping:tick) escalate_signal || state=ended ;;
        stopping:end | lingering:end) stop_job "$arguments" ;;
        stopping:exit | lingering:exit)
            if await_programs "$arguments"; then
                state=lingering
            else
                state=draining
                record_exit "$arguments"
            fi
            ;;
        # Postpone these until the programs have ended.
        lingering:drained | lingering:gone) post_event "$event $arguments" ;;

        draining:tick) close_output ;;
        draining:end) record_cause "${arguments#* }" ;;
        *:drained | *:gone)
            state=ended
            record_event "$event" "$arguments"
            ;;
        *) record_event "$event" "$arguments" ;;
    esac
}

# record_event EVENT ARGUMENTS
# Handle an event that means the same in all states. Unknown events are ignored.
record_event() {
    local event="$1" arguments="$2"
    case $event in
        # These come from the controller.
        freeze)
            is_held=1
            apply_hold
            ;;
        thaw)
            is_held=''
            apply_hold
            ;;
        forget)
            is_forgotten=1
            handle_event end '0 cancelled'
            ;;
        # Make the next stop begin with SIGINT, like Ctrl-C. The event `end` follows.
        # A keeper of an earlier release ignores `interrupt`, and so begins with SIGTERM.
        interrupt) next_signal=INT ;;

        # These come from run_command.
        # The shell's `times` prints two lines without an event name, such as `0m1.5s 0m0.2s` (user and system time).
        # We want the second line, which is about the shell's children. It overwrites the first.
        [0-9]*m*) cpu_time="$event,$arguments" ;;
        cpu) cpu_time=$arguments ;;
        throttled) throttled_time=$arguments ;;
        memory) peak_memory=$arguments ;;
        oom) is_oom=1 ;;
        began) has_begun=1 ;;

        # These come from output.sh. `copier PID` names the dd that now copies the output, so that we can end it later.
        copier) record_copier "$arguments" ;;
        # The arguments are `BYTES ERROR`, where `-` is no error.
        drained)
            output_bytes=${arguments%% *}
            [ "${arguments#* }" = - ] || is_disk_full=1
            ;;
    esac
}

# post_event TEXT
# Add an event to the end of the keeper's FIFO.
post_event() {
    printf '%s\n' "$1" >&8
}

# write_state TEXT
# Write the file `state`, from which polls read the attempt's phase. An empty text means running.
# It is overwritten in place, so that this works on a full disk. Therefore only its first line counts.
# Other texts are `held` (a rank is placing its inputs), `waiting` (it is ready), and those of announce_state.
# `1<>` opens the file as standard output without emptying it.
write_state() {
    printf '%s\n' "$1" 1<>state
}

# Tell the controller whether the job is running or frozen, and which survivors it has.
announce_state() {
    local text=running
    if [ "$state" = frozen ]; then
        text=frozen
    fi
    if [ "$survivors" ]; then
        text="$text survivors=$survivors"
    fi
    announced_survivors=$survivors
    write_state "$text"
    # Send it in the background, because a write to the controller's connection can block.
    (send_report "$text") &
}

# log_for_owner TEXT
# Write a line about this job to the system's log, if the node's owner has a policy (policy.sh).
# The line is like `LOGIN: job KEY of PERSON started`.
log_for_owner() {
    if [ "$policy_role" ]; then
        logger -t gridtui-job -- "$login: job $key of $person $1"
    fi
}

# --- starting

# enter_attempt KEY
# Set the variables that a launcher needs, and change to the attempt's directory. Exits if that is gone.
enter_attempt() {
    job=$spool/$1
    work=$job/work
    # shellcheck disable=SC2034
    unit=gridtui-$1
    cd "$job" || exit
}

# Write the attempt's files, reserve its resources and place its inputs. On failure, report a refusal and exit.
# It also sets the variables for the keeper's identity, the start time and the time limits.
prepare_attempt() {
    read_process self || exit
    read_clock
    keeper_id=$process_id
    keeper_start=$process_start
    started_at=$now
    time_limit=$wall
    owner_limit=$((policy_wall * 100))
    enter_attempt "$key"

    if ! write_job_files; then
        # The disk may be full. prune_kept removes files of old attempts, to free that many bytes. Then try again.
        # It runs in a subshell because it changes the directory.
        if ! (prune_kept "$output_limit") || ! write_job_files; then
            abandon_attempt
        fi
    fi
    # If the keeper itself gets SIGTERM, it sends itself the event `end`, with five seconds of grace.
    trap 'got_sigterm=1 && write_fifo "$job/ctl" "end 5 evicted terminated by a shutdown or logout"' TERM

    # check_cleaning fails while `gridtui clean` is running, because no job may start then.
    if ! check_cleaning || ! reserve_resources; then
        # This is EX_TEMPFAIL of sysexits.h: the job may start later.
        exit_status=75
        record_cause "refused $refusal"
        finish_attempt
        exit
    fi
    if [ "$is_gated" ]; then
        # This tells the controller that the rank holds its resources, but is not ready yet.
        write_state held
    fi
    if ! place_inputs; then
        finish_attempt
        exit
    fi
}

# Report that there is no space for the attempt's own files, remove its directory, and exit.
abandon_attempt() {
    local why='no space left for the job directory'
    send_report "ended exit=- cause=refused level=$level took=0 cpu=- memory=- wrote=- why=$why"
    cd / && remove_trees "$job"
    exit
}

# Run the controller's script that places the job's inputs.
# If that fails, record its last message as a refusal, and fail.
place_inputs() {
    local error status
    [ "$inputs" ] || return 0
    # Capture only the script's standard error. Its last line is the reason.
    error=$( (eval "$inputs") 2>&1 >/dev/null)
    status=$?
    error=${error##*"$nl"}
    if [ $status = 75 ]; then
        # The job goes back to its backlog (give_up_workspace in workspace.sh).
        exit_status=75
        error="waiting for a free workspace, because a further one does not fit: $error"
    fi
    if [ $status != 0 ]; then
        record_cause "refused $error"
        return 1
    fi

    # If the script has linked a workspace, a lasting copy of the project, then a sandbox gets that as its directory.
    if [ "$level" != plain ] && [ -L workspace ]; then
        work=$(cd -P workspace/root/project && pwd)
    fi
    return 0
}

# write_job_files [SETUP]
# Write the files that the attempt needs, or fail. The launcher runs `cmd`.
# SETUP is shell text that precedes the command.
#   keeper     `PID START_TIME STARTED_AT BOOT_ID LEVEL`, by which other processes recognise this keeper
#   launcher   a copy of that text, with which another process can kill the job if this keeper dies
#   script     the job's own script, if it has one
# A job with --disk also gets the file disk.request, so that our copies leave it that space (disk.sh).
write_job_files() {
    local setup="${1-}" prologue=''
    # MARK_START (files.sh) records the moment of the start, to tell inputs from results.
    if [ "$inputs" ]; then
        prologue=$MARK_START
    fi
    # The login's PATH and locale are those of the node, and do not apply in a container.
    if [ "$level" != container ]; then
        prologue=$prologue$login_environment
    fi
    prologue=$prologue$variables${setup:+$nl$setup}

    printf '%s %s %s %s %s\n' "$keeper_id" "$keeper_start" "$started_at" "$boot" "$level" >keeper || return
    # Allocate the report now, so that it can be written even if the job fills the disk.
    printf '%4000s\n' '' >report || return
    write_state '' || return
    printf %s "$launcher" >launcher || return
    printf '%s\n%s' "$prologue" "$job_command" >cmd || return
    if [ "$need_disk" != 0 ]; then
        echo "$need_disk" >disk.request || return
    fi
    if [ "$job_script" ]; then
        printf %s "$job_script" >script
    fi
} 2>/dev/null

# Start a rank, now that all ranks of its job are ready. The file `go` has shell text with their addresses.
open_gate() {
    read_clock
    started_at=$now
    write_job_files "$(cat go)" || handle_event end '0 refused no space left for the job directory'
    write_state ''
    # This is needed after a failure too. The state is then `stopping`, in which `begin` ends the attempt.
    post_event begin
}

# Start the keeper's two children: one waits for the job, and the other stores its output.
start_processes() {
    run_command | limit_output &
    limiter_id=$!
}

# Start the job, wait for it, and post the events that describe its result. The last of them is `exit STATUS`.
# This runs in a child process of the keeper. Its standard output is the job's output, and goes to limit_output.
run_command() {
    local status
    offer_secrets
    (become_job) 2>&1 &
    pid=$!
    post_event "pid $pid"

    # Outlive the signals that end the job, so that its result is still posted.
    trap '' PIPE TERM INT HUP
    wait "$pid"
    status=$?
    if [ -p secrets.pipe ]; then
        # If the job has not read its secrets, opening the FIFO ends the process that offers them.
        : <>secrets.pipe
    fi
    if [ -p enter.stdin ]; then
        # The same for the process that feeds its standard input (feed_stdin.sh).
        rm -f enter.stdin 3<>enter.stdin
    fi

    # Each line that these two print goes to the keeper's FIFO, as an event for record_event.
    times >&8
    usage >&8
    if oom; then
        post_event oom
    fi
    if began; then
        post_event began
    fi
    post_event "exit $status"
}

# If the job has secrets, write them in the background to the FIFO tmp/.gridtui-secrets, from which the job reads them.
# So they are never in a file. The listener (listen.sh) has received them in text_secrets.
offer_secrets() {
    [ "${text_secrets-}" ] || return 0
    # We use a second name for the FIFO, which the job cannot replace.
    if mkfifo secrets.pipe && ln secrets.pipe tmp/.gridtui-secrets; then
        # This blocks until the job reads. So it must keep open neither the job's output nor the keeper's FIFO.
        { printf %s "$text_secrets" >secrets.pipe; } >/dev/null 2>&1 8>&- &
    fi
}

# Turn this subshell into the job: undo the keeper's settings, record the PID, and call the launcher.
become_job() {
    trap - PIPE TERM INT
    # At a shutdown, logind sends SIGHUP right after SIGTERM. A job with a checkpoint is saving then, and ignores it.
    [ "$checkpoints" ] || trap - HUP
    exec 8>&-
    # If memory runs out, the kernel should kill the job rather than other programs.
    printf 500 >/proc/self/oom_score_adj
    # The runner has changed the umask and the locale. The job gets those of the login.
    restore_login

    # If the file `pid` exists, kill_orphaned_job (spool.sh) has created it. The job counts as lost, and must not start.
    read_process self
    if ! create_exclusively "$job/pid" "$process_id $process_start$nl"; then
        # 126 is a shell's status for a command that it cannot execute.
        echo "cannot write $job/pid" && exit 126
    fi
    cd "$work" && launch
}

# --- running

# Handle a tick: stop the job if it exceeds a limit, or if the owner no longer allows it. Also save its checkpoint.
# The limits are checked at each tick, and the rest every five seconds.
enforce_rules() {
    read_clock
    if [ "$wall" != - ]; then
        if [ "$state" = frozen ]; then
            extend_time_limit
        fi
        if [ $((now - started_at)) -ge "$time_limit" ]; then
            # The cause is `wall`, and the reason is `time limit exceeded`.
            handle_event end "$grace wall time limit exceeded"
            return
        fi
        if [ $((started_at + time_limit - now)) -le $FAST_TICKS_LEAD ]; then
            request_fast_ticks
        fi
    fi
    if exceeds_memory; then
        handle_event end "0 memory memory limit exceeded: $((peak_memory >> 20)) MB in use"
        return
    fi

    [ "$now" -ge $((checked_at + CHECK_INTERVAL)) ] || return 0
    checked_at=$now
    make_slow_checks
}

# Do the part of enforce_rules that is due only every five seconds.
make_slow_checks() {
    # If both the job and the process that stores its output have been killed, no event may come to end the attempt.
    # So post `gone`. If they have exited normally, their events precede this one.
    if ! read_process "$limiter_id" && ! read_process "${pid:-0}"; then
        post_event gone
    fi
    # logind may have removed our reservation (claims.sh) together with the login's session (RemoveIPC).
    [ -e "$own_claim" ] || create_claim "$own_claim"
    save_periodically
    if [ "$level" = plain ]; then
        # Another job may have registered a Jupyter kernel.
        update_kernels .
        date_own_removals
    fi
    if is_stdin_overdue; then
        handle_event end '0 exit its standard input has not arrived, because `gridtui run --stdin` has ended'
    fi
    if has_lost_terminal; then
        handle_event end "$grace exit its terminal was closed or lost while it was frozen"
    fi
    # check_admission fails if the owner allows no jobs now.
    if ! check_admission || ! yield_to_owner; then
        handle_event end "$grace evicted $refusal"
    fi
}

# Succeed if a frozen job has a terminal without --keep, and that has sent no heartbeat for 40 seconds.
# The job's own watchdog (shell.sh) is frozen too. The time of `door` marks the last heartbeat that we have seen.
has_lost_terminal() {
    if [ "$state" != frozen ] || [ ! -p door ]; then
        silent_checks=0
    elif [ beat -nt door ]; then
        touch -c door
        silent_checks=0
    else
        silent_checks=$((silent_checks + 1))
    fi
    [ "$silent_checks" -ge 8 ]
}

# Succeed if the job has waited too long for the controller to stream its standard input (feed_stdin.sh).
is_stdin_overdue() {
    [ -p enter.stdin ] && [ ! -e enter.fed ] || return 1
    : "${stdin_deadline:=$((now + STDIN_TIMEOUT))}"
    [ "$now" -ge "$stdin_deadline" ]
}

# Add the time for which the job has been frozen (since frozen_at) to its time limit, so that this time does not count.
# The result stays within the owner's limit. There, frozen time does count, because a frozen job keeps its memory.
extend_time_limit() {
    [ "$wall" != - ] || return 0
    read_clock
    time_limit=$((time_limit + now - frozen_at))
    frozen_at=$now
    if [ "$owner_limit" != 0 ] && [ "$time_limit" -gt "$owner_limit" ]; then
        time_limit=$owner_limit
    fi
}

# Succeed, and set peak_memory, if the job uses more memory than it may. This measures only where no cgroup limits it.
# A measurement can be slow, so the next one is not made before measure_at, which this sets.
exceeds_memory() {
    [ "${box_watched:-0}" != 0 ] || return 1
    [ "$state" = running ] || return 1
    [ "$now" -ge "$measure_at" ] || return 1
    local bytes since="$now" delay

    # If the result is too high, measure again after a pause. It may be a brief error: a child that is about to start
    # a program shares all pages of its parent, so these pages are counted twice.
    if bytes=$(box_measure) && [ "$bytes" -gt "$box_watched" ]; then
        pause && bytes=$(box_measure)
    fi

    # Wait 20 times as long as the measurement took, but at most ten seconds.
    read_clock
    delay=$((20 * (now - since)))
    [ $delay -lt 1000 ] || delay=1000
    measure_at=$((now + delay))

    [ "$bytes" -gt "$box_watched" ] || return 1
    peak_memory=$bytes
}

# Make an idle job give way to the node's owner, in steps. Fails, with `refusal` set, if the job must be evicted.
#
# When the owner returns, the job gets a low CPU weight. It is frozen idle_freeze later, and evicted idle_evict after
# that. If the owner leaves before, it resumes. idle_until is the time from the start to the end of its allowed hours.
yield_to_owner() {
    # idle_after is the seconds for which the node must have been unused. It is empty unless this is an idle job.
    [ "$idle_after" ] || return 0
    # The owner can forbid idle jobs with a file.
    check_opt_out idle-jobs || return
    if [ "$idle_until" != - ] && [ "$now" -ge $((started_at + idle_until)) ]; then
        refuse 'outside the allowed hours'
        return 1
    fi

    # If the owner does not use the node, undo the steps below, if any were taken.
    if check_idle "$idle_after" "$idle_load" "$idle_battery"; then
        if [ "$owner_returned_at" ]; then
            owner_returned_at=''
            yielded_at=''
            apply_hold
            weight normal
        fi
        return 0
    fi

    if [ -z "$owner_returned_at" ]; then
        owner_returned_at=$now
        if ! weight low; then
            # A low weight cannot help the owner here, so freeze the job at once: apply_hold does that as soon as
            # yielded_at is set. The eviction counts from yielded_at, so set it to the usual time of the freeze.
            yielded_at=$((now + idle_freeze))
        fi
    fi
    if [ -z "$yielded_at" ] && [ "$now" -ge $((owner_returned_at + idle_freeze)) ]; then
        yielded_at=$now
    fi
    apply_hold
    # Evict it. check_idle has set `refusal`.
    if [ "$yielded_at" ] && [ "$now" -ge $((yielded_at + idle_evict)) ]; then
        return 1
    fi
}

# Freeze the job if the controller has asked for that (is_held), or it has yielded to the owner. Otherwise, let it run.
# handle_event ignores these events if the job is in that state already, or is starting or stopping.
apply_hold() {
    if [ "$is_held" ] || [ "$yielded_at" ]; then
        handle_event suspend
    else
        handle_event resume
    fi
}

# Freeze the job's processes, and tell the controller.
suspend_job() {
    freeze
    read_clock
    frozen_at=$now
    find_survivors freeze
    announce_state
}

# Let the job's frozen processes go on, and tell the controller.
resume_job() {
    thaw
    extend_time_limit
    survivors=''
    announce_state
}

# --- survivors

# find_survivors freeze|kill
# Set `survivors` to the PIDs of the job's processes that we cannot freeze, or cannot kill, with commas.
# There can be some only without a sandbox, and if no cgroup does that work, so that it needs signals.
find_survivors() {
    # With the comma in IFS, the loop below splits `earlier` too.
    local action="$1" earlier="$survivors" members id count=0 IFS="$IFS,"
    [ "$level" = plain ] || return 0
    # List the job's processes, unless its cgroup has the file cgroup.freeze or cgroup.kill for this action.
    # Through such a file, the kernel reaches every process, so none can survive.
    # shellcheck disable=SC2154 # the launcher sets box_v2
    members=$(box_reset && [ ! -e "$box_v2/cgroup.$action" ] && box_members)

    survivors=''
    # An earlier survivor that has lost its parent may no longer count as a member.
    for id in $earlier $members; do
        # Skip a PID that is in the list already.
        case ,$survivors, in
            *,"$id",*) continue ;;
        esac
        # A survivor refuses our signal, although it exists.
        if ! kill -s 0 "$id" 2>/dev/null && read_process "$id"; then
            survivors=${survivors:+$survivors,}$id
            count=$((count + 1))
            [ "$count" -lt "$MAX_SURVIVORS" ] || break
        fi
    done
}

# Look at the survivors again, and tell the controller if they have changed.
# They may end by themselves, because `sudo` passes SIGTERM on to its command.
follow_survivors() {
    find_survivors kill
    [ "$survivors" != "$announced_survivors" ] || return 0
    if [ -z "$survivors" ] && [ "$state" != frozen ]; then
        # The job is being stopped, and its last survivor has ended. Its final report comes next, so send nothing:
        # announce_state sends in the background, and could be later than that report.
        return 0
    fi
    announce_state
}

# --- stopping

# record_cause "CAUSE REASON"
# Set `cause` to the first word, and `reason` to the rest, unless there is a cause already.
record_cause() {
    local text="$1"
    [ -z "$cause" ] || return 0
    cause=${text%% *}
    reason=${text#"$cause"}
    reason=${reason# }
}

# Add to `reason` that the job's results are lost. The job then fails, even if its command has succeeded.
record_lost_results() {
    if [ "$cause" = exit ]; then
        reason="the command exited with $exit_status"
    fi
    reason="${reason:-$cause}; its workspace was removed on the node, so its results are lost"
    if [ "$cause:$exit_status" = exit:0 ]; then
        # This is EX_IOERR of sysexits.h.
        exit_status=74
    fi
}

# stop_job "SECONDS CAUSE REASON"
# Begin to stop the job, which gets SECONDS of grace. With 0, kill it at once.
# A repeated request can send a stronger signal or shorten the grace period, but never prolongs it.
stop_job() {
    local seconds="${1%% *}" cause_and_reason="${1#* }" name="$next_signal"
    # The event `interrupt` may have set next_signal to INT. That applies only to this one request.
    next_signal=TERM
    if [ "$seconds" = 0 ]; then
        name=KILL
    fi
    request_fast_ticks
    record_cause "$cause_and_reason"
    # At the first request, note which processes our signals will not reach.
    [ "$last_signal" ] || find_survivors kill

    read_clock
    case $last_signal:$name in
        # Send the signal if it is the first (last_signal is empty), is TERM after INT, or is KILL.
        :* | INT:TERM | *:KILL) send_signal "$name" "$seconds" ;;
        *)
            # Send no further signal, but shorten the grace period if the new one ends earlier.
            if [ $((now + seconds * 100)) -lt "$deadline" ]; then
                deadline=$((now + seconds * 100))
            fi
            ;;
    esac
}

# send_signal NAME SECONDS
# Send a signal to the job, and begin a grace period. Its checkpoint, if it has one, is saved first.
# A frozen job is thawed, so that it can act on the signal. Sets last_signal, signal_grace, signalled_at and deadline.
send_signal() {
    local name="$1" seconds="$2"
    # There is nothing to save if the job has not started, or if its files are about to be removed.
    if [ "$checkpoints" ] && [ "$pid" ] && [ -z "$is_forgotten" ]; then
        # While it is frozen, the job starts no write before the signal arrives.
        [ "$state" = frozen ] || freeze
        save_before_signal
        signal "$name"
        thaw
    else
        signal "$name"
        if [ "$state" = frozen ]; then
            thaw
        fi
    fi

    read_clock
    last_signal=$name
    signal_grace=$seconds
    signalled_at=$now
    deadline=$((now + seconds * 100))
}

# Once the grace period is over, send the next signal: SIGTERM follows SIGINT, and SIGKILL follows SIGTERM.
# Fails if even SIGKILL has had no effect for a minute.
escalate_signal() {
    read_clock
    [ "$now" -ge "$deadline" ] || return 0
    case $last_signal in
        INT) send_signal TERM "$signal_grace" ;;
        TERM) send_signal KILL 0 ;;
        *)
            # SIGKILL was sent already. Repeat it, but at most twice a second. On a slow node, the FIFO may hold many
            # ticks ahead of the event `exit`, and a signal for each of them would delay that event.
            [ "$now" -ge $((signalled_at + 50)) ] || return 0
            signal KILL
            read_clock
            signalled_at=$now
            ;;
    esac

    # SIGKILL has no grace period. So after that signal, `deadline` is the time at which send_signal has sent it.
    if [ "$now" -ge $((deadline + KILL_TIMEOUT)) ]; then
        reason="$reason; cannot terminate the job"
        return 1
    fi
}

# await_programs EXIT_STATUS
# If the job still has processes, wait a moment, and repeat the event `exit`. Fails if there is nothing to wait for.
# A signal ends a script at once, but the programs that it has started get their grace period too.
# That applies only to a job without a sandbox, and only until we have sent SIGKILL.
await_programs() {
    local status="$1" members
    [ "$level" = plain ] || return 1
    [ "$last_signal" != KILL ] || return 1
    members=$(box_reset && box_members)
    [ "$members" ] || return 1
    if has_only_terminals "$members"; then
        signal HUP
    fi
    pause
    # The state `lingering` ignores ticks, so check here whether the grace period is over.
    escalate_signal
    post_event "exit $status"
}

# has_only_terminals PIDS
# Succeed if each of these processes is tmux, screen, or a shell in a terminal.
# They outlive SIGTERM, so that the terminal stays open while the job's programs save their work.
has_only_terminals() (
    local id name terminal
    unset IFS
    for id in $1; do
        box_is_multiplexer "$id" && continue
        # The line is `PID (NAME) STATE PARENT GROUP SESSION TERMINAL ...`.
        read -r _ name _ _ _ _ terminal _ <"/proc/$id/stat" || exit
        [ "$terminal" != 0 ] || exit
        case $name in
            '(sh)' | '(ash)' | '(dash)' | '(bash)' | '(zsh)' | '(fish)' | '(ksh)' | '(mksh)' | '(csh)' | '(tcsh)') ;;
            *) exit 1 ;;
        esac
    done
) 2>/dev/null

# record_exit STATUS
# Record that the job has exited, kill its remaining processes, and begin the wait for the end of its output.
record_exit() {
    read_clock
    exit_status=$1
    deadline=$((now + DRAIN_TIMEOUT))
    request_fast_ticks
    sweep || find_survivors kill
}

# Once the wait for the end of the output is over, make the process that stores it (limiter_id) finish.
# That process then posts `drained`. If it no longer exists, post `gone` in its place.
close_output() {
    read_clock
    [ "$now" -ge "$deadline" ] || return 0
    if read_process "$limiter_id"; then
        stop_copying
    else
        post_event gone
    fi
}

# --- why the job has ended

# Complete the variables for the report: cause, reason, output_bytes and has_begun. The first recorded cause counts.
determine_cause() {
    local fix='name the interpreter, or set XDG_STATE_HOME on the node'
    # Without the event `drained`, take the size of the log, `out`. `$((...))` removes any spaces around the number.
    if [ -z "$output_bytes" ] && [ -e out ]; then
        output_bytes=$(($(wc -c <out)))
    fi
    if [ -z "$cause" ] && was_ended_by_shutdown; then
        record_cause 'evicted the node went down'
    fi
    # was_ended_by_shutdown has needed the trap for SIGTERM. From here on, that signal must not disturb the report.
    trap '' TERM

    if [ -z "$exit_status" ]; then
        # The event `exit` has not come, so do here what would have come with it.
        sweep || find_survivors kill
        if began; then
            has_begun=1
        fi
        record_cause 'broken the parent process of the job was killed'
    fi

    if [ "$is_disk_full" ]; then
        cause=${cause:-disk}
        reason='no space left for its output'
    elif [ -e refused ]; then
        # The launcher has written why the node lacks something that the job needs.
        record_cause "refused $(cat refused)"
    elif [ -z "$has_begun" ]; then
        # The sandbox has failed, and its last message says why.
        record_cause "broken $(tail -n 1 out | head -c 300)"
    elif [ "$is_oom" ]; then
        # The first word is the cause, and the rest is the reason.
        record_cause 'memory memory limit exceeded'
    elif [ "$exit_status" = 126 ] && is_mounted_noexec; then
        # 126 is a shell's status for a file that it cannot execute. The cause is `exit`, and the reason follows it.
        record_cause "exit exit 126: $home is mounted noexec; fix: $fix"
    fi
    # This takes effect only if there is still no cause: the job has simply exited.
    record_cause exit
}

# Succeed if programs in the attempt's directory cannot be executed. The last of several mounts counts.
is_mounted_noexec() {
    # findmnt prints a line such as `rw,nosuid,noexec` for each mount that contains the directory.
    findmnt -no OPTIONS -T "$job" | tail -n 1 | grep -qw noexec
}

# Succeed if a shutdown has ended the job, whose exit status then means nothing.
was_ended_by_shutdown() {
    # There are two signs of a shutdown: the keeper gets SIGTERM, whose trap sets got_sigterm, and systemd creates
    # /run/nologin. But the job may get its SIGTERM seconds before the keeper.
    if [ -z "$got_sigterm" ] && [ ! -e /run/nologin ]; then
        # No sign has come yet. Wait for one if a signal of unknown origin has ended the job.
        # A status of 128 or more means a signal, and a missing status counts as one.
        if [ -z "$is_oom" ] && [ "${exit_status:-255}" -ge 128 ]; then
            sleep 1
        fi
    fi
    if [ "$got_sigterm" ]; then
        return 0
    fi

    # The keeper has got no signal, so ask systemd. Check the file first, which is cheaper.
    [ -e /run/nologin ] || return 1
    case $(systemctl is-system-running 2>/dev/null) in
        # `offline` or no answer can also mean that the node has no systemd. This directory exists only if it has.
        stopping | offline | '') [ -d /run/systemd/system ] ;;
        *) return 1 ;;
    esac
}

# Succeed if systemd is shutting the node down.
is_shutting_down() {
    [ -d /run/systemd/system ] && [ "$(systemctl is-system-running 2>/dev/null)" = stopping ]
}

# Succeed if the job has ended abruptly, at a moment at which the keeper has not inspected its checkpoint files.
# Those files may then be half written, so save_at_end (checkpoints.sh) does not trust their latest changes.
has_crashed() {
    # Test this whatever the cause is. One program of a script can run out of memory or get SIGKILL (status 137) while
    # the script itself survives, also during the grace period.
    if [ "$is_oom" ] || [ "$exit_status" = 137 ]; then
        return 0
    fi
    case $cause in
        # A signal gives the status 128 plus its number, and Linux has 64 signals.
        exit) [ "$exit_status" -gt 128 ] && [ "$exit_status" -le 192 ] ;;
        # If we have sent no signal, a shutdown has ended the job.
        evicted) [ -z "$last_signal" ] ;;
        disk | broken) return 0 ;;
        *) return 1 ;;
    esac
}
