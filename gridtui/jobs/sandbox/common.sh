# shellcheck shell=sh disable=SC2034,SC2154 # variables are shared with the keeper and the other fragments
# Shared by all levels. The keeper sets job, work, unit and, once launch runs, pid (of its subshell).
# levels is the file with the output of probe.sh.
: "${levels:=${job%/*/*}/levels}"

# Errors that are not the job's fault: the node lacks a requirement (box_refuse), or is broken (any exit before the job starts).
box_refuse() {
    printf '%s\n' "$*" >"$job/refused"
    exit 69
}
box_fail() {
    printf 'gridtui: %s\n' "$*" >&2
    exit 70
}
began() { [ -s "$job/began" ]; }
box_nap() { sleep 0.02 2>/dev/null || sleep 1; }
box_tmp() { [ -d "$job/tmp" ] || mkdir -p "$job/tmp" || box_fail "cannot write to $job"; }

# First step at every level except plain: set TMPDIR and HOME, and drop the session's variables.
box_begin() {
    box_tmp
    : >"$job/began"
    export TMPDIR=/tmp GRIDTUI_UNIT="$unit"
    box_home=$HOME HOME=$work
    unset SSH_CONNECTION SSH_CLIENT SSH_TTY SSH_AUTH_SOCK XDG_RUNTIME_DIR XDG_SESSION_ID XDG_SESSION_TYPE XDG_SESSION_CLASS DBUS_SESSION_BUS_ADDRESS MAIL OLDPWD
    box_visible
}

# As root, run the job with a UID from systemd's dynamic range, derived from the job's name.
: "${uid:=$(id -u)}"
box_root=0
[ "$uid" != 0 ] || box_root=1
box_readable() { for box_path in "$job/cmd" "$job/script"; do [ ! -e "$box_path" ] || chmod 644 "$box_path"; done; }
box_own() {
    box_uid=$(printf %s "$unit" | cksum)
    box_uid=$((61184 + ${box_uid%% *} % 4336))
    box_readable
    chown -R -h "$box_uid:$box_uid" "$work" "$job/tmp" || box_fail "cannot change the owner of $work"
}

# box_check PATH: refuse a mount above the job's directory that its user could not enter, such as /root.
box_check() {
    case $box_root$job in "1${1%/}"/*) ;; *) return 0 ;; esac
    [ "$(find "$1" -maxdepth 0 -perm -001)" ] || box_refuse "cannot mount $1: root's jobs run as another user; fix: --sandbox plain, or mount a subdirectory"
}

# GPUs: box_gpus has the indices of nvidia-smi, or the positions in /dev/dri for other vendors.
box_devices() {
    [ -n "$box_gpus" ] || return 0
    if [ -e /dev/nvidiactl ]; then
        for box_path in /dev/nvidiactl /dev/nvidia-uvm /dev/nvidia-uvm-tools /dev/nvidia-modeset; do
            [ ! -e $box_path ] || echo $box_path
        done
        for box_index in $box_gpus; do echo "/dev/nvidia$(box_gpu "$box_index" 'Device Minor' || echo "$box_index")"; done
    else
        [ ! -e /dev/kfd ] || echo /dev/kfd
        for box_index in $box_gpus; do
            box_count=0
            for box_path in /dev/dri/renderD*; do
                [ $box_count != "$box_index" ] || echo "$box_path"
                box_count=$((box_count + 1))
            done
        done
    fi
}
# Print the groups of these devices, except root. The job's user needs them.
box_shared() {
    for box_path in $(box_devices); do
        box_group=$(stat -c %g "$box_path")
        [ "$box_group" = 0 ] || echo "$box_group"
    done | sort -u
}
# box_gpu INDEX FIELD: read a field from the kernel module, without nvidia-smi but in its order (by bus).
box_gpu() {
    box_count=0
    for box_path in "${box_nvidia:=/proc/driver/nvidia/gpus}"/*/information; do
        [ -r "$box_path" ] || return 1
        if [ $box_count = "$1" ]; then
            sed -n "s/^$2:[[:space:]]*//p" "$box_path"
            return
        fi
        box_count=$((box_count + 1))
    done
    return 1
}
# Select the visible GPUs by UUID, which does not depend on the other visible devices. -1 means none.
box_visible() {
    box_list='' box_amd=''
    for box_index in $box_gpus; do
        box_list=$box_list${box_list:+,}$(box_gpu "$box_index" 'GPU UUID' || echo "$box_index")
        box_amd=$box_amd${box_amd:+,}$box_index
    done
    export CUDA_DEVICE_ORDER=PCI_BUS_ID CUDA_VISIBLE_DEVICES="${box_list:--1}" ROCR_VISIBLE_DEVICES="${box_amd:--1}"
}
