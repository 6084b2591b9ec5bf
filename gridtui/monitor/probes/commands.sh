# The queries that are too slow or too risky for the probe loop. Each runs in a session of its own: see `commands.py`.
# They follow `reports.sh`. $sudo is `sudo -n` if the node may be asked that way, and $refused lists what it has refused.
: "${sudo=}" "${refused=}"
PATH=$PATH:/usr/sbin:/usr/bin:/sbin:/bin:/usr/local/sbin:/usr/local/bin:/snap/bin

# try_sudo PROGRAM [ARGUMENT]. Nodes log each refusal, and may mail it to root.
try_sudo() {
    case " $refused " in *" ${1##*/} "*) return 1 ;; esac
    [ "$sudo" ] || return 1
    if [ $# = 1 ]; then $sudo "$1"; else $sudo "$@" >/dev/null; fi && return
    [ $? != 1 ] || echo "@refused ${1##*/}" # the script exits with 2 if it is too old for a report
    return 1
}

# report_as_root REPORT PROGRAM: use the script of the playbook `visibility`, or else sudo for the program itself.
# shellcheck disable=SC2034
report_as_root() (
    script=/usr/libexec/gridtui-visibility
    if [ "$(id -u)" != 0 ]; then
        if grep -qs '^NoNewPrivs:.1' /proc/self/status; then printf '@confined\n@denied %s\n' "$2" && return; fi
        [ -x $script ] && echo "$1" | try_sudo $script && return
        try_sudo "$2" --version || { echo "@denied $2" && return; }
        as=$sudo
    fi
    "report_$1"
)

# plugin SECONDS COMMAND. Through a pipe, because sudo logs arguments and other users can read them.
plugin() {
    # shellcheck disable=SC2016,SC2086
    printf 'echo @started; PATH=$PATH:%s\n{ %s\n} </dev/null\n' \
        /usr/lib/nagios/plugins:/usr/lib64/nagios/plugins:/usr/lib/monitoring-plugins:/usr/local/nagios/libexec "$2" |
        if timeout -k 1 5 true 2>/dev/null; then $sudo timeout -k 1 "$1" /bin/sh -s; else $sudo timeout "$1" /bin/sh -s; fi
}

disks() {
    list_disks
    if command -v smartctl >/dev/null; then report_as_root disks smartctl; else echo '@missing smartctl'; fi
}

space() { report_as_root space stat; }

# Each list begins with `@source NAME`, and ends with `@complete` if it is.
containers() {
    if command -v docker >/dev/null; then
        echo '@source docker'
        if [ -S "${XDG_RUNTIME_DIR-}/docker.sock" ]; then inspect_containers docker; fi
        echo '@source root-docker'
        if [ -w /run/docker.sock ]; then report_docker; elif has_docker; then report_as_root docker docker; fi
    fi
    command -v podman >/dev/null || return 0
    echo '@source podman'
    # podman creates directories and a process for a user who has never run it.
    if grep -qs '"id"' "${XDG_DATA_HOME:-$HOME/.local/share}"/containers/storage/*-containers/containers.json; then
        inspect_containers podman
    else
        echo @complete
    fi
    echo '@source root-podman'
    if has_podman; then report_as_root podman podman; fi
}

# Print `missing POINT OPTIONS`, `hung POINT` or `failed POINT ERROR`. Mount points have the escapes of fstab(5).
mounts() {
    table=$(cat "${GRIDTUI_MOUNTINFO:-/proc/self/mountinfo}" || cat /proc/self/mountinfo) || exit
    # Queries that were killed but have not ended. Further ones would pile up.
    stuck=$(grep -ls '^ShdPnd:.*[1-9a-f]' /proc/[0-9]*/status | while read -r file; do
        if grep -qs '^Name:.stat$' "$file"; then tr '\0' '\n' <"${file%/*}/cmdline"; fi
    done)
    printf '%s\n' "$table" | grep -E " - ($1) " | sed 64q | {
        while read -r id _ _ _ point rest; do
            # Even root cannot enter the private FUSE mount of another user.
            case $rest in *allow_other*) ;; *user_id=*) case $rest in *"user_id=$(id -u),"*) ;; *) continue ;; esac ;; esac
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
