# shellcheck shell=sh disable=SC2034,SC2154 # variables are shared with the keeper and the other fragments
# shellcheck disable=SC2016 # the inner shell expands its own script
# Give a job its GPUs: find their device files, and set the variables that select them. This is a part of a launcher.
#
# script.py sets box_gpus to their numbers. A number is one of these:
#   the card's index
#   500 + the index, for an AMD card in a node that also has NVIDIA's
#   1000 + 100 * the index + the MIG device, for a part of an NVIDIA card (Multi-Instance GPU)
# box_refuse REASON (common.sh) exits, because the node lacks something.

# Tests set these.
: "${box_dev:=/dev}" "${box_sys:=/sys}" "${box_nvidia:=/proc/driver/nvidia/gpus}"

# Print the paths of the job's device files that exist. box_visible lists the candidates in box_files.
box_devices() {
    local file
    for file in $box_files; do
        [ ! -e "$file" ] || echo "$file"
    done | sort -u
}

# box_visible [alone]
# Export the variables that select the job's GPUs, and keep them in box_selection as NAME=VALUE words. Also sets
# box_files and box_gpu_names. `alone` means that the job will see no other GPU, so that programs count only its own.
# box_files lists the device files that the job may need, and box_gpu_names has NVIDIA's cards as INDEX or INDEX:MIG.
box_visible() {
    # box_add_amd and box_add_nvidia fill these. The first four are lists with a comma before each item, as in `,0,1`:
    #   cuda, uuids   NVIDIA's cards, as CUDA numbers them and by UUID
    #   hip, rocr     AMD's cards, as the libraries HIP and ROCm number them
    local cuda='' uuids='' hip='' rocr='' amd_count=0 nvidia_count=0
    # `listing` is what nvidia-smi has printed. is_certain is cleared if we cannot tell how CUDA numbers the cards.
    local listing='' is_certain=1 is_alone="${1-}" number
    box_gpu_names=''
    box_files=''
    for number in $box_gpus; do
        if [ "$number" -ge 500 ] && [ "$number" -lt 1000 ]; then
            box_add_amd $((number - 500)) || box_refuse "its AMD GPU $((number - 500)) is gone"
        elif [ -e "$box_dev/nvidiactl" ] || [ -d "$box_nvidia" ]; then
            box_add_nvidia "$number"
        else
            # NVIDIA's usual files are missing. The card may still be NVIDIA's, as under WSL.
            box_add_amd "$number" || box_add_nvidia "$number"
        fi
    done

    # Numbers are preferred, because many programs expect them. If they are uncertain, use the UUIDs where known: a
    # wrong number would select the card of somebody else.
    [ "$is_certain" ] || cuda=${uuids:-$cuda}
    # With only AMD's cards, CUDA's variable gets HIP's numbers.
    cuda=${cuda:-$hip}
    box_selection="CUDA_DEVICE_ORDER=PCI_BUS_ID CUDA_VISIBLE_DEVICES=${cuda#,}"
    [ -z "$uuids" ] || box_selection="$box_selection GRIDTUI_GPU_UUIDS=${uuids#,}"
    # Set AMD's variables only for AMD's cards, and then both. The framework verl refuses ROCR_VISIBLE_DEVICES beside
    # NVIDIA's variable, and Ray refuses it without HIP's.
    [ -z "$rocr" ] || box_selection="$box_selection HIP_VISIBLE_DEVICES=${hip#,} ROCR_VISIBLE_DEVICES=${rocr#,}"
    # shellcheck disable=SC2086,SC2163
    export $box_selection
}

# box_add_amd INDEX
# Add an AMD card to box_files and to the variables of box_visible. Fails if the node has no such card.
box_add_amd() {
    local to_skip="$1" card file minor match
    # This is the number by which ROCm will know the card. If the job sees only its own cards, they count from 0.
    local position="$amd_count"
    # Set `card` to the directory of AMD's card number INDEX, counted from 0. Other vendors have such directories too,
    # and 0x1002 is AMD. The empty word marks the end of the list.
    for card in "$box_sys"/class/drm/card[0-9]/device "$box_sys"/class/drm/card[0-9][0-9]/device ''; do
        [ -n "$card" ] || return 1
        grep -qs 0x1002 "$card/vendor" || continue
        [ "$to_skip" != 0 ] || break
        to_skip=$((to_skip - 1))
    done
    # `minor` is the N of its device file /dev/dri/renderDN.
    for file in "$card"/drm/renderD*; do
        minor=${file##*renderD}
    done
    box_files="$box_files $box_dev/kfd $box_dev/dri/renderD$minor"

    if [ -z "$is_alone" ]; then
        # The job sees all cards, so find this one's position among them. ROCm counts the usable cards in the order of
        # its topology, where each has a line `drm_render_minor MINOR`. grep -n prints `N:...`, and counts from 1.
        # If the topology does not have the card, the position is INDEX.
        match=$(cd "$box_sys/class/kfd/kfd/topology/nodes" && cat [0-9]/properties [0-9][0-9]/properties |
            grep '^drm_render_minor [1-9]' | grep -n " $minor\$") || match=$(($1 + 1))
        position=$((${match%%:*} - 1))
    fi 2>/dev/null
    rocr=$rocr,$position
    # HIP applies its variable to the cards that ROCR_VISIBLE_DEVICES leaves.
    hip=$hip,$amd_count
    amd_count=$((amd_count + 1))
}

# Ask nvidia-smi for the cards, and set `listing` and is_certain of box_visible. Also add to box_files the devices that
# all cards share.
box_list_nvidia() {
    local name
    # The inner shell gets /dev as $0, and has three steps:
    # 1. Run two queries at once. The first prints `Enabled` for each card in MIG mode. The second prints a line
    #    `GPU 0: NAME (UUID: GPU-...)` for each card, with its MIG devices below it.
    #    A stuck nvidia-smi cannot be killed, and would keep our pipe open. So it writes through cat, which can.
    # 2. Create the device nvidia-uvm. After a reboot, the first CUDA program does that, but in a sandbox it could not.
    # 3. Print a dot. An empty listing would make box_add_nvidia ask again for the next card.
    listing=$(PATH=$PATH:/usr/lib/wsl/lib timeout -k 1 30 sh -c '
        {
            nvidia-smi --query-gpu=mig.mode.current --format=csv,noheader | grep Enabled &
            nvidia-smi -L
        } | cat
        [ -e "$0/nvidia-uvm" ] || nvidia-modprobe -u -c 0 >/dev/null
        echo .' "$box_dev" 2>/dev/null)
    case $listing in
        # A card in MIG mode, or one that does not answer, may shift the numbers of the others.
        *Enabled* | *'Unable to determine'*) is_certain='' ;;
        *'GPU 0: '*) ;;
        # nvidia-smi has listed no card.
        *) is_certain='' ;;
    esac

    for name in nvidiactl nvidia-uvm nvidia-uvm-tools nvidia-modeset dxg; do
        box_files="$box_files $box_dev/$name"
    done
    # Only a Jetson has nvmap. box_devices expands the stars.
    if [ -e "$box_dev/nvmap" ]; then
        for name in nvmap 'nvhost-*gpu' nvhost-ctrl 'nvgpu/igpu0/*' host1x-fence 'dri/renderD*'; do
            box_files="$box_files $box_dev/$name"
        done
    fi
}

# box_add_nvidia NUMBER
# Add an NVIDIA card or MIG device to box_files, box_gpu_names and the variables of box_visible.
box_add_nvidia() {
    local card="$1" mig='' uuid minor position
    [ -n "$listing" ] || box_list_nvidia
    # The number of a MIG device is 1000 + 100 * card + mig.
    if [ "$1" -ge 1000 ]; then
        card=$((($1 - 1000) / 100))
        mig=$(($1 % 100))
    fi
    # This sets `uuid` and `minor`, the N of /dev/nvidiaN.
    box_identify_card "$card"

    # `position` is the number by which CUDA will know the card. CUDA counts the cards that it can open, in the order of
    # the bus. So if the job sees only its own cards, they count from 0. That does not hold under WSL, which has one
    # device, dxg, for all cards.
    position=$card
    if [ "$is_alone" ] && [ ! -e "$box_dev/dxg" ]; then
        position=$nvidia_count
        nvidia_count=$((nvidia_count + 1))
        # Without the minor number, we only guess which device file is the card's. The guess can be wrong only if the
        # node has a second card, `GPU 1`.
        case $listing in
            *'GPU 1: '*) [ "$minor" ] || is_certain='' ;;
        esac
    fi
    minor=${minor:-$card}
    box_files="$box_files $box_dev/nvidia$minor"

    [ -z "$mig" ] || box_add_mig
    cuda=$cuda,$position
    uuids=$uuids${uuid:+,$uuid}
    box_gpu_names="$box_gpu_names $card${mig:+:$mig}"
}

# box_identify_card INDEX
# Set the caller's `uuid` and `minor` to the card's UUID and the N of its /dev/nvidiaN. Each is empty if it is unknown.
box_identify_card() {
    local file
    # The listing has lines like `GPU 0: NAME (UUID: GPU-...)`.
    uuid=$(printf '%s\n' "$listing" | sed -n "s/^GPU $1: .*(UUID: \(GPU-[^)]*\)).*/\1/p")
    if [ -z "$uuid" ]; then
        # The driver has a file for each card, in the order of the bus. It shows an unknown UUID as question marks.
        # So take the line `GPU UUID:` number INDEX + 1 of those files, unless it has question marks.
        uuid=$(cat "$box_nvidia"/*/information 2>/dev/null |
            sed -n 's/^GPU UUID:[[:space:]]*//p' | sed -n "$(($1 + 1))p" | grep -v '?')
    fi
    minor=''
    # Find the driver's file that has this UUID. The text `no UUID` matches none, whereas an empty one would match all.
    if file=$(grep -ls "${uuid:-no UUID}" "$box_nvidia"/*/information); then
        minor=$(sed -n 's/^Device Minor:[[:space:]]*//p' "$file")
    fi
}

# Set `uuid` to that of the MIG device `mig` of `card`, and add its access devices to box_files. Refuses if it is gone.
# These variables and `minor` are those of box_add_nvidia.
box_add_mig() {
    # Between this card's line and the next, find one like `MIG 1g.5gb Device 0: (UUID: MIG-...)`.
    uuid=$(printf '%s\n' "$listing" | sed -n "/^GPU $card:/,/^GPU /s/.* Device *$mig: (UUID: \([^)]*\)).*/\1/p")
    [ -n "$uuid" ] || box_refuse "its MIG instance $card:$mig is gone"

    # /proc/driver/nvidia-caps/mig-minors has lines like `gpu0/gi1/access 12`. sed turns each line of this card into a
    # path like /dev/nvidia-caps/nvidia-cap12. All are added, because the driver does not say which are this instance's.
    box_files="$box_files $(sed -n "s,^gpu$minor/.* ,$box_dev/nvidia-caps/nvidia-cap,p" \
        "${box_nvidia%/*}-caps/mig-minors" 2>/dev/null)"
}
