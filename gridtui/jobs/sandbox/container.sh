# shellcheck shell=sh disable=SC2034,SC2154,SC2016,SC3045 # variables are shared with the keeper and the other fragments
# Level container: a read-only image in podman or docker, with only the job directory and the requested mounts.
# With podman and crun (--cgroups=disabled) it runs in the job's cgroup, as at other levels. Otherwise the engine creates one.
box_find engine "$levels"
box_options=${box_rest#"${box_rest%% *}"} box_engine=${box_rest%% *}
box_nested=1
# Add 96 MiB, because podman itself uses about 60 MB.
[ -z "$box_options" ] || [ "$box_memory" = 0 ] || box_memory=$((box_memory + 100663296))
if [ -z "$box_options" ]; then box_watched=0; elif [ "${box_watched:-0}" != 0 ]; then box_watched=$box_memory; fi
launch() {
    box_reset
    box_session=${XDG_RUNTIME_DIR-/run/user/$uid} box_home=$HOME
    box_begin
    [ -n "$box_engine" ] || box_refuse 'neither podman nor docker is available'
    # The engine needs the login's home and runtime directory for its images. The job gets neither.
    HOME=$box_home
    if [ "$box_root" = 0 ] && [ -d "$box_session" ]; then export XDG_RUNTIME_DIR="$box_session"; fi
    box_readable
    set -- --name "$unit" --read-only --cap-drop ALL --security-opt no-new-privileges --entrypoint '' \
        --workdir "$work" --volume "$work:$work:Z" --volume "$job/tmp:/tmp:Z" --volume "$job/tmp:/var/tmp:Z" --volume "$job/cmd:$job/cmd:ro,Z" \
        --env TMPDIR=/tmp --env "HOME=$work" --env "GRIDTUI_UNIT=$unit"
    [ ! -e "$job/script" ] || set -- "$@" --volume "$job/script:$job/script:ro,Z"
    for box_word in $box_selection; do set -- "$@" --env "$box_word"; done
    [ "$box_network" = 1 ] || set -- "$@" --network none
    if [ "$box_root" = 1 ]; then
        box_own
        set -- "$@" --user "$box_uid:$box_uid"
        for box_group in $(box_shared); do set -- "$@" --group-add "$box_group"; done
    elif [ "$box_engine" = docker ]; then
        set -- "$@" --user "$uid:$(id -g)"
    fi
    if [ "$box_engine" = podman ]; then
        # Inherit our ulimits, because podman's defaults can exceed what the node allows.
        ulimit -c 0
        [ "$box_disk" = 0 ] || ulimit -f "$((box_disk * 2))"
        set -- "$@" --ulimit host --read-only-tmpfs=false
    else
        set -- "$@" --ulimit core=0
        [ "$box_disk" = 0 ] || set -- "$@" --ulimit "fsize=$((box_disk * 1024)):$((box_disk * 1024))"
    fi
    if [ -n "$box_options" ]; then
        box_enter
    else
        [ "$box_memory" = 0 ] || set -- "$@" --memory "$box_memory" --memory-swap "$box_memory"
        [ "$box_cpus" = 0 ] || set -- "$@" --cpu-period 100000 --cpu-quota "$((box_cpus * 1000))"
        set -- "$@" --pids-limit "$box_tasks"
    fi
    box_cdi=''
    for box_path in /etc/cdi/nvidia* /var/run/cdi/nvidia*; do [ ! -e "$box_path" ] || box_cdi=1; done
    # SELinux denies containers the GPU's devices.
    [ -z "$box_gpus" ] || set -- "$@" --security-opt label=disable
    if [ -n "${box_names-}" ] && [ "$box_engine" = docker ] && command -v nvidia-container-runtime-hook >/dev/null; then
        # Docker before 28.2 has CDI off. The value is CSV, so a list needs quotes.
        set -- "$@" --gpus "\"device=$(echo "${box_names# }" | tr ' ' ,)\""
    elif [ -n "${box_names-}" ] && [ -n "$box_cdi" ]; then
        for box_name in $box_names; do set -- "$@" --device "nvidia.com/gpu=$box_name"; done
    else
        for box_path in $(box_devices); do set -- "$@" --device "$box_path"; done
    fi
    : mounts
    # PID 1 ignores signals without a handler, so run the job as its child.
    box_inner='umask 077; trap : INT; /bin/sh "$0" </dev/null; exit $?'
    if [ "$box_engine" = podman ]; then
        box_inner='echo began >&3; umask 077; trap : INT; /bin/sh "$0" </dev/null 3>&-; set -- $?; times >&3; exit "$1"'
        # shellcheck disable=SC2086
        podman --log-level=error run $box_options --preserve-fds=1 "$@" "$box_image" /bin/sh -c "$box_inner" "$job/cmd" </dev/null 3<>"$job/began"
        box_status=$?
    else
        docker run "$@" "$box_image" /bin/sh -c "$box_inner" "$job/cmd" </dev/null
        box_status=$?
        case $box_status in 125 | 126 | 127) ;; *) echo began >"$job/began" ;; esac
    fi
    if [ $box_status -ge 125 ]; then
        box_said=$("$box_engine" inspect --type container --format 'started {{.State.StartedAt}} oom {{.State.OOMKilled}}' "$unit" 2>/dev/null)
        case $box_said in 'started 0001-'* | '') ;; 'started '*) [ "$box_engine" = podman ] || echo began >"$job/began" ;; esac
        case $box_said in *' oom true') echo oom >"$job/box.end" ;; esac
        if ! began; then
            "$box_engine" image inspect "$box_image" >/dev/null 2>&1 || box_refuse "the image $box_image is not available"
            # podman exits with 127 for anything missing, including a network device.
            [ $box_status != 127 ] || box_refuse "the image $box_image has no /bin/sh, or the node lacks a file needed to start it"
        fi
    fi
    exit "$box_status"
}
# Search /proc, because rootless podman on cgroup v1 may move the processes out of the cgroup.
box_members() { box_tree; }
freeze() (box_pause pause 1)
thaw() (box_pause unpause 0)
box_pause() {
    box_reset
    for box_path in ${box_v2:-$box_v1}; do
        while read -r box_pid; do
            if box_within "$box_pid"; then
                box_freeze "$2"
                return
            fi
        done <"$box_path/cgroup.procs"
    done 2>/dev/null
    box_v2='' box_v1=''
    "$box_engine" "$1" "$unit" >/dev/null 2>&1 || box_freeze "$2"
}
# CPU time comes from the container's first shell, memory from the cgroup if it has that controller.
usage() (
    box_reset
    box_counts >"$job/box.counts"
    awk -F '[ms ]+' 'NR == 3 && NF > 3 { gsub(",", "."); printf "cpu %.3f\n", $1 * 60 + $2 + $3 * 60 + $4 }' "$job/began"
    grep ^throttled "$job/box.counts"
    if box_find held "$job/box"; then case $box_rest in *memory*) box_find memory "$job/box.counts" && echo "memory $box_rest" ;; esac fi
    :
) 2>/dev/null
oom() {
    box_find oom "$job/box.counts" || box_find oom "$job/box.end"
}
# Remove the container and its volumes first, while the engine's state is still accurate.
sweep() (
    box_reset
    [ ! -e "$job/began" ] || "$box_engine" rm --force --volumes --time 0 "$unit" || "$box_engine" rm --force --volumes "$unit"
    box_sweep
) >/dev/null 2>&1
