# The last part of the runner: it sets up a channel, and has the script's entry point at its end.
#
# A channel is the connection of one controller, for one queue of jobs, or for none, which is written `-`. sshd starts
# `runner-VERSION serve`. That process forwards the controller's requests to the listener (listen.sh), which answers
# them. The listener also starts the keepers, which supervise the jobs and send their reports to it.
#
# Files in $run, the directory for this host and boot:
#   ears/QUEUE.PID.START/   A channel, named after the process `serve`. It has the listener's input `fifo`, the
#                           listener's PID and start time in `main`, and the time of a recent request in `beat`.
#   pool.CHANNEL.N/         Directories that a channel has prepared for jobs (start.sh).
#   levels-VERSION          The output of the probe, which tests which sandbox levels work. This is $levels.
#   prober                  The PID and start time of a probe that is running.
#
# From common.sh (installer.py adds the function `probe`):
#   home, spool, kept, run   the runner's directory, and in it those of running jobs, ended jobs and this boot
#   host                     this node's name. $run is $home/run/HOST@BOOT
#   read_process PID|self    sets process_id and process_start, which together identify a process
#   find_process FILE        does the same for the process that the file names, and fails if that has ended
#   is_alive PID START       succeeds if that process still runs
#   read_clock               sets `now` to the centiseconds since boot
#   refuse REASON            sets `refusal` to the reason, and fails
#   explain_write_error      prints a reason such as `: No space left on device`, or nothing
#   restore_login            restores the login's umask and locale. login_path is the login's PATH

# exit_unfit REASON
# Tell the controller why this node cannot run its jobs, and exit.
exit_unfit() {
    echo "unfit $1"
    exit 0
}

# Create the runner's directories, or exit.
create_directories() {
    local directory error
    for directory in "$spool" "$kept" "$run/ears" "$run/live"; do
        if [ ! -d "$directory" ] && ! error=$(mkdir -p "$directory" 2>&1); then
            # The system's reason follows the last colon.
            exit_unfit "cannot write to $home: ${error##*: }"
        fi
    done
}

# admit_controller QUEUE
# Exit if another controller has adopted the queue from this one (../replicas.py). Otherwise, record this controller.
#
# Each adoption raises the queue's epoch. The variable GRIDTUI_CONTROLLER and the node's file both have `EPOCH NAME`.
# A queue that was never adopted has the epoch 0.
admit_controller() {
    local file="$home/controllers/$1" controller="${GRIDTUI_CONTROLLER:-0}" own_epoch known_epoch=0 adopter
    own_epoch=${controller%% *}
    # Jobs must not inherit it.
    unset GRIDTUI_CONTROLLER

    IFS=' ' read -r known_epoch adopter 2>/dev/null <"$file"
    [ "$known_epoch" -le "$own_epoch" ] || exit_unfit "$adopter has adopted this queue"
    # If our epoch is newer, record it with a rename, so that nobody reads a half-written file.
    if [ "$known_epoch" != "$own_epoch" ]; then
        mkdir -p "${file%/*}" || return
        echo "$controller" >"$file.$$" || return
        mv -f "$file.$$" "$file"
    fi
}

# --- old channels

# remove_stale_channels QUEUE
# Remove the channels whose processes have died, and end any other channel of this queue, which has only one controller.
# Also remove the state of this host's earlier boots.
remove_stale_channels() {
    local own_queue="$1" directory name channel_queue server server_id server_start
    for directory in "$run"/ears/*; do
        [ -d "$directory" ] || continue
        name=${directory##*/}
        # The name is QUEUE.PID.START. PID and START identify the channel's process `serve`.
        channel_queue=${name%%.*}
        server=${name#*.}
        server_id=${server%%.*}
        server_start=${server#*.}
        if find_process "$directory/main"; then
            # Its listener runs, with the PID process_id. Leave it alone unless it serves our queue. Several channels
            # without a queue may exist at once.
            if [ "$channel_queue" != "$own_queue" ] || [ "$own_queue" = - ]; then
                continue
            fi
            kill "$process_id" 2>/dev/null
        elif is_alive "$server_id" "$server_start"; then
            # Its process `serve` runs, so its listener is still starting.
            continue
        fi
        remove_channel "$name"
    done

    for directory in "$home/run/$host"@*; do
        if [ "$directory" != "$run" ]; then
            rm -rf "$directory"
        fi
    done
}

# remove_channel NAME
# Remove the files of another channel.
remove_channel() {
    local name="$1" directory="$run/ears/$1" pool target
    # A directory may be moving from a pool to a job right now. Rename the pool first, so that it moves complete or not
    # at all.
    for pool in "$run/pool.$name".*; do
        mv "$pool" "$run/old.${pool##*/}" 2>/dev/null
    done

    # On a full disk, create_channel has made it a link to a temporary directory.
    if [ -L "$directory" ]; then
        target=$(readlink "$directory")
        case $target in
            /*/gridtui-channel.??????) rm -rf "$target" ;;
        esac
    fi
    rm -rf "$directory" "$run/old.pool.$name".*
}

# --- outliving the login. logout.sh tells whether that needs help

# check_scope --system|--user
# Test whether that systemd manager can give us a scope: a place for our processes outside the SSH session, where logind
# does not kill them. If it cannot, set `refusal` to the reason, and fail.
check_scope() {
    local manager="$1" problem='logind kills processes at logout (KillUserProcesses)'
    if [ "$manager" = --user ]; then
        export XDG_RUNTIME_DIR="${XDG_RUNTIME_DIR:-/run/user/$(id -u)}"
        # A user's manager ends with the last session, unless that user lingers.
        if [ ! -e "/var/lib/systemd/linger/$(id -un)" ]; then
            refuse "$problem; fix: loginctl enable-linger $(id -un)"
            return 1
        fi
    fi
    systemd-run "$manager" --quiet --scope true 2>/dev/null || refuse "$problem, and no systemd scope is available"
}

# --- the probe

# Succeed if the probe's output exists, and is newer than what it depends on: the installed programs, the ranges of user
# ids, the systemd units, and which users linger.
is_probe_current() {
    local path
    [ -s "$levels" ] || return 1
    # The login may also have joined the group docker, or Docker may have started.
    for path in /usr/bin /usr/local/bin /etc/subuid /etc/systemd/system /var/lib/systemd/linger \
        /etc/group /run/docker.pid; do
        if [ "$path" -nt "$levels" ]; then
            return 1
        fi
    done
}

# await_probe SHELL...
# Run the probe with this shell, or wait for one that is running. Exits if there is no output afterwards.
#
# A slow node may need longer than a controller waits. So the probe has its own session, and the next channel waits for
# the same probe.
await_probe() {
    # This tells the controller what it is waiting for.
    echo probing
    while find_process "$run/prober"; do
        sleep 1
    done
    # $0 is this script. Its task `probe` is store_probe.
    is_probe_current || setsid "$@" "$0" probe >/dev/null 2>&1 </dev/null
    [ -s "$levels" ] || exit_unfit "cannot write to $home$(explain_write_error)"
}

# Run the probe, and store its output atomically as the file $levels. Meanwhile, the file `prober` names this process,
# so that other channels wait for it (await_probe). If the probe fails, $levels stays as it was.
store_probe() {
    local output="$levels.$$"
    read_process self
    printf '%s %s\n' "$process_id" "$process_start" >"$run/prober"
    # Remove what a probe has left at a power cut, more than a day ago.
    find "$home" -maxdepth 1 -name 'probe.*' -mtime +0 -exec rm -rf {} +

    if (probe) >"$output" && [ -s "$output" ]; then
        mv -f "$output" "$levels"
    fi
    rm -f "$output" "$run/prober"
}

# --- the channel

# create_channel NAME
# Create a channel's directory, and print its path. Fails if there is no place for it.
#
# A job that has filled the disk can be stopped only through a channel. So on a full disk, the directory is made in a
# temporary place, and ears/ gets a link to it.
create_channel() {
    local name="$1" directory="$run/ears/$1" parent
    if mkdir "$directory" && furnish_channel "$directory"; then
        echo "$directory"
        return
    fi
    rm -rf "$directory"

    for parent in /dev/shm /tmp; do
        directory=$(mktemp -d "$parent/gridtui-channel.XXXXXX") || continue
        if furnish_channel "$directory"; then
            # Without a free inode for this link, keepers send no reports. The controller's polls then find their ends.
            ln -s "$directory" "$run/ears/$name"
            echo "$directory"
            return
        fi
        rm -rf "$directory"
    done
    return 1
} 2>/dev/null

# furnish_channel DIRECTORY
# Create the files of a channel, or fail. Later writes overwrite them in place, and so need no space.
furnish_channel() {
    local directory="$1"
    read_clock
    mkfifo "$directory/fifo" || return
    # The time has a fixed width, so that a later one fits in its place.
    printf '%012d\n' "$now" >"$directory/beat" || return
    # This only reserves the space. The listener writes its PID there.
    echo >"$directory/main"
} 2>/dev/null

# serve QUEUE SHELL...
# Check the node, set up a channel, and run it until it closes. SHELL is the command with which to run this script.
serve() {
    local queue="$1" program name directory
    shift
    create_directories
    for program in setsid mkfifo dd head tail; do
        command -v $program >/dev/null || exit_unfit "$program is not installed"
    done
    admit_controller "$queue"
    remove_stale_channels "$queue"
    is_probe_current || await_probe "$@"

    read_process self
    name=$queue.$process_id.$process_start
    directory=$(create_channel "$name") || exit_unfit "cannot write to $home$(explain_write_error)"
    run_channel "$name" "$directory" "$@"
}

# run_channel NAME DIRECTORY SHELL...
# Start the listener, and forward standard input to its FIFO until one of the two ends.
# NAME and DIRECTORY are those of the channel. SHELL is the command with which to run this script.
# The FIFO also gets the keepers' reports. It is needed because a shell cannot wait for two inputs.
run_channel() {
    local name="$1" directory="$2" fifo="$2/fifo" shell manager=--user logout_problem='' line forwarder
    shift 2
    shell=$*

    # The arguments become the command that starts the listener: [systemd-run ...] [nice -n 1] setsid SHELL...
    set -- setsid "$@"
    # Some busybox builds lack nice. Our load then cannot be distinguished from other load.
    if command -v nice >/dev/null; then
        set -- nice -n 1 "$@"
    fi
    # Jobs must outlive this SSH session. If they cannot, the listener still starts, and gets the reason in
    # logout_problem.
    if is_killed_at_logout; then
        if [ "$(id -u)" = 0 ]; then
            manager=--system
        fi
        if check_scope $manager; then
            set -- systemd-run $manager --quiet --scope "$@"
        else
            logout_problem=$refusal
        fi
    fi

    # Opening one end of a FIFO blocks until the other is open. So descriptor 4 briefly holds both ends.
    exec 4<>"$fifo"
    # Descriptor 5 writes to the FIFO, and 3 reads from it.
    # shellcheck disable=SC2094
    exec 5>"$fifo" 3<"$fifo"
    exec 4>&-
    # A background process does not inherit our standard input, so the forwarder gets a copy as descriptor 6.
    exec 6<&0

    # The forwarder copies the controller's requests to the FIFO.
    # It holds the only lasting write end, so the listener exits with it.
    (
        exec 3<&- >/dev/null
        while IFS= read -r line <&6; do
            printf '%s\n' "$line" >&5
        done
    ) &
    forwarder=$!
    exec 5>&- 6<&-

    # Start the listener as a new run of this script, $0. It reads from descriptor 3, and replies on our output.
    (
        restore_login && exec "$@" "$0" listen "$name" "$logout_problem" "$login_path" "$shell" "$directory"
    ) </dev/null 2>/dev/null &
    exec 3<&-
    wait $!
    kill "$forwarder" 2>/dev/null
}

# --- the entry point: runner-VERSION TASK ARGUMENTS...

case ${1-} in
    # A channel's two processes. The task is the name of the function.
    serve | listen) "$@" ;;
    probe) store_probe ;;
    # The backlog (feeder.sh).
    feed) run_feeder "$2" ;;
    resume) resume_backlog "$2" ;;
    # Single tasks for the controller (workspace.sh, disk.sh, update.sh, changes.sh, pins.sh).
    survey) survey_workspace "$2" "$3" ;;
    check) check_data "$2" ;;
    receive) receive_objects ;;
    store) store_contents "$2" "$3" "$4" "$5" ;;
    space) report_space "$home" "$2" ;;
    make-room) make_room "$2" "$3" "$4" "$5" ;;
    results) send_results "$2" "$3" ;;
    written) list_written "$2" ;;
    pin) pin_files "$2" ;;
    # For people: the node's idle state (owner.sh).
    owner) print_activity "${2-}" "${3-}" ;;
esac
