# Admit an attempt, and start its keeper.
#
# An attempt is one run of a job. It gets a directory in $spool, named by its key. Its keeper (keeper.sh) is the process
# that supervises it. That is a subshell, so it inherits the variables below. Two kinds of processes start keepers: the
# listener, which serves one channel (a controller's connection), and the feeder, which starts jobs from the backlog,
# where they wait on the node.
#
# The functions check_* set `refusal` to a reason, and fail, if the job must not run. From other parts of the runner:
#   common.sh   home, spool, run, login_locale, login_umask, nl (a newline), remove_trees
#               `refuse REASON`, which sets `refusal` and fails; `create_exclusively FILE`, which fails if it exists
#               check_cleaning, which refuses while `gridtui clean` runs
#               explain_write_error, which prints a reason such as `: No space left on device`, or nothing
#   policy.sh   read_policy, which sets the rules of the node's owner for our login:
#                 policy_closed    why it may not run jobs now, or empty
#                 policy_sandbox   1 if its jobs need a sandbox
#                 policy_wall      the seconds that a job may run, or 0 for no limit
#   owner.sh    `check_opt_out jobs`, which refuses if the owner has forbidden all jobs, and check_idle
#   output.sh   choose_copier, which finds out how keepers can store the output of jobs
#   disk.sh     read_disk, which sets disk_free, and print_requested_space
#   spool.sh    `prune_kept BYTES`, which frees space by removing the files of old attempts

# About this process. prepare_starts sets these. A channel is named QUEUE.PID.START.
queue=''
channel=''
# Our account on the node. The launchers of all releases read `uid`.
uid=''
login=''
# The user on the controller.
person=''
# The output of print_environment.
login_environment=''
# In millicores and bytes.
node_cpus=0
node_memory=0

# About the attempt to start. parse_request sets these.
key=''
# For the owner's log.
description=''
# The sandbox level. `plain` is no sandbox.
level=''
# Set if it is one of several ranks, and must wait until all are ready.
is_gated=''

# Shell texts: the sandbox's functions, the job's command, its script if that begins with `#!`, what places its inputs,
# and the exports of this attempt's own variables.
launcher=''
job_command=''
job_script=''
inputs=''
variables=''

# Its limits: the time in centiseconds or `-`, the seconds from SIGTERM to SIGKILL, and the bytes of output.
wall=''
grace=''
output_limit=''

# Its needs: millicores, bytes, GPU numbers with spaces, and whether it needs only a part of a GPU.
need_cpus=0
need_memory=0
need_disk=0
need_gpus=''
shares_gpu=''
# The millicores that the node has for jobs, and whether the inventory sets them.
slots=0
has_fixed_slots=''

# An idle job runs only while the owner does not use the node. idle_after is empty for any other job.
# These three are the arguments of check_idle: the seconds without user activity that the job needs, the other load that
# it tolerates (in thousandths per core), and 1 if it may run on battery.
idle_after=''
idle_load=''
idle_battery=''
# In centiseconds: from the owner's return until it is frozen, from then until it is evicted, and from its start until
# its allowed hours end (`-` for never).
idle_freeze=''
idle_evict=''
idle_until=''

# The pool is a directory in $run with empty directories for attempts, which are created ahead to make starts faster.
# These are the serial number of the current pool, and how many it has left. Their names are 0 to pool_size - 1.
pool_number=0
pool_size=0

# prepare_starts CHANNEL PERSON ENVIRONMENT
# Set the variables about this process, which the head of this file describes. CHANNEL is QUEUE.PID.START, PERSON is the
# user on the controller, and ENVIRONMENT is the output of print_environment.
prepare_starts() {
    local kilobytes
    channel=$1
    queue=${channel%%.*}
    person=$2
    login_environment=$3
    uid=$(id -u)
    login=$(id -un)

    # Count all CPUs of the node, as the controller does when it places jobs. `nproc` would count only the CPUs that
    # this process may use.
    node_cpus=$(grep -c '^processor' /proc/cpuinfo) || node_cpus=$(getconf _NPROCESSORS_ONLN)
    node_cpus=$((${node_cpus:-0} * 1000))
    # The first line is `MemTotal: N kB`.
    IFS=' ' read -r _ kilobytes _ </proc/meminfo
    node_memory=$((kilobytes * 1024))
}

# print_environment LOGIN_PATH
# Print one line of shell text that restores the login's umask, PATH, locale and time zone.
# An SSH command has these, but systemd does not pass them on to a job.
print_environment() {
    local path="$1" name value
    printf 'umask %s; ' "$login_umask"
    for name in PATH LC_ALL LANG LANGUAGE LC_CTYPE LC_COLLATE LC_NUMERIC LC_TIME LC_MESSAGES LC_MONETARY TZ; do
        # The runner has changed the first two for itself.
        case $name in
            PATH) value=$path ;;
            LC_ALL) value=$login_locale ;;
            # Read the variable whose name is in $name.
            *) eval "value=\${$name-}" ;;
        esac
        # Leave out a value that is empty, or that cannot be quoted simply on one line.
        case $value in
            '' | *"'"* | *"$nl"*) ;;
            *) printf %s "export $name='$value'; " ;;
        esac
    done
}

# parse_request ARGUMENTS RESOURCES DESCRIPTION VARIABLES
# Set the variables about the attempt from the four texts of a request (wire.py).
parse_request() {
    parse_start_arguments "$1"
    parse_resources "$2"
    description=$3
    variables=$4
}

# parse_start_arguments "KEY LAUNCHER COMMAND SCRIPT INPUTS WALL GRACE OUTPUT_LIMIT DISK LEVEL IDLE [gated]"
# Set the variables about the attempt from the words of this one argument. The head of this file describes them.
# IDLE is `-` for an ordinary job. For an idle job, it is AFTER,LOAD,BATTERY,FREEZE,EVICT,UNTIL, the variables idle_*.
parse_start_arguments() {
    # Split at spaces and commas.
    local IFS=' ,'
    # shellcheck disable=SC2086
    set -- $1
    key=$1
    # These four words only name texts. The controller has sent each text earlier, and it is in the variable text_NAME.
    eval "launcher=\${text_$2-}"
    eval "job_command=\${text_$3-}"
    eval "job_script=\${text_$4-}"
    eval "inputs=\${text_$5-}"
    wall=$6
    grace=$7
    output_limit=$8
    need_disk=$9
    level=${10}
    shift 10

    if [ "$1" = - ]; then
        idle_after=''
        is_gated=${2-}
    else
        idle_after=$1
        idle_load=$2
        idle_battery=$3
        idle_freeze=$4
        idle_evict=$5
        idle_until=$6
        is_gated=${7-}
    fi
}

# parse_resources "MILLICORES BYTES SLOTS [shared] [GPU...]"
# Set the variables about the job's needs from the words of this one argument, such as `2000 1073741824 - shared 0`.
# SLOTS is the millicores that the inventory gives to all jobs on this node, or `-` if they may use all its CPUs.
# `shared` means that the job needs only a part of a GPU.
parse_resources() {
    local IFS=' ,'
    # shellcheck disable=SC2086
    set -- $1
    need_cpus=$1
    need_memory=$2
    if [ "$3" = - ]; then
        slots=$node_cpus
        has_fixed_slots=''
    else
        slots=$3
        has_fixed_slots=1
    fi
    shift 3

    shares_gpu=''
    if [ "${1-}" = shared ]; then
        shares_gpu=1
        shift
    fi
    need_gpus=$*
}

# Refuse unless the owner allows jobs now. This also reads the limits of the owner's policy.
check_admission() {
    read_policy "$login"
    check_opt_out jobs || return
    if [ "$policy_closed" ]; then
        refuse "$policy_closed"
    fi
}

# Refuse unless the attempt may start now, by the owner's rules and the free disk space. Its keeper checks CPUs, memory
# and GPUs later.
check_request() {
    check_admission || return
    check_cleaning || return
    if [ "$policy_sandbox" = 1 ] && [ "$level" = plain ]; then
        refuse 'its owner requires a sandbox'
        return 1
    fi
    if [ "$idle_after" ]; then
        check_idle "$idle_after" "$idle_load" "$idle_battery" || return
    fi
    check_time_limit || return
    # Refuse an idle job if nothing is left of its allowed hours.
    if [ "$idle_after" ] && [ "$idle_until" = 0 ]; then
        refuse 'outside the allowed hours'
        return 1
    fi
    check_disk_space
}

# Refuse if the job asks for more time than the owner allows. A job without a time limit gets the owner's.
# The owner's policy_wall is in seconds, and the job's `wall` in centiseconds.
check_time_limit() {
    [ "$policy_wall" != 0 ] || return 0
    if [ "$wall" = - ]; then
        wall=$((policy_wall * 100))
    elif [ "$wall" -gt $((policy_wall * 100)) ]; then
        refuse "its owner allows only $policy_wall s per job"
    fi
}

# Refuse unless the disk has the space that the job asks for, if necessary after the removal of old attempts' files.
check_disk_space() {
    local missing_bytes
    [ "$need_disk" != 0 ] || return 0
    missing_bytes=$(print_missing_space)
    # prune_kept runs in a subshell, because it changes the directory.
    if [ "$missing_bytes" -gt 0 ] && (prune_kept "$missing_bytes"); then
        missing_bytes=$(print_missing_space)
    fi
    [ "$missing_bytes" -le 0 ] || refuse 'not enough disk space'
}

# Print how many bytes the disk lacks for the requests of this job and the running ones. It is positive only if some are
# lacking. If the free space is unknown, it counts as enough.
print_missing_space() {
    local left_bytes requested_bytes
    if ! read_disk "$spool"; then
        echo 0
        return
    fi
    left_bytes=$((disk_free - need_disk))
    requested_bytes=$(print_requested_space "$left_bytes")
    echo $((requested_bytes - left_bytes))
}

# Create the attempt's directory, unless it exists, by moving one from the pool. Refuses if that fails.
create_directory() {
    if [ -d "$spool/$key" ]; then
        return 0
    fi
    if ensure_pool; then
        pool_size=$((pool_size - 1))
        mv "$run/pool.$channel.$pool_number/$pool_size" "$spool/$key" 2>/dev/null
    fi
    [ -d "$spool/$key" ] || refuse "cannot create the job directory in $home$(explain_write_error)"
}

# Fill the pool if it is empty. If the disk is full, free some space and try again. Fails if that does not help.
ensure_pool() {
    if [ "$pool_size" -gt 0 ] || fill_pool; then
        return 0
    fi
    # Free as many bytes as the job's output may take. It runs in a subshell, because it changes the directory.
    (prune_kept "$output_limit") && fill_pool
}

# Create a new pool of ten directories for attempts, each with work/, tmp/ and the keeper's FIFO `ctl`.
# This takes one `mkdir` and one `mkfifo` for all ten, and a start then needs only one `mv`.
fill_pool() {
    local pool number numbers='0 1 2 3 4 5 6 7 8 9'
    pool_number=$((pool_number + 1))
    pool=$run/pool.$channel.$pool_number
    rm -rf "$pool"

    # Each loop collects paths as the arguments.
    set --
    for number in $numbers; do
        set -- "$@" "$pool/$number/work" "$pool/$number/tmp"
    done
    mkdir -p "$@" || return

    set --
    for number in $numbers; do
        set -- "$@" "$pool/$number/ctl"
    done
    mkfifo "$@" || return
    pool_size=10
} 2>/dev/null

# start_keeper [COMMAND...]
# Start the attempt's keeper in the background, unless it has had one already.
# For an attempt from the backlog, COMMAND records there that it has started, for example by moving its entry to
# started/. If COMMAND fails, the attempt's directory is removed, and this fails.
start_keeper() {
    local is_from_backlog=''
    [ $# = 0 ] || is_from_backlog=1
    # Only one process can create this file, so an attempt never gets two keepers.
    create_exclusively "$spool/$key/keeper" || return 0
    choose_copier

    # The inner subshell is the keeper. The outer one first opens the keeper's FIFO `ctl` as descriptor 8. So the FIFO
    # is open before we reply to the controller, and requests that arrive early are not lost.
    (
        if [ "$is_from_backlog" ] && ! "$@"; then
            remove_trees "$spool/$key"
            exit 1
        fi
        (
            # Let go of the channel, which is descriptor 3 and our output. This needs `exec`: for a redirection of only
            # one command, the shell would keep copies of them open.
            exec </dev/null >/dev/null 2>&1 3<&-
            if [ "$is_from_backlog" ]; then
                # Write the file `keeper` to disk. Otherwise, the backlog could start the attempt again after a power
                # cut.
                sync "$spool/$key/keeper"
            fi
            # This is the keeper's main function (keeper.sh).
            supervise_attempt
        ) &
    ) 8<>"$spool/$key/ctl"
}
