# shellcheck shell=sh disable=SC2016,SC2154,SC3013,SC1091 # held.sh writes box.order; dash, bash and busybox support -ef
# The holder: one systemd service that starts many jobs, which all inherit its sandbox. That has a read-only system,
# hidden homes and sockets, and a system call filter. Killing the holder does not affect running jobs.
#
# held.sh starts it as root. /run/gridtui has the directories of all jobs, and is hidden from the jobs themselves.
# $1 is the holder's own directory below that. It keeps two FIFOs open there:
#   fd 3   door.PID, for requests. Each is a line with the caller's PID and the job's directory
#   fd 4   alive.PID. A waiting caller reads from it, and so notices if the holder ends

PATH=${PATH:-/bin}:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
unset INVOCATION_ID JOURNAL_STREAM SYSTEMD_EXEC_PID MEMORY_PRESSURE_WATCH MEMORY_PRESSURE_WRITE
# The filter allows only mount(2), not the newer mount API. Jobs cannot use it: they have no capabilities and no user
# namespaces.
export PATH LIBMOUNT_FORCE_MOUNT2=always
umask 022

# The script of PID 1 in the job's namespaces. It ignores signals, and its exit kills all remaining processes.
# It sets up the mounts and the loopback interface, runs $2 as the user $1, and writes the exit status to fd 9.
# $3 is the job's directory, and fd 8 is the file `began` in it.
init_script='mount -n -a -T ../box.mounts && echo 1 >/run/sys/class/net/lo/flags && cd / || exit 70
unset LIBMOUNT_FORCE_MOUNT2 OLDPWD
setpriv --reuid "$1" --regid "$1" --clear-groups --inh-caps=-all --bounding-set=-all \
/bin/sh -c "$2" "$3/cmd" "$3/work" <&8 8<&- 9>&-
echo $? >&9'

# What the job's user runs: enter the directory $1, write to the file `began` (fd 0), and become the job's command $0.
user_script='umask 077; cd "$1" || exit 70; unset OLDPWD; echo began >&0; exec /bin/sh "$0" </dev/null'

# Remount the file systems with the option nodev, so that no device file on them can be opened. Exits if that fails.
# systemd restricts devices only for the holder's cgroup, and start_job moves each job into cgroups of its own.
forbid_devices() {
    local point flags
    # Read a copy, because remounting changes the list.
    cat /proc/self/mountinfo >mounts || exit 1
    # Each line is `ID PARENT DEVICE ROOT POINT OPTIONS ...`. /dev, /proc, /sys and mounts with nodev stay as they are.
    while read -r _ _ _ _ point flags _; do
        case $point,$flags, in
            /dev,* | /dev/* | /proc,* | /proc/* | /sys,* | /sys/* | *,nodev,*) ;;
            # %b decodes escapes, such as \040 for a space.
            *) mount -n -o "remount,bind,$flags,nodev" "$(printf %b "$point")" || exit 1 ;;
        esac
    done <mounts
}

# Turn this subshell into a job. The loop at the end of this file has read two variables from the request:
#   folder   the job's directory, below /run/gridtui
#   caller   the PID of the process that has sent the request (box_ask_holder in held.sh). It waits until we kill it
# The caller's fd 9 is a pipe to its parent. We answer there: `here` when we take the job, and later the exit status.
start_job() {
    # The job must not read the requests of others.
    exec 3<&-
    # The PID may have been reused. It is still the caller if it works in the job's directory.
    cd "/run/gridtui/$folder/work" && [ "/proc/$caller/cwd" -ef . ] || exit
    # Never leave the caller waiting.
    trap 'kill -s KILL "$caller"' EXIT

    # held.sh has written this file. It exports the job's environment, and sets these variables:
    #   groups   the job's cgroups
    #   uid      the user who runs the job
    #   place    the job's directory, as the job sees it
    #   bounds   the ulimit commands for the job
    . ../box.order || exit
    for cgroup in $groups; do
        # Join the cgroup: 0 stands for the writer. Our own view of the cgroups is read-only, so use the caller's.
        echo 0 >"/proc/$caller/root$cgroup/cgroup.procs" || exit
    done

    # Open the two files that init_script expects: `began`, and the caller's pipe for the answer.
    exec 8<>../began 9>"/proc/$caller/fd/9" || exit
    # Send our output to the job's log, which is the caller's fd 2. Then the caller is no longer needed.
    exec >>"/proc/$caller/fd/2" 2>&1 || exit
    echo here >&9
    trap - EXIT
    kill -s KILL "$caller"
    # Close `alive`, or waiting callers would not notice the holder's end while this job runs.
    exec 4<&-

    # If the node runs out of memory, the kernel should prefer to kill a job.
    echo 500 >/proc/self/oom_score_adj
    eval "$bounds"
    # Run init_script as PID 1 of new namespaces. The word `sh` is its $0, and the three words after it are $1 to $3.
    exec setsid unshare --mount --propagation slave --pid --ipc --net --fork --kill-child \
        /bin/sh -c "$init_script" sh "$uid" "$user_script" "$place"
}

# Start a watcher in the background. It writes to the FIFO for requests, door.$self, where `self` is the holder's PID.
# findmnt writes `ACTION PATH` for each change of the node's mounts, which are those of process 1.
# After 15 minutes (900000 ms) without a change, findmnt ends, and the watcher writes `idle`.
watch_mounts() {
    # With --pdeathsig, a process dies with its parent. So the inner shell and findmnt both end with the holder.
    # `1<>` opens the FIFO without blocking. The watcher does not need the holder's fds 3 and 4, so they are closed.
    setpriv --pdeathsig TERM /bin/sh -c '
        setpriv --pdeathsig TERM findmnt --poll --task 1 --timeout 900000 --raw --noheadings --output ACTION,TARGET
        echo idle' 1<>"door.$self" 3<&- 4<&- &
}

cd "/run/gridtui/$1" && command -v findmnt >/dev/null || exit 1
forbid_devices
# This becomes each job's directory, with mount points for its own files.
mkdir -p /run/empty/work /run/sys && : >/run/empty/cmd && : >/run/empty/script || exit 1

# Each holder has its own FIFOs. If a successor reopened them, callers would miss this holder's exit.
read -r self _ </proc/self/stat
rm -f door.* alive.*
mkfifo "door.$self" "alive.$self" && exec 3<>"door.$self" 4<>"alive.$self" || exit 1
watch_mounts
# A caller that finds the file empty would start a second holder.
echo "$self" >holder.new && mv -f holder.new holder || exit 1

# Serve the requests of callers, and the lines of the watcher.
was_used=''
while read -r caller folder <&3; do
    case $caller:$folder in
        # The watcher has ended after its 15 minutes. Exit too, unless a job has come since the last `idle`.
        idle:*)
            [ "$was_used" ] || exit 0
            was_used=''
            watch_mounts
            ;;
        # These mounts are hidden from jobs.
        *mount:/run/* | *mount:/proc/* | *mount:/home/*) ;;
        # A new mount propagates here and may be writable. So exit, and let the next job start a new holder.
        *mount:* | move:*) exit 0 ;;
        *)
            was_used=1
            (start_job &)
            ;;
    esac
done
