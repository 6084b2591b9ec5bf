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
    box_visible alone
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

# Jobs without GPUs see none. gpus.sh replaces these two. box_selection has the variables that say so.
box_devices() { :; }
box_visible() {
    box_selection='CUDA_DEVICE_ORDER=PCI_BUS_ID CUDA_VISIBLE_DEVICES=-1'
    [ ! -e "${box_dev:-/dev}/kfd" ] || box_selection="$box_selection HIP_VISIBLE_DEVICES=-1 ROCR_VISIBLE_DEVICES=-1"
    # shellcheck disable=SC2086,SC2163
    export $box_selection
}
# Print the groups of these devices, except root. The job's user needs them.
box_shared() {
    for box_path in $(box_devices); do
        box_group=$(stat -c %g "$box_path")
        [ "$box_group" = 0 ] || echo "$box_group"
    done | sort -u
}
