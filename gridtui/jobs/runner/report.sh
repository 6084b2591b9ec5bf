# The last steps of a keeper: put the job's files in order, and report how it has ended.
#
# A keeper is the process that supervises one attempt, which is one run of a job. It works in the attempt's directory,
# $job, and the job has run in work/ there. The file `report` gets a line of NAME=VALUE pairs (see wire.py), the first
# names of the job's files, and a line with a dot. The file `ended` is created after it, and shows that it is complete.
#
# A backlog has jobs that the node starts and repeats by itself (backlog.sh). A channel is a controller's connection.
#
# From other parts of the runner:
#   keeper.sh   what it has found out: cause (one word), reason, exit_status, has_begun (the job's own command was
#               started), survivors (processes that refuse our signals), is_forgotten (the controller wants the attempt
#               removed), and the measured values. record_lost_results changes some of them
#   start.sh    key (QUEUE.JOB.INDEX.ATTEMPT), queue, level (of the sandbox; `plain` is none)
#   common.sh   now (centiseconds since boot), run, nl (a newline)
#   disk.sh     is_disk_nearly_full
#   claims.sh   own_claim (the file that reserves the job's CPUs, memory and GPUs), release_claim
#   backlog.sh  `continue_job KEY OUTCOME`, which puts the job's next attempt in the backlog, or fails if it has no
#               tries left. `failed` uses up a retry, `lost` counts towards a limit, and `displaced` costs nothing
#
# The causes are exit (the job has ended by itself), cancelled, wall (its time limit), memory, disk, evicted (the node
# is needed otherwise), refused (it did not start), and broken (not the job's fault).

# Release the attempt's resources, collect its files, and write and send its report.
# The report needs no new data blocks, so this works on a full disk.
finish_attempt() {
    local was_full=''
    # Set `now`, from which write_report computes how long the attempt took.
    read_clock
    # Free the resources before we report, because the controller answers a report with the next job at once.
    release_claim
    if [ -e disk.request ]; then
        printf '' >disk.request
    fi
    if [ "$cause" = refused ]; then
        # The pulse, a background process, normally removes the file of a released claim. But it may not be running yet.
        rm -f "$own_claim"
    fi
    if [ -d enter.ssh ]; then
        # These are the keys of `gridtui job ssh-config` (sshd.sh).
        rm -rf enter.ssh
    fi
    if [ "$survivors" ]; then
        # Some may have ended meanwhile, so set `survivors` again to the processes that we cannot kill. Kills nothing.
        find_survivors kill
    fi

    # The controller wants neither files nor a report, but must know of processes that could not be killed.
    if [ "$is_forgotten" ]; then
        if [ "$survivors" ]; then
            send_report "ended exit=- cause=cancelled survivors=$survivors"
        fi
        cd / && remove_trees "$job"
        return
    fi

    # A project's results replace the user's files. The steps below change the free space, so look at it now.
    if [ -L workspace ] || [ -e sent ]; then
        is_disk_nearly_full && was_full=1
    fi

    if [ "$has_begun" ] && [ "$cause:$exit_status" != exit:0 ]; then
        # The job has not succeeded. Save its checkpoint, if it has one, so that a later attempt can resume from there.
        save_at_end
    fi

    # The next four steps make work/ a real directory that has only what remains to be fetched.
    if [ -L workspace ]; then
        # The job has run in a workspace, a lasting copy of its project. Take its results out of there.
        leave_workspace "$has_begun" || record_lost_results
    fi
    # Undo the move of work/ into a copy of the project's path (files.sh).
    unnest_work
    collect_strays
    # Remove the inputs that the job has not changed (changes.sh).
    remove_unchanged
    write_report "$was_full"
}

# write_report WAS_FULL
# Write the files `report` and `ended`, and send the report's first line to the controller.
# WAS_FULL is a flag that says that the disk was nearly full when the job ended.
# If the job is from the backlog and is to be repeated, this also puts its next attempt there, and says `continued=1`.
write_report() {
    local was_full="$1" files='files=0 bytes=0 disk=0' totals names='' line
    # count_files prints a line of totals, and then names. It starts processes, so it is skipped where possible.
    if [ "$has_begun" ] && has_work_files; then
        files=$(count_files)
    fi
    totals=${files%%"$nl"*}
    # If there is more than the first line, the rest are the names.
    if [ "$totals" != "$files" ]; then
        names=${files#*"$nl"}$nl
    fi

    line="exit=${exit_status:--} cause=$cause level=$level took=$((now - started_at))"
    line="$line cpu=${cpu_time:--} memory=${peak_memory:--}"
    if [ -e workspace.changes ]; then
        line="$line changes=1"
    fi
    if [ "$was_full" ]; then
        line="$line full=1"
    fi
    if [ "$survivors" ]; then
        line="$line survivors=$survivors"
    fi
    if [ "$throttled_time" ]; then
        line="$line throttled=$throttled_time"
    fi
    # The reason comes last, because it has spaces. Only its first line is used.
    line="$line wrote=${output_bytes:--} $totals why=${reason%%"$nl"*}"
    # find_entry (backlog.sh) succeeds if the backlog lists this attempt as started: the attempt came from there.
    if find_entry "$key" started/ && continue_unfinished; then
        line="continued=1 $line"
    fi

    # The keeper has filled `report` with 4000 spaces at the start. `1<>` overwrites them, and so works on a full disk.
    # The line is cut to 480 bytes, which leaves room for the names.
    printf '%.480s\n%s.\n' "$line" "$names" 1<>"$job/report"
    # If the job has taken the last inode, we cannot create `ended`. Then rename `cmd`, which is no longer needed.
    printf '' >"$job/ended" || mv -f "$job/cmd" "$job/ended"
    send_report "ended $line"
}

# Succeed if work/ is not empty. Starts no process.
has_work_files() {
    local path
    # The last two patterns match hidden names, except for `.` and `..`.
    for path in work/* work/.[!.]* work/..?*; do
        if [ -e "$path" ] || [ -L "$path" ]; then
            return 0
        fi
    done
    return 1
}

# Put the next attempt of a job from the backlog into that backlog, if this attempt has not finished the job.
# Fails if the job is done, or if the controller has to decide.
continue_unfinished() {
    local attempt_number="${key##*.}"
    case $cause:$exit_status in
        exit:0) return 1 ;;
        exit:* | wall:* | memory:* | disk:*)
            # Do not repeat a job that still has processes.
            [ -z "$survivors" ] || return 1
            continue_job "$key" failed
            ;;
        broken:*)
            # The fault is not the job's. From the third attempt on, leave the decision to the controller.
            [ "$attempt_number" -lt 3 ] || return 1
            continue_job "$key" lost
            ;;
        # The status 75 (EX_TEMPFAIL) means that the job may start later. For example, another user has just reserved
        # the resources that it needs.
        refused:75) continue_job "$key" displaced ;;
        evicted:*)
            # The dispatcher is the controller's process that starts jobs. If it is connected during a shutdown, it can
            # move the job to another node, so that the job need not wait for the next boot.
            if is_shutting_down && has_dispatcher "$queue"; then
                return 1
            fi
            continue_job "$key" displaced
            ;;
        *) return 1 ;;
    esac
}

# Move what the job has written to `..` into work/.gridtui-parent, so that it can be fetched.
# This is for jobs without a project. Their `..` is the attempt's directory, which is our current directory.
# Other jobs get a separate `..` from nest_work (files.sh). That costs processes, and this function usually starts none.
collect_strays() {
    local name
    for name in *; do
        case $name in
            # These are the files of the runner and the launcher.
            beat | began | box | box.* | buried | checkpoint | checkpoint.* | cmd | ctl | disk.request | door | end) ;;
            end.[01] | enter.* | folder | forgotten | go | in | keeper | launcher | out | over | pid | refused) ;;
            report | script | secrets.pipe | sent | state | times | tmp | work | workspace.* | [0-9]) ;;
            *)
                # Only a job without a sandbox can have written here.
                if [ "$level" = plain ]; then
                    mkdir -p work/.gridtui-parent && mv "./$name" work/.gridtui-parent
                fi
                ;;
        esac
    done
} 2>/dev/null

# send_report TEXT
# Send the event `! KEY TEXT` to the channels of this job's queue, and to those without a queue, whose name is `-`.
# Each channel has a directory $run/ears/QUEUE.PID.START, with a FIFO from which its lines go to the controller.
# TEXT is cut to 480 bytes.
#
# A channel is skipped if its controller has made no request lately. It may be disconnected, so that a write could block
# forever. The next controller polls anyway.
send_report() {
    local text="$1" key_queue="${key%%.*}" directory
    for directory in "$run/ears/$key_queue".* "$run"/ears/-.*; do
        if [ ! -p "$directory/fifo" ] || ! is_channel_active "$directory"; then
            continue
        fi
        {
            # Open the FIFO for writing, as descriptor 6. That would block if the FIFO had no reader, so descriptor 5
            # is a reader, but only during the `exec`. If it stayed open, printf could not notice that the channel's
            # own reader has exited.
            if { exec 6>"$directory/fifo"; } 5<>"$directory/fifo"; then
                printf '! %s %.480s\n' "$key" "$text" >&6
            fi
        } 2>/dev/null
        exec 6>&-
    done
}
