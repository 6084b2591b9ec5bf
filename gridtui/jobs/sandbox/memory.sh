# shellcheck shell=sh disable=SC2034,SC2154 # variables are shared with the keeper and the other fragments
# Measure a job's memory where no cgroup limits it. The keeper, the process that watches the job, then enforces the
# limit. ulimit would not do: it counts the stacks of idle threads, and each process alone.
#
# This is a part of a launcher. script.py sets box_memory, the limit in bytes. `levels` is the file with the output of
# probe.sh. These come from the other parts:
#   box_find WORD FILE   sets box_rest to the rest of the line that starts with WORD
#   box_members          prints the job's PIDs, after box_reset

# The keeper stops the job above box_watched bytes. It is 0 if a cgroup enforces the limit.
box_find limits "$levels"
case " $box_rest " in
    *' memory '*) box_watched=0 ;;
    *) box_watched=$box_memory ;;
esac

# Print the bytes that the job's processes use. Mapped files do not count, because the kernel can drop them.
# The simple sum from `status` counts a shared page several times. The proportional set size (Pss) from `smaps` counts
# it once, but is slow to read. So that is used only if the simple sum is too large.
box_measure() {
    local bytes smaps=smaps_rollup
    box_reset
    box_pids=$(box_members)
    bytes=$(box_sum_memory status)
    if [ "$bytes" -le "$box_watched" ]; then
        echo "$bytes"
    else
        # smaps_rollup has the totals of `smaps`, but old kernels lack it.
        [ -e /proc/self/smaps_rollup ] || smaps=smaps
        box_sum_memory $smaps status
    fi
} 2>/dev/null

# box_sum_memory FILE...
# Print the bytes that the processes box_pids use, according to these files in /proc/PID.
# Each process counts with the smaller of two sums: `simple` from `status`, and `exact` from `smaps`. Without `exact`,
# the simple sum counts, because a process can hide all files but `status`.
# Linux before 5.3 has no Pss_Anon, so there `exact` uses the whole Pss.
box_sum_memory() {
    local process file
    # /dev/null makes grep print the path. So awk gets lines like `/proc/123/status:RssAnon:  456 kB`.
    for process in $box_pids; do
        for file; do
            echo "/proc/$process/$file"
        done
    done | xargs grep -E '^(RssAnon|RssShmem|VmSwap|Pss|Pss_Anon|Pss_Shmem|SwapPss):' /dev/null | awk -F '[/:]' '
        # $3 is the PID, $5 the name of the counter, and $6 its value with the unit.
        {
            ids[$3] = 1
            split($6, words, " ")
            kb[$3, $5] += words[1]
        }
        END {
            for (id in ids) {
                simple = kb[id, "RssAnon"] + kb[id, "RssShmem"] + kb[id, "VmSwap"]
                if (kb[id, "Pss_Anon"]) {
                    exact = kb[id, "Pss_Anon"] + kb[id, "Pss_Shmem"] + kb[id, "SwapPss"]
                } else {
                    exact = kb[id, "Pss"] + kb[id, "SwapPss"]
                }
                if (exact > 0 && exact < simple) {
                    total += exact
                } else {
                    total += simple
                }
            }
            printf "%.0f\n", total * 1024
        }'
}
