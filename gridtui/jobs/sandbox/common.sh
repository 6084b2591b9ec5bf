# shellcheck shell=sh disable=SC2034,SC2154 # variables are shared with the keeper and the other fragments
# The part of a launcher that all sandbox levels share: errors, the job's environment, and its user.
#
# A launcher is the shell text that runs one job in one sandbox level. script.py joins it from the files in this
# directory, and the keeper, the process that watches the job, sources it. The keeper sets:
#   job      the job's directory, ALL_JOBS/spool/KEY. It has the job's command `cmd`, and perhaps a `script`
#   work     the directory in which the job runs
#   unit     a unique name for the job's cgroups, service or container
#   uid      the user id of our login
#   levels   the file with the output of probe.sh
#   pid      the PID of the subshell that runs `launch`, once that exists
: "${levels:=${job%/*/*}/levels}"
: "${uid:=$(id -u)}"

# 1 if our login is root, and else 0.
box_root=0
[ "$uid" != 0 ] || box_root=1

# box_refuse REASON
# Exit because the node lacks something that the job needs. 69 is EX_UNAVAILABLE (sysexits.h).
box_refuse() {
    printf '%s\n' "$*" >"$job/refused"
    exit 69
}

# box_fail REASON
# Exit because the node is broken. Any exit before the job's command has begun means that. 70 is EX_SOFTWARE.
box_fail() {
    printf 'gridtui: %s\n' "$*" >&2
    exit 70
}

# Succeed if the job's own command was started. Each level writes to this file just before it starts the command.
began() {
    [ -s "$job/began" ]
}

# Wait briefly. Not every `sleep` takes fractions of a second.
box_nap() {
    sleep 0.02 2>/dev/null || sleep 1
}

# Create the job's directory for temporary files, or exit.
box_make_tmp() {
    [ -d "$job/tmp" ] || mkdir -p "$job/tmp" || box_fail "cannot write to $job"
}

# Prepare the environment of a sandboxed job. `launch` calls this at every level except plain.
# It sets TMPDIR and HOME, drops the variables of our SSH session, and selects the job's GPUs.
# Sets box_home to the login's real home.
box_begin() {
    box_make_tmp
    # The file stays empty until the command starts. See `began`.
    : >"$job/began"
    export TMPDIR=/tmp GRIDTUI_UNIT="$unit"
    box_home=$HOME
    HOME=$work
    unset SSH_CONNECTION SSH_CLIENT SSH_TTY SSH_AUTH_SOCK XDG_RUNTIME_DIR XDG_SESSION_ID XDG_SESSION_TYPE \
        XDG_SESSION_CLASS DBUS_SESSION_BUS_ADDRESS MAIL OLDPWD
    # Select the GPUs. For a job with GPUs, gpus.sh replaces box_visible, and only its function reads the argument.
    # `alone` means that the sandbox hides all other GPUs from the job.
    box_visible alone
}

# Let every user read the job's command and script, because root's jobs run as another user.
box_share_command() {
    local file
    for file in "$job/cmd" "$job/script"; do
        [ ! -e "$file" ] || chmod 644 "$file"
    done
}

# Print the paths of the devices that the job may use. There are none, unless gpus.sh replaces this function.
box_devices() {
    :
}

# Export the variables that hide all GPUs from the job, and keep them in box_selection as NAME=VALUE words.
# For a job with GPUs, gpus.sh replaces this function.
box_visible() {
    box_selection='CUDA_DEVICE_ORDER=PCI_BUS_ID CUDA_VISIBLE_DEVICES=-1'
    # /dev/kfd belongs to AMD's driver. Tests set box_dev.
    if [ -e "${box_dev:-/dev}/kfd" ]; then
        box_selection="$box_selection HIP_VISIBLE_DEVICES=-1 ROCR_VISIBLE_DEVICES=-1"
    fi
    # shellcheck disable=SC2086,SC2163
    export $box_selection
}

# Print the ids of the groups that own the job's devices, except root. The job's user must be in these groups.
box_device_groups() {
    local device group
    for device in $(box_devices); do
        group=$(stat -c %g "$device")
        [ "$group" = 0 ] || echo "$group"
    done | sort -u
}
