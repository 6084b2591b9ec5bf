# The functions that shell.py calls. Status 77 means that root may succeed.
LC_ALL=C SYSTEMD_COLORS=0 IFS='' sudo=''
export LC_ALL SYSTEMD_COLORS
exec 3<&0 4>&1

# call MARK FUNCTION ARGUMENT...: the output, then a line with the mark, the status and the error.
call() {
    mark=$1
    shift
    error=$("$@" 2>&1 >&4 </dev/null)
    printf '%s %s %.500s\n' "$mark" $? "${error%%
*}"
}

fail() {
    printf '%s\n' "$2" >&2
    exit "$1"
}

# Run a program until our input ends: sshd terminates nothing when a channel closes.
run() {
    ${sudo:+sudo} ${sudo:+-n} "$@" &
    program=$!
    { read -r _ <&3; kill "$program"; } >/dev/null 2>&1 4>&- &
    wait "$program"
    status=$?
    kill -9 $! 2>/dev/null
    wait $! 2>/dev/null
    return "$status"
}

hello() {
    echo "$(id -u) $(date '+%s %z') $(readlink /etc/localtime)"
}

# check_journal UNIT...: list the units that neither systemd nor the journal knows.
check_journal() {
    command -v journalctl >/dev/null || fail 1 "journalctl is not installed"
    case $(run journalctl -n 1 2>&1 >/dev/null) in
    *"password is required"* | *"authentication is required"* | *"afraid I can"* | *sudoers* | *"not allowed"* | *sudo*"not found"* | \
        *"insufficient permissions"* | *"not seeing messages"* | *"Permission denied"*)
        fail 77 "permission denied (needs group adm or systemd-journal)" ;;
    *"must have a tty"*) fail 77 "sudo refused: sudoers has requiretty" ;;
    *"No journal files were found"*) fail 1 "the node has no journal" ;;
    esac
    for unit; do
        case $(systemctl show -p LoadState -- "$unit" 2>/dev/null) in
        "" | *=not-found) [ "$(run journalctl -q -n 1 --unit="$unit" 2>/dev/null)" ] || printf '%s\n' "$unit" ;;
        esac
    done
}

# check_boot OFFSET: print `missing` if the journal lacks that boot, and `volatile` if it is not written to disk.
check_boot() {
    [ "$(run journalctl -q -n 1 --boot="$1" 2>/dev/null)" ] || echo missing
    current=$(tr -d - </proc/sys/kernel/random/boot_id)
    [ "$(run journalctl -q -n 1 -D /var/log/journal _BOOT_ID="$current" 2>/dev/null)" ] || echo volatile
}

journal() {
    fields=--output-fields=MESSAGE,PRIORITY,SYSLOG_IDENTIFIER,_COMM
    journalctl "$fields" --version >/dev/null 2>&1 || fields=-q # before systemd 236
    run journalctl -q -a --no-pager -o json "$fields" "$@"
}

# The time of the journal's oldest entry.
journal_start() {
    run journalctl -q --no-pager -o short-unix 2>/dev/null | sed 's/[^0-9].*//;q'
}

# find_container NAME: print its engine, whether it is running, and its start time.
find_container() {
    problem="" code=1
    for engine in docker podman; do
        command -v "$engine" >/dev/null || continue
        # Podman creates directories and a process for a user who has never run it.
        if [ "$engine$sudo" = podman ] && [ "$(id -u)" != 0 ] && [ ! -d "${XDG_DATA_HOME:-$HOME/.local/share}/containers" ] && [ ! -d "$HOME/.config/containers" ]; then
            problem=${problem:-"unknown container $1"} code=77
            continue
        fi
        if reply=$(run "$engine" container inspect --format '<{{.State.Running}} {{.State.StartedAt}}' "$1" 2>&1); then
            echo "$engine ${reply##*<}"
            return
        fi
        case $reply in
        *[Nn]"o such container"* | *[Nn]"o such object"*) problem=${problem:-"unknown container $1"} ;;
        *"ermission denied"* | *sudo*) problem="$engine: permission denied" code=77 ;;
        *) problem="$engine: ${reply#[!A-Za-z]}" ;;
        esac
        [ "$engine" = docker ] || code=77 # root has its own Podman containers
    done
    case $code$sudo:$(id -u):$problem in 77:[1-9]*:unknown*) problem="$problem, unless it is root's: that needs sudo" ;; esac
    fail "$code" "${problem:-neither docker nor podman is installed}"
}

container() {
    run "$@" 2>&1
    status=$?
    echo # the last line may lack its end
    return "$status"
}

# list PATTERN...: `DEVICE:INODE SIZE MTIME PATH` for readable files, otherwise `PROBLEM PATH`.
list() {
    patterns=$#
    for pattern; do
        problem=missing
        # shellcheck disable=SC2086 # a glob; IFS is empty
        for file in $pattern; do
            [ ! -e "$pattern" ] || file=$pattern
            [ -e "$file" ] || continue
            problem=${problem:+unsupported}
            case $file in *.gz | *.xz | *.zst | *.bz2 | *[[:cntrl:]]*) continue ;; esac
            [ -f "$file" ] || continue
            problem=
            if [ -r "$file" ]; then set -- "$@" "$file"; else printf 'denied %s\n' "$file"; fi
            [ $# -lt 1000 ] || break
        done
        parent=$pattern
        while [ "$problem" = missing ] && parent=${parent%/*} && [ "${parent#.}" ]; do
            # shellcheck disable=SC2086
            for file in $parent; do
                if [ -d "$file" ] && ! { [ -r "$file" ] && [ -x "$file" ]; }; then problem=denied; fi
            done
        done
        [ -z "$problem" ] || printf '%s %s\n' "$problem" "$pattern"
    done
    shift "$patterns"
    [ $# = 0 ] || stat -L -c '%d:%i %s %Y %n' "$@" || [ $? = 1 ] # 1: a file has just been removed
}

# rotations PATH: `MTIME PATH` of the copies that logrotate and its like make.
rotations() {
    for file in "$1"[._-][0-9]* "$1".old "${1%.log}"[._-][0-9][0-9][0-9][0-9][-0-9][0-9]*.log* "${1%.log}".[0-9]*.log*; do
        [ ! -s "$file" ] || stat -L -c '%Y %n' "$file"
    done | sort -ru | sed 20q
}

# bytes PATH DEVICE:INODE OFFSET COUNT: nothing if the file was replaced since it was listed.
bytes() {
    # shellcheck disable=SC2094 # only read
    {
        [ "$(stat -L -c %d:%i "$1")" = "$2" ] || return 0
        dd bs=1 skip="$3" count=0 2>/dev/null
        head -c "$4"
    } <"$1" || [ ! -e "$1" ]
}

# last_lines PATH DEVICE:INODE OFFSET COUNT LINES
last_lines() {
    bytes "$@" | tail -n "$5"
}

count_lines() {
    bytes "$@" | wc -l
}
