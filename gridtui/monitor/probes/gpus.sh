# The probe `gpus`: NVIDIA and AMD cards, and who uses them. gpus.py parses the output, and sets $NVIDIA_TIMEOUT (the
# seconds for one call of nvidia-smi).
# It is part of the probe loop. loop.sh has the rules, and defines begin_section, read_uptime (sets $uptime), $newline
# and $time_limit (a prefix such as `timeout -k 1 5`, or empty).
#
# All variables are global. Globbing is off, so a function that needs it uses `set +f`, and then `set -f` again.
#
# An answer of query_nvidia has these parts:
#   0, GPU-..., NAME, ...   a line for each card, with $NVIDIA_FIELDS and $newer_fields
#   status N                the exit status of nvidia-smi; 124 stands for a timeout
#   section gpus.apps       the processes that compute on the cards, as `UUID, PID, MIB, NAME`, or as XML with MIG
#   section gpus.types      XML that tells which of them also draw, like a desktop
#   slow                    only if the query has taken $SLOW_NVIDIA_SECONDS or more
# MIG (Multi-Instance GPU) splits one card into several instances.
# shellcheck disable=SC2016,SC2086,SC2154

NVIDIA_FIELDS=index,uuid,name,utilization.gpu,memory.total,memory.used,memory.free,temperature.gpu,power.draw
NVIDIA_CSV=--format=csv,noheader,nounits
# An answer that takes this many seconds is slow. The next one is then fetched in the background.
SLOW_NVIDIA_SECONDS=3
# The folder of AMD's compute driver.
KFD=/sys/class/kfd/kfd

# These variables last from one sample to the next.
# Drivers before 450 reject these fields with status 2. The variable is then emptied.
newer_fields=,pci.bus_id,ecc.errors.uncorrected.volatile.total,clocks_throttle_reasons.hw_thermal_slowdown
newer_fields=$newer_fields,clocks_throttle_reasons.sw_thermal_slowdown,mig.mode.current
# The latest output of query_nvidia, and the processes that it lists.
nvidia_answer=
nvidia_pids=
# The PID of query_nvidia while it runs in the background.
nvidia_query_pid=

# Print the sections of both vendors. If there is a GPU, also print the owners of the processes in $gpu_pids.
probe_gpus() {
    has_gpu=
    gpu_pids=

    begin_section gpus.nvidia
    if command -v nvidia-smi >/dev/null; then
        has_gpu=1
        update_nvidia_answer
        # Print the answer without its last line `slow`, which is only a note for update_nvidia_answer.
        printf '%s\n' "${nvidia_answer%"$newline"slow}"
        find_nvidia_pids
        gpu_pids=$nvidia_pids

        begin_section gpus.pci
        print_nvidia_pci_devices
        print_main_memory
    fi

    begin_section gpus.amd
    if has_amd_card; then
        has_gpu=1
        print_amd_cards
        add_amd_pids
    fi

    if [ "$has_gpu" ]; then
        begin_section gpus.owners
        print_gpu_processes
        print_gpu_claims
    fi
}

# ---- NVIDIA ----

# Set $nvidia_answer to a new output of query_nvidia.
# If the last answer was slow, ask in the background instead, and keep the last answer until the new one is complete.
update_nvidia_answer() {
    # If a background query has ended (`kill -0` fails), read its answer from descriptor 6, which is opened below.
    if [ "$nvidia_query_pid" ] && ! kill -0 $nvidia_query_pid; then
        nvidia_answer=$(cat <&6)
        nvidia_query_pid=
    fi
    # While a background query still runs, keep the last answer.
    if [ "$nvidia_query_pid" ]; then
        return
    fi

    last_line=${nvidia_answer##*"$newline"}
    if [ "$last_line" = slow ] && answer_file=$(mktemp); then
        # Open the file twice: the query writes to descriptor 5, and a later sample reads from descriptor 6.
        # Both keep working after `rm`, and no file stays behind.
        # shellcheck disable=SC2094
        exec 5>"$answer_file" 6<"$answer_file"
        rm -f "$answer_file"
        # Nobody waits for this query, so it gets more seconds.
        query_nvidia 60 >&5 &
        nvidia_query_pid=$!
        return
    fi

    # The sample waits for this query. With a limit of 38 seconds, `gridtui check` still gets the sample in time.
    nvidia_answer=$(query_nvidia 38)
    # An old driver rejects the newer fields with the status 2. Ask again without them, now and in later samples.
    if [ "$newer_fields" ]; then
        case $nvidia_answer in
            *"status 2$newline"*)
                newer_fields=
                nvidia_answer=$(query_nvidia 38)
                ;;
        esac
    fi
}

# query_nvidia SECONDS: print the cards, and then the sections gpus.apps and gpus.types with their processes.
# The call for gpus.types is optional, and must end within SECONDS of the start: that time is $query_deadline.
# If all this was slow, the last line is `slow`.
query_nvidia() {
    read_uptime
    query_start=$uptime
    query_deadline=$((query_start + $1))

    # A stuck nvidia-smi (state D) cannot be killed, and more of them must not pile up. 124 is the status of a timeout.
    # The count is empty if pgrep is missing or lacks the option -r, as in procps before 3.3.16 and in BusyBox.
    stuck_queries=$(pgrep -c -r D -x nvidia-smi)
    if [ "${stuck_queries:-0}" -lt 8 ]; then
        run_nvidia_smi $NVIDIA_TIMEOUT --query-gpu=$NVIDIA_FIELDS$newer_fields $NVIDIA_CSV | print_cards_and_apps
    else
        echo status 124
    fi

    read_uptime
    if [ $((uptime - query_start)) -ge $SLOW_NVIDIA_SECONDS ]; then
        echo slow
    fi
}

# run_nvidia_smi SECONDS ARGUMENT...: print the output of nvidia-smi, and then `status N` unless the time ran out.
# A stuck nvidia-smi cannot be killed, and must not hold our pipe open. So it writes through cat, which can be killed.
run_nvidia_smi() {
    nvidia_limit=
    if [ "$time_limit" ]; then
        # Replace the last word, which is the number of seconds.
        nvidia_limit="${time_limit% *} $1"
    fi
    shift
    $nvidia_limit sh -c '{ nvidia-smi "$@" 2>&1; echo "status $?"; } | cat' sh "$@"
}

# Read the output of run_nvidia_smi about the cards from the input, and print it. If it is empty, print `status 124` for
# a timeout. Then print the sections about the processes ("apps") that compute on the cards.
# Without persistence mode, each call of nvidia-smi first starts all cards. So we ask for the apps before we read the
# input: both calls then run at the same time.
print_cards_and_apps() {
    apps=$(run_nvidia_smi $NVIDIA_TIMEOUT --query-compute-apps=gpu_uuid,pid,used_memory,process_name $NVIDIA_CSV)
    cards=$(cat)
    printf '%s\n' "${cards:-status 124}"

    begin_section gpus.apps
    # Both patterns need the line `status N` after the cards. It is missing if nvidia-smi has not finished in time.
    case $cards in
        # A card is split into MIG instances: its field mig.mode.current is `Enabled`.
        *", Enabled"*status*) print_mig_instances ;;
        # There is at least one card: a line with fields that are separated by commas.
        *", "*", "*status*)
            printf '%s\n' "$apps"
            begin_section gpus.types
            # The types only serve to recognise a desktop, so they are fetched only if there may be one.
            if has_small_app; then
                print_app_types | grep -E '<(pid|type)>'
            fi
            ;;
    esac
}

# Print the lines of nvidia-smi's XML that describe MIG instances and processes. Only XML says which belong together.
print_mig_instances() {
    tags='gpu id|mig_device>|index>|(gpu|compute)_instance_id>|total>|used>|free>'
    tags="$tags|process_(info|name)>|pid>|type>|used_memory>"
    run_nvidia_smi $NVIDIA_TIMEOUT -q -x | grep -E "<($tags)" | tr -d '\t'
}

# Succeed if one of the $apps may be part of a desktop, because its memory is below 1030 MiB or unknown (`[N/A]`).
# The lines are `UUID, PID, MIB, NAME`.
# The pattern matches a third field that begins with `[`, has up to three digits, or is between 1000 and 1029.
has_small_app() {
    printf '%s\n' "$apps" | grep -Eq '^[^,]*, *[0-9]+, *(\[|[0-9]{1,3},|10[0-2][0-9],)'
}

# Print XML that says whether each of the $apps also draws. That costs a third call of nvidia-smi, which must end by
# $query_deadline. So the section gpus.types of the last answer is repeated while the processes stay the same.
print_app_types() {
    # $nvidia_answer and $nvidia_pids are still those of the last sample. Take the text after its line gpus.types.
    last_types=${nvidia_answer##*gpus.types"$newline"}
    case $last_types in
        *'<pid>'*)
            if [ "$(printf '%s\n' "$apps" | extract_pids)" = "$nvidia_pids" ]; then
                printf '%s\n' "$last_types"
                return
            fi
            ;;
    esac

    read_uptime
    seconds_left=$((query_deadline - uptime))
    if [ $seconds_left -ge 1 ]; then
        run_nvidia_smi $seconds_left -q -x
    fi
}

# Print the PIDs in the input, each followed by a space. They are in lines `UUID, PID, ...` or `<pid>PID</pid>`.
extract_pids() {
    sed -n -e 's/^[^,<]*, *\([0-9][0-9]*\),.*/\1/p' -e 's/^ *<pid>\([0-9]*\)<.*/\1/p' | tr '\n' ' '
}

# Set $nvidia_pids to the PIDs in the section gpus.apps of $nvidia_answer.
find_nvidia_pids() {
    apps_section=
    case $nvidia_answer in
        *gpus.apps*)
            # Keep the text between the names of the two sections.
            apps_section=${nvidia_answer#*gpus.apps}
            apps_section=${apps_section%gpus.types*}
            ;;
    esac
    nvidia_pids=$(printf '%s\n' "$apps_section" | extract_pids)
}

# Print `ADDRESS CLASS DRIVER` for each PCI device of NVIDIA, whose vendor id is 0x10de. DRIVER is `-` if it has none.
# ` started` follows if the driver has started the card, and so knows its UUID.
print_nvidia_pci_devices() {
    set +f
    for path in /sys/bus/pci/devices/*/vendor; do
        vendor=
        read -r vendor <"$path"
        [ "$vendor" = 0x10de ] || continue

        folder=${path%/vendor}
        address=${folder##*/}
        class=
        read -r class <"$folder/class"
        driver=$(readlink "$folder/driver") || driver=-
        line="$address $class ${driver##*/}"
        if grep -q 'GPU-[0-9a-f]' "/proc/driver/nvidia/gpus/$address/information"; then
            line="$line started"
        fi
        echo "$line"
    done
    set -f
}

# Print the first and third line of /proc/meminfo, MemTotal and MemAvailable, for GPUs that use the main memory.
print_main_memory() {
    # shellcheck disable=SC2034
    {
        read -r total_line
        read -r unused
        read -r available_line
    } </proc/meminfo
    printf '%s\n' "$total_line" "$available_line"
}

# ---- AMD ----

# Succeed if a card has the driver amdgpu, which provides the file gpu_busy_percent.
has_amd_card() {
    set +f
    set -- /sys/class/drm/card[0-9]/device/gpu_busy_percent /sys/class/drm/card[0-9][0-9]/device/gpu_busy_percent
    set -f
    # If the first pattern matches, $1 is a file. Otherwise $1 is that pattern itself, and $2 is from the second one.
    [ -e "$1" ] || [ -e "$2" ]
}

# Print `PATH:LINE` for the files that describe each card, and for those in which the compute driver lists its cards
# and the memory of its processes. With /dev/null as a further file, grep always prints the path.
print_amd_cards() {
    set +f
    # The patterns in this list are expanded when grep is called.
    patterns=
    for card in /sys/class/drm/card[0-9]/device /sys/class/drm/card[0-9][0-9]/device; do
        sensors="$card/hwmon/hwmon*"
        patterns="$patterns $card/vendor $card/device $card/product_name $card/uevent $card/drm/renderD*/dev"
        patterns="$patterns $card/gpu_busy_percent $card/mem_info_vram_total $card/mem_info_vram_used"
        patterns="$patterns $sensors/temp1_input $sensors/in1_input $sensors/power1_average $sensors/power1_input"
    done
    # `grep .` prints all lines that are not empty.
    $time_limit grep -s . /dev/null $patterns $KFD/topology/nodes/*/gpu_id $KFD/proc/*/vram_*
    # This property says which card a "node" of the compute driver is: it is the N of the card's device renderDN.
    grep -s drm_render_minor /dev/null $KFD/topology/nodes/*/properties
    set -f
}

# Add the processes that use AMD's compute driver to $gpu_pids. Each has a folder that is named after its PID.
add_amd_pids() {
    set +f
    for folder in "$KFD"/proc/[0-9]*; do
        if [ -d $folder ]; then
            gpu_pids="$gpu_pids ${folder##*/}"
        fi
    done
    set -f
}

# ---- Both vendors ----

# Print `PID USER AGE COMMAND` for each of the $gpu_pids.
# AGE is in seconds.
# If a process belongs to a job, also print `PATH:gridtui-KEY`. The job's key is in its cgroup or its environment.
print_gpu_processes() {
    pid_list=
    process_files=
    for pid in $gpu_pids; do
        pid_list=$pid_list,$pid
        process_files="$process_files /proc/$pid/cgroup /proc/$pid/environ"
    done
    [ "$pid_list" ] || return 0

    LC_ALL=C.UTF-8 $time_limit ps -ww -o pid=,user:32=,etimes=,args= -p ${pid_list#,} | cut -b -400
    # A key is like 0123abcd.12.-.1. grep prints the path (-H) and only the match (-o), also for a binary file (-a).
    $time_limit grep -aosH -m 1 'gridtui-[0-9a-f]\{8\}\.[0-9.-]*' $process_files
}

# Print `claim NAME` for each claim of a job that still runs. A claim reserves cards for a job. It is an empty file,
# whose name is UID,KEY,USER,PID,START,CPUS,MEMORY,GPUS (jobs/runner/claims.sh). A claim that is not empty is no longer
# valid. All users can write to that directory, so a name with unexpected characters is skipped.
print_gpu_claims() {
    set +f
    # The pattern leaves out the claims without GPUs, whose names end in `-`.
    for path in "${GRIDTUI_CLAIMS:-/dev/shm/gridtui}"/*[0-9]; do
        claim=${path##*/}
        case $claim in
            *[!A-Za-z0-9,._+-]*) continue ;;
        esac
        [ ! -s "$path" ] || continue

        # The fourth field is the process that holds the claim.
        pid=${claim#*,*,*,}
        pid=${pid%%,*}
        # If we cannot see process 1, then /proc hides the processes of other users. We then assume that this one runs.
        if [ -d "/proc/$pid" ] || [ ! -r /proc/1/stat ]; then
            echo "claim $claim"
        fi
    done
    set -f
}
