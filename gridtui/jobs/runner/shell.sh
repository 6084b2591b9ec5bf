# shellcheck shell=sh disable=SC1091,SC2034,SC2154 # the launcher defines the other names
# The placeholder job of `gridtui job shell` and `run --tty`: holds the reservation while the shell runs.
job=${0%/*}
if [ $# = 0 ]; then
    # A connection can drop silently, so the controller recreates this file every few seconds.
    : >"$job/beat"
    mkfifo "$job/door" || exit
    (
        while sleep 30 && rm "$job/beat"; do :; done 2>/dev/null
        echo 'the connection to the terminal was lost'
        kill $$
    ) &
    read -r status <"$job/door" # blocks until the FIFO has been opened, and has got a status or been closed
    exit "${status:-${gt_status-0}}"
fi
# With an argument (a command or ""), this is the terminal session: join the job and run the login shell.
# With `owner` or `guest` and a script from build_scripts, run that instead. The job does not end with a guest.
unit=gridtui-${job##*/}
. "$job/launcher"
box_join() { # joins the job's cgroups; ulimit covers the remaining limits
    box_held=''
    for path in $box_v2 $box_v1; do
        { echo 0 >"$path/cgroup.procs"; } 2>/dev/null && continue
        # Without root, only systemd can move the process.
        scope=${path%/*}
        XDG_RUNTIME_DIR=${XDG_RUNTIME_DIR:-/run/user/$uid} busctl --user --quiet call org.freedesktop.systemd1 /org/freedesktop/systemd1 \
            org.freedesktop.systemd1.Manager AttachProcessesToUnit ssau "${scope##*/}" "/$unit" 1 $$ 2>/dev/null || return 0
    done
    if box_find held "$job/box"; then box_held=$box_rest; fi
}
box_reset
box_visible
box_limits=joined
box_enter
if box_find tmp "$job/box.tmp"; then export TMPDIR="$box_rest"; fi
trap : INT QUIT # these signals are meant for the child
[ "$1:${2:+1}" = guest:1 ] || exec 9>"$job/door"
if [ $# = 2 ]; then
    (cd "$job/work" && exec /bin/sh "$job/$2") 9>&-
    status=$?
    [ "$1" = guest ] || echo $status >&9
    exit $status
fi
if [ "$1" ]; then "${SHELL:-/bin/sh}" -c "$1" 9>&-; else "${SHELL:-/bin/sh}" -l 9>&-; fi
