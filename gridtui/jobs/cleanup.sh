# shellcheck disable=SC2154,SC3043 # runner/common.sh is prepended; dash, bash and busybox have `local`
#
# Remove what jobs and the audit log have left for this login, and print each path. If anything is still needed, remove
# nothing, and say why. `gridtui clean` and `gridtui uninstall` run this script on each node; cleaning.py builds it.
#
# runner/common.sh comes before it. From there are:
#   $host, $boot         This node's name, and the id of its current boot.
#   $run                 The directory for the state of running processes: $jobs/run/HOST@BOOT.
#   $spool               The directory that has one directory for each attempt, named by its key.
#   find_process FILE    Succeeds and sets $process_id if the process that a file names is alive.
#   find_other_host KEY  Succeeds and sets $other_host if an attempt may be running on a node that shares this home.
#   pause, remove_trees  Sleep for a moment; remove directories even if they are write-protected.
#
# cleaning.py sets the arguments below, and two variables:
#   $force_option        How the user asks for `force`, for messages.
#   $refusal_status      The exit status of a refusal.
#
# Terms:
#   controller  The machine that has a job queue. Here, it is the one that sends this script, unless it says "another".
#   epoch       A number that rises when another machine adopts a queue. It is 0 if that has never happened.
#   attempt     One run of a job. Its key is QUEUE.JOB.INDEX.ATTEMPT, with -RANK at the end on a job's further nodes.
#   keeper      The process that supervises an attempt.
#   backlog     A directory QUEUE@HOST with jobs that a node starts by itself. The name of an entry ends in `,KEY`.
#   feeder      The process that starts the jobs of a backlog.
#   refuse      To print why nothing can be removed, and to end the script.
#
# Files in an attempt's directory: `keeper` names that process, `ended` shows that the attempt is over, and `forgotten`
# that it is being removed anyway. The directory moves to kept/ if the job has ended and its files stay on the node.
#
# The node gets the script without comment lines, empty lines and indentation.

dry=$1        # `dry` to remove nothing, or empty
force=$2      # `force` to remove results that nobody has fetched, or empty
queue=$3      # the id of the controller's queue; this and the rest are empty if it has none
epoch=${4:-0} # the epoch of that queue
# Three lists of keys. Each key has a space on both sides, so that a pattern can match a whole one.
active=" $5 "     # the attempts that have not ended
unfetched=" $6 "  # the attempts that may have results which nobody has fetched
unselected=" $7 " # those of the unfetched ones whose nodes are not being cleaned
unfinished=$8     # `unfinished` if the queue has jobs that have not ended, or empty

# Schedulers and the audit log always use the default state directory. The rest follows XDG_STATE_HOME.
shared=$HOME/.local/state/gridtui
own=${XDG_STATE_HOME:-$HOME/.local/state}/gridtui
jobs=$own/jobs

# No job starts while this file exists; see check_cleaning in runner/common.sh.
marker=$jobs/cleaning.$host.$$

# The result of read_job_number.
number=''

# Print the reason $1 and end the script. This replaces the function of the same name in runner/common.sh.
refuse() {
    local reason="$1"
    echo "nothing was removed: $reason" >&2
    exit "$refusal_status"
}

# Refuse because of another node that shares this home, whose processes cannot be seen from here.
# Arguments: the beginning of a sentence, and that node's name, which ends it.
refuse_shared() {
    local reason="$1" node="$2"
    local fix="wait, and clean $node too; if it is gone for good: rm -r $jobs/run/$node@*"
    refuse "$reason $node, which shares this home; fix: $fix"
}

# Set `number` to the job's number in the key $1, which is its second part.
read_job_number() {
    local without_queue="${1#*.}"
    number=${without_queue%%.*}
}

# Succeed if the list $1 has the key $2. Each key in the list has a space on both sides.
has_key() {
    local list="$1" key="$2"
    case $list in
        *" $key "*) return 0 ;;
        *) return 1 ;;
    esac
}

# Refuse if the controller still needs the attempt with the key $1. Even `force` does not override this.
check_key() {
    local key="$1"
    local without_rank="${key%-[0-9]*}" # the controller lists only the key of a job's first node
    local reason

    read_job_number "$key"
    if has_key "$active" "$without_rank"; then
        refuse "job $number is active; fix: gridtui job wait $number"
    fi
    # The files are visible here, but belong to a node that the user has not asked to clean.
    if has_key "$unselected" "$key"; then
        reason="job $number has left files on a node that shares this home and is not selected"
        refuse "$reason; fix: gridtui job fetch $number"
    fi
}

# Set `other_host` to the node of the backlog $1. Succeed if that is another node, and its feeder may be running.
find_other_feeder() {
    local backlog="$1"
    local feeder_boot=''

    other_host=${backlog##*@}
    # The file says `PID START BOOT`. If that boot still has its directory, it may be the node's current one.
    read -r _ _ feeder_boot 2>/dev/null <"$backlog/feeder"
    [ "$other_host" != "$host" ] && [ -d "$jobs/run/$other_host@$feeder_boot" ]
}

# Succeed if the backlog $1 has no entries.
is_backlog_empty() {
    local backlog="$1"
    # A pattern that matches nothing stays as it is, and then names no file.
    set -- "$backlog"/*,*
    [ ! -e "$1" ]
}

# Wait for the feeders of other nodes whose backlogs are empty, because a feeder outlives its last job by a moment.
# Each gets 40 pauses, which are about 10 seconds.
wait_for_idle_feeders() {
    local backlog pauses

    for backlog in "$jobs"/backlog/*@*; do
        pauses=0
        while is_backlog_empty "$backlog" && [ "$pauses" -lt 40 ] && find_other_feeder "$backlog"; do
            pauses=$((pauses + 1))
            pause
        done
    done
}

# Create $marker, so that no job starts until this script ends. On a full disk, the script works without it.
block_new_jobs() {
    trap 'rm -f "$marker"' EXIT
    trap 'exit 1' HUP INT PIPE TERM
    touch "$marker" 2>/dev/null
}

# Remove the directories of this node's earlier boots. Only this node can tell the others that they are over.
remove_earlier_boots() {
    local directory

    for directory in "$jobs/run/$host"@*; do
        if [ "$directory" != "$run" ]; then
            rm -rf "$directory"
        fi
    done
}

# Refuse if another machine has adopted the controller's queue: this node then has a higher epoch for it.
check_adoption() {
    local node_epoch adopter

    # Without a queue, read the file `-`, which does not exist.
    read -r node_epoch adopter 2>/dev/null <"$jobs/controllers/${queue:--}" || return 0
    if [ "$node_epoch" -gt "$epoch" ]; then
        refuse "$adopter has adopted this queue; fix: clean from there, or $force_option to delete its files"
    fi
}

# Succeed if the attempt with the directory $1 in the spool is running on this node, or is just starting.
is_running_here() {
    local attempt="$1"

    [ ! -e "$attempt/ended" ] || return 1
    if find_process "$attempt/keeper"; then
        return 0
    fi
    # The file of a keeper that is starting is empty. After two minutes, it no longer counts.
    [ -n "$(find "$attempt/keeper" -size 0 -mmin -2 2>/dev/null)" ]
}

# Refuse if the attempt with the directory $1 may still be running: here, on another node, or under a scheduler.
check_attempt_ended() {
    local attempt="$1"
    local key="${attempt##*/}"
    local attempt_queue="${key%%.*}" # the first part of the key
    local job

    read_job_number "$key"
    job="job $number of the queue $attempt_queue"
    if find_other_host "$key"; then
        refuse_shared "$job may be running on" "$other_host"
    fi

    case $attempt in
        "$spool"/*)
            if is_running_here "$attempt"; then
                refuse "$job is running"
            fi
            ;;
        */kept/"$key") ;; # only the files of an attempt that has ended
        *)
            # A scheduler has this attempt. If it is from the controller's own queue, check_key has judged it.
            # For another queue, it has ended if it has a `report` (Slurm) or a `result` (HTCondor).
            if [ "$attempt_queue" != "$queue" ] && [ ! -s "$attempt/report" ] && [ ! -s "$attempt/result" ]; then
                refuse "$job has not ended; if its scheduler no longer has it: rm -r $attempt"
            fi
            ;;
    esac
}

# Refuse if the attempt with the directory $1 may have results that somebody still wants.
# They are wanted if they belong to another controller, have not been fetched, or may be unknown after an adoption.
check_attempt_collected() {
    local attempt="$1"
    local key="${attempt##*/}"
    local attempt_queue="${key%%.*}" # the first part of the key
    local is_kept='' consequence

    read_job_number "$key"
    if [ "$attempt_queue" != "$queue" ]; then
        consequence="$force_option deletes its results, also those of nodes that share this home"
        refuse "another controller has not collected its job $number; $consequence"
    fi

    case $attempt in
        */kept/*) is_kept=1 ;;
    esac
    if [ -n "$is_kept" ] || has_key "$unfetched" "$key"; then
        refuse "job $number has left files; fix: gridtui job fetch $number, or $force_option to delete them"
    fi

    # This controller has adopted the queue from a copy, which may lack the latest jobs of the previous controller.
    if [ "$epoch" != 0 ]; then
        refuse "job $number may be missing in the adopted queue; $force_option deletes its results in $attempt"
    fi
}

# Refuse if an attempt of gridtui's own runner, of Slurm or of HTCondor is still needed. `*.*.*.*` matches a key.
check_attempts() {
    local attempt

    for attempt in \
        "$jobs"/spool/*.*.*.* \
        "$jobs"/kept/*.*.*.* \
        "$shared"/slurm/*.*.*.* \
        "$shared"/slurm/*/*.*.*.* \
        "$shared"/htcondor/*/*.*.*.* \
        "$shared"/htcondor/*/kept/*.*.*.*; do
        if [ ! -d "$attempt" ] || [ -e "$attempt/forgotten" ]; then
            continue
        fi
        check_key "${attempt##*/}" # the directory's name is the key
        check_attempt_ended "$attempt"
        if [ -z "$force" ]; then
            check_attempt_collected "$attempt"
        fi
    done
}

# Refuse if jobs wait in the backlog $1, or if its feeder may be running on another node.
# `force` overrides this only for a stopped backlog, which is one whose feeder is not running.
check_backlog() {
    local backlog="$1"
    local backlog_host="${backlog##*@}"
    local entry key

    if find_other_feeder "$backlog"; then
        refuse_shared 'jobs were handed over to' "$backlog_host"
    fi

    # Each of these files is a waiting job.
    for entry in "$backlog"/*,*; do
        [ -e "$entry" ] || continue
        if find_process "$backlog/feeder"; then
            refuse 'jobs were handed over to it; fix: gridtui job wait'
        fi

        key=${entry##*,}
        check_key "$key"
        if [ -z "$force" ]; then
            read_job_number "$key"
            refuse "job $number waits in the stopped backlog of $backlog_host; $force_option deletes it"
        fi
    done
}

# Refuse if this node has a copy of a queue, except the current copy of the controller's queue after all jobs have
# ended. The copies are in replicas/QUEUE/EPOCH/.
check_queue_copies() {
    local file directory

    for file in "$jobs"/replicas/*/*/queue.db; do
        [ -e "$file" ] || continue
        directory=${file%/*}
        case $file in
            "$jobs/replicas/$queue/$epoch"/*)
                if [ -n "$unfinished" ]; then
                    refuse "it has a copy of the queue, which has unfinished jobs; $force_option deletes it"
                fi
                ;;
            "$jobs/replicas/$queue"/*)
                refuse "it has a superseded copy of the queue in $directory; $force_option deletes it"
                ;;
            *)
                refuse "it has a copy of another controller's queue; $force_option deletes it"
                ;;
        esac
    done
}

# Print the first mount point below the directory $1, if there is one. The path must not contain links.
find_mount_below() {
    local directory="$1"

    # The second field of /proc/mounts is the mount point. The kernel writes a space in it as \040.
    # The path goes through the environment, because `awk -v` would interpret backslashes in it.
    TOP="$directory/" awk '
        { gsub(/\\040/, " ", $2) }
        index($2, ENVIRON["TOP"]) == 1 {
            print $2
            exit
        }
    ' /proc/mounts
}

# Refuse if someone has mounted a file system in a workspace or among a job's files, because rm would empty it.
check_mounts() {
    local directory real_path mount_point

    for directory in "$jobs"/*/ "$own/workspaces/" "$shared/slurm/" "$shared/htcondor/"; do
        real_path=$(cd -P "$directory" 2>/dev/null && pwd) || continue
        # Skip a link, because remove_path leaves links alone. -L recognises one only without the slash at the end.
        [ ! -L "${directory%/}" ] || continue

        mount_point=$(find_mount_below "$real_path")
        if [ -n "$mount_point" ]; then
            refuse "a file system is mounted at $mount_point; fix: unmount it"
        fi
    done
}

# End the runner's background processes that have their files in $1, a directory run/HOST@BOOT.
stop_processes_of() {
    local run_directory="$1"
    local file pid

    # The channels to controllers (`ears`), the timer that wakes the keepers (`pulse`), and this node's feeders.
    for file in "$run_directory"/ears/*/main "$run_directory/pulse" "$jobs"/backlog/*@"$host"/feeder; do
        if find_process "$file"; then
            kill "$process_id"
        fi
    done

    # A holder is a process that keeps a sandbox open between jobs. Its file has only its PID, which may have been
    # reused. The real holder has the file's directory as its working directory.
    for file in "$run_directory"/holder-*/holder; do
        read -r pid <"$file" || continue
        # shellcheck disable=SC3013 # supported by dash, bash and busybox
        if [ "/proc/$pid/cwd" -ef "${file%/*}" ]; then
            kill "$pid"
        fi
    done
}

# End the runner's background processes of the current boot, also if they were started under another host name.
stop_processes() {
    local run_directory

    for run_directory in "$jobs"/run/*@"$boot"; do
        stop_processes_of "$run_directory"
    done 2>/dev/null
}

# Remove the path $1 and say so, or only say so if `dry` is set. Fails if it cannot be removed.
# Skips links, what belongs to another user or does not exist, and the services of another state directory.
# For the workspaces, which are the lasting copies of projects, the message includes their size.
remove_path() {
    local path="$1"
    local size=''

    # shellcheck disable=SC3067 # -O, "is owned by this user", is supported by dash, bash and busybox
    if [ -L "${path%/}" ] || [ ! -O "$path" ]; then
        return 0
    fi

    case $path in
        */gridtui-backlog-*.service)
            # This systemd service resumes a backlog after a reboot. Skip it unless it starts a runner (the script that
            # runs jobs) from our directory. Otherwise it belongs to another XDG_STATE_HOME.
            grep -qF " $jobs/runner-" "$path" || return 0
            if [ -z "$dry" ]; then
                # Disable it: remove the links DIRECTORY/*.wants/NAME.
                rm -f "${path%/*}"/*.wants/"${path##*/}"
            fi
            ;;
    esac

    if [ -z "$dry" ]; then
        # Renew the marker that keeps jobs from starting. It expires after ten minutes, and removing may take longer.
        touch -c "$marker"
    fi
    if [ "$path" = "$own/workspaces" ]; then
        size=" ($(du -sh "$path" 2>/dev/null | cut -f 1))"
    fi

    if [ -n "$dry" ]; then
        echo "would remove $path$size"
    elif remove_trees "$path" || rm -rf "$path"; then # only rm prints the reason
        echo "removed $path$size"
    else
        return 1
    fi
    return 0
}

# Remove everything that jobs and the audit log create on a node. Fails if something could not be removed.
# The controller uses the same directories if it shares this home, so each entry is named.
# `witness` has the heads of audit logs. runner/__init__.py describes the entries of $jobs. The last three are this
# login's reservations of resources, in their two possible places, and its notes about jobs that have run out of memory.
remove_files() {
    local path
    local status=0

    for path in \
        "$jobs"/runner-* \
        "$jobs"/.runner-* \
        "$jobs"/probe.* \
        "$jobs/spool" \
        "$jobs/kept" \
        "$jobs/cache" \
        "$jobs/run" \
        "$jobs/yielding" \
        "$own/workspaces" \
        "$jobs/backlog" \
        "$jobs/replicas" \
        "$jobs/controllers" \
        /etc/systemd/system/gridtui-backlog-* \
        "$HOME"/.config/systemd/user/gridtui-backlog-* \
        "$shared/witness" \
        "$shared/slurm" \
        "$shared"/htcondor/*/ \
        /var/tmp/gridtui-python-* \
        "${GRIDTUI_CLAIMS:-/dev/shm/gridtui}/$(id -u)",* \
        "/tmp/gridtui/$(id -u)",* \
        "/tmp/gridtui-oom-$(id -u)"; do
        remove_path "$path" || status=1
    done
    return "$status"
}

# Remove this script's marker, and the expired markers of scripts that were killed.
remove_markers() {
    rm -f "$marker"
    find "$jobs" -maxdepth 1 -name 'cleaning.*' -mmin +10 -exec rm -f {} + 2>/dev/null
}

# Remove gridtui's directories and control groups, as far as they are empty now.
remove_empty_directories() {
    local directory

    for directory in "$jobs" "$shared/htcondor" "$own" "$shared"; do
        rmdir "$directory" || continue
        if [ "$directory" = "$shared" ]; then
            # gridtui may have created these parents too. rmdir leaves them if anything else is there.
            rmdir "$HOME/.local/state" "$HOME/.local"
        fi
    done 2>/dev/null
    rmdir /dev/shm/gridtui /tmp/gridtui /sys/fs/cgroup/gridtui /sys/fs/cgroup/*/gridtui 2>/dev/null
}

# As root, stop the systemd slice in which jobs have run, unless it has a unit file or some unit still requires it.
stop_unused_slice() {
    local properties

    [ "$(id -u)" = 0 ] || return 0
    [ ! -e /etc/systemd/system/grid.slice ] || return 0

    # systemctl prints the two lines in any order. Sort them, and join them into one.
    properties=$(systemctl show -p RequiredBy -p ActiveState grid.slice 2>/dev/null | sort | tr -d '\n')
    # These are `ActiveState=active` and an empty `RequiredBy=`.
    if [ "$properties" = 'ActiveState=activeRequiredBy=' ]; then
        # With this mode, systemd does not stop a job that has started in the slice since the test.
        systemctl stop --job-mode=ignore-dependencies grid.slice
    fi
}

# End the script with a refusal if anything that it would remove is still needed.
check_all() {
    local backlog

    if [ -z "$force" ]; then
        check_adoption
    fi
    check_attempts
    for backlog in "$jobs"/backlog/*@*; do
        check_backlog "$backlog"
    done
    if [ -z "$force" ]; then
        check_queue_copies
    fi
    check_mounts
}

# This comes before all checks, because a job may start during the wait.
wait_for_idle_feeders

if [ -n "$dry" ]; then
    check_all
    remove_files
    exit 0
fi

block_new_jobs
remove_earlier_boots
check_all

stop_processes
remove_files
exit_status=$?
remove_markers
remove_empty_directories
stop_unused_slice
exit "$exit_status"
