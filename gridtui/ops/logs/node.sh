# The functions that read logs on a node. shell.py feeds this file, without its comments, to a shell's standard input,
# and then sends one line `call MARK FUNCTION ARGUMENT...` for each request. The shell ends when that input ends.
#
# If sudoers allows only single programs, shell.py sets `sudo` to 1.
# The "controller" is the machine that runs gridtui, and sends the requests.
export LC_ALL=C SYSTEMD_COLORS=0
sudo=''
# Without field separators, an unquoted variable is expanded as a pattern, but is not split into words.
IFS=''
NEWLINE='
'
# The status of a function that has failed, but may succeed for root.
DENIED=77

# Descriptor 3 is the controller's input, and 4 is our output to it, also where 0 and 1 are redirected.
exec 3<&0 4>&1

# call MARK FUNCTION ARGUMENT...
# Run a function in a subshell. After its output, print `MARK STATUS ERROR`, with the first line of its standard error.
# MARK is a word by which the controller recognises that last line.
call() {
    local mark="$1" errors status
    shift
    # Capture only standard error. The output goes straight to the controller, through descriptor 4.
    errors=$("$@" 2>&1 >&4 </dev/null)
    status=$?
    printf '%s %s %.500s\n' "$mark" "$status" "${errors%%"$NEWLINE"*}"
}

# fail STATUS MESSAGE
# End the current call with an error.
fail() {
    local status="$1" message="$2"
    printf '%s\n' "$message" >&2
    exit "$status"
}

# run_program PROGRAM ARGUMENT...
# Run a program, with `sudo -n` if `sudo` is set, and return its status.
# Terminate it if the controller's input ends first, because sshd terminates nothing when a channel closes.
run_program() {
    local program watcher status
    if [ -n "$sudo" ]; then
        set -- sudo -n "$@"
    fi
    "$@" &
    program=$!

    # The controller sends nothing during a call, so this read returns only at the end of the input.
    {
        read -r _ <&3
        kill "$program"
    } >/dev/null 2>&1 4>&- &
    watcher=$!

    wait "$program"
    status=$?
    kill -9 "$watcher" 2>/dev/null
    wait "$watcher" 2>/dev/null
    return "$status"
}

# Print our uid, the time, its offset from UTC, and the file of the time zone.
hello() {
    echo "$(id -u) $(date '+%s %z') $(readlink /etc/localtime)"
}

# --- the journal

# End the call with an error unless we can read the whole journal.
require_journal() {
    local denial='permission denied (needs group adm or systemd-journal)'
    command -v journalctl >/dev/null || fail 1 "journalctl is not installed"
    # Try to read one entry, and look only at the errors.
    case $(run_program journalctl -n 1 2>&1 >/dev/null) in
        # sudo has refused. sudo-rs says "I'm afraid I can't do that".
        *"password is required"* | *"authentication is required"*) fail $DENIED "$denial" ;;
        *"afraid I can"* | *sudoers* | *"not allowed"* | *sudo*"not found"*) fail $DENIED "$denial" ;;
        # journalctl may not read all entries.
        *"insufficient permissions"* | *"not seeing messages"* | *"Permission denied"*) fail $DENIED "$denial" ;;
        *"must have a tty"*) fail $DENIED "sudo refused: sudoers has requiretty" ;;
        *"No journal files were found"*) fail 1 "the node has no journal" ;;
    esac
}

# has_entries OPTION...
# Succeed if journalctl finds an entry with these options.
has_entries() {
    [ -n "$(run_program journalctl -q -n 1 "$@" 2>/dev/null)" ]
}

# check_journal UNIT...
# Fail unless the journal can be read. Print the units that neither systemd nor the journal knows.
check_journal() {
    local unit
    require_journal
    for unit in "$@"; do
        # The reply is `LoadState=not-found` for an unknown unit, and empty without systemd.
        case $(systemctl show -p LoadState -- "$unit" 2>/dev/null) in
            "" | *=not-found)
                if ! has_entries --unit="$unit"; then
                    printf '%s\n' "$unit"
                fi
                ;;
        esac
    done
}

# check_boot OFFSET
# Print `missing` if the journal lacks that boot, and `volatile` if the journal is not written to disk.
# OFFSET is as for `journalctl --boot`: -1 is the boot before the current one.
check_boot() {
    local offset="$1" current_boot
    if ! has_entries --boot="$offset"; then
        echo missing
    fi
    # The journal writes a boot id without dashes. It is on the disk if /var/log/journal has entries of this boot.
    current_boot=$(tr -d - </proc/sys/kernel/random/boot_id)
    if ! has_entries -D /var/log/journal _BOOT_ID="$current_boot"; then
        echo volatile
    fi
}

# journal OPTION...
# Print the journal's entries that these options of journalctl select, each as a line of JSON.
journal() {
    local fields=--output-fields=MESSAGE,PRIORITY,SYSLOG_IDENTIFIER,_COMM
    # systemd before 236 does not know that option. A second -q takes its place, and changes nothing.
    if ! journalctl "$fields" --version >/dev/null 2>&1; then
        fields=-q
    fi
    run_program journalctl -q -a --no-pager -o json "$fields" "$@"
}

# Print the time of the journal's oldest entry, in seconds since the epoch.
journal_start() {
    # sed prints the digits at the start of the first line.
    run_program journalctl -q --no-pager -o short-unix 2>/dev/null | sed 's/[^0-9].*//;q'
}

# --- containers

# Succeed if podman would run as an ordinary user who has never used it. It would then create directories and a process.
is_podman_unused() {
    [ -z "$sudo" ] &&
        [ "$(id -u)" != 0 ] &&
        [ ! -d "${XDG_DATA_HOME:-$HOME/.local/share}/containers" ] &&
        [ ! -d "$HOME/.config/containers" ]
}

# Succeed if `docker` only calls podman: it is a link, or the script of the package podman-docker.
is_docker_podman() {
    local program
    program=$(command -v docker)
    # shellcheck disable=SC3013 # supported by dash, bash and busybox
    [ "$program" -ef "$(command -v podman)" ] || head -c 1000 "$program" 2>/dev/null | grep -q '^exec .*/podman '
}

# Succeed if Docker is stopped, and a question would start it with its containers, because systemd holds its socket.
# The login may use another daemon, such as a rootless one. `docker context` cannot tell us: in Docker 20, it asks too.
would_start_docker() {
    systemctl -q is-active docker.socket 2>/dev/null || return 1
    systemctl -q is-active docker.service && return 1
    case ${DOCKER_HOST-} in
        "" | unix:///var/run/docker.sock | unix:///run/docker.sock) ;;
        *) return 1 ;;
    esac
    # The settings have this key only if a context other than the default was chosen.
    ! grep -qs currentContext "${DOCKER_CONFIG:-$HOME/.docker}/config.json"
}

# is_other_container NAME REPLY
# Succeed if an engine has taken a short name such as `db` for the start of another container's id. REPLY is that of
# find_container's question.
is_other_container() {
    local name="$1" reply="$2"
    [ "${#name}" -lt 4 ] || return 1
    case $reply in
        *"=$name<"* | *"=/$name<"*) return 1 ;;
    esac
}

# find_container NAME CAN_ESCALATE
# Print `ENGINE IS_RUNNING START_TIME` for the container of docker or podman that has this name, or fail with a reason.
# The status of a failure is $DENIED if root might find the container, and otherwise 1.
# Print `stopped` if only a stopped Docker may have it. CAN_ESCALATE is 1 if the controller would try again as root.
find_container() {
    local name="$1" can_escalate="$2" problem='' status=1 is_docker_stopped='' engine reply
    # The `<` marks where the answer begins, because warnings may precede it.
    local format='={{.Name}}<{{.State.Running}} {{.State.StartedAt}}'
    for engine in docker podman; do
        command -v "$engine" >/dev/null || continue
        if [ "$engine" = docker ]; then
            is_docker_podman && continue
            if would_start_docker; then
                is_docker_stopped=1
                continue
            fi
        else
            # Root has its own Podman containers, so root may still find it.
            status=$DENIED
            # A user who has never used podman has no containers, so do not ask. A `problem` from docker is kept.
            if is_podman_unused; then
                problem=${problem:-"unknown container $name"}
                continue
            fi
        fi

        if reply=$(run_program "$engine" container inspect --format "$format" "$name" 2>&1); then
            if ! is_other_container "$name" "$reply"; then
                echo "$engine ${reply##*<}"
                return
            fi
            reply='no such container'
        fi
        case $reply in
            *[Nn]"o such container"* | *[Nn]"o such object"*)
                problem=${problem:-"unknown container $name"}
                ;;
            *"ermission denied"* | *sudo*)
                problem="$engine: permission denied"
                status=$DENIED
                ;;
            # The second wording is that of Docker 29.
            *"Cannot connect to the Docker daemon"* | *"failed to connect to the docker API"*)
                is_docker_stopped=1
                ;;
            *)
                # Drop a first character that is no letter, such as an empty line.
                problem="$engine: ${reply#[!A-Za-z]}"
                ;;
        esac
    done

    if [ -n "$is_docker_stopped" ]; then
        if [ "$status" = $DENIED ] && [ "$can_escalate" = 1 ]; then
            fail $DENIED "root's podman may have the container $name"
        fi
        echo stopped
        return
    fi
    if [ "$status" = $DENIED ] && [ -z "$sudo" ]; then
        # An ordinary user does not see root's containers, so add a hint. The pattern matches a uid other than 0 with
        # the problem `unknown container`, as in `1000:unknown container web`.
        case $(id -u):$problem in
            [1-9]*:unknown*) problem="$problem, unless it is root's: that needs sudo" ;;
        esac
    fi
    fail "$status" "${problem:-neither docker nor podman is installed}"
}

# container ENGINE logs ARGUMENT...
# Run this command of docker or podman, print both of its output streams, and return its status.
container() {
    local status
    run_program "$@" 2>&1
    status=$?
    # The last line may lack its newline.
    echo
    return "$status"
}

# --- files

# has_closed_parent PATTERN
# Succeed if we may not list or enter one of the directories in PATTERN, such as /var/log/app in `/var/log/app/*.log`.
# Files may then exist although the pattern matches none.
has_closed_parent() {
    # Each step drops the last name. Nothing is left above an absolute path, and `.` above a relative one.
    local parent="${1%/*}" directory
    while [ -n "$parent" ] && [ "$parent" != . ]; do
        # shellcheck disable=SC2086 # a pattern; IFS is empty
        for directory in $parent; do
            [ -d "$directory" ] || continue
            if [ ! -r "$directory" ] || [ ! -x "$directory" ]; then
                return 0
            fi
        done
        parent=${parent%/*}
    done
    return 1
}

# is_plain_file PATH
# Succeed for a regular file that is not compressed, and whose name has no control characters.
is_plain_file() {
    local path="$1"
    case $path in
        *.gz | *.xz | *.zst | *.bz2 | *[[:cntrl:]]*) return 1 ;;
    esac
    [ -f "$path" ]
}

# is_ascii TEXT
is_ascii() {
    case $1 in
        *[!\ -~]*) return 1 ;;
    esac
}

# describe_file FORMAT PATH
# Print a file's status and then its path, unless it is gone. The Rust stat would replace the bytes that are not UTF-8.
describe_file() {
    local status
    status=$(stat -L -c "$1" "$2") || return 0
    printf '%s %s\n' "$status" "$2"
}

# list_files PATTERN...
# Print `DEVICE:INODE SIZE MTIME PATH` for each readable file that matches, and `denied PATH` for the other ones.
# For a pattern that matches no plain file, print `missing PATTERN`, `unsupported PATTERN` or `denied PATTERN`.
list_files() {
    # sh has no arrays. So the readable files are appended to "$@", and the patterns are shifted away at the end.
    local pattern_count="$#" pattern problem file
    for pattern in "$@"; do
        # This stays `missing` if nothing matches, becomes `unsupported` with the first match, and is cleared with the
        # first plain file.
        problem=missing
        # shellcheck disable=SC2086 # a pattern; IFS is empty
        for file in $pattern; do
            # As a pattern, `app[1].log` matches app1.log. If a file has the name `app[1].log` itself, take it instead.
            if [ -e "$pattern" ]; then
                file=$pattern
            fi
            [ -e "$file" ] || continue
            if [ "$problem" = missing ]; then
                problem=unsupported
            fi
            is_plain_file "$file" || continue

            problem=''
            if [ ! -r "$file" ]; then
                printf 'denied %s\n' "$file"
            elif is_ascii "$file"; then
                set -- "$@" "$file"
            else
                describe_file '%d:%i %s %Y' "$file"
            fi
            # Stop at about 1000 files. The controller refuses a request long before it has that many.
            [ $# -lt 1000 ] || break
        done

        if [ "$problem" = missing ] && has_closed_parent "$pattern"; then
            problem=denied
        fi
        if [ -n "$problem" ]; then
            printf '%s %s\n' "$problem" "$pattern"
        fi
    done

    shift "$pattern_count"
    if [ $# != 0 ]; then
        # The status 1 only means that a file has just been removed.
        stat -L -c '%d:%i %s %Y %n' "$@" || [ $? = 1 ]
    fi
}

# list_rotations PATH
# Print `MTIME PATH` for the 20 newest copies of a log file that logrotate or a similar program has made.
list_rotations() {
    local path="$1" stem="${1%.log}" file
    # For app.log, the four patterns match app.log.1, app.log.old, app-2026-01-31.log and app.1.log.
    for file in "$path"[._-][0-9]* "$path".old "$stem"[._-][0-9][0-9][0-9][0-9][-0-9][0-9]*.log* "$stem".[0-9]*.log*; do
        if [ -s "$file" ]; then
            describe_file %Y "$file"
        fi
    done | sort -ru | sed 20q
}

# read_bytes PATH DEVICE:INODE OFFSET COUNT
# Print COUNT bytes of a file, from OFFSET on. Print nothing if the file was replaced or removed since it was listed.
# DEVICE:INODE is what list_files has printed for it. A file that is gone is no error.
read_bytes() {
    local path="$1" inode="$2" offset="$3" count="$4"
    # shellcheck disable=SC2094 # the file is only read
    {
        [ "$(stat -L -c %d:%i "$path")" = "$inode" ] || return 0
        # With count=0, dd only moves the position of the input.
        dd bs=1 skip="$offset" count=0 2>/dev/null
        head -c "$count"
    } <"$path" || [ ! -e "$path" ]
}

# read_last_lines PATH DEVICE:INODE OFFSET COUNT LINES
# Print the last LINES lines of the bytes that read_bytes prints.
read_last_lines() {
    local lines="$5"
    read_bytes "$@" | tail -n "$lines"
}

# count_lines PATH DEVICE:INODE OFFSET COUNT
# Print the number of newlines in the bytes that read_bytes prints.
count_lines() {
    read_bytes "$@" | wc -l
}
