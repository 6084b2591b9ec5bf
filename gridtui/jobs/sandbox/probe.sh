# shellcheck shell=sh disable=SC2034,SC2154 # variables are shared with the keeper and the other fragments
# The probe: find out which sandbox levels work on this node, by running a test job with the real launcher of each.
#
# The runner runs it once per boot. It takes under a second, or up to two with podman. Failures go to standard error.
# It prints the name of each level that works, and these lines:
#   limits METHOD RESOURCE...   how limits are enforced (`scope`, `tree` or `ulimit`), and on what
#   unlimited REASON            why a resource is not enforced
#   version NUMBER              that of systemd
#   holder                      jobs of the level systemd can share one service (holder.sh)
#   engine NAME [OPTION]        the container engine
#   also docker                 the engine is podman, but Docker works too
#   failed LEVEL REASON         a level that is installed, but does not start
# A launcher reads such lines from the file `levels`. So the probe writes there what it wants the next test to use.
#
# script.py puts these before this text:
#   level_plain, level_bwrap, level_systemd, level_container
#                 each defines that level's `launch` (become the job), `began` (has it started?) and `sweep` (clean up)
#   find_limits   sets may_scope if a systemd scope is possible, and `lacking` to why some limit is not (available.sh)

PATH=${PATH:-/bin}:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
LC_ALL=C
export PATH LC_ALL
unset IFS
umask 077

EMPTY_JOB='#!/bin/sh
exit 0'

# This job checks that only its own directories are writable, and that it sees no network interface but `lo`.
# The lines of /proc/net/dev with a bar are its heading.
# shellcheck disable=SC2016
ISOLATED_JOB='#!/bin/sh
echo >work.txt && echo >/tmp/tmp.txt || exit 11
for place in / /etc /usr /var "$PWD/.." "$PWD/../../.."; do
    if (echo >"$place/gridtui-probe") 2>/dev/null; then
        exit 12
    fi
done
while read -r line; do
    case $line in
        *lo:* | *"|"*) ;;
        *) exit 13 ;;
    esac
done </proc/net/dev
exit 0'

# The names that the idle process of rootless podman can have.
PAUSE_NAMES='podman pause|catatonit'

# is_installed PROGRAM
# Succeed if the program is in the PATH.
is_installed() {
    command -v "$1" >/dev/null 2>&1
}

# try_level LEVEL
# Run the script test_job at this level, in a new directory below `base`. Succeeds if the job does.
# Sets `job`, `work` and `unit`, which a launcher needs: the job's directory, where it runs, and its unique name.
# test_job is the text of a script, EMPTY_JOB or ISOLATED_JOB. `base` is the probe's temporary directory.
try_level() {
    test_count=$((test_count + 1))
    job=$base/spool/try$test_count
    work=$job/work
    unit=gridtui-probe-$$-try$test_count
    mkdir -p "$work" || return 1
    printf '%s\n' "$test_job" >"$job/cmd" || return 1

    if (run_test_job "$1") 2>/dev/null; then
        return 0
    fi
    echo "$1: $(print_reason)" >&2
    return 1
}

# run_test_job LEVEL
# Start the job, wait for it and clean up, as a keeper would. Exits with 0 if the job has succeeded, so use a subshell.
run_test_job() {
    # This defines `launch`, `sweep` and `began` for the level.
    "level_$1"
    box_image=$test_image
    (launch) >"$job/out" 2>&1 </dev/null &
    pid=$!
    kill_if_hung >/dev/null 2>&1 &
    alarm=$!

    wait "$pid"
    status=$?
    kill "$alarm"
    sweep
    if began && [ $status = 0 ]; then
        exit 0
    fi
    echo "ended with $status" >>"$job/out"
    exit 1
}

# Kill the job `pid` after test_seconds. Run this in the background, and cancel it with SIGTERM.
kill_if_hung() {
    # When this function is cancelled, its `sleep` must end too. That gets KILL, because a new child can miss a TERM.
    # $! is the latest background process. If it is still the job, then `sleep` has not started yet.
    trap 'if [ $! != "$pid" ]; then kill -s KILL $!; fi; exit' TERM
    sleep "$test_seconds" &
    wait $!
    kill -s KILL "$pid"
}

# Print the last three lines of the latest test job's output as one line, without the path of its directory.
print_reason() {
    tail -n 3 "$job/out" 2>/dev/null | sed "s|$job/||g" | tr '\n' ' '
}

# report_level LEVEL
# Test a level, and print its name or why it has failed. Jobs get these levels by default, so a failure would otherwise
# go unnoticed. Succeeds if the level works.
report_level() {
    if try_level "$1" && echo "$1"; then
        return 0
    fi
    printf 'failed %s %s\n' "$1" "$(print_reason)"
    return 1
}

# Set `method` to the best way to enforce limits that works: `scope` (of systemd), `tree` (our own cgroups) or `ulimit`.
# It tests a method by writing its line to the file `levels`, and running a job.
choose_limit_method() {
    method='ulimit'
    # This sets may_scope. If some limit cannot be enforced, it also sets `lacking` to the reason, for the user.
    find_limits
    if [ "$may_scope" ]; then
        echo limits scope >"$levels"
        if try_level plain; then
            method=scope
        else
            lacking=${lacking:-$(print_reason)}
        fi
    fi
    if [ $method = ulimit ] && [ "$is_root" ]; then
        echo limits tree >"$levels"
        if try_level plain; then
            method=tree
        fi
    fi
}

# Print the lines `limits`, `version` and `unlimited`, for the `method` that choose_limit_method has found.
# The first two also go to the file `levels`, and to base_levels, from which later tests restore that file.
report_limits() {
    local limits="limits $method" enforced version
    if [ "$method" != ulimit ]; then
        # The latest test job has a file `box`, in which its launcher lists the limits that the cgroups enforce.
        # The pipeline turns the line `held memory tasks cpu` into ` cpu memory tasks `. `read` trims the outer spaces.
        read -r enforced <<HELD
$(sed -n 's/^held//p' "$job/box" | tr ' ' '\n' | sort -u | tr '\n' ' ')
HELD
        limits="$limits${enforced:+ $enforced}"
    fi
    # The first line is like `systemd 255 (255.4-1)`.
    version=$(systemctl --version 2>/dev/null | sed -n '1s/^systemd \([0-9]*\).*/\1/p')

    base_levels="$limits
version $version"
    printf '%s\n' "$base_levels" | tee "$levels"
    [ -z "$lacking" ] || printf 'unlimited %s\n' "$lacking"
}

is_selinux_enforcing() {
    local mode=''
    # The file has no final line break, so `read` fails even if it has read something.
    read -r mode </sys/fs/selinux/enforce
    [ "$mode" = 1 ]
} 2>/dev/null

# Test the level systemd, which needs root. If it works and we have cgroups, also test it with a holder.
# A holder is one systemd service that starts many jobs, so that they need no service each.
report_systemd() {
    local file holder_pid
    [ "$is_root" ] || return 0
    [ -d /run/systemd/system ] || return 0
    is_installed systemd-run || return 0
    # SELinux does not let systemd use the descriptors that `systemd-run --pipe` passes. Even a try can cut systemd off
    # from its bus for seconds (fedora-selinux/selinux-policy, issue 3287).
    if is_selinux_enforcing; then
        echo 'failed systemd SELinux denies systemd-run --pipe; a sandbox needs bubblewrap or --image there'
        return 0
    fi
    report_level systemd || return 0
    [ "$method" != ulimit ] || return 0

    # With this line in `levels`, the launcher starts the job through a holder.
    echo holder >>"$levels"
    if try_level systemd; then
        echo holder
    fi
    # End the holder that the test has started. This file has its PID.
    for file in "$base"/holder-*/holder; do
        read -r holder_pid <"$file" && kill "$holder_pid"
    done 2>/dev/null
    # Take the line `holder` out again, for the later tests.
    printf '%s\n' "$base_levels" >"$levels"
}

# import_image ENGINE
# Build the image test_image from the node's shell and its libraries, so that the test needs no download.
# ENGINE is podman or docker. with_timeout is a prefix such as `timeout 20`, or empty.
import_image() (
    umask 022
    folder=$base/image
    shell=$(command -v busybox || readlink -f /bin/sh)
    mkdir -p "$folder/bin" && cp "$shell" "$folder/bin/sh" || return 1
    # grep takes the paths from lines like `libc.so.6 => /lib/libc.so.6 (0x...)`.
    for library in $(ldd "$shell" 2>/dev/null | grep -o '/[^ ]*'); do
        mkdir -p "$folder${library%/*}" && cp -L "$library" "$folder$library"
    done
    tar -C "$folder" -c . | $with_timeout "$1" import - "$test_image"
) >/dev/null 2>&1

# try_container "ENGINE [OPTION]"
# Test the level container in this way. If it works, print the lines `engine` and `container`. Otherwise fail.
try_container() {
    printf '%s\n' "$base_levels" "engine $1" >"$levels"
    try_level container || return 1
    printf 'engine %s\ncontainer\n' "$1"
    return 0
}

# Succeed if somebody has stopped Docker, and a question to its socket would start it again with its containers.
# A service that is not enabled is meant to start in that way.
is_docker_stopped() {
    [ -z "${DOCKER_HOST-}" ] &&
        systemctl -q is-active docker.socket &&
        systemctl -q is-enabled docker.service &&
        [ "$(systemctl is-active docker.service)" = inactive ]
} 2>/dev/null

# Test podman and then docker. Jobs get the first one that works.
report_container() {
    local engine works=''
    # A hung container daemon must not block all other jobs. Not every node has a working `timeout`.
    with_timeout=''
    if timeout 5 true 2>/dev/null; then
        with_timeout="timeout $test_seconds"
    fi

    # Rootless podman leaves an idle "pause" process behind. Note whether there was one before, for end_pause_process.
    had_pause_process=$(list_processes "$PAUSE_NAMES")
    for engine in podman docker; do
        is_installed $engine || continue
        if [ $engine = docker ] && is_docker_stopped; then
            continue
        fi
        import_image $engine || continue
        if [ "$works" ]; then
            try_container docker >/dev/null && echo also docker
        # With this option, a container stays in the job's own cgroup.
        elif [ $engine = podman ] && try_container 'podman --cgroups=disabled'; then
            works=1
        elif try_container $engine; then
            works=1
        fi
        $with_timeout $engine rmi --force "$test_image" >/dev/null 2>&1
    done
    if is_installed podman; then
        end_pause_process
    fi
}

# list_processes PATTERN
# Print the PIDs of this login's processes whose name matches the regular expression.
list_processes() {
    # grep prints /proc/PID/comm for each matching process, and cut keeps the PID.
    grep -lsxE "$1" /proc/[0-9]*/comm | cut -d / -f 3 | while read -r process; do
        # Look for our user id in the line `Uid:<tab>1000<tab>...`. We cannot go by the owner of /proc/PID, because
        # root owns that directory if the process cannot be traced.
        if grep -qs "^Uid:.$(id -u)[^0-9]" "/proc/$process/status"; then
            echo "$process"
        fi
    done
}

# Rootless podman leaves an idle process behind that holds its namespaces. End the one that our test has caused, unless
# podman is at work. had_pause_process is not empty if there was one before the test.
end_pause_process() {
    local process
    if [ "$is_root" ] || [ "$had_pause_process" ]; then
        return 0
    fi
    # podman is at work if it runs itself, or if conmon does, with which it watches a running container.
    if [ "$(list_processes 'podman|conmon')" ]; then
        return 0
    fi
    for process in $(list_processes "$PAUSE_NAMES"); do
        kill -s KILL "$process"
    done 2>/dev/null
}

is_root=''
[ "$(id -u)" != 0 ] || is_root=1

# Test in the directory that real jobs use, if possible.
jobs=${XDG_STATE_HOME:-${HOME:-/}/.local/state}/gridtui/jobs
if ! base=$(mkdir -p "$jobs" 2>/dev/null && mktemp -d "$jobs/probe.XXXXXX" 2>/dev/null); then
    base=$(mktemp -d) || exit 1
fi
trap 'rm -rf "$base"' EXIT
trap 'exit 1' HUP INT TERM
levels=$base/levels
test_count=0
# All logins share Docker's images, and may be probing at the same time.
test_image=gridtui-probe:$$

# A test counts as hung after test_seconds. The times are whole seconds since boot.
IFS=. read -r started_at _ </proc/uptime
test_seconds=60
test_job=$EMPTY_JOB
choose_limit_method
report_limits
report_level plain

# The slower the node has been so far, the more time the other tests get.
IFS=. read -r plain_tested_at _ </proc/uptime
test_seconds=$((20 + 10 * (plain_tested_at - started_at)))
test_job=$ISOLATED_JOB
if is_installed bwrap; then
    report_level bwrap
fi
report_systemd
report_container
exit 0
