# shellcheck shell=sh disable=SC2154 # installer.py sets job
# Join the placeholder job of `gridtui job shell` from a terminal, as soon as that job is ready.
# That job only holds resources on the node, in which the user then gets a shell.
# `job` is its directory. Its file `cmd` is shell.sh. That gets our argument: a command, or empty for a login shell.

# A job is reported as running just before its files and its cgroup exist. It creates the FIFO `door` when they do.
until [ -p "$job/door" ]; do
    if [ ! -d "$job" ] || [ -e "$job/ended" ]; then
        echo "the job ended before its shell began" >&2
        # This is EX_TEMPFAIL of sysexits.h.
        exit 75
    fi
    sleep 0.1 2>/dev/null || sleep 1
done

# Without a cgroup, this variable identifies the job's processes.
GRIDTUI_UNIT=gridtui-${job##*/} exec /bin/sh "$job/cmd" "$@"
