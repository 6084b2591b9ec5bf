# shellcheck shell=sh disable=SC2034,SC2154 # variables are shared with the keeper and the other fragments
# Write to $job/box.end how a job's service has ended: `status N`, perhaps `oom`, and what the job has used.
#
# systemd runs this as ExecStopPost, as root and while the cgroup still exists. It sets the variables in capitals.
# systemd.sh puts `job` (the job's directory), the paths of its cgroups, and counts.sh with box_counts before this text.
{
    case $EXIT_CODE in
        exited) echo "status $EXIT_STATUS" ;;
        killed | dumped)
            # EXIT_STATUS is the name of a signal. Let a shell die of it, to get 128 + its number.
            sh -c "kill -s $EXIT_STATUS \$\$"
            echo "status $?"
            ;;
    esac
    [ "$SERVICE_RESULT" != oom-kill ] || echo oom
    box_counts
} >"$job/box.end" 2>/dev/null
