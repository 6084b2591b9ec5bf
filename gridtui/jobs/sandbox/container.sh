# shellcheck shell=sh disable=SC2034,SC2154 # variables are shared with the keeper and the other fragments
# shellcheck disable=SC2016,SC3045 # the inner shell expands its own script; dash, bash and busybox have ulimit -c
# The sandbox level container: a read-only image in podman or docker, with only the job's directory and its mounts.
#
# This is a part of a launcher. script.py replaces the line `: mounts` with options for the job's mounts, and sets
# box_image, box_network (1 or 0), box_gpus (their numbers) and the limits, where 0 means unlimited: box_memory in
# bytes, box_cpus in hundredths, box_disk in KiB per file, and box_tasks.
#
# The keeper, the process that watches the job, calls the functions without `box_`. It sets `job` (the job's directory,
# with the command `cmd`), `work` (where the job runs), `unit` (its unique name), `uid`, and `levels` (the file with the
# output of probe.sh). These come from the other parts:
#   box_root                         1 if our login is root, and else 0
#   box_find WORD FILE               sets box_rest to the rest of the line that starts with WORD, or fails
#   box_reset                        restores the shell's defaults, and sets box_v2 and box_v1 to the job's cgroups
#   box_begin                        sets the job's environment, box_home (the login's home), box_selection (variables
#                                    that select the GPUs) and box_gpu_names (those of NVIDIA's GPUs)
#   box_devices, box_device_groups   print the paths of the job's GPU devices, and the groups that own them
#   box_choose_user                  sets box_uid, the user of a job that root starts
#   box_enter                        puts this process under the job's limits; box_limits is `ulimit` without cgroups
#   box_freeze 1|0, box_sweep        pause or continue the job's processes; kill them
#   box_refuse REASON                exits, because the node lacks something
#
# sh has only one list, "$@". So each step of `launch` adds its options to that, and passes it on to the next step.

# This tells control.sh that the job has its own PID namespace.
box_nested=1

# The probe's line is `engine docker`, `engine podman` or `engine podman --cgroups=disabled`. With that option, which
# needs crun, the container runs in the job's cgroup, as at other levels. Otherwise the engine creates a cgroup.
box_find engine "$levels"
box_engine=${box_rest%% *}
box_cgroup_option=${box_rest#"$box_engine"}

# The memory limit of the container alone.
box_own_memory=$box_memory

# box_watched is the memory limit that the keeper enforces itself, or 0 (memory.sh).
if [ -z "$box_cgroup_option" ]; then
    box_watched=0
else
    # Add 96 MiB, because podman itself uses about 60 MB.
    [ "$box_memory" = 0 ] || box_memory=$((box_memory + 100663296))
    [ "${box_watched:-0}" = 0 ] || box_watched=$box_memory
fi

# Each engine has its own images, and one from `docker build` cannot be pulled. So use Docker if only that has the
# job's image. The probe's line `also docker` says that Docker works too. The file box.docker records the choice.
box_choose_engine() {
    box_find also "$levels" || return 0
    if ! podman image exists "$box_image" && timeout 20 docker image inspect "$box_image"; then
        : >"$job/box.docker"
    fi >/dev/null 2>&1
    box_recall_engine
}

# Apply the choice of box_choose_engine, which has run in another process.
box_recall_engine() {
    if [ -e "$job/box.docker" ]; then
        box_engine=docker
        box_cgroup_option=''
    fi
}

# Run the job, and exit with its status. This first step chooses its files, variables, network and user.
launch() {
    box_reset
    # Remember the runtime directory, because box_begin unsets XDG_RUNTIME_DIR.
    box_runtime_directory=${XDG_RUNTIME_DIR-/run/user/$uid}
    box_begin
    [ -n "$box_engine" ] || box_refuse 'neither podman nor docker is available'
    # The engine needs the login's home and runtime directory for its images. The job gets neither.
    HOME=$box_home
    if [ "$box_root" = 0 ] && [ -d "$box_runtime_directory" ]; then
        export XDG_RUNTIME_DIR="$box_runtime_directory"
    fi
    box_choose_engine

    # The job may run as another user. box_share_command (common.sh) lets everyone read its files `cmd` and `script`.
    box_share_command
    # Z relabels a volume for SELinux.
    set -- --name "$unit" --read-only --cap-drop ALL --security-opt no-new-privileges --entrypoint '' \
        --workdir "$work" --volume "$work:$work:Z" --volume "$job/tmp:/tmp:Z" --volume "$job/tmp:/var/tmp:Z" \
        --volume "$job/cmd:$job/cmd:ro,Z" --env TMPDIR=/tmp --env "HOME=$work" --env "GRIDTUI_UNIT=$unit"
    # The job has its own log. The engine would keep a second copy without a limit, perhaps in the system's journal.
    set -- "$@" --log-driver none
    [ ! -e "$job/script" ] || set -- "$@" --volume "$job/script:$job/script:ro,Z"
    for box_variable in $box_selection; do
        set -- "$@" --env "$box_variable"
    done
    [ "$box_network" = 1 ] || set -- "$@" --network none

    # A job must not run as the node's root. Rootless podman needs no option, because it maps the container's root to
    # our login. The image has no name for the other users. Python's getpass.getuser(), which PyTorch calls, fails then
    # unless USER is set.
    if [ "$box_root" = 1 ]; then
        box_choose_user
        set -- "$@" --user "$box_uid:$box_uid" --env "USER=gridtui-$box_uid"
        for box_group in $(box_device_groups); do
            set -- "$@" --group-add "$box_group"
        done
    elif [ "$box_engine" = docker ]; then
        set -- "$@" --user "$uid:$(id -g)" --env "USER=${USER:-$uid}"
        # The login's groups give access to shared data and to GPUs.
        for box_group in $(id -G); do
            set -- "$@" --group-add "$box_group"
        done
    fi
    box_add_limits "$@"
}

# box_add_limits OPTION...
# The second step: apply the job's limits, or ask the engine to do so.
box_add_limits() {
    if [ "$box_engine" = podman ]; then
        # Forbid core dumps, and limit the size of files. `ulimit -f` counts blocks of 512 bytes, two for each KiB.
        ulimit -c 0
        [ "$box_disk" = 0 ] || ulimit -f "$((box_disk * 2))"
        # The container inherits our ulimits, because podman's defaults can exceed what the node allows.
        set -- "$@" --ulimit host
        # By default, podman would give a read-only container writable directories in memory, such as /run.
        set -- "$@" --read-only-tmpfs=false
    else
        set -- "$@" --ulimit core=0
        [ "$box_disk" = 0 ] || set -- "$@" --ulimit "fsize=$((box_disk * 1024)):$((box_disk * 1024))"
    fi

    # With --cgroups=disabled, the container stays in our cgroups, so we apply the limits. Otherwise the engine must.
    if [ -n "$box_cgroup_option" ]; then
        box_enter
        # If the job has a cgroup of its own, drop the names of its GPUs. box_add_devices then adds their device files.
        if [ "$box_limits" != ulimit ]; then
            box_gpu_names=''
        fi
    else
        [ "$box_own_memory" = 0 ] || set -- "$@" --memory "$box_own_memory" --memory-swap "$box_own_memory"
        # The period and the quota are in microseconds, so a hundredth of a CPU is 1000 of each 100000.
        [ "$box_cpus" = 0 ] || set -- "$@" --cpu-period 100000 --cpu-quota "$((box_cpus * 1000))"
        set -- "$@" --pids-limit "$box_tasks"
    fi
    box_add_devices "$@"
}

# box_add_devices OPTION...
# The third step: add the job's GPUs and mounts. CDI, the Container Device Interface, gives a container a GPU by name.
# The GPUs are added in the first way that the node has: with Docker's --gpus, with CDI, or as plain device files.
# The first two need box_gpu_names, such as ` 0 1`, with a space before each name.
box_add_devices() {
    local names="${box_gpu_names-}" has_cdi='' path name
    for path in /etc/cdi/nvidia* /var/run/cdi/nvidia*; do
        [ ! -e "$path" ] || has_cdi=1
    done

    # SELinux denies containers the GPU's devices.
    [ -z "$box_gpus" ] || set -- "$@" --security-opt label=disable
    if [ "$names" ] && [ "$box_engine" = docker ] && command -v nvidia-container-runtime-hook >/dev/null; then
        # Docker before 28.2 has CDI off. The value is CSV, so a list needs quotes: "device=0,1".
        set -- "$@" --gpus "\"device=$(echo "${names# }" | tr ' ' ,)\""
    elif [ "$names" ] && [ "$has_cdi" ]; then
        for name in $names; do
            set -- "$@" --device "nvidia.com/gpu=$name"
        done
    else
        for path in $(box_devices); do
            set -- "$@" --device "$path"
        done
    fi
    # script.py replaces this line with commands that add an option --mount for each of the job's mounts.
    : mounts
    box_add_shared_memory "$@"
}

# box_add_shared_memory OPTION...
# The fourth step: give the job a private /dev/shm, whose files count as the job's memory. That of the engines has only
# 64 MB, too little for PyTorch's loaders, and --read-only-tmpfs=false makes it read-only from podman 4.7 on
# (podman-run(1)). Without a size, it can take half of the node's memory (tmpfs(5)).
box_add_shared_memory() {
    local options=rw,exec,nosuid,nodev,mode=1777
    [ "$box_own_memory" = 0 ] || options=$options,size=$box_own_memory
    case "$* " in
        # The job has a mount of its own there.
        *,destination=/dev/shm[,\ ]*) ;;
        *) set -- "$@" --tmpfs "/dev/shm:$options" ;;
    esac
    box_run_engine "$@"
}

# box_run_engine OPTION...
# The last step: run the container, write to the file `began` if the job's command has started, and exit with its
# status.
box_run_engine() {
    # `inner` is the script of the container's first shell, whose $0 is the job's command.
    # That shell is PID 1, which ignores signals without a handler. So it runs the job as its child.
    # With `trap : INT`, SIGINT does not end the shell, which can then pass on the job's status.
    local inner status
    if [ "$box_engine" = podman ]; then
        # podman passes on the file `began` as descriptor 3. The shell writes the word `began` there before the job, and
        # the CPU times after it, for `usage`. Meanwhile, `set -- $?` keeps the job's exit status in $1.
        inner='echo began >&3; umask 077; trap : INT; /bin/sh "$0" </dev/null 3>&-; set -- $?; times >&3; exit "$1"'
        # shellcheck disable=SC2086
        podman --log-level=error run $box_cgroup_option --preserve-fds=1 "$@" "$box_image" \
            /bin/sh -c "$inner" "$job/cmd" </dev/null 3<>"$job/began"
        status=$?
    else
        # docker cannot pass on a descriptor. So we conclude from its exit status whether the job has begun.
        inner='umask 077; trap : INT; /bin/sh "$0" </dev/null; exit $?'
        docker run "$@" "$box_image" /bin/sh -c "$inner" "$job/cmd" </dev/null
        status=$?
        case $status in
            # These may be docker's own errors.
            125 | 126 | 127) ;;
            *) echo began >"$job/began" ;;
        esac
    fi
    # From 125 on, a status can mean an error of the engine, or that a signal has killed the job. With a lower one, a
    # child of the job may have been killed for memory.
    [ $status = 0 ] || box_inspect_end $status
    exit $status
}

# box_inspect_end STATUS
# Ask the engine why the job has failed. Note whether it has begun, and whether it ran out of memory.
# Refuses the job if its image is at fault.
box_inspect_end() {
    local status="$1" state
    state=$("$box_engine" inspect --type container \
        --format 'started {{.State.StartedAt}} oom {{.State.OOMKilled}}' "$unit" 2>/dev/null)
    case $state in
        # The year 1 means never.
        'started 0001-'*) ;;
        # With podman, the container's shell has written this file itself.
        'started '*) [ "$box_engine" = podman ] || echo began >"$job/began" ;;
    esac
    case $state in
        *' oom true') echo oom >"$job/box.end" ;;
    esac
    # The function `began` (common.sh) succeeds if the file `began` is not empty.
    if began || [ "$status" -lt 125 ]; then
        return 0
    fi

    # The job has not begun. Find out whether its image is the cause.
    "$box_engine" image inspect "$box_image" >/dev/null 2>&1 || box_refuse "the image $box_image is not available"
    # podman exits with 127 for anything missing, including a network device.
    if [ "$status" = 127 ]; then
        box_refuse "the image $box_image has no /bin/sh, or the node lacks a file needed to start it"
    fi
}

# Print the job's PIDs. Search /proc, because rootless podman on cgroup v1 may move the processes out of the cgroup.
box_members() {
    box_search_proc
}

# Pause the job, and let it continue.
freeze() (box_pause pause 1)
thaw() (box_pause unpause 0)

# box_pause pause|unpause 1|0
# Pause the container or let it continue.
box_pause() {
    local engine_command="$1" is_frozen="$2"
    local cgroup process
    box_reset
    box_recall_engine
    # Freeze the job's cgroup, if the container really is in it. That is box_v2, or under cgroup v1 one of box_v1.
    for cgroup in ${box_v2:-$box_v1}; do
        while read -r process; do
            # box_is_inside (control.sh) succeeds for a process in the container's PID namespace.
            if box_is_inside "$process"; then
                box_freeze "$is_frozen"
                return
            fi
        done <"$cgroup/cgroup.procs"
    done 2>/dev/null

    # Otherwise, ask the engine. If that fails, box_freeze must send signals, which it does if these two are empty.
    box_v2=''
    box_v1=''
    "$box_engine" "$engine_command" "$unit" >/dev/null 2>&1 || box_freeze "$is_frozen"
}

# Print what the job has used, as lines like `cpu SECONDS`. box_counts (counts.sh) reads the counters of the cgroups.
usage() (
    box_reset
    box_counts >"$job/box.counts"
    # Under podman, the container's first shell has added the output of `times` to the file `began` (box_run_engine).
    # The file's third line has the job's user and system time, like `0m1.50s 0m0.25s`. awk splits it into minutes and
    # seconds. Some locales have a decimal comma.
    awk -F '[ms ]+' 'NR == 3 && NF > 3 {
        gsub(",", ".")
        printf "cpu %.3f\n", $1 * 60 + $2 + $3 * 60 + $4
    }' "$job/began"
    grep ^throttled "$job/box.counts"

    # Report the peak memory only if our cgroups enforce the memory limit. The line `held` lists what they enforce.
    box_find held "$job/box"
    case $box_rest in
        *memory*) box_find memory "$job/box.counts" && echo "memory $box_rest" ;;
    esac
    # Succeed even if nothing was found.
    :
) 2>/dev/null

# Succeed if the cgroup or the engine has reported a kill for lack of memory. Call `usage` first.
oom() {
    box_find oom "$job/box.counts" || box_find oom "$job/box.end"
}

# Remove the container, the job's processes and its cgroups. Fails if processes remain.
sweep() (
    box_reset
    box_recall_engine
    # The container and its volumes go first, while the engine's state is still accurate. Not every engine has --time.
    # Without the file `began`, even an empty one, `launch` has not got as far as the engine.
    if [ -e "$job/began" ]; then
        "$box_engine" rm --force --volumes --time 0 "$unit" || "$box_engine" rm --force --volumes "$unit"
    fi
    box_sweep
) >/dev/null 2>&1
