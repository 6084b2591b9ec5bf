# shellcheck shell=sh disable=SC2034,SC2154,SC3045 # variables are shared with the keeper and the other fragments
# Apply limits with cgroups if probe.sh could create one, otherwise with ulimit and box_measure. box_disk is KiB per file; see cgroup.sh for the rest.
# Call box_enter in the job's process, just before exec.
box_limits='ulimit'
if box_find limits "$levels"; then box_limits=${box_rest%% *}; fi
# The bytes at which the keeper has to stop the job itself. ulimit would count the stacks of idle threads, and each process alone.
case " $box_rest " in *' memory '*) box_watched=0 ;; *) box_watched=$box_memory ;; esac
# Print the bytes that the job's processes use. Mapped files do not count, because the kernel can drop them. The proportional set size
# counts a shared page once, but is slow to read, so it is used only if the simple sum is too large.
box_measure() {
    box_reset
    box_pids=$(box_members) box_bytes=$(box_sum status) box_word=smaps_rollup
    [ -e /proc/self/smaps_rollup ] || box_word=smaps
    if [ "$box_bytes" -le "$box_watched" ]; then echo "$box_bytes"; else box_sum "$box_word" status; fi
} 2>/dev/null
# box_sum FILES of each process. Linux before 5.3 has no Pss_Anon, and a process can hide all but `status`.
box_sum() {
    for box_pid in $box_pids; do for box_word; do echo "/proc/$box_pid/$box_word"; done; done |
        xargs grep -E '^(RssAnon|RssShmem|VmSwap|Pss|Pss_Anon|Pss_Shmem|SwapPss):' /dev/null | awk -F '[/:]' '
        { ids[$3]; split($6, words, " "); kb[$3, $5] += words[1] }
        END {
            for (id in ids) {
                simple = kb[id, "RssAnon"] + kb[id, "RssShmem"] + kb[id, "VmSwap"]
                exact = (kb[id, "Pss_Anon"] ? kb[id, "Pss_Anon"] + kb[id, "Pss_Shmem"] : kb[id, "Pss"]) + kb[id, "SwapPss"]
                total += exact && exact < simple ? exact : simple
            }
            printf "%.0f\n", total * 1024
        }'
}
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
