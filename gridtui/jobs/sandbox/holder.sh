# shellcheck shell=sh disable=SC2154,SC3013,SC3045,SC1091 # held.sh sets the variables in box.order; dash, bash and busybox support -ef and ulimit
# The holder: a systemd service with a read-only system, hidden homes and sockets, and a system call filter, which all its jobs inherit.
# A request is one line: the caller's PID and the attempt directory. Killing the holder does not affect running jobs.
# $1 is the holder's directory. /run/gridtui contains all attempt directories and is hidden from jobs.
PATH=${PATH:-/bin}:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
unset INVOCATION_ID JOURNAL_STREAM SYSTEMD_EXEC_PID MEMORY_PRESSURE_WATCH MEMORY_PRESSURE_WRITE
# The filter allows only mount(2), not the newer mount API. Jobs cannot use it: they have no capabilities and no user namespaces.
export PATH LIBMOUNT_FORCE_MOUNT2=always
umask 022
cd "/run/gridtui/$1" && command -v findmnt >/dev/null || exit 1
# Jobs leave the cgroup that restricts devices, so remount with nodev. Read a copy, because remounting changes the list.
cat /proc/self/mountinfo >mounts || exit 1
while read -r each each each each point flags each; do
    case $point,$flags, in
        /dev,* | /dev/* | /proc,* | /proc/* | /sys,* | /sys/* | *,nodev,*) ;;
        *) mount -n -o "remount,bind,$flags,nodev" "$(printf %b "$point")" || exit 1 ;;
    esac
done <mounts
mkdir -p /run/empty/work /run/sys && : >/run/empty/cmd && : >/run/empty/script || exit 1

# PID 1 of the job's namespaces. It ignores signals, and its exit kills all remaining processes.
# shellcheck disable=SC2016
inner='mount -n -a -T ../box.mounts && echo 1 >/run/sys/class/net/lo/flags && cd / || exit 70
unset LIBMOUNT_FORCE_MOUNT2 OLDPWD
setpriv --reuid "$1" --regid "$1" --clear-groups --inh-caps=-all --bounding-set=-all /bin/sh -c "$2" "$3/cmd" "$3/work" <&8 8<&- 9>&-
echo $? >&9'
# shellcheck disable=SC2016
command='umask 077; cd "$1" || exit 70; unset OLDPWD; echo began >&0; exec /bin/sh "$0" </dev/null'
begin() {
    exec 3<&-
    # The PID may have been reused.
    cd "/run/gridtui/$folder/work" && [ "/proc/$asking/cwd" -ef . ] || exit
    # Never leave the caller waiting.
    trap 'kill -s KILL "$asking"' EXIT
    . ../box.order || exit
    for each in $groups; do echo 0 >"/proc/$asking/root$each/cgroup.procs" || exit; done
    exec 8<>../began 9>"/proc/$asking/fd/9" || exit
    exec >>"/proc/$asking/fd/2" 2>&1 || exit
    echo here >&9
    trap - EXIT
    kill -s KILL "$asking"
    exec 4<&-
    echo 500 >/proc/self/oom_score_adj
    eval "$bounds"
    exec setsid unshare --mount --propagation slave --pid --ipc --net --fork --kill-child /bin/sh -c "$inner" sh "$uid" "$command" "$place"
}
# A new mount propagates here and may be writable, so exit and let the next job start a new holder. Also exit after 15 idle minutes.
# Both watcher processes die with the holder.
watch() {
    setpriv --pdeathsig TERM /bin/sh -c 'setpriv --pdeathsig TERM findmnt --poll --task 1 --timeout 900000 --raw --noheadings --output ACTION,TARGET; echo idle' \
        1<>"door.$me" 3<&- 4<&- &
}

# Each holder has its own FIFOs. If a successor reopened them, callers would miss this holder's exit.
read -r me each </proc/self/stat
rm -f door.* alive.*
mkfifo "door.$me" "alive.$me" && exec 3<>"door.$me" 4<>"alive.$me" || exit 1
watch
# A caller that finds the file empty would start a second holder.
echo "$me" >holder.new && mv -f holder.new holder || exit 1
busy=''
while read -r asking folder <&3; do
    case $asking:$folder in
        idle:*)
            [ "$busy" ] || exit 0
            busy=''
            watch
            ;;
        *mount:/run/* | *mount:/proc/* | *mount:/home/*) ;; # hidden from jobs
        *mount:* | move:*) exit 0 ;;
        *)
            busy=1
            (begin &)
            ;;
    esac
done
