# shellcheck shell=sh
# SSH logins that land inside a job, for `gridtui job ssh-config`.
#
# For each connection, an sshd of the job's own login runs inside the job, on the standard input and output of an
# ordinary SSH command. So it opens no port, and ends with the job.
#
# This is the file `enter.sshd` in the job's directory. Its argument is one of three roles:
#   set-up    Create the host key and the configuration. Prints the login's name, and then the public host key.
#   (none)    Be the sshd of one connection. shell.sh runs this, after it has joined the job.
#   login     Be one session of that sshd: a shell, a command, or file transfer.
#
# The other files in the job's directory:
#   enter.ssh/        The keys and the configuration. The keeper removes it when the job ends (report.sh).
#     client.pub      The only key that is admitted. The controller has written it, and the next one.
#     variables       Shell text that exports the job's variables.
#     inherited       The same for the variables that sshd has, but does not pass on.
#   enter.ssh-shell   An interactive shell, like that of `gridtui job shell ID`.
#
# Variables begin with gt_, because assigning an exported one would change it for the user's shell.

gt_job=${0%/*}
gt_ssh=$gt_job/enter.ssh

# The variables from the job's launcher and from PAM, which our sshd cannot use without root.
INHERITED='GRIDTUI_UNIT|TMPDIR|TMUX_TMPDIR|CUDA_DEVICE_ORDER|(CUDA|HIP|ROCR)_VISIBLE_DEVICES'
INHERITED="$INHERITED|PATH|LANG|XDG_[A-Z_]*|DBUS_SESSION_BUS_ADDRESS|(http|https|no)_proxy|(HTTP|HTTPS|NO)_PROXY"

gt_fail() {
    echo "$1" >&2
    exit 1
}

# gt_find PATH...
# Print the first of these programs that exists, or fail.
gt_find() {
    for gt_path in "$@"; do
        if [ -x "$gt_path" ]; then
            echo "$gt_path"
            return 0
        fi
    done
    return 1
}

gt_find_sshd() {
    gt_find /usr/sbin/sshd /usr/local/sbin/sshd "$(command -v sshd)"
}

# gt_print_config SFTP_SERVER
gt_print_config() {
    # In some settings, `%` begins a token.
    gt_escaped=$(printf %s "$gt_ssh" | sed 's/%/%%/g')
    printf '%s\n' \
        "HostKey \"$gt_ssh/host_key\"" \
        "AuthorizedKeysFile \"$gt_escaped/client.pub\"" \
        'AuthenticationMethods publickey' \
        'StrictModes no' \
        'UsePAM no' \
        'PidFile none' \
        'LogLevel ERROR' \
        'PrintMotd no' \
        'AcceptEnv LANG LC_* COLORTERM' \
        'ClientAliveInterval 15' \
        'ClientAliveCountMax 4' \
        "Subsystem sftp $1" \
        "ForceCommand exec /bin/sh '$0' login"
}

gt_set_up() {
    gt_sshd=$(gt_find_sshd) || gt_fail "OpenSSH's sshd is not installed"
    gt_sftp=$(gt_find /usr/lib/openssh/sftp-server /usr/libexec/openssh/sftp-server /usr/lib/ssh/sftp-server \
        /usr/libexec/ssh/sftp-server /usr/libexec/sftp-server) || gt_fail "OpenSSH's sftp-server is not installed"
    # Without PAM, sshd refuses an account whose password is locked, if it can read that.
    if grep -qs "^$(id -un):!" /etc/shadow; then
        gt_fail "the password of $(id -un) is locked; fix: run the job with --user LOGIN"
    fi

    [ -s "$gt_ssh/host_key" ] || ssh-keygen -q -t ed25519 -N '' -C '' -f "$gt_ssh/host_key" </dev/null || exit
    gt_print_config "$gt_sftp" >"$gt_ssh/config.$$" && mv "$gt_ssh/config.$$" "$gt_ssh/config" || exit
    "$gt_sshd" -t -f "$gt_ssh/config" || exit
    id -un && cat "$gt_ssh/host_key.pub"
}

gt_save_inherited() {
    export -p | grep -E "^export ($INHERITED)=" >"$gt_ssh/inherited.$$" || return
    mv "$gt_ssh/inherited.$$" "$gt_ssh/inherited"
}

gt_serve() {
    # A job without a cgroup is frozen with signals (../sandbox/control.sh), which we have come too late to get.
    while [ -e "$gt_job/box.stopped" ]; do
        sleep 1
    done
    # On a full disk, the file of an earlier connection will do. The user may be coming to free space.
    if ! gt_save_inherited 2>/dev/null && [ ! -e "$gt_ssh/inherited" ]; then
        gt_fail "gridtui: cannot write to the job's directory; is the disk full?"
    fi
    # While sshd has our PID, somebody is at work in a kept shell's job (keep.sh).
    if [ -e "$gt_job/enter.keep" ]; then
        while kill -0 $$; do
            printf '' >"$gt_job/beat"
            sleep 5
        done >/dev/null 2>&1 </dev/null &
    fi
    exec "$(gt_find_sshd)" -i -e -f "$gt_ssh/config"
}

# shellcheck disable=SC1091 # the files are on the node
gt_log_in() {
    gt_command=${SSH_ORIGINAL_COMMAND-}
    unset SSH_ORIGINAL_COMMAND
    . "$gt_ssh/inherited"
    cd -P "$gt_job/work" || exit
    if [ -z "$gt_command" ] && [ -t 0 ]; then
        exec /bin/sh "$gt_job/enter.ssh-shell"
    fi

    export GRIDTUI_DIR="$gt_job"
    . "$gt_ssh/variables"
    # A job that runs in place, or in the home directory, has this file.
    if [ -e "$gt_job/folder" ]; then
        cd "$(cat "$gt_job/folder")" || exit
    fi
    if [ "$gt_command" ]; then
        exec "${SHELL:-/bin/sh}" -c "$gt_command"
    fi
    exec "${SHELL:-/bin/sh}" -l
}

case ${1-} in
    set-up) gt_set_up ;;
    login) gt_log_in ;;
    *) gt_serve ;;
esac
