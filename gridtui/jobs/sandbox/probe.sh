# shellcheck shell=sh disable=SC2034,SC2154 # variables are shared with the keeper and the other fragments
# Test each level with the real launcher. Prints the working levels, and: `limits` (the method and the enforced resources), `engine` (the container
# engine and its options), `version` (of systemd), `failed` (an installed level that does not start, with the reason),
# `unlimited` (why a resource is not enforced).
# The runner runs it once per boot. It takes under a second, or up to two with podman. Failures go to standard error.
PATH=${PATH:-/bin}:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
LC_ALL=C
export PATH LC_ALL
unset IFS
umask 077
have() { command -v "$1" >/dev/null 2>&1; }
root=0
[ "$(id -u)" != 0 ] || root=1
# Test in the directory that real jobs use.
jobs=${XDG_STATE_HOME:-${HOME:-/}/.local/state}/gridtui/jobs
base=$(mkdir -p "$jobs" 2>/dev/null && mktemp -d "$jobs/probe.XXXXXX" 2>/dev/null) || base=$(mktemp -d) || exit 1
trap 'rm -rf "$base"' EXIT
trap 'exit 1' HUP INT TERM
# Seconds after which a test counts as hung. Slow nodes get more.
IFS=. read -r since seconds </proc/uptime
seconds=60
levels=$base/levels

# try LEVEL: a minimal keeper. Succeeds if the test job does.
try() {
    key=try$((count = ${count:-0} + 1))
    job=$base/spool/$key work=$base/spool/$key/work unit=gridtui-probe-$$-$key
    mkdir -p "$work" && printf '%s\n' "$apart" >"$job/cmd" || return 1
    (
        "level_$1"
        (launch) >"$job/out" 2>&1 </dev/null &
        pid=$!
        (
            # $! is the sleep as soon as that has started, and the job before. A new child can lose a TERM, so KILL it.
            trap '[ $! = "$pid" ] || kill -s KILL $!; exit' TERM
            sleep $seconds &
            wait $!
            kill -s KILL "$pid"
        ) >/dev/null 2>&1 &
        alarm=$!
        wait "$pid"
        status=$?
        kill "$alarm"
        sweep
        began && [ $status = 0 ] && exit
        echo "ended with $status" >>"$job/out"
        exit 1
    ) 2>/dev/null && return
    echo "$1: $(reason)" >&2
    return 1
}
reason() { tail -n 3 "$job/out" 2>/dev/null | sed "s|$job/||g" | tr '\n' ' '; }
# offer LEVEL: also report a failure, because jobs get these levels by default and it would go unnoticed.
offer() {
    try "$1" && echo "$1" && return
    printf 'failed %s %s\n' "$1" "$(reason)"
    return 1
}

# Choose how to enforce limits: a systemd scope, our own cgroups, or ulimit.
apart='#!/bin/sh
exit 0'
limits='ulimit'
find_limits
if [ "$may_scope" ]; then
    echo limits scope >"$levels"
    if try plain; then limits=scope; else lacking=${lacking:-$(reason)}; fi
fi
if [ $limits = ulimit ] && [ $root = 1 ]; then
    echo limits tree >"$levels"
    ! try plain || limits=tree
fi
said="limits $limits"
if [ $limits != ulimit ]; then
    read -r held <<HELD
$(sed -n 's/^held//p' "$job/box" | tr ' ' '\n' | sort -u | tr '\n' ' ')
HELD
    said="$said $held"
fi
said="${said% }
version $(systemctl --version 2>/dev/null | sed -n '1s/^systemd \([0-9]*\).*/\1/p')"
printf '%s\n' "$said" | tee "$levels"
[ -z "$lacking" ] || printf 'unlimited %s\n' "$lacking"

if try plain; then echo plain; else printf 'failed plain %s\n' "$(reason)"; fi
IFS=. read -r seconds each </proc/uptime
seconds=$((20 + 10 * (seconds - since)))
# From here on, check that only the job directory is writable and that the network is isolated.
# shellcheck disable=SC2016
apart='#!/bin/sh
echo >work.txt && echo >/tmp/tmp.txt || exit 11
for place in / /etc /usr /var "$PWD/.." "$PWD/../../.."; do
    if (echo >"$place/gridtui-probe") 2>/dev/null; then exit 12; fi
done
while read -r line; do case $line in *lo:* | *"|"*) ;; *) exit 13 ;; esac done </proc/net/dev
exit 0'
if have bwrap; then offer bwrap; fi
if [ $root = 1 ] && [ -d /run/systemd/system ] && have systemd-run && offer systemd; then
    if [ $limits != ulimit ]; then
        echo holder >>"$levels"
        ! try systemd || echo holder
        for holder in "$base"/holder-*/holder; do read -r holder <"$holder" && kill "$holder"; done 2>/dev/null
        printf '%s\n' "$said" >"$levels"
    fi
fi

# A hung container daemon must not block all other jobs.
patience=''
! timeout 5 true 2>/dev/null || patience="timeout $seconds"

# Build a test image from the node's shell and its libraries.
image() (
    umask 022
    folder=$base/image
    shell=$(command -v busybox || readlink -f /bin/sh)
    mkdir -p "$folder/bin" && cp "$shell" "$folder/bin/sh" || return 1
    for library in $(ldd "$shell" 2>/dev/null | grep -o '/[^ ]*'); do
        mkdir -p "$folder${library%/*}" && cp -L "$library" "$folder$library"
    done
    tar -C "$folder" -c . | $patience "$1" import - gridtui-probe
) >/dev/null 2>&1

# list_processes PATTERN: print the ids of this login's processes with such a name.
list_processes() {
    grep -lsxE "$1" /proc/[0-9]*/comm | cut -d / -f 3 | while read -r pid; do
        # Not the owner of its directory, which is root for a process that cannot be traced.
        if grep -qs "^Uid:.$(id -u)[^0-9]" "/proc/$pid/status"; then echo "$pid"; fi
    done
}

# Rootless podman leaves an idle process behind that holds its namespaces. End the one of our test, unless podman is at work.
end_pause_process() {
    [ $root = 0 ] && [ -z "$had_pause_process" ] || return 0
    [ -z "$(list_processes 'podman|conmon')" ] || return 0
    for pid in $(list_processes "$pause_names"); do
        kill -s KILL "$pid"
    done 2>/dev/null
}

pause_names='podman pause|catatonit'
had_pause_process=$(list_processes "$pause_names")
for engine in podman docker; do
    have $engine || continue
    image $engine || continue
    set -- $engine
    [ $engine = docker ] || set -- 'podman --cgroups=disabled' podman
    for way; do
        printf '%s\n' "$said" "engine $way" >"$levels"
        if try container; then
            printf 'engine %s\ncontainer\n' "$way"
            engine=''
            break
        fi
    done
    $patience "${way%% *}" rmi --force gridtui-probe >/dev/null 2>&1
    [ "$engine" ] || break
done
! have podman || end_pause_process
exit 0
