# shellcheck shell=sh disable=SC2154 # sessions.py sets job
# Join the placeholder job of `gridtui job shell` from a terminal, as soon as that job is ready (await_job.sh).
# That job only holds resources on the node, in which the user then gets a shell.
# `job` is its directory. Its file `cmd` is shell.sh. That gets our argument: a command, or empty for a login shell.

if ! await_file door; then
    echo "the job ended before its shell began" >&2
    # This is EX_TEMPFAIL of sysexits.h.
    exit 75
fi

# Without a cgroup, this variable identifies the job's processes.
GRIDTUI_UNIT=gridtui-${job##*/} exec /bin/sh "$job/cmd" "$@"
