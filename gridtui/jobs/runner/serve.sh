# shellcheck shell=sh disable=SC2034,SC2154 # variables are shared with the other parts and the launcher
# Channel setup and entry point.

clean() { # removes stale channels. A queue has one controller, so any other channel of this queue is stale
    for each in "$run"/ears/*; do
        [ -d "$each" ] || continue
        name=${each##*/}
        other=${name#*.}
        who='' born=''
        IFS=' ' read -r who born 2>/dev/null <"$each/main"
        if alive "$who" "$born"; then
            [ "${name%%.*}" = "$queue" ] || continue
            [ "$queue" != - ] || continue
            kill "$who" 2>/dev/null
        elif alive "${other%%.*}" "${other#*.}"; then
            continue
        fi
        # A directory may be moving to an attempt right now. Rename the pool first, so that it moves complete or not at all.
        for pool in "$run/pool.$name".*; do mv "$pool" "$run/old.${pool##*/}" 2>/dev/null; done
        rm -rf "$each" "$run/old.pool.$name".*
    done
    for each in "$home/run/$host"@*; do [ "$each" = "$run" ] || rm -rf "$each"; done
}

# systemd-logind may kill a session's processes at logout. The listener then needs a scope outside the session.
away() { # succeeds if a scope is needed and available; sets fleeting if jobs will end with the login
    fleeting=''
    case $(cat /proc/self/cgroup 2>/dev/null) in *session-*) ;; *) return 1 ;; esac
    user=$(id -un)
    uid=$(id -u)
    kills=no spared='' only=''
    for value in $(loginctl show-session -p KillUserProcesses -p KillExcludeUsers -p KillOnlyUsers 2>/dev/null | tr ' ' ,); do
        case $value in
            KillUserProcesses=*) kills=${value#*=} ;;
            KillExcludeUsers=*) spared=,${value#*=}, ;;
            KillOnlyUsers=*) only=${value#*=} ;;
        esac
    done
    [ "$kills" = yes ] || return 1
    case $spared in *",$user,"*) return 1 ;; esac
    case ,$only, in ,, | *",$user,"*) ;; *) return 1 ;; esac
    if [ "$uid" = 0 ]; then
        systemd-run --quiet --scope true 2>/dev/null && return 0
    else
        XDG_RUNTIME_DIR=${XDG_RUNTIME_DIR:-/run/user/$uid}
        export XDG_RUNTIME_DIR
        [ -e "/var/lib/systemd/linger/$user" ] && systemd-run --user --quiet --scope true 2>/dev/null && return 0
    fi
    fleeting='logind kills processes at logout (KillUserProcesses), and no systemd scope is available'
    [ "$uid" = 0 ] || [ -e "/var/lib/systemd/linger/$user" ] ||
        fleeting="logind kills processes at logout (KillUserProcesses); fix: loginctl enable-linger $user"
    return 1
}

tried() { # whether the sandbox probe is newer than the installed programs, id ranges, units and linger settings
    [ -s "$levels" ] || return 1
    for each in /usr/bin /usr/local/bin /etc/subuid /etc/systemd/system /var/lib/systemd/linger; do
        # shellcheck disable=SC3013 # supported by dash, bash and busybox
        ! [ "$each" -nt "$levels" ] || return 1
    done
}

# A slow node may need longer than a controller waits. So the probe has its own session, and the next channel waits for the same probe.
await_probe() { # shell
    echo probing
    while IFS=' ' read -r who born 2>/dev/null <"$run/prober" && alive "$who" "$born"; do sleep 1; done
    tried || setsid "$@" "$0" probe >/dev/null 2>&1 </dev/null
    [ -s "$levels" ] || unfit "cannot write to $home$(why_unwritable)"
}

store_probe() {
    process self
    printf '%s %s\n' "$proc_id" "$proc_born" >"$run/prober"
    find "$home" -maxdepth 1 -name 'probe.*' -mtime +0 -exec rm -rf {} + # left by a power cut
    (probe) >"$levels.$$" && mv -f "$levels.$$" "$levels"
    rm -f "$levels.$$" "$run/prober"
}

check_controller() { # refuses a controller whose queue another one has adopted (see jobs/replicas.py)
    set -- "${GRIDTUI_CONTROLLER:-0}" "$home/controllers/$queue"
    unset GRIDTUI_CONTROLLER
    epoch=0
    IFS=' ' read -r epoch who 2>/dev/null <"$2"
    [ "$epoch" -le "${1%% *}" ] || unfit "$who has adopted this queue"
    [ "$epoch" = "${1%% *}" ] || { mkdir -p "${2%/*}" && echo "$1" >"$2.$$" && mv -f "$2.$$" "$2"; }
}

serve() { # queue, shell: forwards requests into the FIFO, because a shell cannot wait on two inputs
    queue=$1
    shift
    for each in "$spool" "$kept" "$run/ears" "$run/live"; do
        [ -d "$each" ] || said=$(mkdir -p "$each" 2>&1) || unfit "cannot write to $home: ${said##*: }"
    done
    for each in setsid mkfifo dd head tail; do
        command -v $each >/dev/null || unfit "$each is not installed"
    done
    check_controller
    clean
    backlog=$home/backlog/$queue@$host
    if [ -e "$backlog" ] || [ -e "$backlog.recalled" ]; then recall; fi
    process self
    me=$queue.$proc_id.$proc_born ear=$run/ears/$queue.$proc_id.$proc_born
    tried || await_probe "$@"
    uptime
    { mkdir "$ear" && mkfifo "$ear/fifo" && printf '%012d\n' "$now" >"$ear/beat"; } 2>/dev/null || unfit "cannot write to $home$(why_unwritable)"
    set -- setsid "$@"
    # Some busybox builds lack nice. Our load then cannot be distinguished from other load.
    command -v nice >/dev/null && set -- nice -n 1 "$@"
    if ! away; then
        :
    elif [ "$uid" = 0 ]; then
        set -- systemd-run --quiet --scope "$@"
    else
        set -- systemd-run --user --quiet --scope "$@"
    fi
    # shellcheck disable=SC2094
    exec 4<>"$ear/fifo" 5>"$ear/fifo" 6<&0 3<"$ear/fifo" 4>&-
    # This holds the only lasting write end, so the listener exits with it.
    (
        exec 3<&- >/dev/null
        while IFS= read -r line <&6; do printf '%s\n' "$line" >&5; done
    ) &
    copier=$!
    exec 5>&- 6<&-
    (restore_login && exec "$@" "$0" listen "$queue" "$me" "$fleeting" "$own_path") </dev/null 2>/dev/null &
    exec 3<&-
    wait $!
    kill "$copier" 2>/dev/null
}

unfit() {
    echo "unfit $1"
    exit 0
}

case ${1-} in
    serve) shift && serve "$@" ;;
    listen) listen "$2" "$3" "$4" "$5" ;;
    probe) store_probe ;;
    owner)
        root=${2-} run=${3:-$run}
        no jobs
        [ "$closed" ] || no idle-jobs
        owner
        printf 'closed=%s\nidle=%s\nbusy=%s\nbattery=%s\n' "$closed" "$idle" "$busy" "$powerless"
        ;;
esac
