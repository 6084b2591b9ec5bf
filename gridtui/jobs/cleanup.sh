# Remove what jobs and the audit log have left for this login, and print each path.
# Arguments: `dry` or nothing, `force` or nothing, the controller's queue, and the keys of its active attempts.
dry=$1 force=$2 queue=$3
shift 3
active=" $* "
shared=$HOME/.local/state/gridtui
own=${XDG_STATE_HOME:-$HOME/.local/state}/gridtui
jobs=$own/jobs
read -r boot </proc/sys/kernel/random/boot_id

refuse() {
    echo "nothing was removed: $1" >&2
    exit 1
}

is_alive() { # a file that begins with a PID and its start time
    read -r pid born _ 2>/dev/null <"$1" && [ "$born" ] && [ "$(sed 's/.*) //' "/proc/$pid/stat" 2>/dev/null | cut -d ' ' -f 20)" = "$born" ]
}

for attempt in "$jobs"/spool/*.*.*.* "$jobs"/kept/*.*.*.* "$shared"/slurm/*.*.*.* "$shared"/slurm/*/*.*.*.* "$shared"/htcondor/*/*.*.*.* "$shared"/htcondor/*/kept/*.*.*.*; do
    if [ ! -d "$attempt" ] || [ -e "$attempt/forgotten" ]; then continue; fi
    key=${attempt##*/}
    number=${key#*.} number=${number%%.*}
    case $active in *" $key "*) refuse "job $number is active; fix: gridtui job wait $number" ;; esac
    if [ ! -e "$attempt/ended" ] && is_alive "$attempt/keeper"; then refuse "job $number of the queue ${key%%.*} is running"; fi
    [ -z "$force" ] || continue
    [ "${key%%.*}" = "$queue" ] || refuse "another controller has not collected its job $number; --force deletes its results"
    case $attempt in */kept/*) refuse "job $number has left files; fix: gridtui job fetch $number, or --force to delete them" ;; esac
done

for file in "$jobs"/backlog/*/feeder; do ! is_alive "$file" || refuse 'jobs were handed over to it; fix: gridtui job wait'; done
for file in "$jobs"/replicas/*/*/queue.db; do
    [ "$force" ] || [ ! -e "$file" ] || case $file in "$jobs/replicas/$queue"/*) ;; *) refuse "it has a copy of another controller's queue; --force deletes it" ;; esac
done

if [ -z "$dry" ]; then
    for run in "$jobs"/run/*@"$boot"; do
        for file in "$run"/ears/*/main "$run/pulse"; do ! is_alive "$file" || kill "$pid"; done
        for file in "$run"/holder-*/holder; do
            # shellcheck disable=SC3013 # supported by dash, bash and busybox
            read -r pid <"$file" && [ "/proc/$pid/cwd" -ef "${file%/*}" ] && kill "$pid"
        done
    done 2>/dev/null
fi

# The controller uses the same directories if it shares this home, so name each entry.
status=0
for path in "$jobs"/runner-* "$jobs"/.runner-* "$jobs"/probe.* "$jobs/spool" "$jobs/kept" "$jobs/cache" "$jobs/run" "$jobs/yielding" \
    "$jobs/backlog" "$jobs/replicas" "$jobs/controllers" \
    "$shared/witness" "$shared/slurm" "$shared"/htcondor/*/ /var/tmp/gridtui-python-* "${GRIDTUI_CLAIMS:-/dev/shm/gridtui}/$(id -u)",* "/tmp/gridtui/$(id -u)",* \
    "/tmp/gridtui-oom-$(id -u)"; do
    # shellcheck disable=SC3067 # supported by dash, bash and busybox
    if [ -L "${path%/}" ] || [ ! -O "$path" ]; then continue; fi
    if [ "$dry" ]; then
        echo "would remove $path"
    elif rm -rf "$path" 2>/dev/null || { chmod -R u+rwx "$path" && rm -rf "$path"; }; then
        echo "removed $path"
    else
        status=1
    fi
done
[ -z "$dry" ] || exit 0
for path in "$jobs" "$shared/htcondor" "$own" "$shared"; do
    rmdir "$path" && case $path in "$shared") rmdir "${shared%/*}" "${shared%/*/*}" ;; esac
done 2>/dev/null
rmdir /dev/shm/gridtui /tmp/gridtui /sys/fs/cgroup/gridtui /sys/fs/cgroup/*/gridtui 2>/dev/null
if [ "$(id -u)" = 0 ] && [ ! -e /etc/systemd/system/grid.slice ] && [ "$(systemctl show -p RequiredBy -p ActiveState grid.slice 2>/dev/null | sort | tr -d '\n')" = ActiveState=activeRequiredBy= ]; then
    systemctl stop --job-mode=ignore-dependencies grid.slice
fi
exit $status
