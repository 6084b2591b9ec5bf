# The first part of the runner: the environment, the directories, and the functions that all other parts use.
#
# The runner is the program that runs gridtui's jobs on a node. It is POSIX sh with `local`, needs no Python and leaves
# no daemon. installer.py joins its parts into one script, and docs/DEVELOPMENT.md describes it. ../cleanup.sh, which
# `gridtui clean` sends, begins with this part too.
#
# Terms:
#   attempt   One run of a job on one node. Its key, such as 0123abcd.12.-.1, is QUEUE.JOB.INDEX.ATTEMPT.
#   spool     The directory that has a directory for each attempt, named by its key.
#   home      $home is the runner's directory in the login's home. Several nodes may share it, for example over NFS.
#   keeper    The process that supervises one attempt. The attempt's file `keeper` says `PID START SINCE BOOT LEVEL`.
#             The attempt gets the file `ended` when it ends, or `buried` if it was cleaned up after its keeper died.
#
# Rules for all parts:
#   - Each part declares its global variables at its top, and no other part assigns them.
#   - Functions return values in such variables, because `$(...)` costs a process.
#   - Times are centiseconds since boot, because the clock may be wrong or change.
#   - A flag is `1` for true, and empty for false.
#   - The node gets the script without comment lines, empty lines and indentation. No string may depend on them.

nl='
'

# The settings of the login, which jobs get back. The runner replaces them for itself.
login_locale=${LC_ALL-}
has_login_locale=${LC_ALL+1}
login_umask=$(umask)
login_path=${PATH-}

umask 077
LC_ALL=C
IFS=" $(printf '\t')$nl"
PATH=${PATH:-/bin}:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export LC_ALL PATH
unset CDPATH POSIXLY_CORRECT ENV BASH_ENV

IFS= read -r boot </proc/sys/kernel/random/boot_id || boot=unknown
IFS= read -r host </proc/sys/kernel/hostname || host=unknown
case $host in
    '' | .* | */*) host=unknown ;;
esac

home=${XDG_STATE_HOME:-${HOME:-/}/.local/state}/gridtui/jobs
spool=$home/spool
# The remaining files of ended attempts.
kept=$home/kept
# The state of running processes. Nodes may share a home, so each host and boot has its own.
run=$home/run/$host@$boot
# The sandbox levels that work on this node, as this version's probe has found. $0 is .../runner-VERSION.
levels=$run/levels-${0##*-}

# The results of the functions below.
now=0
process_id=''
process_start=''
other_host=''
refusal=''

# Set `now` to the centiseconds since boot.
read_clock() {
    IFS=' ' read -r now _ </proc/uptime
    # Remove the decimal point: 123.45 becomes 12345.
    now=${now%.*}${now#*.}
}

# Sleep for a quarter of a second, or for a second where `sleep` takes no fractions.
pause() {
    sleep 0.25 2>/dev/null || sleep 1
}

# refuse REASON
# Set `refusal` to the reason, and fail. The functions check_* end like this if a job must not run.
refuse() {
    refusal=$1
    return 1
}

# read_process PID
# Set process_id and process_start (clock ticks since boot) to those of a process. PID may be `self`.
# Fails if the process has ended.
read_process() {
    local line
    IFS= read -r line 2>/dev/null <"/proc/$1/stat" || return 1

    # The line is `PID (NAME) STATE ...`, and the name may contain anything (proc(5)).
    process_id=${line%% *}
    # Split what follows the name. The state is then $1, and the start time is $20.
    # shellcheck disable=SC2086
    set -- ${line##*') '}
    # A zombie or a dead process has ended.
    case $1 in
        Z | X | x) return 1 ;;
    esac
    process_start=${20}
}

# is_alive PID START_TIME
# Succeed if this exact process is alive. The start time tells it from a later process with the same PID.
is_alive() {
    [ "$1" ] && read_process "$1" && [ "$process_start" = "$2" ]
}

# find_process FILE
# Set process_id from a file that begins with a PID and its start time. Fails if that process has ended.
find_process() {
    local file="$1" id start
    IFS=' ' read -r id start _ 2>/dev/null <"$file" || return 1
    is_alive "$id" "$start"
}

# is_interactive ATTEMPT_DIRECTORY
# Succeed if the job is a shell or another command in a terminal, with --keep (keep.sh) or without (shell.sh).
is_interactive() {
    [ -e "$1/enter.keep" ] || [ -p "$1/door" ]
}

# find_other_host KEY
# Succeed if the attempt may be running on another node that shares this home, and set other_host to that node's name.
# That is so if the attempt has not ended, and another host has a directory in run/ for the boot id of its keeper.
find_other_host() {
    local key="$1" keeper_boot='' directory
    if [ -e "$spool/$key/ended" ] || [ -e "$spool/$key/buried" ]; then
        return 1
    fi

    IFS=' ' read -r _ _ _ keeper_boot _ 2>/dev/null <"$spool/$key/keeper"
    for directory in "$home"/run/*@"$keeper_boot"; do
        # The directory's name is HOST@BOOT.
        other_host=${directory##*/}
        other_host=${other_host%@*}
        if [ ! -d "$directory" ] || [ "$other_host" = "$host" ]; then
            continue
        fi
        # A boot id other than ours belongs to another machine.
        if [ "$keeper_boot" != "$boot" ]; then
            return 0
        fi
        # This host has our own boot id, as containers on one machine do. So the id does not show who has the attempt.
        # The right host has the file live/KEY, which the keeper creates.
        if [ -e "$directory/live/$key" ]; then
            return 0
        fi
    done
    return 1
}

# Refuse while `gridtui clean` is running, which its marker file `cleaning.HOST.PID` shows.
#
# `clean` announces itself and then looks for jobs. A job does the reverse, so at least one of them sees the other.
# A marker expires after ten minutes, because `clean` may have been killed.
check_cleaning() {
    # The markers become the arguments. If there is none, $1 is the pattern itself.
    set -- "$home"/cleaning.*
    if [ -e "$1" ] && [ "$(find "$@" -mmin -10 2>/dev/null)" ]; then
        refuse 'gridtui clean is running'
    fi
}

# write_fifo PATH LINE
# Write a line to a FIFO. Use it only for readers that are never stopped, because a full FIFO would block.
write_fifo() {
    # Opened for reading too, it neither blocks nor raises SIGPIPE if there is no reader.
    printf '%s\n' "$2" 2>/dev/null 1<>"$1"
}

# create_exclusively PATH [CONTENT]
# Create a file, or fail if it exists. Of several processes that try at once, only one succeeds.
create_exclusively() {
    local path="$1" content="${2-}" status
    # With -C, `>` does not overwrite a file.
    set -C
    printf %s "$content" >"$path"
    status=$?
    set +C
    return "$status"
} 2>/dev/null

# remove_trees PATH...
# Remove files and directories, even if a job has taken away their permissions.
remove_trees() {
    rm -rf "$@" && return
    chmod -R u+rwx "$@"
    rm -rf "$@"
} 2>/dev/null

# Print why the runner's directory cannot be written, such as `: No space left on device`, or nothing if it can.
# This makes a test write with a program, because a shell's own message does not name a full disk.
explain_write_error() {
    local error
    error=$(head -c 8192 /dev/zero 2>&1 >"$home/.test.$$")
    rm -f "$home/.test.$$"
    if [ "$error" ]; then
        # The system's reason follows the last colon.
        printf ': %s' "${error##*: }"
    fi
} 2>/dev/null

# Give this process the login's umask and locale again, which were saved at the top of this file.
restore_login() {
    umask "$login_umask"
    if [ "$has_login_locale" ]; then
        LC_ALL=$login_locale
    else
        unset LC_ALL
    fi
}
