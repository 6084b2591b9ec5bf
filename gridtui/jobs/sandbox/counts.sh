# shellcheck shell=sh disable=SC2034,SC2154 # variables are shared with the keeper and the other fragments
# box_find WORD FILE: sets box_rest to the rest of the first line that starts with WORD, or fails.
box_find() {
    while read -r box_word box_rest; do [ "$box_word" != "$1" ] || return 0; done <"$2"
    box_rest=''
    return 1
} 2>/dev/null
# Print the cgroup counters: `cpu SECONDS`, `memory BYTES` (peak), `throttled SECONDS`, and `oom` after an OOM kill.
box_counts() {
    box_cpu=''
    if box_find usage_usec "$box_v2/cpu.stat"; then box_cpu=$box_rest; fi
    for box_path in $box_v1; do
        [ -n "$box_cpu" ] || [ ! -r "$box_path/cpuacct.usage" ] || { read -r box_cpu <"$box_path/cpuacct.usage" && box_cpu=$((box_cpu / 1000)); }
    done
    [ -z "$box_cpu" ] || printf 'cpu %d.%06d\n' $((box_cpu / 1000000)) $((box_cpu % 1000000))
    for box_path in $box_v2 $box_v1; do
        # A shell reads slowly, so skip short jobs.
        if [ "${box_cpu:-0}" -ge 2000000 ]; then
            if box_find throttled_usec "$box_path/cpu.stat"; then echo "throttled $((box_rest / 1000000))"; fi
            if box_find throttled_time "$box_path/cpu.stat"; then echo "throttled $((box_rest / 1000000000))"; fi
        fi
        for box_word in memory.peak memory.max_usage_in_bytes; do
            [ ! -r "$box_path/$box_word" ] || { read -r box_rest <"$box_path/$box_word" && echo "memory $box_rest"; }
        done
        if box_find oom_kill "$box_path/memory.events" || box_find oom_kill "$box_path/memory.oom_control"; then
            [ "$box_rest" != 0 ] || continue
            echo oom
            # Monitors do not report kills by the job's own limit, and its cgroup is about to go: see probes/oom.py.
            box_kills=$box_rest
            if box_find oom "$box_path/memory.events" && [ "$box_rest" = 0 ]; then continue; fi
            (umask 022 && mkdir -p "/tmp/gridtui-oom-$(id -u)/${box_path##*/},$box_kills")
        fi
    done
} 2>/dev/null
