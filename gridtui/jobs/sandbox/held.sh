# shellcheck shell=sh disable=SC2034,SC2154 # variables are shared with the keeper and the other fragments
# shellcheck disable=SC3013 # dash, bash and busybox support -ef
# Start a job at the level systemd through the holder. This is a part of a launcher (script.py).
#
# The holder (holder.sh) is one sandboxed service that starts many jobs, because a service for each would be slow. It
# takes only jobs without devices, mounts or network. script.py sets box_holder to its text, and box_mark to its
# version. Its directory, box_hall, has these files:
#   holder      its PID
#   door.PID    a FIFO from which it reads requests
#   alive.PID   a FIFO that only the holder keeps open for writing
#
# The keeper, the process that watches the job, calls `launch`. It sets `job` (ALL_JOBS/spool/KEY, with the command
# `cmd`), `work` (where the job runs), `unit` (its unique name) and `levels` (a file in this boot's directory).
# These come from the other parts:
#   box_reset, box_begin   restore the shell's defaults; set the job's environment
#   box_enter              applies the job's limits. Sets box_v2 and box_v1 (its cgroups) and box_ulimits (commands)
#   box_start_service      runs systemd-run with the restrictions of this level
#   box_nap, box_fail      wait 20 ms; exit with a message

# This tells control.sh that the job has its own PID namespace.
box_nested=1
# This is ALL_JOBS.
box_jobs=${job%/*/*}
box_hall=${levels%/*}/holder-$box_mark

# Have the holder run the job, and exit with the job's status.
launch() {
    local self reply tries=0
    box_reset
    box_begin
    box_await_holder

    # The job's user has one of the 4336 ids from 61184 on, which systemd has for dynamic users. Our PID chooses it.
    # In a subshell, $$ is not our own PID, but the first word of /proc/self/stat is.
    read -r self _ </proc/self/stat
    box_uid=$((61184 + self % 4336))
    # Give the job's files to that user. Only some jobs have a script.
    set -- "$work" "$job/tmp" "$job/cmd"
    [ ! -e "$job/script" ] || set -- "$@" "$job/script"
    chown -R -h "$box_uid:$box_uid" "$@" || box_fail "cannot change the owner of $work"
    box_enter
    box_write_order

    while [ $tries -lt 3 ]; do
        tries=$((tries + 1))
        # The holder kills box_ask_holder, and this shell would then print `Killed`. So our standard error is /dev/null
        # meanwhile. fd 7 saves the real one, and box_ask_holder gets it back.
        { reply=$(box_ask_holder 2>&7); } 7>&2 2>/dev/null
        # The holder answers `here` when it takes the job, and adds a line with the exit status when the job ends.
        case $reply in
            # The holder has ended before it took the job.
            '') box_await_holder ;;
            # There is no exit status, so the job was killed (128 + SIGKILL), or its sandbox could not be set up.
            # `began` (common.sh) succeeds if its command was started. 70 is the status of box_fail.
            *here)
                began && exit 137
                exit 70
                ;;
            # The digits at the end are the exit status.
            *) exit "${reply##*[!0-9]}" ;;
        esac
    done
    box_fail 'the sandbox service does not accept the job'
}

# Ask the holder to run the job, and wait. Call it in $(...), which then gives `here` and the job's exit status.
# This process prints nothing itself. The holder opens this process's output through /proc and kills the process. So the
# caller's $(...) goes on reading, now from the holder's side, until the job ends.
# If the holder dies first, this returns without output.
box_ask_holder() {
    local self alive="$box_hall/alive.$box_holder_pid"
    # The holder recognises this process by its working directory.
    cd "$work" || exit
    # The holder finds our output as fd 9, because the shell redirects fd 1 during the printf below.
    # fd 7, on which `launch` has saved its standard error, is no longer needed.
    exec 7>&- 9>&1
    # fd 6 reads from `alive`. fd 5 is a writer for a moment, so that opening fd 6 cannot block.
    # shellcheck disable=SC2094
    exec 5<>"$alive" 6<"$alive" 5<&-
    read -r self _ </proc/self/stat
    # The request is our PID and spool/KEY. Opened with `1<>`, the FIFO does not block if the holder has gone.
    printf '%s %s\n' "$self" "${job#"$box_jobs/"}" 1<>"$box_hall/door.$box_holder_pid"
    # Nothing is ever written to `alive`. So this waits until we are killed, or the holder ends.
    read -r _ <&6
}

# Write what the holder must know: the job's variables to box.order, and its mounts to box.mounts, as in fstab(5).
box_write_order() {
    # The holder sees the job's directory at this path.
    local source="/run/gridtui/${job#"$box_jobs/"}"
    # The holder sources this file. `groups` are the job's cgroups, `place` is its directory, and `bounds` has its
    # ulimit commands.
    printf '%s\n' "groups='$box_v2 $box_v1' uid=$box_uid place='$job' bounds='$box_ulimits'" \
        "export TMPDIR=/tmp HOME='$work' USER='$unit' LOGNAME='$unit' SHELL=/bin/sh GRIDTUI_UNIT='$unit'" \
        "export CUDA_DEVICE_ORDER=PCI_BUS_ID CUDA_VISIBLE_DEVICES=-1" >"$job/box.order"
    {
        # Each line is `SOURCE POINT TYPE OPTIONS 0 0`, and printf repeats its format for each argument.
        # These five are new file systems. Their SOURCE is $unit, the job's unique name, because `mount -a` skips what
        # looks mounted. The holder needs /run/sys to bring up the job's loopback interface.
        printf "$unit %s 0 0\n" \
            '/proc proc nosuid,nodev,noexec' \
            '/dev/shm tmpfs mode=1777,nosuid,nodev' \
            '/dev/mqueue mqueue nosuid,nodev,noexec' \
            '/run/sys sysfs nosuid,nodev,noexec' \
            "$box_jobs tmpfs mode=755,size=64k,nosuid,nodev"
        # Rebuild the job's directory with only its own files. /run/empty is the holder's template, with mount points.
        printf '%s 0 0\n' \
            "/run/empty $job none bind,ro,X-mount.mkdir=0755" \
            "$source/work $work none bind" \
            "$source/cmd $job/cmd none bind,ro" \
            "$source/tmp /tmp none bind" \
            "$source/tmp /var/tmp none bind"
        [ ! -e "$job/script" ] || echo "$source/script $job/script none bind,ro 0 0"
        # Finally, hide the directories of all jobs.
        echo "$unit /run/gridtui tmpfs ro,mode=700,size=4k 0 0"
    } >"$job/box.mounts"
}

# Make sure that a holder runs, and set box_holder_pid. Exits if none appears within about five seconds.
box_await_holder() {
    local naps=0
    until box_find_holder; do
        # Start one only in the first round. box.hire gets the error, if there is one.
        [ $naps != 0 ] || box_start_holder >"$job/box.hire" 2>&1
        naps=$((naps + 1))
        [ $naps -lt 250 ] || box_fail "cannot start the sandbox service: $(tail -n 1 "$job/box.hire")"
        box_nap
    done
}

# Set box_holder_pid to the PID of the latest holder, if there was one. Succeed if it still runs.
box_find_holder() {
    box_holder_pid=''
    read -r box_holder_pid <"$box_hall/holder"
    # The PID may have been reused. It is still the holder if it works in the holder's directory.
    [ -n "$box_holder_pid" ] && [ "/proc/$box_holder_pid/cwd" -ef "$box_hall" ]
} 2>/dev/null

# Start the holder's service. Concurrent callers choose the same name, and systemd lets only one of them create it.
# Inside the service, ALL_JOBS appears as /run/gridtui. The holder's script is main.PID in its directory, and its
# argument `hall` is the path of that directory below ALL_JOBS.
box_start_holder() {
    local self home hall="${box_hall#"$box_jobs/"}"
    mkdir -p "$box_hall"
    read -r self _ </proc/self/stat
    printf '%s' "$box_holder" >"$box_hall/main.$self"

    # The link `name` stores a random id as its target. Only the first caller can create it, so all read the same id.
    # The service's name has that id and the PID of the previous holder, so it changes with each new holder.
    ln -s "$(cat /proc/sys/kernel/random/uuid)" "$box_hall/name"
    # The holder may mount and create namespaces, because it builds each job's sandbox. With KillMode=process, its end
    # does not kill the jobs.
    set -- --unit="gridtui-holder-$(readlink "$box_hall/name")-${box_holder_pid:-0}" \
        --description='gridtui job sandbox' -p KillMode=process \
        -p 'SystemCallFilter=mount umount2' -p 'SystemCallFilter=~@keyring' -p 'RestrictNamespaces=ipc mnt net pid' \
        -p TemporaryFileSystem=/run:mode=755 -p "TemporaryFileSystem=$box_jobs:ro" -p "BindPaths=$box_jobs:/run/gridtui"
    for home in /home /root; do
        [ ! -d $home ] || set -- "$@" -p "TemporaryFileSystem=$home:ro"
    done
    box_start_service "$@" /bin/sh "/run/gridtui/$hall/main.$self" "$hall" </dev/null
}
