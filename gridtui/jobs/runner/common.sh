# shellcheck shell=sh disable=SC2034,SC2154 # variables are shared with the other parts and the launcher
# gridtui's job runner. POSIX sh; needs no Python and leaves no daemon.
# Times are centiseconds since boot, because the clock may be wrong or change.
#   serve       answer the controller's requests from standard input, one per line
#   owner       print whether the node counts as idle
nl='
'
root=''
own_lc=${LC_ALL-} had_lc=${LC_ALL+1} own_mask=$(umask) own_path=${PATH-}
umask 077
LC_ALL=C IFS=" $(printf '\t')$nl"
PATH=${PATH:-/bin}:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export LC_ALL PATH
unset CDPATH POSIXLY_CORRECT ENV BASH_ENV

home=${XDG_STATE_HOME:-${HOME:-/}/.local/state}/gridtui/jobs
spool=$home/spool
# Remaining files of ended attempts.
kept=$home/kept
IFS= read -r boot </proc/sys/kernel/random/boot_id || boot=unknown
IFS= read -r host </proc/sys/kernel/hostname || host=unknown
case $host in '' | .* | */*) host=unknown ;; esac
# Nodes may share a home directory, so runtime state is per host and boot.
run=$home/run/$host@$boot
# Result of the sandbox probe, per boot and runner version.
levels=$run/levels-${0##*-}

# --- time and processes, without forking

uptime() { # sets now
    IFS=' ' read -r now _ </proc/uptime
    now=${now%.*}${now#*.}
}

process() { # PID or self: sets proc_id and proc_born (start time in ticks), or fails
    IFS= read -r proc_line 2>/dev/null <"/proc/$1/stat" || return 1
    proc_id=${proc_line%% *}
    # shellcheck disable=SC2086
    set -- ${proc_line##*') '}
    case $1 in Z | X | x) return 1 ;; esac
    proc_born=${20}
}

alive() { # PID, start time: whether this exact process is alive
    [ "$1" ] && process "$1" && [ "$proc_born" = "$2" ]
}

# shellcheck disable=SC3043 # dash, bash and busybox have `local`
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

there() { kill -0 "$1"; } # PID: whether any process has it

# FIFO, text: write without blocking or SIGPIPE if there is no reader. Only for readers that are never stopped.
put() { printf '%s\n' "$2" 2>/dev/null 1<>"$1"; }

why_unwritable() { # prints a colon and the system's reason if it can find one. A shell's own message does not name a full disk
    said=$(head -c 8192 /dev/zero 2>&1 >"$home/.test.$$")
    rm -f "$home/.test.$$"
    printf %s "${said:+: ${said##*: }}"
} 2>/dev/null

restore_login() { # undoes the runner's locale and umask
    umask "$own_mask"
    if [ "$had_lc" ]; then LC_ALL=$own_lc; else unset LC_ALL; fi
}
