# shellcheck shell=sh disable=SC2016,SC3043 # the quoted programs are for awk; dash, bash and busybox have `local`
# Finds which GPUs are free. A node needs that to decide without a controller: to start a waiting job, to sleep, or to
# reboot. The rule is that of gridtui/monitor/probes/gpus.py, and one test compares the two.
#
# This file only defines things; callers use list_gpu_uses. It is put in front of uses.sh, and it is a part of the job
# runner (gridtui/jobs/runner). It may be sent without its comment lines and indentation.
#
# The print_..._evidence functions print these lines, and an awk program judges them. Sizes are in MiB.
#   card,INDEX, UUID, BUS_ID, LOAD, TOTAL, USED, FREE   an NVIDIA card, or `card,failed` if nvidia-smi has failed
#   app,UUID, PID, MEMORY, NAME                         a program on the NVIDIA card with that UUID
#   <TAG>TEXT</TAG>                                     a line of nvidia-smi's XML report
#   amd,INDEX,LOAD,TOTAL,USED,FREE                      an AMD card. TOTAL is empty if its memory proves nothing
#   amd-app,INDEX,PID                                   a program on an AMD card
#
# A GPU's "number" is as in gridtui/jobs/sandbox/gpus.sh: its index, 500 + index for AMD beside NVIDIA, or
# 1000 + 100 * index + MIG device. With MIG, an NVIDIA card is divided into "instances", which count as separate GPUs.

# The first part of the awk program reads the lines about cards and programs. The extra parameters of an awk function,
# after the wide gap, are its local variables.
GPU_AWK_CARDS='
    BEGIN {
        BUSY_PERCENT = 20
        MIN_WORKING_MIB = 64
        DESKTOP_MIB = 4096
        DESKTOP_PROCESS_MIB = 1024
        FIRST_SECONDARY_GPU = 500
        FIRST_MIG_GPU = 1000
    }

    function is_number(text) {
        return text ~ /^[0-9]+$/
    }

    # Does the load show a program? A card that has just started shows a high load while its memory is still empty.
    function is_loaded(load, used) {
        if (is_number(used) && used < MIN_WORKING_MIB) return 0
        return is_number(load) && load > BUSY_PERCENT
    }

    # Is more memory in use than a desktop needs? A desktop may take DESKTOP_MIB, but only half of a small card.
    function is_filled(total, free,    allowed) {
        if (!is_number(total) || !is_number(free)) return 0
        allowed = total / 2
        if (allowed > DESKTOP_MIB) allowed = DESKTOP_MIB
        return total - free > allowed
    }

    # Adds a GPU to the set gpus, and to the set looks_used if its load or memory shows a use. The load is in per cent,
    # and the sizes are in MiB. A value that is no number is unknown.
    function add_gpu(number, load, total, used, free) {
        gpus[number] = 1
        if (is_loaded(load, used) || is_filled(total, free)) looks_used[number] = 1
    }

    # Returns the last 12 characters of a PCI address, such as 0000:3b:00.0. nvidia-smi pads it with zeros.
    function shorten_bus_id(bus_id) {
        return tolower(substr(bus_id, length(bus_id) - 11))
    }

    # Returns the number of an AMD card. The NVIDIA cards are read first.
    function number_amd_card(amd_index) {
        if (has_nvidia) return FIRST_SECONDARY_GPU + amd_index
        return amd_index + 0
    }

    $0 == "card,failed" { print "nvidia failed" }

    # card,INDEX, UUID, BUS_ID, LOAD, TOTAL, USED, FREE
    $1 == "card" && is_number($2) {
        has_nvidia = 1
        card_by_uuid[$3] = $2
        card_by_bus[shorten_bus_id($4)] = $2
        add_gpu($2, $5, $6, $7, $8)
    }

    # app,UUID, PID, MEMORY, NAME
    # The server of MPS, with which programs share a card, only serves other programs, which are listed too.
    $1 == "app" && is_number($3) && $NF !~ /(^|\/)nvidia-cuda-mps-server$/ {
        app_count++
        app_card[app_count] = card_by_uuid[$2]
        app_pid[app_count] = $3
        app_mib[app_count] = $4
    }

    # amd,INDEX,LOAD,TOTAL,USED,FREE
    $1 == "amd" { add_gpu(number_amd_card($2), $3, $4, $5, $6) }

    # amd-app,INDEX,PID
    $1 == "amd-app" { report_program(number_amd_card($2), $3) }
'

# The second part reads the XML report, which alone has the MIG instances and the types of processes.
# latest[TAG] is the text of the last element with that tag, and xml_card is the index of the card being described.
GPU_AWK_XML='
    # Returns the key of the MIG instance that the report is describing, or in which the current process runs.
    function find_instance_key() {
        return xml_card " " latest["gpu_instance_id"] " " latest["compute_instance_id"]
    }

    # Adds the MIG instance that the report is describing. Its card no longer counts as a GPU.
    function add_instance(    number) {
        delete gpus[xml_card]
        number = FIRST_MIG_GPU + 100 * xml_card + latest["index"]
        instance_numbers[find_instance_key()] = number
        # The load and the used memory are left unknown, so the free memory decides.
        add_gpu(number, "", latest["total"], "", latest["free"])
    }

    # Notes what a process does, and in which MIG instance. In its type, C means computing, and G means graphics.
    # The sets only_computes and also_draws are for is_desktop_app. process_instances[PID, CARD] lists the numbers of
    # the instances, separated by spaces.
    function add_process(pid, type,    key) {
        if (type !~ /G/) only_computes[pid] = 1
        if (type == "C+G") also_draws[pid] = 1
        key = find_instance_key()
        if (key in instance_numbers) {
            process_instances[pid, xml_card] = process_instances[pid, xml_card] " " instance_numbers[key]
        }
    }

    # A line of the report, such as <free>512 MiB</free>. Its tag is then `free`, and its text is 512.
    /^</ {
        split($0, pieces, /[<>]/)
        tag = pieces[2]
        text = pieces[3]
        sub(/ MiB/, "", text)
        latest[tag] = text

        # The tag is like `gpu id="00000000:3B:00.0"`. Cut off its last quote.
        if (tag ~ /^gpu id/) xml_card = card_by_bus[shorten_bus_id(substr(tag, 1, length(tag) - 1))]
        if (tag == "mig_device") is_in_instance = 1
        # The first <free> of an instance is the last value that is needed of it.
        if (tag == "free" && is_in_instance) {
            is_in_instance = 0
            add_instance()
        }
        # In the description of a process, <type> comes after its PID and the ids of its instance.
        if (tag == "type") add_process(latest["pid"], text)
    }
'

# The third part prints the result.
GPU_AWK_REPORT='
    # Prints that a program runs on a GPU, and notes that in the set has_program.
    function report_program(number, pid) {
        print number, pid
        has_program[number] = 1
    }

    # A program that also draws and takes little memory, such as a compositor, belongs to the desktop.
    # Here and below, `app` is the position of an NVIDIA program in the arrays app_pid, app_card and app_mib.
    function is_desktop_app(app,    pid) {
        pid = app_pid[app]
        return (pid in also_draws) && !(pid in only_computes) && app_mib[app] + 0 <= DESKTOP_PROCESS_MIB
    }

    # Reports an NVIDIA program for each MIG instance in which it runs, or else for its card.
    function report_app(app,    pid, card, gpu_list, count, numbers, i) {
        pid = app_pid[app]
        card = app_card[app]
        if ((pid, card) in process_instances) {
            gpu_list = process_instances[pid, card]
        } else {
            gpu_list = card
        }
        count = split(gpu_list, numbers, " ")
        for (i = count; i > 0; i--) report_program(numbers[i], pid)
    }

    END {
        for (app = 1; app <= app_count; app++) {
            if (!is_desktop_app(app)) report_app(app)
        }
        for (number in gpus) {
            if (number in has_program) continue
            print number, (number in looks_used ? "used" : "free")
        }
    }
'

# Prints how each GPU is used:
#   NUMBER PID      for each program on it
#   NUMBER used     if only its load or its memory shows a use
#   NUMBER free     otherwise
#   nvidia failed   if nvidia-smi fails
list_gpu_uses() {
    {
        print_nvidia_evidence
        print_amd_evidence
    } 2>/dev/null | LC_ALL=C awk -F ' *, *' "$GPU_AWK_CARDS$GPU_AWK_XML$GPU_AWK_REPORT"
}

# run_nvidia_smi ARGUMENT...
# Runs nvidia-smi for at most 30 seconds, because it hangs if a card does.
run_nvidia_smi() {
    # -k kills it if it still runs one second later.
    timeout -k 1 30 nvidia-smi "$@" </dev/null
}

# Prints a line of comma-separated values for each NVIDIA card, and `failed` if nvidia-smi fails.
query_nvidia_cards() {
    local fields=index,uuid,pci.bus_id,utilization.gpu,memory.total,memory.used,memory.free
    run_nvidia_smi --query-gpu=$fields --format=csv,noheader,nounits || echo failed
}

# Reads the output of query_nvidia_cards, and asks for the programs. Prints the `card` and `app` lines, and the XML.
# If the query for the programs fails, it prints `card,failed` in place of the cards, because none is known to be free.
print_nvidia_cards_and_apps() {
    local fields=gpu_uuid,pid,used_memory,process_name
    local apps cards
    apps=$(run_nvidia_smi --query-compute-apps=$fields --format=csv,noheader,nounits)
    case $? in
        # The status 15 means that one card is lost, but the others have answered. cat reads the cards from the input.
        0 | 15) cards=$(cat) ;;
        *)
            cards=failed
            apps=''
            ;;
    esac
    printf '%s\n' "$cards" | sed 's/^/card,/'
    printf '%s\n' "$apps" | sed 's/^/app,/'

    # Only the XML report (-q -x) has the types of processes, and the MIG instances. sed removes its indentation.
    if needs_xml_report "$apps" "$cards"; then
        run_nvidia_smi -q -x | sed 's/^[[:space:]]*//'
    fi
}

# needs_xml_report APPS CARDS
# Succeeds if nvidia-smi's lines about programs and cards leave something open that the XML report may answer.
needs_xml_report() {
    local apps="$1"
    local cards="$2"
    case $apps:$cards in
        # A colon with a comma on each side. That is so if both lists have lines. It is also so for every card with
        # a bus id, such as `0, GPU-1f, 00000000:3B:00.0, 5`.
        ?*,*:*,*) return 0 ;;
        # The load of a card is `[N/A]`, as with MIG.
        *', [N/A], '[0-9]*) return 0 ;;
        *) return 1 ;;
    esac
}

# Prints the lines about NVIDIA's cards, or nothing without nvidia-smi. It is a subshell, because it changes PATH.
print_nvidia_evidence() (
    # That is where nvidia-smi is on the Windows Subsystem for Linux.
    PATH=$PATH:/usr/lib/wsl/lib
    command -v nvidia-smi >/dev/null || exit 0
    # The pipe runs both queries at the same time, because each may have to start all cards.
    query_nvidia_cards | print_nvidia_cards_and_apps
)

# Prints the lines about AMD's cards and their programs.
print_amd_evidence() {
    local amd_vendor_id=0x1002
    local index=0
    local device
    for device in /sys/class/drm/card[0-9]/device /sys/class/drm/card[0-9][0-9]/device; do
        grep -q $amd_vendor_id "$device/vendor" || continue
        print_amd_card "$device" "$index"
        print_amd_programs "$device" "$index"
        index=$((index + 1))
    done
}

# print_amd_card DEVICE INDEX
# Prints the line `amd,INDEX,LOAD,TOTAL,USED,FREE` for the card whose directory in /sys is DEVICE.
print_amd_card() {
    local device="$1"
    local index="$2"
    local total_bytes used_bytes total_mib used_mib free_mib load
    total_bytes=$(cat "$device/mem_info_vram_total" || echo 0)
    used_bytes=$(cat "$device/mem_info_vram_used" || echo 0)
    # A shift by 20 bits turns bytes into MiB.
    total_mib=$((total_bytes >> 20))
    used_mib=$((used_bytes >> 20))
    free_mib=$((total_mib - used_mib))

    # Only an integrated GPU has this sensor. `set --` expands the pattern, so that $1 is its first match.
    set -- "$device"/hwmon/*/in1_input
    # The small memory of an integrated GPU is always full, so leave out its size. Do so for any card of up to 1 GiB.
    if [ -e "$1" ] || [ "$total_mib" -le 1024 ]; then
        total_mib=''
    fi
    load=$(cat "$device/gpu_busy_percent")
    echo "amd,$index,$load,$total_mib,$used_mib,$free_mib"
}

# print_amd_programs DEVICE INDEX
# Prints `amd-app,INDEX,PID` for each process that has memory on the card whose directory in /sys is DEVICE.
# AMD's compute driver, KFD, lists them under an id of its own for the card.
print_amd_programs() {
    local device="$1"
    local index="$2"
    local kfd=/sys/class/kfd/kfd
    local render_minor properties_file gpu_id memory_file process

    # Find the id: the card has a render node, such as renderD128, and KFD's description of it has the same number.
    set -- "$device"/drm/renderD*
    # The number in the first match of that pattern, such as 128.
    render_minor=${1##*renderD}
    properties_file=$(grep -l "^drm_render_minor $render_minor\$" "$kfd"/topology/nodes/*/properties) || return 0
    gpu_id=$(cat "${properties_file%/*}/gpu_id") || return 0 # in the same directory

    # Each file proc/PID/vram_ID has the bytes that this process holds on that card.
    for memory_file in "$kfd/proc"/*/"vram_$gpu_id"; do
        # More than 0 bytes. The name of the file's directory is the PID.
        if grep -q '^[1-9]' "$memory_file"; then
            process=${memory_file%/*}
            echo "amd-app,$index,${process##*/}"
        fi
    done
}
