# The probe loop. It runs on a node, reads requests ("ticks") from its input, and answers each with one block of text.
# It installs nothing, and ends at the end of its input. frame.py describes the format. Start reading at `main`, below.
#
# A tick names a tier: `fast` asks for some files of /proc, `gpu` also for the GPUs, and `slow` for everything.
# A probe measures one thing. It has a file NAME.sh with a function probe_NAME, which prints its sections of the block.
# The "controller" is the machine that runs gridtui, and sends the ticks.
#
# loop.py sends these variables, then the files of the probes, and then this file:
#   $nonce              a random word that marks the lines of the protocol
#   $SYSTEM_PATH        the usual folders of programs
#   $fast_files         the files that every block begins with, with the file $SEPARATOR between them
#   $FAST_PROBES, $GPU_PROBES, $SLOW_PROBES    the function of each probe, by tier; probes that hung are left out
#   $oom_finding, $packages_finding, $restarts_finding    see print_findings
#
# Rules for this file and those of the probes:
# - They must run in dash, bash, busybox, ksh93, mksh and yash. ksh93 has no `local` in such functions, so all
#   variables are global. A value that must outlast a call of another function needs a name that nothing else uses.
# - The login's environment may contain any variable. Set each one before you read it.
# - Globbing is off and IFS is one space, so an unquoted variable is a list of words. A function that changes this,
#   with `set +f` or `IFS=$newline`, changes it back.
# - Put $time_limit before a program that can hang.
# - They are sent without comments, and with their lines joined. shell.py says what that requires.
# shellcheck disable=SC2034,SC2086,SC2154

CGROUP=/sys/fs/cgroup

# ---- Variables through which probes inform each other. They are set here, because any probe may be left out. ----

# From `filesystems`: the text of /proc/self/mountinfo.
mount_table=
# From `filesystems`: a line `DEVICE TYPE MODE POINT` for each local file system.
local_mounts=
# From `filesystems`: a copy of $local_mounts if some of them could not be measured.
unmeasured_mounts=
# From `filesystems`: the mount points that can hang, and the lines of the mount table for local file systems.
risky_points=
candidate_mounts=
# From `filesystems`: the devices whose file system is read-only.
read_only_devices=
# From `units`: the lines of `systemctl list-units` for the units that are not active.
inactive_units=
# From `units`: the properties of the timers whose service runs.
timer_properties=
# From `faults` and `queries`: set if the controller should check the mounts, in a session of its own.
needs_mount_query=
# From `pools`: set if the controller should query the pools, which may need root.
has_pool_query=
# From `faults` and `temperatures`: their name, if they have run out of time.
timed_out_probes=

# ---- Functions that probes use ----

# begin_section NAME: print the line that starts a section of the block.
begin_section() {
    echo "@$nonce $1"
}

# Set $uptime to the whole seconds since the boot.
read_uptime() {
    read -r uptime unused </proc/uptime
    uptime=${uptime%.*}
}

# Set $fresh_mount_table to the text of the mount table.
# If gridtui runs on this very node as a systemd unit, its sandbox makes the disks look read-only. The unit then sets
# GRIDTUI_MOUNTINFO to the table of process 1, which shows the real mounts. If that is unreadable, use our own.
read_mount_table() {
    if ! fresh_mount_table=$(cat "${GRIDTUI_MOUNTINFO:-/proc/self/mountinfo}"); then
        fresh_mount_table=$(cat /proc/self/mountinfo)
    fi
}

# ---- Preparation, once before the first tick ----

# Make sure that the user's environment does not affect the output of programs, and that no error reaches the channel.
# Sets $login_folder to the folder in which the login began, which is normally the user's home.
prepare_shell() {
    set -f
    umask 077
    export LC_ALL=C
    export PATH="$SYSTEM_PATH:$PATH"
    IFS=' '
    unset CDPATH POSIXLY_CORRECT
    exec 2>/dev/null
    login_folder=$PWD
    # shellcheck disable=SC2164
    cd /
}

# Set $tab, $newline and, in bash, $unit_separator to these characters.
define_characters() {
    tab='	'
    # $(...) would remove a newline at the end, so an x protects it.
    newline=$(printf '\nx')
    newline=${newline%x}
    if [ "$BASH_VERSION" ]; then
        unit_separator=$(printf '\037')
    fi
}

# Set $time_limit to a prefix that ends a program after 5 seconds. Its last word is the number.
# It stays empty in an old busybox, whose `timeout` has another syntax. Programs then run without a limit.
# `-k 1` also kills a program that is still there a second after the first signal, so it is preferred.
choose_time_limit() {
    time_limit=
    if has_coreutils_timeout || timeout -k 1 5 true; then
        time_limit='timeout -k 1 5'
    elif timeout 5 true; then
        time_limit='timeout 5'
    fi
}

# Succeed if `timeout` is installed and is not that of busybox. It then has -k, and we need no process to try that.
has_coreutils_timeout() {
    # shellcheck disable=SC3013
    [ -x /usr/bin/timeout ] && [ ! /usr/bin/timeout -ef /bin/busybox ]
}

# Set $cgroup_files to the files that count a container's use of memory, CPU and I/O, or to nothing on a host.
# The file for I/O must come last, because probe_cgroup looks for it there.
#
# On a host, $CGROUP is the root cgroup. With cgroup v2, every cgroup except the root has the file memory.current.
# With cgroup v1, only the root has the file release_agent.
find_cgroup_files() {
    cgroup_files=
    if [ -e $CGROUP/memory.current ]; then
        cgroup_files="$CGROUP/memory.current $CGROUP/memory.stat $CGROUP/cpu.stat $CGROUP/io.stat"
    elif [ -e $CGROUP/memory/memory.usage_in_bytes ] && [ ! -e $CGROUP/memory/release_agent ]; then
        cgroup_files="$CGROUP/memory/memory.usage_in_bytes $CGROUP/memory/memory.stat $CGROUP/cpuacct/cpuacct.stat"
        cgroup_files="$cgroup_files $CGROUP/blkio/blkio.throttle.io_service_bytes_recursive"
    fi
}

# In a container, much of /proc describes the host. Change $fast_files so that they describe the container.
# Some containers have lxcfs, a file system that is mounted over files of /proc and shows the container's own values.
# Without it, the values must come from the container's cgroup, and $uses_cgroup is set to tell the probes.
# On a host, $fast_files stay as they are.
adapt_to_container() {
    find_cgroup_files
    read_mount_table

    # Find the mounts of lxcfs whose mount point, the fifth field, is in /proc. Such a line is like
    # `612 580 0:52 /proc/meminfo /proc/meminfo rw - fuse.lxcfs lxcfs rw`. The `case` saves a process on other nodes.
    lxcfs_mounts=
    case $fresh_mount_table in
        *' - fuse.lxcfs '*)
            lxcfs_mounts=$(printf '%s\n' "$fresh_mount_table" | grep -E '^([^ ]+ ){4}/proc/.* - fuse.lxcfs ')
            ;;
    esac

    uses_cgroup=
    if [ "$lxcfs_mounts" ]; then
        drop_host_files
    elif [ "$cgroup_files" ]; then
        uses_cgroup=1
        use_cgroup_files
    fi
}

# With lxcfs, the CPUs and the memory in /proc are the container's. Files that still describe the host do not fit them,
# so take these out of $fast_files. $lxcfs_mounts has the lines of the mount table for the files that lxcfs replaces.
# The files in question are the load average, the statistics of ZFS's cache (arcstats), and those in /proc/pressure.
drop_host_files() {
    kept_files=
    for path in $fast_files; do
        case $path in
            */loadavg) has_own_load_average || continue ;;
            */arcstats | */pressure/*) is_from_lxcfs $path || continue ;;
        esac
        kept_files="$kept_files $path"
    done
    fast_files=$kept_files
}

# is_from_lxcfs PATH: succeed if this file is among the $lxcfs_mounts.
is_from_lxcfs() {
    case $lxcfs_mounts in
        *" $1 "*) return 0 ;;
    esac
    return 1
}

# Succeed if the load average is that of the container.
# lxcfs always mounts /proc/loadavg, but the file has the host's values unless lxcfs runs with --enable-loadavg.
# So compare the number of tasks in that file with the tasks that we can see. The host's number is higher by more than
# 50, because a host has that many kernel threads alone.
has_own_load_average() {
    set +f
    # Count the threads that we can see.
    set -- /proc/[0-9]*/task/*
    set -f
    visible_tasks=$#

    # In `0.20 0.18 0.12 1/80 11206`, the number of tasks is 80.
    all_tasks=$(cat /proc/loadavg)
    all_tasks=${all_tasks#*/}
    all_tasks=${all_tasks%% *}
    [ "$all_tasks" -le $((visible_tasks + 50)) ]
}

# In a container without lxcfs, add the $cgroup_files to $fast_files. Also drop the host's ZFS cache, and replace the
# host's pressure files by those of the cgroup: /proc/pressure/cpu becomes $CGROUP/cpu.pressure.
use_cgroup_files() {
    kept_files=
    for path in $fast_files; do
        case $path in
            */arcstats) continue ;;
            */pressure/*)
                path=$CGROUP/${path##*/}.pressure
                [ -e "$path" ] || continue
                ;;
        esac
        kept_files="$kept_files $path"
    done
    fast_files="$kept_files $cgroup_files"
}

# ---- Answers to a tick, whose parts are in $tick_number and $tier ----

# Set $fast_text to the text of all $fast_files, without the long parts that nobody needs. The expressions drop:
# 1. the interrupts in /proc/stat, which are tens of kB on a large machine;
# 2. most of /proc/meminfo, by the first letter of the line;
# 3. virtual disks and network interfaces, of which container hosts and storage servers have thousands;
# 4. the 150 lines of ZFS's arcstats, which are like `hits   4    1234` (name, type 3 or 4, value). The lines `size`
#    and `c_min` stay, because sed's command `b` skips the remaining expressions for them.
#
# sed loads more slowly than cat, but it buffers its output, and does not wake the shell for each file. On a busy
# machine with two cores, a block took 1.6 ms with cat and 1.5 ms with sed.
read_fast_files() {
    fast_text=$(sed \
        -e '/^intr/d;/^softirq/d' \
        -e '/^[ADHIKNPUVWZ].*kB$/d' \
        -e '/ loop[0-9]/d;/ ram[0-9]/d;/ dm-[0-9]/d;/^ *veth/d' \
        -e '/^size /b' -e '/^c_min /b' -e '/^[a-z][a-z0-9_]*  *[34]    /d' \
        $fast_files)
}

# Print a block that has only the fast files. This is the common case, so it takes one process and one write, and
# usually fits into one SSH packet.
print_fast_block() {
    read_fast_files
    # The three parts are the header, the files and the trailer. The header's `-` means that the clock was not read.
    block_format='%s\n%s\n%s\n'
    if [ "$BASH_VERSION" ]; then
        # bash writes line by line, and each write can become a packet. So it sends one line, with the unit separator
        # in place of newlines. `set --` splits the text at IFS, and "$*" joins the pieces with IFS.
        block_format='%s\037%s\037%s\n'
        IFS=$newline
        set -- $fast_text
        IFS=$unit_separator
        fast_text="$*"
        IFS=' '
    fi
    # shellcheck disable=SC2059
    printf "$block_format" "@$nonce begin $tick_number $tier -" "$fast_text" "@$nonce end $tick_number"
}

# Set $clock to the seconds since 1970, with a fraction if `date` knows %N. Set $now to the same without the fraction.
read_clock() {
    clock=$(date +%s.%N)
    # A `date` that does not know %N prints it as letters, or as nothing.
    case $clock in
        *[!0-9.]* | *. | '') clock=$(date +%s) ;;
    esac
    now=${clock%.*}
}

# run_probes FUNCTION...: call each of these functions.
run_probes() {
    for probe_function in "$@"; do
        $probe_function
    done
}

# Print the last section of a slow block: the "findings" of the probes `oom`, `packages` and `restarts`.
# Each of these probes makes a costly search. If that finds nothing, the probe notes the node's state as its finding,
# and skips the search for as long as that state lasts.
# `gridtui check` stores the section and hands it to its next loop, so the short names KO, KP and KR must stay.
print_findings() {
    echo "@$nonce findings${newline}KO=$oom_finding KP=$packages_finding KR=$restarts_finding"
}

# Print a block with the fast files and the sections of all probes up to the requested tier.
print_full_block() {
    clock=
    if [ "$tier" = slow ]; then
        read_clock
    fi
    read_fast_files
    # Send the header before the probes run. The controller compares the time in it with its own clock, and the later
    # the header arrives, the less exact that comparison is.
    echo "@$nonce begin $tick_number $tier ${clock:--}"
    printf '%s\n' "$fast_text"

    run_probes $FAST_PROBES
    case $tier in
        gpu) run_probes $GPU_PROBES ;;
        slow)
            run_probes $GPU_PROBES $SLOW_PROBES
            print_findings
            ;;
    esac
    echo "@$nonce end $tick_number"
}

# Prepare, and then answer each line `NUMBER TIER` of the input.
main() {
    prepare_shell
    define_characters
    choose_time_limit
    adapt_to_container

    # The controller needs the sections of the fast probes to understand the fast files, so the first block is full.
    has_answered=
    while read -r tick_number tier; do
        # Both functions read from /dev/null, so that no program can swallow a tick from our input.
        if [ "$tier" = fast ] && [ "$has_answered" ]; then
            print_fast_block </dev/null
        else
            print_full_block </dev/null
            has_answered=1
        fi
    done
}

main
