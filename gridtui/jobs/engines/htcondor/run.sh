# shellcheck shell=sh disable=SC2154 # submit.py sets gt_level
# Run the wrapper (../wrapper.py, here job.sh) in HTCondor's scratch directory, and pack the results.
# The arguments are the wrapper's POSITION, and HTCondor's name for this machine.
# When this ends, HTCondor transfers `log`, `result` and `work.tar` to the access point.
# All names start with gt_, because assigning a variable that is exported would change it for the job.
#
# submit.py puts these before this text:
#   gt_level          the job's sandbox level: plain or container
#   gt_list_machines  a function that calls gt_match_machine for each machine with another name in the inventory
#   gt_pack_outputs   a function like gt_pack that packs only the job's declared outputs
#   gt_pack           from ../pack.sh: prints the files that arguments of `find` select, as tar files

gt_position=$1
gt_machine=$2
# The machine's name in the inventory.
gt_node=$gt_machine
# The process id of the wrapper, once it has started.
gt_wrapper=''
# 1 once HTCondor has sent SIGTERM.
gt_stopped=''

# gt_match_machine MACHINE NODE
# If this machine is MACHINE, set gt_node to NODE.
# shellcheck disable=SC2317 # gt_list_machines calls it
gt_match_machine() {
    if [ "$1" = "$gt_machine" ]; then
        gt_node=$2
    fi
}

# Print the job's files in work/ as tar files. Unchanged inputs are included only if they are declared outputs too.
gt_pack_results() (
    # If the job has removed work/, there is nothing to pack, and that is no error.
    chmod u+rx work || exit 0
    cd work || exit 0
    # The job may have made files unreadable.
    # `! -perm -400` selects those that their owner cannot read.
    find . ! -type l ! -perm -400 -exec chmod u+rX {} \;

    # A job with inputs creates this file when it starts (MARK_START in ../../runner/files.sh). Its name ends in a dash.
    gt_start_mark=../tmp/.gridtui-
    # `-cnewer` selects what has changed since the start. This `find` searches nothing (-prune), and is only a test: it
    # fails if the file is missing, or if `find` lacks -cnewer. Then everything is packed.
    if find . -prune -cnewer $gt_start_mark >/dev/null 2>&1; then
        gt_pack -cnewer $gt_start_mark || exit
        # Add the declared outputs that have not changed.
        gt_pack_outputs ! -cnewer $gt_start_mark
    else
        gt_pack
    fi
)

# Run the wrapper with its output in `log`, and pass SIGTERM on to it. Sets gt_status to its exit status.
gt_run_wrapper() {
    trap 'gt_stopped=1; kill $gt_wrapper' TERM
    /bin/sh job.sh "$gt_position" "$gt_node" >>log 2>&1 &
    gt_wrapper=$!
    # SIGTERM may have come before gt_wrapper was set.
    if [ -n "$gt_stopped" ]; then
        kill $gt_wrapper
    fi

    # A signal interrupts `wait`, so repeat it while the wrapper exists.
    while :; do
        wait $gt_wrapper
        gt_status=$?
        kill -0 $gt_wrapper || break
    done
}

# Write the job's files to `work.tar`, and the wrapper's report to `result`. If packing fails, `result` says why.
gt_write_results() {
    if gt_error=$(gt_pack_results 2>&1 >work.tar); then
        # The wrapper does not know whether it has run in a container, and always reports `level=plain`. Correct that.
        sed "1s/level=plain/level=$gt_level/" report >result
    else
        : >work.tar
        echo "exit=$gt_status cause=disk why=cannot pack the outputs: $gt_error" >result
    fi
}

export PATH HOME="${HOME:-$PWD/tmp}"
gt_list_machines
: >log
: >work.tar

# HTCondor streams our standard output to the access point, and that blocks while the access point is down.
# So the job writes to `log`, and only this `tail` writes to the stream.
tail -c +1 -f log &
gt_tail=$!
gt_run_wrapper
# HTCondor discards the files of a removed or evicted job, so let the stream catch up.
if [ -n "$gt_stopped" ]; then
    sleep 1
fi
kill $gt_tail

gt_write_results
exit "$gt_status"
