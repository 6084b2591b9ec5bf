# The listener: the process that answers the requests of one controller. wire.py describes the protocol.
#
# The connection is called a channel. The listener reads from the channel's FIFO, on descriptor 3, and replies on
# standard output. The controller's requests arrive in that FIFO, and so do the reports of keepers. A keeper is the
# process that supervises one attempt, which is one run of a job. An attempt has a directory in $spool, named by its key
# (QUEUE.JOB.INDEX.ATTEMPT). It may also wait in the backlog, from which the node starts jobs by itself (backlog.sh).
#
# A channel has a directory $run/ears/QUEUE.PID.START, with these files:
#   fifo   see above
#   main   the listener's PID and start time
#   beat   the time of a recent request, as 12 digits
#
# Times are centiseconds since boot, and read_clock (common.sh) sets `now`. The functions check_* set `refusal` and fail
# if a job must not run. parse_request (start.sh) sets `key` and `level` for the attempt to start. Background processes
# close descriptor 3 and their output, because those are the channel.
#
# From other parts of the runner:
#   common.sh    home (the runner's directory), nl (a newline), `find_process FILE` (its process is alive),
#                explain_write_error (prints a text such as `: No space left on device`)
#   disk.sh      print_free_space
#   spool.sh     `describe_attempt KEY` (sets attempt_status, such as `running ...`), `send_event TEXT KEY` (to a
#                keeper). An attempt has a file `keeper` from the moment at which it starts
#   backlog.sh   select_backlog (sets `backlog` to its directory), `write_entry PATH HOURS KEY WORD...` (stores an
#                attempt there, in a file called its entry), `find_entry KEY` (sets `entry` to a waiting one's path),
#                check_workspace_wait
#   claims.sh    the reservations of CPUs, memory and GPUs. advance_claim is the file of the one for our waiting jobs
# `workspaces` is the directory with the lasting copies of projects. expire_workspaces removes those that are unused.

# A channel is active for this long after a request. Its file `beat` is rewritten at most once per BEAT_INTERVAL.
CHANNEL_TIMEOUT=4500
BEAT_INTERVAL=500

# Each reply begins with the controller's nonce, which tells it from other output, and the number of its request.
nonce=''
request_number=0
# The command of the shell that runs this script.
runner_shell=''

# The lines that precede a request `start` or `store`. next_entry is `NAME HOURS [stored]`, or empty for an attempt that
# has no entry in the backlog. `stored` means that it is waiting there already.
next_resources='0 0 -'
next_description=''
next_variables=''
next_entry=''

# When old files were last removed, and how long after that they are removed again.
pruned_at=0
prune_interval=0

# send_line TEXT
# Send a line that belongs to no request.
send_line() {
    printf '@%s %s\n' "$nonce" "$1"
}

# reply TEXT
# Send a line of the reply to the current request.
reply() {
    printf '@%s %s %s\n' "$nonce" "$request_number" "$1"
}

# is_channel_active DIRECTORY
# Succeed if the controller of this channel has made a request in the last 45 seconds.
is_channel_active() {
    local directory="$1" beat zeros
    read_clock
    # Try twice, because the file may be in the middle of a write.
    for _ in 1 2; do
        IFS= read -r beat 2>/dev/null <"$directory/beat" || continue
        # Keep only the digits at the end, because other text would be an error in the calculation below.
        beat=${beat##*[!0-9]}
        # Leading zeros would make the number octal. So 000123 becomes 123.
        zeros=${beat%%[!0]*}
        beat=${beat#"$zeros"}
        if [ $((now - ${beat:-0})) -lt $CHANNEL_TIMEOUT ]; then
            return 0
        fi
    done
    return 1
}

# has_dispatcher QUEUE
# Succeed if the queue's dispatcher, the controller's process that starts its jobs, is connected to this node.
has_dispatcher() {
    local directory
    for directory in "$run/ears/$1".*; do
        if is_channel_active "$directory" && find_process "$directory/main"; then
            return 0
        fi
    done
    return 1
}

# listen CHANNEL LOGOUT_PROBLEM LOGIN_PATH SHELL DIRECTORY
# The listener's main function: handle lines until the controller says `bye` or the channel closes. serve.sh starts it.
# LOGOUT_PROBLEM says why jobs would end with the login, or is empty. DIRECTORY is that of the channel.
# CHANNEL is its name, QUEUE.PID.START. LOGIN_PATH is the login's PATH. SHELL is the command that runs this script.
listen() {
    local name="$1" logout_problem="$2" path="$3" directory="$5" line beat_at=0
    runner_shell=$4
    if read_process self; then
        # Record our PID and start time. `1<>` overwrites the file in place, so that this works on a full disk.
        printf '%s %s\n' "$process_id" "$process_start" 1<>"$directory/main"
    fi

    while IFS= read -r line <&3; do
        if [ "$line" = bye ]; then
            break
        fi
        if take_unnumbered_line "$line"; then
            continue
        fi

        # A request is `NUMBER VERB WORDS...`. Split it, with -f so that a `*` stays as it is.
        set -f
        # shellcheck disable=SC2086
        set -- $line
        set +f
        request_number=${1-}
        if [ "${2-}" = hello ]; then
            # The request is `NUMBER hello NONCE [USER]`. USER is the user on the controller.
            nonce=$3
            # Record what all jobs of this channel have in common (start.sh): queue, user and the login's environment.
            prepare_starts "$name" "${4:--}" "$(print_environment "$path")"
            handle_hello "$logout_problem"
        elif [ $# -ge 2 ]; then
            handle_request "$@"
        fi

        # Show other processes that this channel is active (is_channel_active).
        read_clock
        if [ $((now - beat_at)) -ge $BEAT_INTERVAL ]; then
            beat_at=$now
            printf '%012d\n' "$now" 1<>"$directory/beat"
        fi
        # A dot ends the reply. A request with the number 0 gets none.
        case $request_number in
            *[!0-9]* | '' | 0) ;;
            *) reply . ;;
        esac
    done
    close_channel "$name" "$directory" "$line"
}

# take_unnumbered_line LINE
# Pass on a keeper's report, or remember a line that precedes a start. Fails for any other line.
# A report begins with `!`. The other lines begin with a letter that says which variable next_* gets their text.
take_unnumbered_line() {
    local line="$1"
    case $line in
        '! '*) send_line "$line" ;;
        'x '*) next_variables=${line#x } ;;
        'n '*) next_resources=${line#n } ;;
        'd '*) next_description=${line#d } ;;
        'e '*) next_entry=${line#e } ;;
        *) return 1 ;;
    esac
    return 0
}

# close_channel CHANNEL DIRECTORY LAST_LINE
# Remove what this channel has created: the pools of directories for attempts, its directory, and its reservation.
close_channel() {
    local name="$1" directory="$2" last_line="$3"
    # DIRECTORY is usually ears/CHANNEL. On a full disk, it is elsewhere, and ears/CHANNEL is a link to it.
    rm -rf "$run/pool.$name".* "$run/ears/$name" "$directory" ${advance_claim:+"$advance_claim"}

    # After a boot, the backlog of our queue waits for its dispatcher if the file `attended` exists (feeder.sh).
    # That is needless if the dispatcher has left on purpose.
    select_backlog "$queue"
    if [ "$last_line" = bye ] && [ -e "$backlog/attended" ]; then
        rm -f "$backlog/attended"
    fi
    # As root, end the systemd units that jobs have shared, if no job is left.
    stop_idle_units
}

# handle_request NUMBER VERB WORD...
# Carry out a request. The comments name its words.
handle_request() {
    local verb="$2" name seconds
    shift 2
    case $verb in
        beat) handle_heartbeat ;;
        # MILLICORES BYTES GPUS. Reserve these for the queue's waiting jobs, and reply with all reservations.
        reserve)
            reserve_ahead "$@"
            report_claims
            ;;
        # NAME LINES
        text) receive_text "$@" ;;
        # NAME... Discard texts that the request `text` has sent.
        drop)
            for name in "$@"; do
                unset "text_$name"
            done
            ;;
        # KEY ..., as for parse_start_arguments (start.sh)
        start)
            handle_start "$@"
            next_description=''
            next_entry=''
            # The keeper has got its copy of the job's secrets. No later job may inherit them.
            unset text_secrets
            ;;
        store)
            # The words are those of `start`.
            handle_store "$@"
            next_description=''
            next_entry=''
            ;;
        # KEY NAME
        go) release_rank "$1" "$2" ;;
        list) list_attempts ;;
        # SECONDS KEY... Cancel these attempts, with so many seconds between the first signal and SIGKILL.
        end)
            seconds=$1
            shift
            control_jobs "end $seconds cancelled" "$@"
            ;;
        # KEY...
        poll) report_attempts "$@" ;;
        # `interrupt` makes the next `end` begin with SIGINT. `recall` takes attempts out of the backlog.
        freeze | thaw | interrupt | recall) control_jobs "$verb" "$@" ;;
        # Both remove attempts from the spool. `forget` deletes all their files, and `keep` keeps the jobs' own.
        forget) forget_attempts "$@" ;;
        keep)
            # More files are kept now, so check their size within a minute.
            prune_interval=6000
            keep_files "$@"
            ;;
        # KEY
        checkpoint) report_checkpoint "$1" ;;
        files) report_files "$1" ;;
        # KEY OFFSET BYTES
        read) send_log "$@" ;;
    esac
}

# handle_hello LOGOUT_PROBLEM
# Answer the first request: resume the backlog, and describe the node.
# LOGOUT_PROBLEM says why jobs would end with the login, or is empty.
# Each reply is a word that wire.py knows, and a value.
handle_hello() {
    local logout_problem="$1" line
    reopen_backlog
    if [ -d "$workspaces" ]; then
        (expire_workspaces &)
    fi

    reply "boot $boot"
    reply "home $home"
    if [ "$logout_problem" ]; then
        # Jobs on this node do not outlive the connection.
        reply "fleeting $logout_problem"
    fi
    if can_have_unit; then
        # This login can install a systemd unit (feeder.sh), so a backlog resumes after a reboot.
        reply lasting
    fi
    # The file $levels has the output of the probe (serve.sh), which tests which sandbox levels work here.
    while IFS= read -r line; do
        reply "level $line"
    done <"$levels"
    report_node
}

# Answer the controller's regular request: report the node's state, and do what needs doing from time to time.
handle_heartbeat() {
    # This also sets `now`.
    report_node
    if [ $((now - pruned_at)) -ge $prune_interval ]; then
        # Remove old files in the background, and again after an hour.
        pruned_at=$now
        prune_interval=360000
        (prune_kept &) >/dev/null 2>&1 3<&-
        if [ -d "$workspaces" ]; then
            (expire_workspaces &)
        fi
    fi
    # Restart the process that wakes the keepers (pulse.sh), if it has died.
    revive_pulse
}

# Reply with what decides whether jobs can start here: the free disk space, the owner's rules, and the reservations.
report_node() {
    local free reclaimable=0
    # This is in bytes, or `-` if it is unknown.
    free=$(print_free_space)
    # The files of old attempts are removed if a job needs their space, so that counts as free (prune_kept in spool.sh).
    # The file `yielding` has their bytes.
    IFS= read -r reclaimable 2>/dev/null <"$home/yielding"
    if [ "$free" != - ]; then
        free=$((free + ${reclaimable:-0}))
    fi
    reply "free $free"

    # The owner may forbid all jobs, or only idle jobs, which are those that run while nobody uses the node.
    if ! check_admission; then
        reply "closed $refusal"
    elif ! check_opt_out idle-jobs; then
        reply "idle_closed $refusal"
    fi
    # check_admission has read the owner's policy into policy_* (policy.sh).
    # Its limits apply only to a login that is a guest.
    if [ "$policy_role" = guest ]; then
        reply "policy $policy_cpus $policy_memory $policy_wall $policy_hours"
    fi
    if [ "$policy_sandbox" = 1 ]; then
        reply 'sandbox required'
    fi
    report_claims
}

# receive_text NAME LINES
# Read a shell text from the next lines of the channel into the variable text_NAME. Later requests refer to it by name.
# LINES is the number of those lines, each of which begins with `=` or `-`.
receive_text() {
    local name="$1" lines_left="$2" text='' line
    while [ "$lines_left" -gt 0 ] && IFS= read -r line <&3; do
        case $line in
            # A whole line.
            =*) text=$text${line#=}$nl ;;
            # A piece of a line.
            -*) text=$text${line#-} ;;
            # A keeper's report has come in between.
            '! '*)
                send_line "$line"
                continue
                ;;
            *) continue ;;
        esac
        lines_left=$((lines_left - 1))
    done
    eval "text_$name=\$text"
}

# handle_store KEY WORD...
# Put an attempt into the backlog, unless it has started already, and reply with its state.
# The words are those of `start`.
handle_store() {
    local key="$1"
    # write_entry gets $next_entry without quotes, so that NAME and HOURS become its first two arguments.
    # shellcheck disable=SC2086
    if [ -e "$spool/$key/keeper" ]; then
        report_attempts "$key"
    elif write_entry $next_entry "$@"; then
        reply "$key waiting"
    elif ! check_cleaning; then
        # It could not be stored because `gridtui clean` is running.
        reply "$key unknown $refusal"
    else
        reply "$key unknown cannot write to $home$(explain_write_error)"
    fi
}

# handle_start KEY WORD...
# Start an attempt, unless it has started already, and reply with its state.
handle_start() {
    parse_request "$*" "$next_resources" "$next_description" "$next_variables"
    if [ -e "$spool/$key/keeper" ]; then
        report_attempts "$key"
    elif try_start "$@"; then
        reply "$key running took=0 level=$level"
    elif is_stored; then
        # It goes on waiting in the backlog, or has been withdrawn from there.
        report_attempts "$key"
    else
        # Reply as for an attempt that has ended. `-` is a value that does not exist.
        reply "$key ended exit=- cause=refused level=$level took=0 cpu=- memory=- wrote=0 why=$refusal"
    fi
}

# Succeed if the controller says that the attempt to start is waiting in the backlog.
is_stored() {
    [ "${next_entry##* }" = stored ]
}

# try_start KEY WORD...
# Start the keeper for the attempt that parse_request has described, or set `refusal` and fail.
try_start() {
    check_request || return
    if is_stored; then
        # If other jobs have reserved the resources, a keeper would end the attempt as refused. But a stored attempt
        # should go on waiting, so check that first. With `living`, only the reservations of live processes count.
        check_room living || return
        check_workspace_wait "$key" || return
    fi
    create_directory || return

    # start_keeper first runs its arguments, if any, as a command, and starts no keeper if that fails.
    if [ "$next_entry" ]; then
        start_keeper take_entry "$@" || refuse "cannot write to $home"
    else
        start_keeper || refuse "cannot write to $home"
    fi
}

# take_entry KEY WORD...
# Record in the backlog that this attempt has started. The new entry replaces a waiting one, which may name other GPUs.
# Fails if the attempt should be waiting there, but has been withdrawn.
take_entry() {
    local name_and_hours="${next_entry% stored}"
    # The backlog's directory started/ has the entries of running attempts. The arguments are `started/NAME HOURS ...`.
    # shellcheck disable=SC2086
    write_entry started/$name_and_hours "$@" || return
    if is_stored; then
        # Remove the waiting entry. This fails if it has been withdrawn.
        find_entry "$key" && rm "$entry"
    fi
}

# release_rank KEY NAME
# Let an attempt begin that has waited for the job's attempts on other nodes. The text NAME has their addresses.
release_rank() {
    local key="$1" name="$2"
    # Write the variable text_NAME to the file `go`, which the keeper reads at the event of that name.
    eval "printf %s \"\$text_$name\"" 2>/dev/null >"$spool/$key/go" || return
    send_event go "$key"
}

# report_attempts KEY...
# Reply with the state of each attempt.
report_attempts() {
    local key
    for key in "$@"; do
        describe_attempt "$key"
        reply "$key $attempt_status"
    done
}

# Reply with a line for each attempt on this node: `KEY waiting` if it is in the backlog, and else `KEY unknown`.
# The controller then polls each unknown attempt for its state. Attempts that may be running on another node that shares
# this home are left out.
list_attempts() {
    local path key is_in_backlog
    select_backlog "$queue"
    # An attempt is an entry `...,KEY` in the backlog, or a directory KEY in the spool.
    for path in "$backlog"/*,* "$spool"/*.*.*.*; do
        [ -e "$path" ] || continue
        key=${path##*[/,]}
        # Leave out a repetition that the node has made by itself. The controller asks for it once it has recorded the
        # previous attempt.
        if is_continuation "$key"; then
            continue
        fi

        is_in_backlog=1
        if [ "$path" = "$spool/$key" ]; then
            is_in_backlog=''
        fi
        # An attempt without a keeper has not started.
        if [ "$is_in_backlog" ] && [ ! -e "$spool/$key/keeper" ]; then
            reply "$key waiting"
        elif ! find_other_host "$key"; then
            reply "$key unknown"
        fi
    done
}

# is_continuation KEY
# Succeed if the node has made this attempt by itself, after a previous one that is still in the spool.
is_continuation() {
    local job_key="${1%.*}" number="${1##*.}"
    # The shell can calculate only with a plain decimal number.
    case $number in
        0* | *[!0-9]*) return 1 ;;
    esac
    # The node creates this file when it puts the job's next attempt in the backlog.
    [ -e "$spool/$job_key.$((number - 1))/continued" ]
}

# report_checkpoint KEY
# Reply with the generation of the attempt's newest checkpoint (checkpoints.sh), or with nothing if it has none.
# A checkpoint is the files from which a job can resume. Each saved version has a number, its generation.
report_checkpoint() {
    local key="$1" number
    if IFS= read -r number 2>/dev/null <"$spool/$key/checkpoint"; then
        reply "$number"
    fi
}

# report_files KEY
# Reply with the place of an attempt's directory, `spool` or `kept`, and with its report, which lists the job's files.
# The replies are `at PLACE`, and `left LINE` for each line of the report. An attempt moves to `kept` if its files are
# to stay on the node. There is no reply if it has no report, or is being removed, which its file `forgotten` shows.
report_files() {
    local key="$1" place attempt line
    for place in spool kept; do
        attempt=$home/$place/$key
        if [ -e "$attempt/report" ] && [ ! -e "$attempt/forgotten" ]; then
            reply "at $place"
            # A line with a dot ends the report.
            while IFS= read -r line && [ "$line" != . ]; do
                reply "left $line"
            done <"$attempt/report"
            return
        fi
    done
}

# send_log KEY OFFSET BYTES
# Send a part of a job's log, in base64, or in hexadecimal if the node lacks that.
# A negative offset counts from the end.
send_log() {
    local log="$spool/$1/out" offset="$2" bytes="$3" from
    # `tail -c N` prints the last N bytes, and `tail -c +N` begins at byte N, where the first is 1.
    if [ "$offset" -lt 0 ]; then
        from=${offset#-}
    else
        from=+$((offset + 1))
    fi

    # This line announces the encoded bytes, which follow without the prefix of a reply.
    reply data
    tail -c "$from" "$log" 2>/dev/null | head -c "$bytes" | if command -v base64 >/dev/null; then
        base64
    else
        od -An -v -tx1
    fi
}
