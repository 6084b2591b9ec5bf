# shellcheck shell=sh disable=SC2016,SC2034,SC2154 # variables are shared with the other fragments
# Give a job its GPUs. box_gpus has their numbers: an index, 500 + index for AMD beside NVIDIA, or 1000 + 100 * index + MIG device.
: "${box_dev:=/dev}" "${box_sys:=/sys}" "${box_nvidia:=/proc/driver/nvidia/gpus}"

box_devices() { for box_path in $box_files; do [ ! -e "$box_path" ] || echo "$box_path"; done | sort -u; }

# box_visible [alone]: select the GPUs, and list their devices in box_files. `alone` means that the job sees no other device.
box_visible() {
    box_cuda='' box_uuids='' box_hip='' box_rocr='' box_is_certain=1 box_alone=${1-} box_names='' box_files='' box_count=0 box_listed=''
    for box_index in $box_gpus; do
        if [ "$box_index" -ge 500 ] && [ "$box_index" -lt 1000 ]; then
            box_amd $((box_index - 500)) || box_refuse "its AMD GPU $((box_index - 500)) is gone"
        elif [ -e "$box_dev/nvidiactl" ] || [ -d "$box_nvidia" ] || ! box_amd "$box_index"; then
            box_add_nvidia "$box_index"
        fi
    done
    # Many programs expect numbers. A wrong number would select the card of somebody else, and a UUID cannot.
    [ "$box_is_certain" ] || box_cuda=${box_uuids:-$box_cuda}
    box_cuda=${box_cuda:-$box_hip}
    box_selection="CUDA_DEVICE_ORDER=PCI_BUS_ID CUDA_VISIBLE_DEVICES=${box_cuda#,}${box_uuids:+ GRIDTUI_GPU_UUIDS=${box_uuids#,}}"
    # verl refuses ROCR_VISIBLE_DEVICES beside NVIDIA's variable, and Ray refuses it without HIP's.
    [ -z "$box_rocr" ] || box_selection="$box_selection HIP_VISIBLE_DEVICES=${box_hip#,} ROCR_VISIBLE_DEVICES=${box_rocr#,}"
    # shellcheck disable=SC2086,SC2163
    export $box_selection
}

# box_amd INDEX: other vendors have render nodes too, and ROCm counts the usable cards in the order of its topology.
box_amd() {
    box_left=$1
    for box_card in "$box_sys"/class/drm/card[0-9]/device "$box_sys"/class/drm/card[0-9][0-9]/device ''; do
        [ -n "$box_card" ] || return 1
        grep -qs 0x1002 "$box_card/vendor" || continue
        [ "$box_left" != 0 ] || break
        box_left=$((box_left - 1))
    done
    for box_path in "$box_card"/drm/renderD*; do box_minor=${box_path##*renderD}; done
    box_files="$box_files $box_dev/kfd $box_dev/dri/renderD$box_minor" box_place=$box_count
    if [ -z "$box_alone" ]; then
        box_place=$(cd "$box_sys/class/kfd/kfd/topology/nodes" && cat [0-9]/properties [0-9][0-9]/properties |
            grep '^drm_render_minor [1-9]' | grep -n " $box_minor\$") || box_place=$(($1 + 1))
        box_place=$((${box_place%%:*} - 1))
    fi 2>/dev/null
    # HIP applies its variable to the cards that ROCR_VISIBLE_DEVICES leaves.
    box_rocr=$box_rocr,$box_place box_hip=$box_hip,$box_count box_count=$((box_count + 1))
}

# box_add_nvidia NUMBER: CUDA counts the cards that it can open, in the order of the bus.
box_add_nvidia() {
    if [ -z "$box_listed" ]; then
        # After a reboot, the first program creates the devices. In a sandbox it could not.
        box_listed=$(PATH=$PATH:/usr/lib/wsl/lib timeout -k 1 30 sh -c '{ nvidia-smi --query-gpu=mig.mode.current --format=csv,noheader | grep Enabled &
            nvidia-smi -L; } | cat; [ -e "$0/nvidia-uvm" ] || nvidia-modprobe -u -c 0 >/dev/null; echo .' "$box_dev" 2>/dev/null)
        case $box_listed in *Enabled* | *'Unable to determine'*) box_is_certain='' ;; *'GPU 0: '*) ;; *) box_is_certain='' ;; esac
        box_files="$box_files $box_dev/nvidiactl $box_dev/nvidia-uvm $box_dev/nvidia-uvm-tools $box_dev/nvidia-modeset $box_dev/dxg"
        box_rank=0
        [ ! -e "$box_dev/nvmap" ] || # a Jetson
            box_files="$box_files $box_dev/nvmap $box_dev/nvhost-*gpu $box_dev/nvhost-ctrl $box_dev/nvgpu/igpu0/* $box_dev/host1x-fence $box_dev/dri/renderD*"
    fi
    box_card=$1 box_name=$1
    [ "$1" -lt 1000 ] || box_card=$(($1 / 100 - 10)) box_name=$(($1 / 100 - 10)):$(($1 % 100))
    box_uuid=$(printf '%s\n' "$box_listed" | sed -n "s/^GPU $box_card: .*(UUID: \(GPU-[^)]*\)).*/\1/p")
    [ -n "$box_uuid" ] || box_uuid=$(cat "$box_nvidia"/*/information 2>/dev/null | sed -n 's/^GPU UUID:[[:space:]]*//p' | sed -n "$((box_card + 1))p" | grep -v '?')
    box_minor=$(grep -ls "${box_uuid:-no UUID}" "$box_nvidia"/*/information) && box_minor=$(sed -n 's/^Device Minor:[[:space:]]*//p' "$box_minor")
    box_place=$box_card
    if [ "$box_alone" ] && [ ! -e "$box_dev/dxg" ]; then # WSL has one device for all cards
        box_place=$box_rank box_rank=$((box_rank + 1))
        [ "$box_minor" ] || case $box_listed in *'GPU 1: '*) box_is_certain='' ;; esac
    fi
    box_files="$box_files $box_dev/nvidia${box_minor:=$box_card}"
    if [ "$1" -ge 1000 ]; then
        box_uuid=$(printf '%s\n' "$box_listed" | sed -n "/^GPU $box_card:/,/^GPU /s/.* Device *$(($1 % 100)): (UUID: \([^)]*\)).*/\1/p")
        [ -n "$box_uuid" ] || box_refuse "its MIG instance $box_name is gone"
        # The driver does not say which of the card's access devices belong to this instance.
        box_files="$box_files $(sed -n "s,^gpu$box_minor/.* ,$box_dev/nvidia-caps/nvidia-cap,p" "${box_nvidia%/*}-caps/mig-minors" 2>/dev/null)"
    fi
    box_cuda=$box_cuda,$box_place box_uuids=$box_uuids${box_uuid:+,$box_uuid} box_names="$box_names $box_name"
}
