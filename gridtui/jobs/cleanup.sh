# shellcheck disable=SC2154,SC3043 # runner/common.sh is prepended; dash, bash and busybox have `local`
# Remove what jobs and the audit log have left for this login, and print each path.
# Arguments: `dry` or nothing, `force` or nothing, the controller's queue and its epoch, and three lists of keys:
# its active attempts, those that may have unfetched results, and those of the latter whose nodes are not selected;
# then `unfinished` or nothing. The controller also sets two variables: `force_option` is how the user asks for `force`,
# and `refusal_status` is the exit status of a refusal.
dry=$1 force=$2 queue=$3 epoch=${4:-0} active=" $5 " unfetched=" $6 " unselected=" $7 " unfinished=$8
shared=$HOME/.local/state/gridtui
own=${XDG_STATE_HOME:-$HOME/.local/state}/gridtui
jobs=$own/jobs

refuse() {
    echo "nothing was removed: $1" >&2
    exit "$refusal_status"
}

refuse_shared() { # reason, host. Its processes cannot be seen from here
    refuse "$1 $2, which shares this home; fix: wait, and clean $2 too; if it is gone for good: rm -r $jobs/run/$2@*"
}

check_key() { # key: sets key and number, and refuses what the controller still needs
    key=$1 number=${1#*.} number=${number%%.*}
    local first_rank="${key%-[0-9]*}"
    case $active in *" $first_rank "*) refuse "job $number is active; fix: gridtui job wait $number" ;; esac
    case $unselected in *" $key "*) refuse "job $number has left files on a node that shares this home and is not selected; fix: gridtui job fetch $number" ;; esac
}

find_other_feeder() { # backlog: sets other_host, and fails unless its feeder may be running on another node
    local feeder_boot=''
    other_host=${1##*@}
    read -r _ _ feeder_boot 2>/dev/null <"$1/feeder"
    [ "$other_host" != "$host" ] && [ -d "$jobs/run/$other_host@$feeder_boot" ]
}

find_mount_below() { # directory without links. The kernel writes a space as \040
    TOP="$1/" awk '{ gsub(/\\040/, " ", $2) } index($2, ENVIRON["TOP"]) == 1 { print $2; exit }' /proc/mounts
}

# A feeder outlives its last job by a moment. Wait for it before all checks, because a job may start meanwhile.
for backlog in "$jobs"/backlog/*@*; do
    pauses=0
    while set -- "$backlog"/*,* && [ ! -e "$1" ] && [ $pauses -lt 40 ] && find_other_feeder "$backlog"; do
        pauses=$((pauses + 1))
        pause
    done
done

# From here on, no job starts (check_cleaning). On a full disk, it works without the marker.
marker=$jobs/cleaning.$host.$$
if [ -z "$dry" ]; then
    trap 'rm -f "$marker"' EXIT
    trap 'exit 1' HUP INT PIPE TERM
    touch "$marker" 2>/dev/null
fi

# Only this node can tell the others that its earlier boots are over.
[ "$dry" ] || for path in "$jobs/run/$host"@*; do [ "$path" = "$run" ] || rm -rf "$path"; done

if [ -z "$force" ] && read -r node_epoch adopter 2>/dev/null <"$jobs/controllers/${queue:--}" && [ "$node_epoch" -gt "$epoch" ]; then
    refuse "$adopter has adopted this queue; fix: clean from there, or $force_option to delete its files"
fi

for attempt in "$jobs"/spool/*.*.*.* "$jobs"/kept/*.*.*.* "$shared"/slurm/*.*.*.* "$shared"/slurm/*/*.*.*.* "$shared"/htcondor/*/*.*.*.* "$shared"/htcondor/*/kept/*.*.*.*; do
    if [ ! -d "$attempt" ] || [ -e "$attempt/forgotten" ]; then continue; fi
    check_key "${attempt##*/}"
    job="job $number of the queue ${key%%.*}"
    ! find_other_host "$key" || refuse_shared "$job may be running on" "$other_host"
    case $attempt in
        "$spool"/*) # the file of a keeper that is starting is empty
            if [ ! -e "$attempt/ended" ] && { find_process "$attempt/keeper" || [ "$(find "$attempt/keeper" -size 0 -mmin -2 2>/dev/null)" ]; }; then
                refuse "$job is running"
            fi
            ;;
        */kept/"$key" | */"$queue.${key#*.}") ;;
        *) [ -s "$attempt/report" ] || [ -s "$attempt/result" ] || refuse "$job has not ended; if its scheduler no longer has it: rm -r $attempt" ;;
    esac
    [ -z "$force" ] || continue
    [ "${key%%.*}" = "$queue" ] || refuse "another controller has not collected its job $number; $force_option deletes its results, also those of nodes that share this home"
    case $attempt$unfetched in */kept/* | *" $key "*) refuse "job $number has left files; fix: gridtui job fetch $number, or $force_option to delete them" ;; esac
    [ "$epoch" = 0 ] || refuse "job $number may be missing in the adopted queue; $force_option deletes its results in $attempt"
done

for backlog in "$jobs"/backlog/*@*; do
    ! find_other_feeder "$backlog" || refuse_shared 'jobs were handed over to' "$other_host"
    for entry in "$backlog"/*,*; do
        [ -e "$entry" ] || continue
        ! find_process "$backlog/feeder" || refuse 'jobs were handed over to it; fix: gridtui job wait'
        check_key "${entry##*,}"
        [ "$force" ] || refuse "job $number waits in the stopped backlog of $other_host; $force_option deletes it"
    done
done
for file in "$jobs"/replicas/*/*/queue.db; do
    [ "$force" ] || [ ! -e "$file" ] || case $file in
        "$jobs/replicas/$queue/$epoch"/*) [ -z "$unfinished" ] || refuse "it has a copy of the queue, which has unfinished jobs; $force_option deletes it" ;;
        "$jobs/replicas/$queue"/*) refuse "it has a superseded copy of the queue in ${file%/*}; $force_option deletes it" ;;
        *) refuse "it has a copy of another controller's queue; $force_option deletes it" ;;
    esac
done

# rm would empty a file system that someone has mounted in a workspace, or among a job's files.
for path in "$jobs"/*/ "$own/workspaces/" "$shared/slurm/" "$shared/htcondor/"; do
    real_path=$(cd -P "$path" 2>/dev/null && pwd) || continue
    [ ! -L "${path%/}" ] || continue
    mount=$(find_mount_below "$real_path")
    [ -z "$mount" ] || refuse "a file system is mounted at $mount; fix: unmount it"
done

if [ -z "$dry" ]; then
    for run in "$jobs"/run/*@"$boot"; do
        for file in "$run"/ears/*/main "$run/pulse" "$jobs"/backlog/*@"$host"/feeder; do ! find_process "$file" || kill "$process_id"; done
        for file in "$run"/holder-*/holder; do
            # shellcheck disable=SC3013 # supported by dash, bash and busybox
            read -r pid <"$file" && [ "/proc/$pid/cwd" -ef "${file%/*}" ] && kill "$pid"
        done
    done 2>/dev/null
fi

# The controller uses the same directories if it shares this home, so name each entry.
status=0
for path in "$jobs"/runner-* "$jobs"/.runner-* "$jobs"/probe.* "$jobs/spool" "$jobs/kept" "$jobs/cache" "$jobs/run" "$jobs/yielding" \
    "$own/workspaces" "$jobs/backlog" "$jobs/replicas" "$jobs/controllers" /etc/systemd/system/gridtui-backlog-* "$HOME"/.config/systemd/user/gridtui-backlog-* \
    "$shared/witness" "$shared/slurm" "$shared"/htcondor/*/ /var/tmp/gridtui-python-* "${GRIDTUI_CLAIMS:-/dev/shm/gridtui}/$(id -u)",* "/tmp/gridtui/$(id -u)",* \
    "/tmp/gridtui-oom-$(id -u)"; do
    # shellcheck disable=SC3067 # supported by dash, bash and busybox
    if [ -L "${path%/}" ] || [ ! -O "$path" ]; then continue; fi
    case $path in */gridtui-backlog-*.service)
        grep -qF " $jobs/runner-" "$path" || continue # of another XDG_STATE_HOME
        [ "$dry" ] || rm -f "${path%/*}"/*.wants/"${path##*/}"
    esac
    [ "$dry" ] || touch -c "$marker"
    space=''
    [ "$path" != "$own/workspaces" ] || space=" ($(du -sh "$path" 2>/dev/null | cut -f 1))"
    if [ "$dry" ]; then
        echo "would remove $path$space"
    elif remove_trees "$path" || rm -rf "$path"; then # only rm prints the reason
        echo "removed $path$space"
    else
        status=1
    fi
done
[ -z "$dry" ] || exit 0
rm -f "$marker"
find "$jobs" -maxdepth 1 -name 'cleaning.*' -mmin +10 -exec rm -f {} + 2>/dev/null
for path in "$jobs" "$shared/htcondor" "$own" "$shared"; do
    rmdir "$path" && case $path in "$shared") rmdir "${shared%/*}" "${shared%/*/*}" ;; esac
done 2>/dev/null
rmdir /dev/shm/gridtui /tmp/gridtui /sys/fs/cgroup/gridtui /sys/fs/cgroup/*/gridtui 2>/dev/null
if [ "$(id -u)" = 0 ] && [ ! -e /etc/systemd/system/grid.slice ] && [ "$(systemctl show -p RequiredBy -p ActiveState grid.slice 2>/dev/null | sort | tr -d '\n')" = ActiveState=activeRequiredBy= ]; then
    systemctl stop --job-mode=ignore-dependencies grid.slice
fi
exit $status
