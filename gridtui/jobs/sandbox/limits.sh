# shellcheck shell=sh disable=SC2034,SC2154,SC3045 # variables are shared with the keeper and the other fragments
# Apply limits with cgroups if probe.sh could create one, otherwise with ulimit and memory.sh. box_disk is KiB per file; see cgroup.sh for the rest.
# Call box_enter in the job's process, just before exec.
box_limits='ulimit'
if box_find limits "$levels"; then box_limits=${box_rest%% *}; fi
box_enter() {
    box_held=''
    [ "$box_limits" = ulimit ] || box_join
    box_bounds='ulimit -c 0'
    case $box_held in
        *tasks*) ;;
        *)
            # The limit counts all processes of the login, so add the existing ones.
            set -- /proc/[0-9]*
            set -- $((box_tasks + $#))
            box_bounds="$box_bounds; if (ulimit -u 100000); then ulimit -u $1; else ulimit -p $1; fi 2>/dev/null"
            ;;
    esac
    # Blocks are 512 bytes, except in a bash that is not invoked as sh.
    [ "$box_disk" = 0 ] || box_bounds="$box_bounds; ulimit -f $((box_disk * 2))"
    eval "$box_bounds"
}
