# Attempts as seen from outside their keepers: their state, and the removal of their files.
#
# An attempt is one run of a job, and its keeper is the process that supervises it. An attempt is lost if its keeper has
# died without a report. It has a directory in $spool, named by its key, with these files:
#   keeper      `PID START SINCE BOOT LEVEL`: the keeper's PID and start time, when the attempt started, the boot id and
#               the sandbox level. The file is empty while the keeper is starting.
#   ctl         The FIFO from which the keeper reads events.
#   state       The phase, such as `frozen`. An empty line means running.
#   pid         The PID and start time of the job's first process.
#   launcher    The shell functions of the job's sandbox. `sweep` kills all its processes.
#   work/       The job's files.
#   report      How it has ended. It is complete once the file `ended` exists.
#   buried      The attempt is lost, and its job has been killed.
#   continued   The job's next attempt waits in the backlog, from which the node starts jobs by itself (backlog.sh).
#   forgotten   The directory is being removed.
# If the job's files are to stay on the node, the directory moves to $kept, with only work/ and report.
#
# Background processes here close descriptor 3 and their output, because those are the controller's connection.
#
# From other parts of the runner:
#   common.sh    home, spool, kept, boot (the current boot id), nl (a newline), write_fifo, remove_trees
#                read_clock, which sets `now` to the centiseconds since boot
#                `read_process PID`, which sets process_start, and `is_alive PID START`
#                `create_exclusively FILE`, which fails if the file exists
#   backlog.sh   `find_entry KEY` succeeds if the attempt waits in the backlog
#                `drop_entries '' KEY...` removes these attempts from the backlog, if they wait there
#                `continue_job KEY lost` puts the job's next attempt there, if this one came from there

# The result of inspect_attempt and describe_attempt, as in a reply: `unknown`, or a phase with its details.
attempt_status=''

# --- states

# inspect_attempt KEY
# Find out the attempt's state from its files. If its keeper has died, this also kills the job.
# Sets attempt_status to one of these, where `age` and `took` are the centiseconds since the attempt started:
#   unknown                           there is no such attempt
#   running took=150 level=bwrap      or another phase, such as `frozen`
#   ended age=900 exit=0 ...          with the first line of its report. `age` is missing after a reboot
#   lost REASON
inspect_attempt() {
    local key="$1" attempt="$spool/$1" id='' start since keeper_boot='' sandbox_level line='' age=''
    local keeper_died='lost its supervisor process died'
    if [ -e "$attempt/forgotten" ] || [ ! -e "$attempt/keeper" ]; then
        attempt_status=unknown
        return 0
    fi
    IFS=' ' read -r id start since keeper_boot sandbox_level <"$attempt/keeper"
    read_clock

    if [ -e "$attempt/ended" ]; then
        if [ "$keeper_boot" = "$boot" ]; then
            age="age=$((now - since)) "
        fi
        if IFS= read -r line <"$attempt/report"; then
            attempt_status="ended $age$line"
        else
            attempt_status='lost cannot read the exit report'
        fi
    elif [ -e "$attempt/buried" ]; then
        # Its job has been killed already.
        attempt_status=$keeper_died
    elif [ -z "$id" ]; then
        # The keeper has not written its file yet. After a minute, it counts as dead. That is safe even if it is only
        # slow, because kill_orphaned_job prevents the start of the job.
        if [ "$(find "$attempt/keeper" -mmin +1)" ]; then
            attempt_status=$keeper_died
            kill_orphaned_job "$key"
        else
            attempt_status='running took=0 level=plain'
        fi
    elif [ "$keeper_boot" != "$boot" ]; then
        attempt_status='lost the node rebooted'
    elif is_alive "$id" "$start"; then
        IFS= read -r line <"$attempt/state"
        attempt_status="${line:-running} took=$((now - since)) level=$sandbox_level"
    elif [ -e "$attempt/ended" ]; then
        # The keeper has ended normally since our first test.
        inspect_attempt "$key"
    else
        attempt_status=$keeper_died
        kill_orphaned_job "$key"
    fi
} 2>/dev/null

# describe_attempt KEY
# Set attempt_status as inspect_attempt does, but take the backlog into account. An attempt that waits there is
# `waiting`. If a lost attempt came from there, the job's next attempt is put there, as long as it has tries left. The
# status then is `lost continued=1 REASON`.
describe_attempt() {
    local key="$1"
    # An entry leaves the backlog only after the file `keeper` exists.
    if [ ! -e "$spool/$key/keeper" ] && find_entry "$key"; then
        attempt_status=waiting
        return 0
    fi

    inspect_attempt "$key"
    case $attempt_status in
        lost*)
            # If `ended` exists, the attempt has reached its end, and only its report is unreadable.
            if [ ! -e "$spool/$key/ended" ]; then
                continue_job "$key" lost
            fi
            # continue_job creates this file if the job gets another attempt.
            if [ -e "$spool/$key/continued" ]; then
                attempt_status="lost continued=1${attempt_status#lost}"
            fi
            ;;
    esac
}

# has_keeper KEY
# Succeed if the attempt's keeper is alive, or is still starting.
has_keeper() {
    local attempt="$spool/$1" id='' start keeper_boot
    if [ -e "$attempt/ended" ] || [ -e "$attempt/buried" ] || [ ! -e "$attempt/keeper" ]; then
        return 1
    fi
    IFS=' ' read -r id start _ keeper_boot _ 2>/dev/null <"$attempt/keeper"
    # The file is empty while the keeper is starting.
    if [ -z "$id" ]; then
        return 0
    fi
    [ "$keeper_boot" = "$boot" ] && is_alive "$id" "$start"
}

# kill_orphaned_job KEY
# Kill the job of an attempt whose keeper has died, or prevent its start. Then mark the attempt as buried.
kill_orphaned_job() (
    # The launcher's `sweep` reads two variables: `pid`, the job's first process, and `job`, the attempt's directory.
    local pid='' start
    # enter_attempt (keeper.sh) sets `job`, and changes to that directory.
    enter_attempt "$1"

    # The job may be about to start. It starts only if it can create the file `pid`, so try to create that first.
    # If the job was faster, give it a moment to write its PID there.
    if ! create_exclusively pid; then
        for _ in 1 2 3 4 5; do
            # Not every `sleep` takes fractions of a second.
            [ -s pid ] || sleep 0.1 || sleep 1
        done
    fi
    IFS=' ' read -r pid start <"$job/pid"
    # Forget the PID if another process has it now. That cannot happen while the job's session still has a process.
    if read_process "$pid" && [ "$process_start" != "$start" ]; then
        pid=''
    fi

    if [ -s launcher ]; then
        # shellcheck disable=SC1091
        . ./launcher && sweep
    fi
    printf '' >buried
) >/dev/null 2>&1 3<&-

# send_event TEXT KEY...
# Send an event to the keepers of those attempts that have not ended.
send_event() {
    local text="$1" key
    shift
    for key in "$@"; do
        if [ -p "$spool/$key/ctl" ] && [ ! -e "$spool/$key/ended" ]; then
            write_fifo "$spool/$key/ctl" "$text"
        fi
    done
}

# --- removal

# forget_attempts KEY...
# Remove attempts with all their files, also from the backlog. An attempt that still has a keeper only gets the event
# `forget`, on which the keeper kills the job. The others are marked as `forgotten` now, and removed in the background.
forget_attempts() {
    local key path has_kept=''
    drop_entries '' "$@"

    # Each round takes its key from the front of the arguments, and may add paths at their end. So the arguments become
    # the list of the directories to remove.
    for key in "$@"; do
        shift
        if [ -d "$kept/$key" ]; then
            has_kept=1
        fi
        if has_keeper "$key"; then
            write_fifo "$spool/$key/ctl" forget
            continue
        fi

        # The job of a lost attempt may still run, if the attempt got as far as its launcher.
        if [ ! -e "$spool/$key/ended" ] && [ -s "$spool/$key/launcher" ]; then
            kill_orphaned_job "$key"
        fi
        for path in "$kept/$key" "$spool/$key"; do
            if [ -d "$path" ]; then
                printf '' >"$path/forgotten"
            fi
        done
        set -- "$@" "$spool/$key" "$kept/$key"
    done

    [ $# != 0 ] || return 0
    # Remove them in the background. The round brackets keep that process from being a child of this shell.
    (
        {
            remove_trees "$@"
            # prune_kept counts again how much space the kept files take.
            if [ "$has_kept" ]; then
                prune_kept
            fi
        } &
    ) >/dev/null 2>&1 3<&-
}

# keep_files KEY...
# Remove ended and lost attempts, except for their work/ and report, which move to $kept. That rename is atomic.
keep_files() {
    local key attempt path
    drop_entries '' "$@"

    # sh has only one list, "$@". This loop takes each key from its front, and adds the directories to move at its end.
    for key in "$@"; do
        shift
        if [ -e "$spool/$key/ended" ] || salvage_lost_files "$key"; then
            set -- "$@" "$spool/$key"
        fi
    done
    [ $# != 0 ] || return 0
    mv "$@" "$kept" 2>/dev/null

    # In the same way, replace each moved directory in "$@" with the files to remove from it.
    for attempt in "$@"; do
        shift
        for path in "$kept/${attempt##*/}"/*; do
            case $path in
                */work | */report) ;;
                *) set -- "$@" "$path" ;;
            esac
        done
    done
    if [ $# != 0 ]; then
        (remove_trees "$@" &) >/dev/null 2>&1 3<&-
    fi
}

# salvage_lost_files KEY
# Collect the files of a lost attempt, and write the report about them that its keeper could not write.
# Fails if the attempt is not lost. If it has no files to keep, this removes the attempt, and fails too.
salvage_lost_files() (
    local key="$1" keeper_boot files
    cd "$spool/$key" || exit
    IFS=' ' read -r _ _ _ keeper_boot _ <keeper || exit
    # It is lost if it has been buried, or if the node has rebooted since its start.
    [ -e buried ] || [ "$keeper_boot" != "$boot" ] || exit

    # As at a normal end, leave in work/ only what the job has written:
    #   leave_workspace 1   fetches the results from the job's workspace. 1 means that the job may have begun
    #   unnest_work         moves into work/ what the job has written to directories above it
    #   remove_unchanged    removes the inputs that the job has not changed
    if [ -L workspace ]; then
        leave_workspace 1
    fi
    unnest_work
    remove_unchanged

    # count_files (files.sh) prints a line `files=N bytes=N disk=N`, and then some of the names.
    files=$(count_files)
    case $files in
        'files=0 '*)
            forget_attempts "$key"
            exit 1
            ;;
    esac
    # The exit status is unknown, and a line with a dot ends the report. `1<>` overwrites in place, and so needs no new
    # space on a full disk.
    printf 'exit=- %s\n.\n' "$files" 1<>report
) 2>/dev/null

# This awk program chooses the kept attempts to remove. `missing` is the number of bytes to free.
# It reads the output of list_kept, below: lines that begin with `takes`, `old` or `new`, and then one line with the key
# of each attempt, the oldest first. It prints the line `RECLAIMABLE_BYTES IS_SHORT`, and then the paths to remove.
# RECLAIMABLE_BYTES is how much more could be freed after that. IS_SHORT is 1 if `missing` bytes cannot be freed.
# In that case, attempts are removed only for their age, or for the limit on the total size.
CHOOSE_KEPT='
    BEGIN {
        MAX_BYTES = 10 * 1024 * 1024 * 1024
        # For the directories and the report.
        OVERHEAD_BYTES = 16384
    }
    $1 == "takes" {
        sub("/report$", "", $2)
        sizes[$2] = $3 + OVERHEAD_BYTES
        next
    }
    $1 == "old" || $1 == "new" {
        for (i = 2; i <= NF; i++) age_group[$i] = $1
        next
    }
    {
        key = $1
        paths[++count] = "./" key
        total += sizes["./" key]
    }
    END {
        # Spare the newest attempt on its first day.
        if (age_group[paths[count]] == "new") {
            spared = sizes[paths[count]]
            count--
        }
        if (missing > total - spared) {
            missing = 0
            is_short = 1
        }
        for (i = 1; i <= count; i++) {
            path = paths[i]
            if (age_group[path] == "old" || total > MAX_BYTES || missing > 0) {
                chosen = chosen path "\n"
                total -= sizes[path]
                missing -= sizes[path]
            }
        }
        printf "%.0f %d\n%s", total - spared, is_short, chosen
    }
'

# prune_kept [BYTES]
# Remove kept attempts, the oldest first: after seven days, beyond 10 GiB in all, and to free BYTES for a new job.
# The newest one always stays on its first day. Fails if BYTES cannot be freed. Call it in a subshell, because it
# changes the directory.
#
# It writes to the file $home/yielding how many more bytes it could free. The node reports those as free.
prune_kept() {
    local missing_bytes="${1:-0}" reclaimable_bytes is_short path
    cd "$kept" || return
    # If there is no attempt, $1 is the pattern itself.
    set -- *
    if [ ! -e "$1" ]; then
        echo 0 >"$home/yielding"
        return 1
    fi

    # Remove what an interrupted keep_files has left.
    find . -mindepth 2 -maxdepth 2 ! -name work ! -name report -exec rm -rf {} +
    # awk prints a line with two numbers, and then the paths to remove. See CHOOSE_KEPT.
    list_kept | awk -v missing="$missing_bytes" "$CHOOSE_KEPT" | {
        IFS=' ' read -r reclaimable_bytes is_short
        while IFS= read -r path; do
            remove_trees "$path"
        done
        echo "$reclaimable_bytes" >"$home/yielding"
        [ "$is_short" = 0 ]
    }
} 2>/dev/null

# Describe the attempts in the current directory, $kept, in four kinds of lines:
#   takes ./KEY/report BYTES   the space that its files take, from `disk=BYTES` in its report
#   old ./KEY...               these are at least seven days old
#   new ./KEY...               these are less than a day old
#   KEY                        all of them, the oldest first
list_kept() {
    find . -mindepth 2 -maxdepth 2 -name report -exec awk '
        FNR == 1 && match($0, / disk=[0-9]+/) {
            skipped = length(" disk=")
            print "takes", FILENAME, substr($0, RSTART + skipped, RLENGTH - skipped)
        }' {} +
    find . -mindepth 1 -maxdepth 1 -mtime +6 -exec echo old {} +
    find . -mindepth 1 -maxdepth 1 -mtime -1 -exec echo new {} +
    ls -tr
}
