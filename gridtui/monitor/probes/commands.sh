# The queries that are too slow or too risky for the probe loop. Each runs in a session of its own: see `commands.py`.
# $sudo is `sudo -n` if the node may be asked that way. A line `@problem TEXT` says what cannot be watched.
: "${sudo=}"
PATH=$PATH:/usr/sbin:/usr/bin:/sbin:/bin:/usr/local/sbin:/usr/local/bin:/snap/bin

# limit SECONDS COMMAND...
limit() {
    if timeout -k 1 5 true 2>/dev/null; then timeout -k 1 "$@"; else timeout "$@"; fi
}

# may_sudo PROGRAM: set $as to the prefix that runs it as root. Fails if there is none.
may_sudo() {
    as=
    [ "$(id -u)" != 0 ] || return 0
    as=$sudo
    [ "$sudo" ] && $sudo "$1" --version >/dev/null 2>&1 && return
    [ -z "$sudo" ] || echo @refused
    sudo=
    return 1
}

# plugin SECONDS COMMAND. Through a pipe, because sudo logs arguments and other users can read them.
plugin() {
    # shellcheck disable=SC2016,SC2086
    printf 'echo @started; PATH=$PATH:%s\n{ %s\n} </dev/null\n' \
        /usr/lib/nagios/plugins:/usr/lib64/nagios/plugins:/usr/lib/monitoring-plugins:/usr/local/nagios/libexec "$2" |
        if timeout -k 1 5 true 2>/dev/null; then $sudo timeout -k 1 "$1" /bin/sh -s; else $sudo timeout "$1" /bin/sh -s; fi
}

disks() {
    may_sudo smartctl || { echo '@problem disks are not watched: smartctl needs root; fix: allow it in sudoers' && return; }
    # shellcheck disable=SC2086
    limit 10 $as smartctl --scan | while read -r device _ type _; do
        case $type in
        *,*) echo "@disk $device $type" && set -- -d "$type" ;; # behind a RAID controller
        /* | '') continue ;;
        *) echo "@disk $device" && set -- ;;
        esac
        limit 10 $as smartctl --json --nocheck=standby --info --health --attributes "$@" "$device" </dev/null
    done
}

# inspect ENGINE [PREFIX]
inspect() {
    # shellcheck disable=SC2086
    if ids=$(limit 10 $2 "$1" ps -aq) && { [ -z "$ids" ] || limit 10 $2 "$1" container inspect --format \
        '{{.Name}} {{.RestartCount}} {{.Config.Tty}} ={{.HostConfig.RestartPolicy.Name}} {{json .State}}' $ids; }; then :; else
        echo "@incomplete" # also if a container was just removed
        [ "$ids" ] || echo "@problem containers are not watched: \`$1 ps\` fails"
    fi
}

containers() {
    if command -v docker >/dev/null && { [ -S /run/docker.sock ] || [ -S "${XDG_RUNTIME_DIR-}/docker.sock" ]; }; then
        if systemctl -q is-active docker.socket && ! systemctl -q is-active docker.service; then
            echo @incomplete # asking would start the daemon
        elif [ -w /run/docker.sock ] || [ -S "${XDG_RUNTIME_DIR-}/docker.sock" ]; then
            inspect docker
        elif may_sudo docker; then
            inspect docker "$as"
        else
            printf '@incomplete\n@problem containers are not watched: docker needs root; fix: allow it in sudoers\n'
        fi
    fi
    # podman creates directories and a process for a user who has never run it.
    command -v podman >/dev/null || return 0
    if grep -qs '"id"' "${XDG_DATA_HOME:-$HOME/.local/share}"/containers/storage/*-containers/containers.json; then inspect podman; fi
    [ -d /run/libpod ] || [ -d /var/lib/containers/storage ] || return 0
    if may_sudo podman; then inspect podman "$as"; fi
}

# Print `missing POINT OPTIONS`, `hung POINT` or `failed POINT ERROR`. Mount points have the escapes of fstab(5).
mounts() {
    table=$(cat "${GRIDTUI_MOUNTINFO:-/proc/self/mountinfo}" || cat /proc/self/mountinfo) || exit
    # Queries that were killed but have not ended. Further ones would pile up.
    stuck=$(grep -ls '^ShdPnd:.*[1-9a-f]' /proc/[0-9]*/status | while read -r file; do
        if grep -qs '^Name:.stat$' "$file"; then tr '\0' '\n' <"${file%/*}/cmdline"; fi
    done)
    printf '%s\n' "$table" | grep -E " - ($1) " | sed 64q | {
        while read -r id _ _ _ point _; do
            case $stuck in *"gridtui-$id-"*) printf 'hung %s\n' "$point" ;; *) try_mount "$id" "$point" & ;; esac
        done
        wait
    } &
    [ ! -r /etc/fstab ] || while read -r source point type options _ || [ "$source" ]; do
        case $source:$type in '#'* | *:swap | *:ignore) source='' && continue ;; esac
        source=''
        case ,$options,:$point in *,noauto,* | *:[!/]* | *:) continue ;; esac
        case $table in *" $point r"[ow]*) continue ;; esac
        (
            real=$(limit 3 readlink -f -- "$(decode "$point")" | sed 's/\\/\\134/g; s/ /\\040/g')
            case ,$options, in *,nofail,*) options=nofail ;; *) options=required ;; esac
            case $table in *" ${real:-$point} r"[ow]*) ;; *) printf 'missing %s %s\n' "$point" $options ;; esac
        ) &
    done </etc/fstab
    wait
}

decode() { printf %b "$(printf '%s\n' "$1" | sed 's/\\/\\0/g')"; }

# try_mount ID POINT. A hung process must not hold our output open, so the error is read in a second attempt.
try_mount() {
    limit 5 stat -f -c "gridtui-$1-" -- "$(decode "$2")" >/dev/null 2>&1
    case $? in
    0) ;;
    1) error=$(limit 5 stat -f -- "$(decode "$2")" 2>&1 >/dev/null) || printf 'failed %s %s\n' "$2" "${error##*: }" ;;
    *) printf 'hung %s\n' "$2" ;;
    esac
}
