# shellcheck shell=sh disable=SC1091,SC2034,SC2154,SC2317 # the launcher defines, reads or calls the other names
# An interactive shell inside a job, for `gridtui job shell` and `run --tty`. This script has two roles.
#
# Without arguments, it is the placeholder job, which holds the reservation while the shell runs. A kept shell has
# keep.sh in its place.
# With arguments, it is the terminal's SSH session, which joins a job. sessions.py builds those commands:
#   COMMAND or ""         run that command, or the login shell. The job ends with it.
#   owner|guest SCRIPT    run that script of the job's directory. The job ends with an owner, but not with a guest.
#
# $0 is the file `cmd` in the job's directory. The two roles meet in these files there:
#   door   A FIFO that the session keeps open. The placeholder ends when it is closed, or gets an exit status.
#   beat   The controller creates it every few seconds, because a connection can drop silently.
#
# The launcher is the file with the functions of the job's sandbox (../sandbox/script.py). Its names begin with box_.
# New variables here begin with gt_, because assigning an exported one would change it for the user's shell.

job=${0%/*}

# Be the placeholder job: wait until the session ends, and exit with the status that it sends through `door`.
# If it sends none, its terminal is gone. Exit with gt_status then, which command.py sets for `run --tty`.
hold_reservation() {
    gt_hint='with --keep 8h, a shell outlives its connection'
    # The folder of `job shell` is the home directory, also for those who enter it later (project.sh).
    [ "${gt_status-}" ] || printf %s "$HOME" >"$job/folder"
    # Create the first heartbeat ourselves, so that the controller has time to begin.
    : >"$job/beat"
    mkfifo "$job/door" || exit
    # This background process is a watchdog: it ends this shell ($$) when the controller stops creating `beat`.
    (
        # `rm` fails if no heartbeat has come for 30 seconds.
        while sleep 30 && rm "$job/beat"; do
            :
        done 2>/dev/null
        if [ "${gt_status-}" ]; then
            echo "$gt_status" 1<>"$job/door"
        else
            echo "the connection to the terminal was lost; $gt_hint"
            kill $$
        fi
    ) &
    # This blocks until the FIFO has been opened, and has got a status or been closed.
    read -r status <"$job/door"
    if [ -z "$status${gt_status-}" ]; then
        echo "the terminal was closed; $gt_hint"
    fi
    exit "${status:-${gt_status-0}}"
}

if [ $# = 0 ]; then
    hold_reservation
fi

unit=gridtui-${job##*/}
. "$job/launcher"

# Move this process into the job's existing cgroups. This replaces the launcher's function, which would create new ones.
# box_v2 and box_v1 list the paths of those cgroups, of version 2 and 1. `uid` is our login's user id.
# Sets box_held to the limits that the cgroups enforce, such as `memory tasks`. It stays empty if we cannot move. The
# caller, the launcher's box_enter, then uses ulimit for the remaining limits.
box_join() {
    box_held=''
    for path in $box_v2 $box_v1; do
        # 0 stands for the process that writes it.
        if { echo 0 >"$path/cgroup.procs"; } 2>/dev/null; then
            continue
        fi
        # We may not write there without root, so ask the login's systemd to move us. Give up if that fails too.
        # The path is .../NAME.scope/$unit, where the scope is a systemd unit and $unit is its subgroup for this job.
        scope=${path%/*}
        # `ssau` gives the types of the arguments: two strings (scope and subgroup), and an array (its length, our PID).
        XDG_RUNTIME_DIR=${XDG_RUNTIME_DIR:-/run/user/$uid} busctl --user --quiet call \
            org.freedesktop.systemd1 /org/freedesktop/systemd1 org.freedesktop.systemd1.Manager \
            AttachProcessesToUnit ssau "${scope##*/}" "/$unit" 1 $$ 2>/dev/null || return 0
    done
    # `box_find WORD FILE` sets box_rest to the rest of the line that begins with that word.
    if box_find held "$job/box"; then
        box_held=$box_rest
    fi
}

# Take on the job's GPUs, limits and temporary directory.
box_reset
box_visible
# The launcher of an earlier release lacks this function.
box_set_tag 2>/dev/null
# With any value but `ulimit`, box_enter calls box_join.
box_limits=joined
box_enter
if box_find tmp "$job/box.tmp"; then
    export TMPDIR="$box_rest"
    # The job gets a tmux server of its own. The login's would be outside the job, or else be killed with it.
    export TMUX_TMPDIR="$TMPDIR"
fi

# If the job is being stopped, keep the terminal open until the keeper sends SIGHUP. Programs may still be saving their
# work, and our exit would end them.
linger_if_stopped() {
    if [ "$gt_stopped" ]; then
        # This waits for ever, because `<>` makes the reader a writer of its own pipe. A FIFO would fail on a full disk,
        # and the keeper would take `sleep` for a program that is still saving.
        true | read -r _ <>/proc/self/fd/0
    fi
}

# These signals are meant for the child.
trap : INT QUIT
gt_stopped=''
trap gt_stopped=1 TERM
# Descriptor 9 keeps the door open. The child does not get it, so its background processes cannot prolong the job.
# Only a guest with a script does not open the door. Without a second argument, `guest` would be a command.
if [ "$1" != guest ] || [ -z "${2-}" ]; then
    exec 9>"$job/door"
fi

if [ $# = 2 ]; then
    (cd "$job/work" && exec /bin/sh "$job/$2") 9>&-
    status=$?
    linger_if_stopped
    if [ "$1" != guest ]; then
        echo $status >&9
    fi
    exit $status
elif [ "$1" ]; then
    "${SHELL:-/bin/sh}" -c "$1" 9>&-
else
    "${SHELL:-/bin/sh}" -l 9>&-
fi
status=$?
linger_if_stopped
# The job of `job shell` succeeds, whatever the shell's status is.
echo 0 >&9
exit $status
