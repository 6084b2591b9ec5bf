# shellcheck shell=sh disable=SC2016,SC2034,SC2154 # variables are shared with the other fragments
# Give a job its GPUs. box_gpus has their numbers: an index, 500 + index for AMD beside NVIDIA, or 1000 + 100 * index + MIG device.
: "${box_dev:=/dev}" "${box_sys:=/sys}" "${box_nvidia:=/proc/driver/nvidia/gpus}"

box_devices() { for box_path in $box_files; do [ ! -e "$box_path" ] || echo "$box_path"; done | sort -u; }

# box_visible [alone]: select the GPUs, and list their devices in box_files. `alone` means that the job sees no other device.
box_visible() {
    box_cuda='' box_rocr='' box_names='' box_files='' box_count=0 box_listed=''
    for box_index in $box_gpus; do
        if [ "$box_index" -ge 500 ] && [ "$box_index" -lt 1000 ]; then
            box_amd $((box_index - 500)) "${1-}" || box_refuse "its AMD GPU $((box_index - 500)) is gone"
        elif [ -e "$box_dev/nvidiactl" ] || [ -d "$box_nvidia" ] || ! box_amd "$box_index" "${1-}"; then
            box_add_nvidia "$box_index"
        fi
    done
    export CUDA_DEVICE_ORDER=PCI_BUS_ID CUDA_VISIBLE_DEVICES="${box_cuda#,}" ROCR_VISIBLE_DEVICES="${box_rocr:--1}"
}

# box_amd INDEX ALONE: other vendors have render nodes too, and ROCm counts the usable cards in the order of its topology.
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
    if [ -z "$2" ]; then
        box_place=$(cd "$box_sys/class/kfd/kfd/topology/nodes" && cat [0-9]/properties [0-9][0-9]/properties |
            grep '^drm_render_minor [1-9]' | grep -n " $box_minor\$") || box_place=$(($1 + 1))
        box_place=$((${box_place%%:*} - 1))
    fi 2>/dev/null
    # HIP applies CUDA_VISIBLE_DEVICES to the cards that ROCR_VISIBLE_DEVICES leaves.
    box_rocr=$box_rocr${box_rocr:+,}$box_place box_cuda=$box_cuda,$box_count box_count=$((box_count + 1))
}

# box_add_nvidia NUMBER: select by UUID, which does not depend on the other visible devices.
box_add_nvidia() {
    if [ -z "$box_listed" ]; then
        # After a reboot, the first program creates the devices. In a sandbox it could not.
        box_listed=$(timeout -k 1 20 sh -c 'nvidia-smi -L | cat; [ -e "$0/nvidia-uvm" ] || nvidia-modprobe -u -c 0 >/dev/null; echo .' "$box_dev" 2>/dev/null)
        box_files="$box_files $box_dev/nvidiactl $box_dev/nvidia-uvm $box_dev/nvidia-uvm-tools $box_dev/nvidia-modeset"
        [ ! -e "$box_dev/nvmap" ] || # a Jetson
            box_files="$box_files $box_dev/nvmap $box_dev/nvhost-*gpu $box_dev/nvhost-ctrl $box_dev/nvgpu/igpu0/* $box_dev/host1x-fence $box_dev/dri/renderD*"
    fi
    box_card=$1 box_name=$1
    [ "$1" -lt 1000 ] || box_card=$(($1 / 100 - 10)) box_name=$(($1 / 100 - 10)):$(($1 % 100))
    box_uuid=$(printf '%s\n' "$box_listed" | sed -n "s/^GPU $box_card: .*(UUID: \(GPU-[^)]*\)).*/\1/p")
    [ -n "$box_uuid" ] || box_uuid=$(cat "$box_nvidia"/*/information 2>/dev/null | sed -n 's/^GPU UUID:[[:space:]]*//p' | sed -n "$((box_card + 1))p" | grep -v '?')
    box_minor=$(grep -ls "${box_uuid:-no UUID}" "$box_nvidia"/*/information) && box_minor=$(sed -n 's/^Device Minor:[[:space:]]*//p' "$box_minor")
    box_files="$box_files $box_dev/nvidia${box_minor:=$box_card}"
    if [ "$1" -ge 1000 ]; then
        box_uuid=$(printf '%s\n' "$box_listed" | sed -n "/^GPU $box_card:/,/^GPU /s/.* Device *$(($1 % 100)): (UUID: \([^)]*\)).*/\1/p")
        [ -n "$box_uuid" ] || box_refuse "its MIG instance $box_name is gone"
        # The driver does not say which of the card's access devices belong to this instance.
        box_files="$box_files $(sed -n "s,^gpu$box_minor/.* ,$box_dev/nvidia-caps/nvidia-cap,p" "${box_nvidia%/*}-caps/mig-minors" 2>/dev/null)"
    fi
    box_cuda=$box_cuda,${box_uuid:-$box_card} box_names="$box_names $box_name"
}
