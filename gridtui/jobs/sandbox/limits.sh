# shellcheck shell=sh disable=SC2034,SC2154 # variables are shared with the keeper and the other fragments
# Apply a job's limits: with cgroups if the probe could create one, and otherwise with ulimit and memory.sh.
#
# This is a part of a launcher. script.py sets box_tasks, the limit on processes and threads, and box_disk, the largest
# file in KiB, or 0. `levels` is the file with the output of probe.sh. These come from the other parts:
#   box_find WORD FILE   sets box_rest to the rest of the line that starts with WORD, or fails
#   box_join             moves us into the job's cgroups, and sets box_held to the limits that they enforce

# The method: `scope` (cgroups from systemd), `tree` (our own cgroups) or `ulimit`. It is the first word of that line.
box_limits='ulimit'
if box_find limits "$levels"; then
    box_limits=${box_rest%% *}
fi

# Put this process under the job's limits. Call it just before exec. It joins the cgroups, if there are any, and uses
# ulimit for the rest: no core dumps, the size of files, and the number of tasks unless a cgroup limits that.
# Sets box_ulimits to the ulimit commands that it has run, so that a holder (held.sh) can repeat them.
box_enter() {
    local tasks
    box_held=''
    [ "$box_limits" = ulimit ] || box_join

    box_ulimits='ulimit -c 0'
    case $box_held in
        *tasks*) ;;
        *)
            # ulimit counts all processes of the login, not only the job's. So add the number of existing processes:
            # `set` makes one argument of each directory /proc/PID, and $# counts them.
            set -- /proc/[0-9]*
            tasks=$((box_tasks + $#))
            # These two lines append one `if` command. The option for tasks is -u in most shells, but -p in dash.
            # So the command first tests -u with an arbitrary number, in a subshell, where it has no lasting effect.
            box_ulimits="$box_ulimits; if (ulimit -u 100000); then ulimit -u $tasks;"
            box_ulimits="$box_ulimits else ulimit -p $tasks; fi 2>/dev/null"
            ;;
    esac
    # box_disk is in KiB, but `ulimit -f` takes blocks of 512 bytes (except in a bash that is not invoked as sh).
    [ "$box_disk" = 0 ] || box_ulimits="$box_ulimits; ulimit -f $((box_disk * 2))"
    eval "$box_ulimits"
}
