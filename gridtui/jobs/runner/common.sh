# gridtui's job runner. POSIX sh with `local`; needs no Python and leaves no daemon. docs/DEVELOPMENT.md describes it.
# Each part declares its global variables at its top, and no other part assigns them. Functions return values in such variables,
# because `$(...)` costs a process. Times are centiseconds since boot, because the clock may be wrong or change.
nl='
'
login_locale=${LC_ALL-} has_login_locale=${LC_ALL+1} login_umask=$(umask) login_path=${PATH-}
umask 077
LC_ALL=C IFS=" $(printf '\t')$nl"
PATH=${PATH:-/bin}:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export LC_ALL PATH
unset CDPATH POSIXLY_CORRECT ENV BASH_ENV

home=${XDG_STATE_HOME:-${HOME:-/}/.local/state}/gridtui/jobs
spool=$home/spool
kept=$home/kept # remaining files of ended attempts
IFS= read -r boot </proc/sys/kernel/random/boot_id || boot=unknown
IFS= read -r host </proc/sys/kernel/hostname || host=unknown
case $host in '' | .* | */*) host=unknown ;; esac
run=$home/run/$host@$boot    # nodes may share a home, so runtime state is per host and boot
levels=$run/levels-${0##*-}  # the result of this version's sandbox probe
now=0 process_id='' process_start='' other_host='' refusal='' # results of the functions below

read_clock() { # sets now
    IFS=' ' read -r now _ </proc/uptime
    now=${now%.*}${now#*.}
}

pause() { sleep 0.25 2>/dev/null || sleep 1; }

refuse() { # reason: sets refusal, and fails. The functions check_* end like this if a job must not run
    refusal=$1
    return 1
}

read_process() { # PID or self: sets process_id and process_start (in ticks), or fails
    local line
    IFS= read -r line 2>/dev/null <"/proc/$1/stat" || return 1
    process_id=${line%% *}
    # shellcheck disable=SC2086
    set -- ${line##*') '}
    case $1 in Z | X | x) return 1 ;; esac
    process_start=${20}
}

is_alive() { # PID, start time: whether this exact process is alive
    [ "$1" ] && read_process "$1" && [ "$process_start" = "$2" ]
}

find_process() { # a file that begins with a PID and its start time: sets process_id, or fails if that process has ended
    local id start
    IFS=' ' read -r id start _ 2>/dev/null <"$1" && is_alive "$id" "$start"
}

find_other_host() { # key: sets other_host if the attempt may be running on another node that shares this home, or fails
    local keeper_boot='' directory
    [ ! -e "$spool/$1/ended" ] && [ ! -e "$spool/$1/buried" ] || return
    IFS=' ' read -r _ _ _ keeper_boot _ 2>/dev/null <"$spool/$1/keeper"
    for directory in "$home"/run/*@"$keeper_boot"; do
        other_host=${directory##*/} other_host=${other_host%@*}
        if [ ! -d "$directory" ] || [ "$other_host" = "$host" ]; then continue; fi
        # Containers on one machine have the same boot id.
        if [ "$keeper_boot" != "$boot" ] || [ -e "$directory/live/$1" ]; then return 0; fi
    done
    return 1
}

# `clean` announces itself and then looks for jobs. A job does the reverse, so at least one of them sees the other.
check_cleaning() { # or refuses. The marker of a killed `clean` expires
    set -- "$home"/cleaning.*
    [ ! -e "$1" ] || [ -z "$(find "$@" -mmin -10 2>/dev/null)" ] || refuse 'gridtui clean is running'
}

# Neither blocks nor raises SIGPIPE if there is no reader. Only for readers that are never stopped.
write_fifo() { printf '%s\n' "$2" 2>/dev/null 1<>"$1"; } # path, line

create_exclusively() { # path, optional content: fails if the file exists
    set -C
    printf %s "${2-}" >"$1"
    set -- $?
    set +C
    return "$1"
} 2>/dev/null

remove_trees() {
    rm -rf "$@" && return
    chmod -R u+rwx "$@"
    rm -rf "$@"
} 2>/dev/null

explain_write_error() { # prints a colon and the system's reason if it can find one. A shell's own message does not name a full disk
    local error
    error=$(head -c 8192 /dev/zero 2>&1 >"$home/.test.$$")
    rm -f "$home/.test.$$"
    printf %s "${error:+: ${error##*: }}"
} 2>/dev/null

restore_login() { # undoes the runner's locale and umask
    umask "$login_umask"
    if [ "$has_login_locale" ]; then LC_ALL=$login_locale; else unset LC_ALL; fi
}
