# shellcheck shell=sh disable=SC2034,SC2154 # variables are shared with the keeper and the other fragments
# The sandbox level plain: the job gets only its own session and resource limits. This is a part of a launcher.
#
# The keeper, the process that watches the job, calls these two functions (script.py). It sets `job` (the job's
# directory, with its command `cmd`), `work` (where the job runs) and `unit` (its unique name). These come from the
# other parts:
#   box_reset            restores the shell's default settings, and finds the job's cgroups
#   box_make_tmp         creates $job/tmp
#   box_set_tag          marks this process and its descendants as the job's
#   box_visible          exports the variables that select the job's GPUs
#   box_enter            puts this process under the job's limits
#   box_sweep            kills the job's processes, and removes its cgroups
#   box_find WORD FILE   sets box_rest to the rest of the line that starts with WORD, or fails
#   box_fail REASON      exits

# Turn this subshell into the job.
launch() {
    box_reset
    box_make_tmp
    # Prefer a short, local path: that of a Unix socket has at most 107 bytes, and the home may be on the network.
    TMPDIR=$(mktemp -d "${TMPDIR:-/tmp}/gridtui-job.XXXXXX" 2>/dev/null) || TMPDIR=$job/tmp
    # Note the path, so that `sweep` can remove it.
    printf 'tmp %s\n' "$TMPDIR" >"$job/box.tmp"
    export TMPDIR
    # Without a cgroup, box_sweep recognises the job's processes by this variable, and by their tag.
    export GRIDTUI_UNIT="$unit"
    box_set_tag

    box_visible
    box_enter
    cd "$work" || box_fail "cannot enter $work"
    # This tells the keeper that any exit from now on is the job's own, and not a failure of the node.
    echo began >"$job/began" || box_fail "cannot write to $job"
    exec setsid /bin/sh "$job/cmd" </dev/null
}

# Remove the job's processes, its cgroups, and a temporary directory outside its own. Fails if processes remain.
sweep() (
    local status
    box_reset
    box_sweep
    status=$?

    if box_find tmp "$job/box.tmp" && [ "$box_rest" != "$job/tmp" ]; then
        if ! rm -rf "$box_rest"; then
            # The job may have left read-only directories.
            chmod -R u+rwx "$box_rest" && rm -rf "$box_rest"
        fi
    fi
    exit $status
) 2>/dev/null
