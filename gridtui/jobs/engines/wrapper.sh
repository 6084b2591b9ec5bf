# shellcheck shell=sh disable=SC2154 # wrapper.py prepends the job
# Run one attempt under a scheduler. Variables start with gt_, because assigning an exported one would change it for the job.

gt_clock() {
    read -r gt_now _ </proc/uptime
    gt_now=$((${gt_now%.*} * 100 + 1${gt_now#*.} - 100))
}

gt_signal() { kill -s "$1" -- "-$gt_pid" || kill "-$1" "-$gt_pid" || [ -n "$gt_code" ] || kill "-$1" "$gt_pid"; } 2>/dev/null

gt_copy() { # prints the start of the output as it arrives, then the end
    trap '' TERM
    gt_last=$((gt_limit / 16))
    gt_left=$((gt_limit - gt_last)) gt_size=1
    while [ "$gt_left" -gt 0 ] && [ "$gt_size" -gt 0 ]; do
        gt_block=$((gt_left < 65536 ? gt_left : 65536))
        dd bs=$gt_block count=$((gt_left / gt_block)) 2>/dev/null | tee chunk
        gt_size=$(($(wc -c <chunk)))
        gt_left=$((gt_left - gt_size))
    done
    cat | tail -c $((gt_last + 1)) >chunk # the Rust tail would open the FIFO again, and wait for a writer
    if [ -s chunk ]; then
        [ "$(wc -c <chunk)" -le $gt_last ] || printf '\n[gridtui: output omitted]\n'
        tail -c $gt_last chunk
    fi
    echo $((gt_limit - gt_last - gt_left + $(wc -c <chunk))) >wrote
    rm -f chunk pipe
}

gt_watch_wall() {
    while gt_clock && [ $((gt_now - gt_since)) -lt "$gt_wall" ]; do
        sleep 1
        kill -0 $$ || return
    done
    : >wall
    gt_signal TERM
    for _ in 1 2 3 4 5 6 7 8 9 10; do sleep 1; done
    gt_signal KILL
}

gt_finish() { # cause, reason
    trap '' TERM
    gt_clock
    times >cpu
    { read -r _ && read -r gt_user gt_system; } <cpu
    read -r gt_wrote <wrote
    unnest_work
    gt_files="why=$2"
    [ -n "$2" ] || gt_files=$(export LC_ALL=C && count_files)
    printf '%s\n' "exit=$gt_code cause=$1 level=plain took=$((gt_now - gt_since)) cpu=$gt_user,$gt_system wrote=$gt_wrote $gt_files" >report.part &&
        mv -f report.part report
    exit "${gt_code:-125}"
} 2>/dev/null

gt_pid='' gt_code='' gt_cause=exit gt_timer='' gt_wrote='' gt_dir=$PWD
gt_clock
gt_since=$gt_now
rm -f report wrote wall pipe # of an earlier run that the scheduler requeued
gt_error=$({ mkdir -p work tmp && mkfifo pipe && gt_write_job; } 2>&1) || gt_finish broken "cannot prepare the job directory: $gt_error"
if [ -e inputs.tar ]; then
    gt_error=$(tar "$gt_tar" inputs.tar -C work 2>&1) || gt_finish broken "cannot unpack the inputs: $gt_error"
fi
[ -z "$gt_project" ] || gt_error=$(nest_work "$gt_project" 2>&1) || gt_finish broken "cannot prepare the job directory: $gt_error"

# The path of a Unix socket has at most 107 bytes.
gt_tmp=$(mktemp -d "${TMPDIR:-/tmp}/gridtui-job.XXXXXX" 2>/dev/null)
gt_copy <pipe &
trap 'gt_cause=cancelled; [ -z "$gt_pid" ] || gt_signal TERM' TERM
(
    gt_export "$1" "$2" && cd work || exit 125
    export TMPDIR="${gt_tmp:-$gt_dir/tmp}"
    ! command -v setsid >/dev/null || exec setsid /bin/sh "$gt_dir/cmd"
    exec /bin/sh "$gt_dir/cmd"
) >pipe 2>&1 </dev/null &
gt_pid=$!
[ $gt_cause = exit ] || gt_signal TERM
if [ "$gt_wall" -gt 0 ]; then
    gt_watch_wall >/dev/null 2>&1 &
    gt_timer=$!
fi
while :; do # a signal interrupts `wait`
    wait $gt_pid
    gt_status=$?
    kill -0 $gt_pid || break
done 2>/dev/null
if [ "$gt_status" -gt 128 ]; then # the job may have ended between the signal and the test
    wait $gt_pid 2>/dev/null
    gt_code=$?
    [ $gt_code = 127 ] || gt_status=$gt_code
fi
gt_code=$gt_status
[ -z "$gt_timer" ] || kill "$gt_timer" 2>/dev/null
gt_signal KILL
[ -z "$gt_tmp" ] || rm -rf "$gt_tmp" 2>/dev/null
[ ! -e wall ] || gt_cause=wall

# A detached process can hold the pipe open forever.
gt_clock
gt_until=$((gt_now + 2000))
while [ -p pipe ] && gt_clock && [ $gt_now -lt $gt_until ]; do sleep 0.02 || sleep 1; done 2>/dev/null
gt_finish $gt_cause ''
