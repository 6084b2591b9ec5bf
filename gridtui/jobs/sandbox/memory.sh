# shellcheck shell=sh disable=SC2154 # variables are shared with the keeper and the other fragments
# A memory limit without a cgroup: the keeper stops the job above box_watched bytes.
# ulimit would count the stacks of idle threads, and each process alone.
box_find limits "$levels"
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
