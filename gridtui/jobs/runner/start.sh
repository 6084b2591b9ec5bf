# Admit an attempt and start its keeper, which inherits these variables.
queue='' channel=''                                # of this process; a channel is named QUEUE.PID.START
uid='' login='' person='' login_environment=''     # `person` is the user of the controller
node_cpus=0 node_memory=0                          # millicores, bytes
key='' description='' variables='' level='' is_gated=''
launcher='' job_command='' job_script='' inputs='' # shell texts
wall='' grace='' output_limit=''                   # centiseconds or `-`, seconds, bytes
need_cpus=0 need_memory=0 need_disk=0 need_gpus='' shares_gpu=''
slots=0 has_fixed_slots=''                         # the millicores for jobs, and whether the inventory sets them
idle_after='' idle_load='' idle_battery=''         # see check_idle; empty unless it is an idle job
idle_freeze='' idle_evict='' idle_until=''
pool_number=0 pool_size=0

prepare_starts() { # channel, person, the output of print_environment
    channel=$1 queue=${1%%.*} person=$2 login_environment=$3 uid=$(id -u) login=$(id -un)
    # Count as placement does. Other methods omit CPUs outside this process's affinity.
    node_cpus=$(grep -c '^processor' /proc/cpuinfo) || node_cpus=$(getconf _NPROCESSORS_ONLN)
    IFS=' ' read -r _ node_memory _ </proc/meminfo
    node_cpus=$((${node_cpus:-0} * 1000)) node_memory=$((node_memory * 1024))
}

print_environment() { # the login's PATH: prints shell text that sets what an SSH command has, and systemd does not pass on
    local name value
    printf 'umask %s; ' "$login_umask"
    for name in PATH LC_ALL LANG LANGUAGE LC_CTYPE LC_COLLATE LC_NUMERIC LC_TIME LC_MESSAGES LC_MONETARY TZ; do
        case $name in PATH) value=$1 ;; LC_ALL) value=$login_locale ;; *) eval "value=\${$name-}" ;; esac
        case $value in '' | *"'"* | *"$nl"*) ;; *) printf %s "export $name='$value'; " ;; esac
    done
}

# shellcheck disable=SC2086
parse_request() { # the arguments of `start`, resources, description, variables (see wire.py). The texts are in variables text_NAME
    local IFS=' ,' resources="$2"
    description=$3 variables=$4
    set -- $1
    eval "launcher=\${text_$2-} job_command=\${text_$3-} job_script=\${text_$4-} inputs=\${text_$5-}"
    key=$1 wall=$6 grace=$7 output_limit=$8 need_disk=$9 level=${10} idle_after=''
    shift 10
    if [ "$1" != - ]; then
        idle_after=$1 idle_load=$2 idle_battery=$3 idle_freeze=$4 idle_evict=$5 idle_until=$6
        shift 5
    fi
    is_gated=${2-}
    set -- $resources
    need_cpus=$1 need_memory=$2 slots=$3 has_fixed_slots=1 shares_gpu=''
    [ "$slots" != - ] || slots=$node_cpus has_fixed_slots=''
    shift 3
    [ "${1-}" != shared ] || { shares_gpu=1 && shift; }
    need_gpus=$*
}

check_admission() { # whether the owner allows jobs now. Also reads the policy's limits
    read_policy "$login"
    check_opt_out jobs || return
    [ -z "$policy_closed" ] || refuse "$policy_closed"
}

check_request() {
    local free
    check_admission && check_cleaning || return
    [ "$policy_sandbox$level" != 1plain ] || refuse 'its owner requires a sandbox' || return
    [ -z "$idle_after" ] || check_idle "$idle_after" "$idle_load" "$idle_battery" || return
    if [ "$policy_wall" != 0 ]; then
        [ "$wall" != - ] || wall=$((policy_wall * 100))
        [ "$wall" -le $((policy_wall * 100)) ] || refuse "its owner allows only $policy_wall s per job" || return
    fi
    [ -z "$idle_after" ] || [ "$idle_until" != 0 ] || refuse 'outside the allowed hours' || return
    [ "$need_disk" != 0 ] || return 0
    free=$(print_free_space)
    [ "$free" = - ] || [ "$free" -ge "$need_disk" ] || { (prune_kept $((need_disk - free))) && free=$(print_free_space); }
    [ "$free" = - ] || [ "$free" -ge "$need_disk" ] || refuse 'not enough disk space'
}

fill_pool() { # creates ten attempt directories, so that a start needs only one `mv`
    local pool number
    pool_number=$((pool_number + 1)) pool=$run/pool.$channel.$pool_number
    rm -rf "$pool"
    set --
    for number in 0 1 2 3 4 5 6 7 8 9; do set -- "$@" "$pool/$number/work" "$pool/$number/tmp"; done
    mkdir -p "$@" || return
    set --
    for number in 0 1 2 3 4 5 6 7 8 9; do set -- "$@" "$pool/$number/ctl"; done
    mkfifo "$@" && pool_size=10
} 2>/dev/null

create_directory() { # or refuses
    [ ! -d "$spool/$key" ] || return 0
    if [ "$pool_size" -gt 0 ] || fill_pool || { (prune_kept "$output_limit") && fill_pool; }; then
        pool_size=$((pool_size - 1))
        mv "$run/pool.$channel.$pool_number/$pool_size" "$spool/$key" 2>/dev/null
    fi
    [ -d "$spool/$key" ] || refuse "cannot create the job directory in $home$(explain_write_error)"
}

# The exclusive creation guarantees a single keeper. Its FIFO is open before the reply, so requests that arrive early are not lost.
start_keeper() { # a command that takes the attempt's entry in the backlog, if it has one. Fails if that does
    create_exclusively "$spool/$key/keeper" || return 0
    (
        "$@" || { remove_trees "$spool/$key"; exit 1; }
        # Use exec: with redirections on the function, the shell would keep a copy of the channel open.
        (
            exec </dev/null >/dev/null 2>&1 3<&-
            [ $# = 0 ] || sync "$spool/$key/keeper" # or it could start again after a power cut
            supervise_attempt
        ) &
    ) 8<>"$spool/$key/ctl"
}
