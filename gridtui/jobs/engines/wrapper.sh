# shellcheck shell=sh disable=SC2154 # wrapper.py sets the job's variables
# Run one attempt (one run of a job) under a scheduler. The arguments are POSITION and NODE; wrapper.py explains them.
# The current directory is the attempt's own. The job runs in work/, and its result goes into the file `report`.
#
# All names start with gt_, because assigning a variable that is exported would change it for the job.
# Times are in hundredths of a second.
#
# wrapper.py puts these before this text:
#   gt_limit        the most bytes of output to print
#   gt_wall         the time limit, or 0 for none
#   gt_project      the project's path on the controller, or empty
#   gt_tar          the options with which tar unpacks the inputs
#   gt_has_inputs   1 if the job has inputs, otherwise empty
#   gt_cmd_text     the text of the file `cmd`, which starts the job
#   gt_script_text  the text of the file `script`, which `cmd` may use
#   gt_export_N     a function for each position N. It exports the job's variables, and takes POSITION and NODE
# ../runner/files.sh also comes first. It has:
#   MARK_START      shell text that records when the job starts
#   count_files     prints `files=N bytes=N disk=N`, and the first names of the files that the job has written since
#   nest_work       moves work/ to root/PROJECT, and leaves a link. So what the job writes to `..` can be collected
#   unnest_work     undoes that
# slurm/batch.sh uses gt_pid and gt_signal.

# The process id of the job, once it has started, and its exit status, once it has ended.
gt_pid=''
gt_code=''
# Why the job has ended: exit, cancelled or wall.
gt_cause='exit'
# The process id of gt_watch_wall, if it runs.
gt_timer=''
gt_dir=$PWD

# Set gt_now to the time since the node has booted.
gt_read_clock() {
    local gt_uptime gt_seconds gt_hundredths
    # It looks like 1234.08.
    read -r gt_uptime _ </proc/uptime
    gt_seconds=${gt_uptime%.*}
    gt_hundredths=${gt_uptime#*.}
    # The shell would read 08 as an octal number, so compute 108 - 100.
    gt_now=$((gt_seconds * 100 + 1$gt_hundredths - 100))
}

# gt_signal SIGNAL
# Send a signal to the process group of the job, gt_pid.
gt_signal() {
    local gt_name="$1"
    # Shells differ in which of these two forms they accept.
    kill -s "$gt_name" -- "-$gt_pid" && return 0
    kill "-$gt_name" "-$gt_pid" && return 0
    # There is no such group, so signal only the job's first process. Skip that if the job has ended (gt_code is set),
    # because its id may belong to another process by then.
    [ -z "$gt_code" ] || return 0
    kill "-$gt_name" "$gt_pid"
} 2>/dev/null

# Copy the job's output from standard input to standard output, but at most gt_limit bytes of it.
# The head is printed as it arrives. Of the rest, only the tail is printed, which gets a sixteenth of the limit.
# At the end, this writes the number of bytes into the file `wrote`, and removes `pipe` to show that it has finished.
# That number is the head plus what was kept of the rest, so it does not count all of the output that was left out.
gt_copy_output() {
    local gt_tail_size gt_head_size gt_left gt_block gt_copied gt_head_copied
    # Outlive SIGTERM, so that the last output of a cancelled job is copied too.
    trap '' TERM
    gt_tail_size=$((gt_limit / 16))
    gt_head_size=$((gt_limit - gt_tail_size))

    # Print the head. dd counts a short read from the pipe as a whole block, so it may stop early, and must run again.
    # tee puts a copy into the file `chunk`, only so that we can count the bytes. No bytes mean the end of the output.
    gt_left=$gt_head_size
    while [ "$gt_left" -gt 0 ]; do
        gt_block=$((gt_left < 65536 ? gt_left : 65536))
        dd bs=$gt_block count=$((gt_left / gt_block)) 2>/dev/null | tee chunk
        # `$((...))` removes any spaces around the number.
        gt_copied=$(($(wc -c <chunk)))
        [ "$gt_copied" -gt 0 ] || break
        gt_left=$((gt_left - gt_copied))
    done
    gt_head_copied=$((gt_head_size - gt_left))

    # Print the tail. `chunk` now gets the tail and one byte before it. If that byte exists, some output is left out.
    # cat hides from tail that the input is a FIFO. The Rust version of tail would open it again, and wait for a writer.
    cat | tail -c $((gt_tail_size + 1)) >chunk
    if [ -s chunk ]; then
        [ "$(wc -c <chunk)" -le $gt_tail_size ] || printf '\n[gridtui: output omitted]\n'
        tail -c $gt_tail_size chunk
    fi
    echo $((gt_head_copied + $(wc -c <chunk))) >wrote
    rm -f chunk pipe
}

# Wait until gt_wall has passed since gt_since. Then create the file `wall`, and send SIGTERM to the job.
# SIGKILL follows after ten seconds. This runs in the background, and gives up if the wrapper has gone.
# gt_since is the time at which the wrapper has started.
gt_watch_wall() {
    while gt_read_clock && [ $((gt_now - gt_since)) -lt "$gt_wall" ]; do
        sleep 1
        # In the background too, $$ is the wrapper's id. Signal 0 only tests that it exists.
        kill -0 $$ || return
    done
    : >wall
    gt_signal TERM
    # One long sleep would stay behind when this function is killed.
    for _ in 1 2 3 4 5 6 7 8 9 10; do
        sleep 1
    done
    gt_signal KILL
}

# gt_finish CAUSE REASON
# Write the file `report` atomically, and exit with the job's status, gt_code. That is 125 if the job has not run.
# The report ends with the REASON for a failure. If REASON is empty, it lists the files that the job has written.
# CAUSE is one of the values of gt_cause, or `broken` if the job could not be started. The first line is like
# `exit=0 cause=exit level=plain took=150 cpu=0m1.2s,0m0.1s wrote=42 files=...`. `plain` means without a sandbox.
gt_finish() {
    local gt_final_cause="$1" gt_reason="$2" gt_wrote='' gt_user gt_system gt_usage gt_details
    trap '' TERM
    gt_read_clock

    # The second line of `times` has the CPU time of this shell's children.
    times >cpu
    {
        read -r _
        read -r gt_user gt_system
    } <cpu
    # gt_copy_output has written this count of bytes, if it has finished.
    read -r gt_wrote <wrote
    gt_usage="took=$((gt_now - gt_since)) cpu=$gt_user,$gt_system wrote=$gt_wrote"

    unnest_work
    if [ -n "$gt_reason" ]; then
        gt_details="why=$gt_reason"
    else
        gt_details=$(export LC_ALL=C && count_files)
    fi

    if printf '%s\n' "exit=$gt_code cause=$gt_final_cause level=plain $gt_usage $gt_details" >report.part; then
        mv -f report.part report
    fi
    exit "${gt_code:-125}"
} 2>/dev/null

# Create the job's directories and scripts, and the FIFO for its output. Fails at the first step that does.
gt_create_files() {
    local gt_prefix=''
    # With inputs, `cmd` first records when it starts. count_files can then tell the job's own files from the inputs.
    if [ "$gt_has_inputs" ]; then
        gt_prefix=$MARK_START
    fi
    mkdir -p work tmp || return
    mkfifo pipe || return
    printf '%s\n%s' "$gt_prefix" "$gt_cmd_text" >cmd || return
    printf %s "$gt_script_text" >script
}

# Prepare the attempt's directory, and unpack the inputs into work/. If that fails, report it and exit.
gt_prepare_directory() {
    local gt_error
    # These are from an earlier run, if the scheduler has requeued the job.
    rm -f report wrote wall pipe

    if ! gt_error=$(gt_create_files 2>&1); then
        gt_finish broken "cannot prepare the job directory: $gt_error"
    fi
    if [ -e inputs.tar ] && ! gt_error=$(tar "$gt_tar" inputs.tar -C work 2>&1); then
        gt_finish broken "cannot unpack the inputs: $gt_error"
    fi
    if [ -n "$gt_project" ] && ! gt_error=$(nest_work "$gt_project" 2>&1); then
        gt_finish broken "cannot prepare the job directory: $gt_error"
    fi
}

# gt_exec_job POSITION NODE
# Replace this process with the job, in a session of its own if the node has setsid. Exits with 125 if it cannot.
# The job's temporary directory is gt_tmp, or else tmp/ in the attempt's directory, gt_dir.
gt_exec_job() {
    local gt_export="gt_export_$1"
    # There is such a function only for a valid position.
    if ! command -v "$gt_export" >/dev/null; then
        echo "invalid position $1"
        exit 125
    fi
    "$gt_export" "$@" || exit 125
    cd work || exit 125
    export TMPDIR="${gt_tmp:-$gt_dir/tmp}"
    if command -v setsid >/dev/null; then
        exec setsid /bin/sh "$gt_dir/cmd"
    fi
    exec /bin/sh "$gt_dir/cmd"
}

# Handle SIGTERM: note that the attempt is cancelled, and pass the signal on if the job has started.
# shellcheck disable=SC2317 # a trap calls it
gt_cancel_job() {
    gt_cause=cancelled
    if [ -n "$gt_pid" ]; then
        gt_signal TERM
    fi
}

# gt_start_job POSITION NODE
# Start the job, the copy of its output and the watch on its time limit. Sets gt_tmp, gt_pid and gt_timer.
gt_start_job() {
    # The attempt's directory may be too deep for temporary files: the path of a Unix socket has at most 107 bytes.
    gt_tmp=$(mktemp -d "${TMPDIR:-/tmp}/gridtui-job.XXXXXX" 2>/dev/null)
    gt_copy_output <pipe &

    trap gt_cancel_job TERM
    (gt_exec_job "$1" "$2") >pipe 2>&1 </dev/null &
    gt_pid=$!
    # SIGTERM may have come before gt_pid was set.
    if [ $gt_cause = cancelled ]; then
        gt_signal TERM
    fi

    if [ "$gt_wall" -gt 0 ]; then
        gt_watch_wall >/dev/null 2>&1 &
        gt_timer=$!
    fi
}

# Wait until the job, gt_pid, has ended. Sets gt_code to its exit status.
gt_wait_for_job() {
    local gt_status
    # A signal to this shell interrupts `wait`, which then returns more than 128.
    while :; do
        wait $gt_pid
        gt_status=$?
        # If the job still exists, `wait` was interrupted.
        kill -0 $gt_pid || break
    done 2>/dev/null

    if [ "$gt_status" -le 128 ]; then
        gt_code=$gt_status
        return 0
    fi

    # Either a signal has killed the job, or `wait` was interrupted and the job has ended just afterwards. Ask again.
    wait $gt_pid 2>/dev/null
    gt_code=$?
    # 127 means that the shell has already given the job's status. So the first answer was right.
    if [ $gt_code = 127 ]; then
        gt_code=$gt_status
    fi
}

# End the watch on the time limit and the processes that the job has left behind. Remove its temporary directory.
gt_clean_up() {
    if [ -n "$gt_timer" ]; then
        kill "$gt_timer" 2>/dev/null
    fi
    gt_signal KILL
    if [ -n "$gt_tmp" ]; then
        rm -rf "$gt_tmp" 2>/dev/null
    fi
}

# Wait until gt_copy_output has removed `pipe`. A detached process can hold that open forever, so give up after 20 s.
gt_wait_for_output() {
    local gt_deadline
    gt_read_clock
    gt_deadline=$((gt_now + 2000))
    while [ -p pipe ] && gt_read_clock && [ $gt_now -lt $gt_deadline ]; do
        # Some versions of sleep accept only whole seconds.
        sleep 0.02 || sleep 1
    done 2>/dev/null
}

gt_read_clock
gt_since=$gt_now
gt_prepare_directory
gt_start_job "$1" "$2"
gt_wait_for_job
gt_clean_up
if [ -e wall ]; then
    gt_cause=wall
fi
gt_wait_for_output
gt_finish $gt_cause ''
