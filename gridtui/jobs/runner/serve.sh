# Channel setup and entry point.

exit_unfit() { # reason
    echo "unfit $1"
    exit 0
}

create_directories() {
    local directory error
    for directory in "$spool" "$kept" "$run/ears" "$run/live"; do
        [ -d "$directory" ] || error=$(mkdir -p "$directory" 2>&1) || exit_unfit "cannot write to $home: ${error##*: }"
    done
}

remove_stale_channels() { # queue. It has one controller, so any other channel of it is stale
    local directory name server pool target
    for directory in "$run"/ears/*; do
        [ -d "$directory" ] || continue
        name=${directory##*/} server=${name#*.}
        if find_process "$directory/main"; then
            if [ "${name%%.*}" != "$1" ] || [ "$1" = - ]; then continue; fi
            kill "$process_id" 2>/dev/null
        elif is_alive "${server%%.*}" "${server#*.}"; then
            continue
        fi
        # A directory may be moving to an attempt right now. Rename the pool first, so that it moves complete or not at all.
        for pool in "$run/pool.$name".*; do mv "$pool" "$run/old.${pool##*/}" 2>/dev/null; done
        if [ -L "$directory" ]; then # see create_channel
            target=$(readlink "$directory")
            case $target in /*/gridtui-channel.??????) rm -rf "$target" ;; esac
        fi
        rm -rf "$directory" "$run/old.pool.$name".*
    done
    for directory in "$home/run/$host"@*; do [ "$directory" = "$run" ] || rm -rf "$directory"; done
}

is_killed_at_logout() { # by systemd-logind
    local user setting kills=no spared='' only=''
    case $(cat /proc/self/cgroup 2>/dev/null) in *session-*) ;; *) return 1 ;; esac
    for setting in $(loginctl show-session -p KillUserProcesses -p KillExcludeUsers -p KillOnlyUsers 2>/dev/null | tr ' ' ,); do
        case $setting in
            KillUserProcesses=*) kills=${setting#*=} ;;
            KillExcludeUsers=*) spared=${setting#*=} ;;
            KillOnlyUsers=*) only=${setting#*=} ;;
        esac
    done
    [ "$kills" = yes ] || return 1
    user=$(id -un)
    case ,$spared, in *",$user,"*) return 1 ;; esac
    case ,$only, in ,, | *",$user,"*) ;; *) return 1 ;; esac
}

check_scope() { # --system or --user: whether a scope outside the session is available
    local problem='logind kills processes at logout (KillUserProcesses)'
    if [ "$1" = --user ]; then
        export XDG_RUNTIME_DIR="${XDG_RUNTIME_DIR:-/run/user/$(id -u)}"
        [ -e "/var/lib/systemd/linger/$(id -un)" ] || refuse "$problem; fix: loginctl enable-linger $(id -un)" || return
    fi
    systemd-run "$1" --quiet --scope true 2>/dev/null || refuse "$problem, and no systemd scope is available"
}

is_probe_current() { # whether it is newer than the installed programs, id ranges, units and linger settings
    local path
    [ -s "$levels" ] || return 1
    for path in /usr/bin /usr/local/bin /etc/subuid /etc/systemd/system /var/lib/systemd/linger; do
        ! [ "$path" -nt "$levels" ] || return 1
    done
}

# A slow node may need longer than a controller waits. So the probe has its own session, and the next channel waits for the same probe.
await_probe() { # shell
    echo probing
    while find_process "$run/prober"; do sleep 1; done
    is_probe_current || setsid "$@" "$0" probe >/dev/null 2>&1 </dev/null
    [ -s "$levels" ] || exit_unfit "cannot write to $home$(explain_write_error)"
}

store_probe() {
    read_process self
    printf '%s %s\n' "$process_id" "$process_start" >"$run/prober"
    find "$home" -maxdepth 1 -name 'probe.*' -mtime +0 -exec rm -rf {} + # left by a power cut
    (probe) >"$levels.$$" && [ -s "$levels.$$" ] && mv -f "$levels.$$" "$levels"
    rm -f "$levels.$$" "$run/prober"
}

admit_controller() { # queue: exits if another controller has adopted it (see jobs/replicas.py)
    local controller="${GRIDTUI_CONTROLLER:-0}" file="$home/controllers/$1" epoch=0 adopter
    unset GRIDTUI_CONTROLLER
    IFS=' ' read -r epoch adopter 2>/dev/null <"$file"
    [ "$epoch" -le "${controller%% *}" ] || exit_unfit "$adopter has adopted this queue"
    [ "$epoch" = "${controller%% *}" ] || { mkdir -p "${file%/*}" && echo "$controller" >"$file.$$" && mv -f "$file.$$" "$file"; }
}

furnish_channel() { # directory
    read_clock
    mkfifo "$1/fifo" && printf '%012d\n' "$now" >"$1/beat" && echo >"$1/main"
} 2>/dev/null

# A job that has filled the disk can be stopped only through a channel, so that must not need the disk.
create_channel() { # name: prints its directory, or fails
    local directory="$run/ears/$1" parent
    if mkdir "$directory" && furnish_channel "$directory"; then
        echo "$directory"
        return
    fi
    rm -rf "$directory"
    for parent in /dev/shm /tmp; do
        directory=$(mktemp -d "$parent/gridtui-channel.XXXXXX") || continue
        if furnish_channel "$directory"; then
            # Without a free inode for this link, keepers send no reports, and the controller's polls find their ends.
            ln -s "$directory" "$run/ears/$1"
            echo "$directory"
            return
        fi
        rm -rf "$directory"
    done
    return 1
} 2>/dev/null

serve() { # queue, shell: forwards requests into the listener's FIFO, because a shell cannot wait on two inputs
    local queue="$1" shell program name directory manager=--user logout_problem='' line forwarder
    shift
    shell=$*
    create_directories
    for program in setsid mkfifo dd head tail; do
        command -v $program >/dev/null || exit_unfit "$program is not installed"
    done
    admit_controller "$queue"
    remove_stale_channels "$queue"
    is_probe_current || await_probe "$@"
    read_process self
    name=$queue.$process_id.$process_start
    directory=$(create_channel "$name") || exit_unfit "cannot write to $home$(explain_write_error)"
    set -- setsid "$@"
    # Some busybox builds lack nice. Our load then cannot be distinguished from other load.
    command -v nice >/dev/null && set -- nice -n 1 "$@"
    if is_killed_at_logout; then
        [ "$(id -u)" != 0 ] || manager=--system
        if check_scope $manager; then set -- systemd-run $manager --quiet --scope "$@"; else logout_problem=$refusal; fi
    fi
    # shellcheck disable=SC2094
    exec 4<>"$directory/fifo" 5>"$directory/fifo" 6<&0 3<"$directory/fifo" 4>&-
    # This holds the only lasting write end, so the listener exits with it.
    (
        exec 3<&- >/dev/null
        while IFS= read -r line <&6; do printf '%s\n' "$line" >&5; done
    ) &
    forwarder=$!
    exec 5>&- 6<&-
    (restore_login && exec "$@" "$0" listen "$name" "$logout_problem" "$login_path" "$shell" "$directory") </dev/null 2>/dev/null &
    exec 3<&-
    wait $!
    kill "$forwarder" 2>/dev/null
}

case ${1-} in
    serve | listen) "$@" ;;
    feed) run_feeder "$2" ;;
    resume) resume_backlog "$2" ;;
    survey) survey_workspace "$2" "$3" ;;
    check) check_data "$2" ;;
    written) list_written "$2" ;;
    pin) pin_files "$2" ;;
    receive) receive_objects ;;
    results) send_results "$2" "$3" ;;
    probe) store_probe ;;
    owner) print_activity "${2-}" "${3-}" ;;
esac
