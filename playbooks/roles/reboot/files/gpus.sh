# shellcheck shell=sh disable=SC3043
# Which GPUs are free, for decisions that a node makes without a controller: to start a waiting job, to sleep, to reboot.
# The rule is that of gridtui/monitor/probes/gpus.py, and one test compares the two.

# list_gpu_uses prints `NUMBER free`, `NUMBER used` if only load or memory show it, or `NUMBER PID` for each program. NUMBER is as
# in jobs/sandbox/gpus.sh. It prints `nvidia failed` if nvidia-smi does.
list_gpu_uses() {
    { print_nvidia_evidence; print_amd_evidence; } 2>/dev/null | LC_ALL=C awk -F ' *, *' '
    function is_number(text) { return text ~ /^[0-9]+$/ }
    function add_card(number, load, total, used, free) {
        cards[number]
        if (is_number(load) && load > 20 && !(is_number(used) && used < 64)) is_used[number]
        if (is_number(total) && is_number(free) && total - free > (total + 0 < 8192 ? total / 2 : 4096)) is_used[number]
    }
    $0 == "card,failed" { print "nvidia failed" }
    $1 == "card" && is_number($2) { has_nvidia = 1; index_of[$3] = $2; card_at[tolower(substr($4, length($4) - 11))] = $2; add_card($2, $5, $6, $7, $8) }
    $1 == "app" && is_number($3) && $NF !~ /(^|\/)nvidia-cuda-mps-server$/ { app[++apps] = $3; app_card[apps] = index_of[$2]; app_size[apps] = $4 }
    $1 == "amd" { add_card($2 + 500 * has_nvidia, $3, $4, $5, $6) }
    $1 == "amd-app" { print $2 + 500 * has_nvidia, $3; is_held[$2 + 500 * has_nvidia] }
    /^</ {
        split($0, part, /[<>]/); tag = part[2]; text = part[3]; sub(/ MiB/, "", text); value[tag] = text
        place = card " " value["gpu_instance_id"] " " value["compute_instance_id"]
        if (tag ~ /^gpu id/) card = card_at[tolower(substr(tag, length(tag) - 12, 12))]
        if (tag == "mig_device") in_instance = 1
        if (tag == "free" && in_instance) {
            in_instance = 0; delete cards[card]
            add_card(instance[place] = 1000 + 100 * card + value["index"], "", value["total"], "", text)
        }
        if (tag == "type" && text !~ /G/) computes[value["pid"]]
        if (tag == "type" && text == "C+G") draws[value["pid"]]
        if (tag == "type" && place in instance) instances[value["pid"], card] = instances[value["pid"], card] " " instance[place]
    }
    END {
        for (at = 1; at <= apps; at++) {
            pid = app[at]
            if (pid in draws && !(pid in computes) && app_size[at] + 0 <= 1024) continue
            count = split((pid, app_card[at]) in instances ? instances[pid, app_card[at]] : app_card[at], numbers, " ")
            while (count) { print numbers[count], pid; is_held[numbers[count--]] }
        }
        for (number in cards) if (!(number in is_held)) print number, (number in is_used ? "used" : "free")
    }'
}

print_nvidia_evidence() (
    PATH=$PATH:/usr/lib/wsl/lib
    command -v nvidia-smi >/dev/null || exit 0
    local apps cards csv=--format=csv,noheader,nounits
    ask() { timeout -k 1 30 nvidia-smi "$@" </dev/null; }
    # At the same time, because each may have to start all cards.
    { ask --query-gpu=index,uuid,pci.bus_id,utilization.gpu,memory.total,memory.used,memory.free $csv || echo failed; } | {
        apps=$(ask --query-compute-apps=gpu_uuid,pid,used_memory,process_name $csv)
        case $? in 0 | 15) cards=$(cat) ;; *) cards=failed apps='' ;; esac # 15: one card is lost
        printf '%s\n' "$cards" | sed 's/^/card,/'
        printf '%s\n' "$apps" | sed 's/^/app,/'
        # Only this format has the types of processes, and MIG instances, whose card reports no load.
        case $apps:$cards in ?*,*:*,* | *', [N/A], '[0-9]*) ask -q -x | sed 's/^[[:space:]]*//' ;; esac
    }
)

print_amd_evidence() {
    local device index=0 total used path node id
    for device in /sys/class/drm/card[0-9]/device /sys/class/drm/card[0-9][0-9]/device; do
        grep -q 0x1002 "$device/vendor" || continue
        total=$(($(cat "$device/mem_info_vram_total" || echo 0) >> 20)) used=$(($(cat "$device/mem_info_vram_used" || echo 0) >> 20))
        set -- "$device"/hwmon/*/in1_input # the small memory of an integrated GPU is always full
        if [ -e "$1" ] || [ "$total" -le 1024 ]; then set -- ''; else set -- "$total"; fi
        echo "amd,$index,$(cat "$device/gpu_busy_percent"),$1,$used,$((total - used))"
        set -- "$device"/drm/renderD*
        node=$(grep -l "^drm_render_minor ${1##*renderD}\$" /sys/class/kfd/kfd/topology/nodes/*/properties) && id=$(cat "${node%/*}/gpu_id") &&
            for path in /sys/class/kfd/kfd/proc/*/"vram_$id"; do
                ! grep -q '^[1-9]' "$path" || { path=${path%/*} && echo "amd-app,$index,${path##*/}"; }
            done
        index=$((index + 1))
    done
}
