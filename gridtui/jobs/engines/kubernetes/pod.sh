# shellcheck shell=sh
# Everything that runs in a pod. The arguments are the name of a function, and that function's arguments.
# A later release of gridtui may call the functions of an existing pod, so keep their names and arguments.
#
# A pod runs one attempt (one run of a job). It has up to three containers:
#   inputs  comes first, and only if the inputs are large. It waits until gridtui has sent them (receive_inputs)
#   job     runs run_job
#   files   runs serve_files, and stays so that gridtui can fetch the results (read_file, pack_written)
#
# The current directory is a volume that they share. ../order is the ConfigMap with the wrapper (../wrapper.py), which
# runs the job and writes the file `report`. Kubernetes shows ../message in the pod's status when `job` has ended.
# It also sets JOB_COMPLETION_INDEX, the attempt's position in its batch, and GRIDTUI_NODE.
# The prefix gt_ keeps a name apart from the image's own variables, which the job inherits.

# The exit status if the job cannot start, and the one after SIGTERM.
GT_EXIT_CANNOT_START=125
GT_EXIT_TERMINATED=143
# A longer log does not go through the container's own log.
GT_MAX_PRINTED_LOG=1048576

# Exit with a message if the image lacks a program that the wrapper needs.
require_tools() {
    local tool
    for tool in dd mkfifo sleep tail tee wc; do
        if ! command -v $tool >/dev/null; then
            echo "the image has no $tool" >../message && exit $GT_EXIT_CANNOT_START
        fi
    done
}

# Run the wrapper, and wait for it. Its output goes to `log` and to standard output. Sets status to its exit status.
run_wrapper() {
    mkfifo output || exit $GT_EXIT_CANNOT_START
    tee log <output &
    HOME=$PWD/work /bin/sh ../order/wrapper "$JOB_COMPLETION_INDEX" "$GRIDTUI_NODE" >output &
    pid=$!
    # Pass SIGTERM on to the wrapper, and let it write its report.
    trap 'kill $pid; wait $pid' TERM
    echo $pid >pid
    # stop_job may have run before the file `pid` existed.
    if [ -e stop ]; then
        kill $pid
    fi
    wait $pid
    status=$?
}

# Succeed if the file `log` is too long to go through the container's own log.
is_log_too_long() {
    [ "$(wc -c <log)" -gt $GT_MAX_PRINTED_LOG ]
}

# has_nothing_to_fetch REPORT STATUS
# Succeed if the job has ended by itself with STATUS, has written no files, and its log is short enough to print.
# REPORT is the first line of the wrapper's report, such as `exit=0 cause=exit level=plain ... files=0 bytes=0 disk=0`.
has_nothing_to_fetch() {
    local report="$1" status="$2"
    case $report in
        "exit=$status cause=exit "*" files=0 "*) ! is_log_too_long ;;
        *) return 1 ;;
    esac
}

# run_job HAS_OUTPUTS
# Run the job, write the first line of its report to ../message, and exit with its status.
# HAS_OUTPUTS is 1 if the job declares outputs, and otherwise 0.
run_job() {
    local gt_has_outputs="$1" gt_report
    # gridtui adds this mark to the ConfigMap if the attempt is cancelled before it starts.
    if [ -e "../order/stop.$JOB_COMPLETION_INDEX" ]; then
        exit $GT_EXIT_TERMINATED
    fi
    # Small inputs come in the ConfigMap. The wrapper expects them in the current directory.
    if [ -e ../order/inputs.tar ]; then
        ln -s ../order/inputs.tar inputs.tar
    fi
    require_tools

    # This sets `status`, and starts a `tee` in the background, which writes the file `log`.
    run_wrapper
    [ -e report ] || exit $status
    # The wrapper removes its FIFO `pipe` when the job's output has ended. Only then can we wait for tee.
    # If the FIFO is still there, a detached process holds the output open, maybe forever.
    [ -p pipe ] || wait

    # A pod reserves its resources until all containers have ended. So end the container `files` if we can.
    read -r gt_report <report
    if [ "$gt_has_outputs" = 0 ] && has_nothing_to_fetch "$gt_report" $status; then
        # The word `released` tells gridtui that only the log is left.
        gt_report="released $gt_report"
        # serve_files waits for this file. It then prints the log, and ends.
        : >release
    fi
    printf '%s\n' "$gt_report" >../message
    exit $status
}

# kill_job WRAPPER_PID
# Kill the job, but spare the wrapper, which lists the job's files.
# The job is the wrapper's child that leads a process group, if the image has setsid.
kill_job() {
    local wrapper_pid="$1" process process_id stat
    for process in /proc/[0-9]*; do
        process_id=${process#/proc/}
        # The line is `PID (NAME) STATE PARENT GROUP ...`. NAME may contain anything, so cut at the last bracket.
        read -r stat <"$process/stat"
        case ${stat##*) } in
            # Any state, the wrapper as its parent, and its own id as its group.
            ?" $wrapper_pid $process_id "*) kill -9 "$process_id" ;;
        esac
    done
}

# stop_job GRACE
# Send SIGTERM to the wrapper, and return. After GRACE seconds the job is killed, and a minute later the wrapper too.
# gridtui runs this beside run_job, which has written the wrapper's PID to the file `pid`.
stop_job() {
    local grace="$1" wrapper_pid
    # If the wrapper has not started yet, run_wrapper finds this file, and stops it.
    : >stop
    wrapper_pid=$(cat pid) || exit 0
    kill "$wrapper_pid" || exit 0
    {
        sleep "$grace"
        kill_job "$wrapper_pid"
        sleep 60
        kill -9 "$wrapper_pid"
    } </dev/null >/dev/null 2>&1 &
}

# await_file PATH
# Wait until a file exists. This looks ten times a second for five seconds, and then once a second.
await_file() {
    local path="$1" tries=0
    # The first process of a container ignores SIGTERM, unless it has a handler.
    trap 'exit $GT_EXIT_TERMINATED' TERM
    until [ -e "$path" ]; do
        tries=$((tries + 1))
        if [ $tries -lt 50 ]; then
            sleep 0.1
        else
            sleep 1
        fi
    done
}

# Keep the container alive until run_job says that only the log is left. Then print the log, and a dot to mark its end.
serve_files() {
    await_file release
    # Container logs change line endings, so encode it.
    base64 <log && echo .
}

# receive_inputs SIZE
# Write SIZE bytes of standard input to inputs.tar, atomically. Fails if there are fewer.
receive_inputs() {
    local size="$1"
    trap 'rm -f "part.$$"' EXIT
    head -c "$size" >"part.$$" || return
    [ "$(wc -c <"part.$$")" -eq "$size" ] || return
    mv "part.$$" inputs.tar
}

# read_file PATH OFFSET LIMIT
# Print at most LIMIT bytes of a file, after OFFSET bytes. Prints nothing if the file does not exist.
read_file() {
    local path="$1" offset="$2" limit="$3"
    if [ -e "$path" ]; then
        tail -c "+$((offset + 1))" "$path" | head -c "$limit"
    fi
}

# Print the files in work/ as a series of tar files, except for unchanged inputs.
# A job with inputs creates tmp/.gridtui when it starts (see ../../runner/files.sh). A file is an unchanged input if
# it is older than that mark. `stat -c %Z` prints when a file or its attributes last changed, in seconds.
pack_written() {
    local started
    started=$(stat -c %Z tmp/.gridtui 2>/dev/null)
    cd work || return
    # find passes all names, except for directories and sockets, to an inner shell, in one or more calls.
    # That shell gets the start time as $0, or 0 for a job without inputs. It removes the older files from its
    # arguments, and packs the rest.
    # shellcheck disable=SC2016 # the inner shell expands its own variables
    find . ! -type d ! -type s -exec sh -c '
        started=$0
        if [ "$started" != 0 ]; then
            # Take each name from the front of the arguments. Append it again, unless the file is older.
            for name; do
                shift
                [ "$(stat -c %Z "$name")" -lt "$started" ] || set -- "$@" "$name"
            done
        fi
        if [ $# != 0 ]; then
            tar -cf - "$@"
        fi' "${started:-0}" {} +
}

"$@"
