# End the "orphans" of this SSH connection: commands that still run although their channel was closed.
#
# remote.py runs this script on a Linux node, as a direct child of the connection's sshd. sshd ends no process when a
# channel closes, but it closes its ends of the command's pipes. So an orphan is a child of that sshd whose output goes
# to pipes that sshd no longer holds. /proc/PID/fd shows both ends of a pipe as the same `pipe:[inode]` (proc(5)).
#
# The arguments are the signals to try one after the other, such as TERM KILL.
# The exit status is 0 if no orphan is left, 3 if we may not see the files of sshd, and 4 if an orphan has survived.

exec 2>/dev/null
sshd_pid=$PPID

# Succeed if $1, the target of a link in /proc/PID/fd, is a pipe.
is_pipe() {
    case $1 in
        pipe:*) return 0 ;;
        *) return 1 ;;
    esac
}

# Succeed if $1 is a pipe that sshd holds. $2 lists the open files of sshd, each with a space on both sides.
is_pipe_of_sshd() {
    local file="$1"
    local sshd_files="$2"

    is_pipe "$file" || return 1
    case $sshd_files in
        *" $file "*) return 0 ;;
        *) return 1 ;;
    esac
}

# Print the process id of each orphan on its own line. Relies on $sshd_pid.
list_orphans() {
    local child stdout stderr descriptor sshd_files

    # Collect three words for each child in "$@": its id, and where its two outputs go. This must happen before we read
    # the files of sshd, or a command that starts in between would look like an orphan.
    set --
    # shellcheck disable=SC2013 # the file has words, not lines
    for child in $(cat "/proc/$sshd_pid"/task/*/children); do
        # This script is a child of that sshd too.
        if [ "$child" != $$ ]; then
            stdout=$(readlink "/proc/$child/fd/1")
            stderr=$(readlink "/proc/$child/fd/2")
            set -- "$@" "$child" "$stdout" "$stderr"
        fi
    done

    sshd_files=" "
    for descriptor in "/proc/$sshd_pid"/fd/*; do
        sshd_files="$sshd_files$(readlink "$descriptor") "
    done

    while [ $# != 0 ]; do
        child=$1
        stdout=$2
        stderr=$3
        shift 3

        if ! is_pipe "$stdout" && ! is_pipe "$stderr"; then
            continue # without a pipe, we cannot tell
        fi
        if is_pipe_of_sshd "$stdout" "$sshd_files" || is_pipe_of_sshd "$stderr" "$sshd_files"; then
            continue # its channel is still open
        fi
        echo "$child"
    done
}

# Succeed if at least one orphan is running.
has_orphans() {
    [ -n "$(list_orphans)" ]
}

# Wait until no orphan is left, but at most for about a second.
wait_for_orphans() {
    local tenths=0
    while [ "$tenths" -lt 10 ] && has_orphans; do
        tenths=$((tenths + 1))
        sleep 0.1
    done
}

[ -r "/proc/$sshd_pid/fd" ] || exit 3

for signal in "$@"; do
    orphans=$(list_orphans)
    [ -n "$orphans" ] || exit 0
    for orphan in $orphans; do
        kill -s "$signal" -- "-$orphan" # the minus sign selects the whole process group
    done
    wait_for_orphans
done

if has_orphans; then
    exit 4
fi
exit 0
