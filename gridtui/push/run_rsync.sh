# Run rsync on a node, while holding a lock on the destination. command.py puts this script into `--rsync-path`.
#
# Arguments: the name of the lock file ("" for no lock), and then the command: `rsync ...` or `sudo ... rsync ...`.
# command.py sets these variables before this text:
#   begin_mark          a line that tells the controller where the login shell's own messages end
#   mark_stdout         not empty if standard output needs that line too
#   busy_mark, missing_mark, no_sudo_mark, sudo_failed_mark
#                       words for standard error, by which the controller recognises each failure
#
# The text becomes one word for the login shell, and BSD csh accepts only about 8,000 bytes in a word.
# shellcheck disable=SC2154

# Return whether the program $1 is installed.
has_program() {
    command -v "$1" >/dev/null 2>&1
}

# Exit with status 127 if a program is missing. $1 is the first word of the command: sudo or rsync.
require_programs() {
    local distribution=
    if [ "$1" = sudo ] && ! has_program sudo; then
        echo "$no_sudo_mark" >&2
        exit 127
    fi
    if ! has_program rsync; then
        # Tell the controller the distribution, such as `debian`, so that it can say how to install rsync.
        if [ -r /etc/os-release ]; then
            distribution=$(
                # shellcheck source=/dev/null
                . /etc/os-release
                echo "$ID"
            )
        fi
        echo "$missing_mark $distribution" >&2
        exit 127
    fi
}

# Create $lock_directory and $lock_file if they are missing. Fail if either is a link, or the directory is not ours.
# The directory is private to the login user, because any user who can open a lock can hold it.
create_lock_file() {
    # This fails if the directory exists, so the tests below decide whether we can use it.
    mkdir -m 700 "$lock_directory" 2>/dev/null
    [ ! -L "$lock_directory" ] || return 1
    # -O tests whether we own it. If another transfer has just removed it, go on: acquire_lock then tries again.
    # shellcheck disable=SC3067
    if [ -e "$lock_directory" ] && [ ! -O "$lock_directory" ]; then
        return 1
    fi
    if [ ! -e "$lock_file" ] && [ ! -L "$lock_file" ]; then
        (
            umask 022
            # With -C, `>` fails if someone has created the file meanwhile.
            set -C
            : >"$lock_file"
        ) 2>/dev/null
    fi
    [ ! -L "$lock_file" ]
}

# Lock $lock_file through file descriptor 9, which stays open. If another transfer holds the lock, exit with status 75
# (EX_TEMPFAIL). Fail if no lock can be used, because the file or its directory has an unexpected type or owner. The
# transfer then runs without one.
# The previous holder may remove the file and the directory at any moment, so each step may need another attempt.
acquire_lock() {
    local attempts=0
    while create_lock_file && [ "$attempts" -lt 50 ]; do
        attempts=$((attempts + 1))
        if [ ! -f "$lock_file" ] || [ ! -r "$lock_file" ]; then
            # Give up if something unusable is there. If the file has just been removed, try again.
            [ ! -e "$lock_file" ] || return 1
            continue
        fi
        # Without `command`, a failed redirection would end the shell.
        command exec 9<"$lock_file" || continue
        if ! flock -n 9; then
            echo "$busy_mark" >&2
            exit 75
        fi
        # The lock counts only if our open file is still the one under that name. Without /proc, we cannot check that.
        # shellcheck disable=SC3013
        if [ ! -e /proc/self/fd/9 ] || [ "$lock_file" -ef /proc/self/fd/9 ]; then
            return 0
        fi
    done
    return 1
}

echo "$begin_mark" >&2
export LC_ALL=C
lock_name=$1
shift
require_programs "$1"

lock_directory=/tmp/.gridtui-$(id -u)
lock_file=$lock_directory/$lock_name
is_locked=
if [ -n "$lock_name" ] && has_program flock && acquire_lock; then
    is_locked=yes
fi

if [ -n "$mark_stdout" ]; then
    echo "$begin_mark"
fi
# No exec here: sudo closes inherited descriptors, so this shell must hold the lock until rsync exits, even after the
# connection breaks.
"$@"
status=$?
# sudo exits with 1 if it refuses the command.
if [ "$1" = sudo ] && [ "$status" = 1 ]; then
    echo "$sudo_failed_mark" >&2
fi

if [ -n "$is_locked" ]; then
    rm -f "$lock_file"
    rmdir "$lock_directory" 2>/dev/null
fi
exit "$status"
