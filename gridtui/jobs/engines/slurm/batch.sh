# shellcheck shell=sh disable=SC2154 # submitter.py sets the array's values
# The batch script: prepare the directory of an attempt (one run of a job) on its compute node.
# The wrapper (../wrapper.sh) follows this text, and runs the job. It has gt_pid and gt_signal.
# All names start with gt_, because assigning a variable that is exported would change it for the job.
#
# submitter.py puts these before this text:
#   gt_root           the directory that contains the attempts' directories
#   gt_list_elements  a function that calls gt_match_element for each element of the array
#   gt_list_nodes     a function that calls gt_match_node for each node that gridtui can log in to
#   gt_write_inputs   a function that creates inputs.tar, if the job has inputs

# These exit statuses say why the attempt has no directory. replies.py knows them too.
gt_exit_unwritable=73
gt_exit_unshared=78

# gt_match_element INDEX POSITION KEY
# If this job has that index in Slurm's array, set gt_position (the wrapper's argument) and gt_key (the attempt's name).
# One submission is an array, which has an element for each attempt. A job outside an array counts as index 0.
gt_match_element() {
    if [ "$1" = "${SLURM_ARRAY_TASK_ID:-0}" ]; then
        gt_position=$2
        gt_key=$3
    fi
}

# gt_match_node SLURM_NAME INVENTORY_NAME
# If this job runs on that node, set gt_node to the node's name in the inventory, and gt_reachable to 1.
gt_match_node() {
    if [ "$1" = "$SLURMD_NODENAME" ]; then
        gt_node=$2
        gt_reachable=1
    fi
}

# Succeed if this node shares gt_root with the login node, which has created the file `shared` in it.
gt_is_root_shared() {
    if [ -e "$gt_root/shared" ]; then
        return 0
    fi
    # The NFS client's cache may be outdated. Listing the directory and its parent refreshes it.
    ls "${gt_root%/*}" "$gt_root"
    [ -e "$gt_root/shared" ]
}

# Create the attempt's directory, and change into it. Fails if gt_root belongs to another user.
gt_enter_directory() {
    (umask 077 && mkdir -p "$gt_root/$gt_key") || return
    # shellcheck disable=SC3067 # dash and busybox have -O
    [ -O "$gt_root" ] || return
    cd "$gt_root/$gt_key" || return
}

# gt_signal_session SIGNAL
# Send a signal to all processes in the job's session, or else to its process group. Does nothing before its start.
# gt_pid is the job's first process. It leads that session, if the node has setsid. gt_signal signals the process group.
gt_signal_session() {
    [ -n "$gt_pid" ] || return 0
    pkill "-$1" -s "$gt_pid" || gt_signal "$1"
} 2>/dev/null

gt_node=$SLURMD_NODENAME
gt_reachable=''
gt_list_elements
gt_list_nodes

# Start no job whose results would be out of reach.
if [ -z "$gt_reachable" ] && ! gt_is_root_shared; then
    exit $gt_exit_unshared
fi
gt_enter_directory || exit $gt_exit_unwritable

# A backup controller with outdated state may start a job again. Unlike a requeued job, it has no restart count.
if [ -e node ] && [ -z "$SLURM_RESTART_COUNT" ]; then
    exit 0
fi
if ! echo "$SLURMD_NODENAME" >node || ! gt_write_inputs; then
    rm -rf "$PWD"
    exit $gt_exit_unwritable
fi
exec >>log 2>&1

# Otherwise srun would inherit --export=NONE.
export SLURM_EXPORT_ENV=ALL SLURM_SUBMIT_DIR="$PWD/work"
unset SLURM_GET_USER_ENV

# Only operators may suspend a job, and scancel cannot shorten KillWait. So gridtui sends these signals to this shell.
# They are harmless if they arrive before the traps exist.
trap 'gt_signal_session STOP' URG
trap 'gt_signal_session CONT' CONT
trap 'gt_signal_session KILL' WINCH

# The arguments of the wrapper.
set -- "$gt_position" "$gt_node"
