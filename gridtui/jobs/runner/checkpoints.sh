# Save a job's checkpoint: the files from which a further run of the job can resume. The user names them by patterns.
#
# All this runs in the keeper, the process that supervises one attempt (one run of a job), in the attempt's directory.
# The job runs in work/ there. Each saved version is a directory checkpoint.N, where N is its generation. Generation 0
# is what the job started with. The file `checkpoint` has the newest N, and the next is built in checkpoint.new.
#
# A file is saved only while nobody is writing it, and each file is judged by itself. The functions here pass around
# file lists: texts with a line `DEVICE:INODE SIZE DATE TIME ZONE ./NAME` per file, where the time is its ctime.
# So a file that has changed has another line.
#
# From other parts of the runner:
#   common.sh     now (centiseconds since boot), read_clock, nl (a newline), read_process, remove_trees, and
#                 explain_write_error, which prints nothing unless the disk refuses a write
#   files.sh      PRINT_STATUS, a script that prints the status of files
#   keeper.sh     job (the attempt's directory), pid (empty until the job runs), state, exit_status (empty until it has
#                 exited), cause (why it has ended), announce_state, has_crashed
#   start.sh      level (the sandbox level; `plain` is no sandbox)
#   the launcher  freeze, thaw and `signal`, which act on the job's processes (../sandbox/script.py)
#
# For a job of a project, work/ may be a link into a workspace, which is a lasting copy of the project on the node.
# The attempt then has a link `workspace` too.

# The patterns, one per line. The launcher sets them. Empty if the job has no checkpoint.
checkpoints=''

# File lists. These files matched the patterns at the last inspection:
listing=''
# Those of them that nobody was writing:
complete=''
# Those that were being written when the job got a signal. They stay doubtful after they are closed:
interrupted=''
# The originals of the files in the newest generation:
saved=''

generation=-1
# The earliest time for the next periodic save.
save_at=0
# Why the last save has failed, or empty.
save_error=''
# For warn_of_unsaved: the messages of the last inspection, and those that are in the job's log already.
last_problems=''
reported_problems=''

MIN_SAVE_INTERVAL=1000

# --- file lists

# Print the file list of what matches the patterns now, sorted by name.
# It includes the journal of each SQLite database, without which the database is damaged.
list_checkpoint() (
    local IFS="$nl" pattern path
    # This script prints the line of each file and link in the paths that it gets as arguments.
    # Before those, it gets PRINT_STATUS, and a pattern for the paths to leave out: any name with a line break.
    local print_list='
        print_status=$0
        unwanted=$1
        shift
        exec find "$@" \( -type f -o -type l \) ! -path "$unwanted" \
            -exec sh -c "$print_status" "%d:%i %s %z %n" "%D:%i %s %CF %CT %Cz %p" {} +'

    # In a workspace, `work` is a link to a real path. If resolving all links gives another path, the job has replaced
    # a directory of that path with a link, which could lead out of the sandbox.
    if [ -L workspace ] && [ "$(cd -P work && pwd)" != "$(readlink work)" ]; then
        exit 1
    fi
    cd work || exit

    # The shell expands the patterns here.
    for pattern in $checkpoints; do
        path=./$pattern
        if ! has_linked_parent "$path" && [ -e "$path" ]; then
            printf '%s\0' "$path" "$path-wal" "$path-journal"
        fi
    done | xargs -0 -r sh -c "$print_list" "$PRINT_STATUS" "*$nl*" | sort_files
) 2>/dev/null

# Sort the file list of the input by the name, which is the sixth field, and remove duplicates.
# An early Rust sort refuses all input if a name is not UTF-8. The order of find must then do.
sort_files() {
    local list
    list=$(cat)
    [ "$list" ] || return 0
    printf '%s\n' "$list" | sort -u -k 6 || printf '%s\n' "$list" | awk '!seen[substr($0, index($0, " ./"))]++'
}

# has_linked_parent ./PATH
# Succeed if one of the directories in a relative path is a symbolic link, which could lead out of the sandbox.
has_linked_parent() {
    local parent="${1%/*}"
    while [ "$parent" != . ]; do
        if [ -L "$parent" ]; then
            return 0
        fi
        parent=${parent%/*}
    done
    return 1
}

# select_files LIST with|without inode|name|line OTHER_LIST
# Print the lines of LIST that have (`with`) or lack (`without`) a counterpart in OTHER_LIST.
# The third argument says what a counterpart has in common: the inode, the name, or the whole line.
# For example, `select_files "$a" without line "$b"` prints the lines of a that are not in b.
# With `line`, the two lists can be any texts. With `inode`, OTHER_LIST needs only the field DEVICE:INODE.
select_files() {
    local list="$1" mode="$2" part="$3" other_list="$4"
    [ "$list" ] || return 0
    # awk reads OTHER_LIST, a line `-`, and then LIST. For every line, one of the first three rules sets `key` to the
    # part that is compared. The later rules then store the key (OTHER_LIST) or look it up (LIST).
    printf '%s\n-\n%s\n' "$other_list" "$list" | awk -v mode="$mode" -v part="$part" '
        part == "line" { key = $0 }
        part == "inode" { key = $1 }
        part == "name" {
            key = substr($0, index($0, " ./"))
            # The files of an SQLite database count as one.
            sub(/-(wal|journal|shm)$/, "", key)
        }
        # Up to the line `-`, only collect the keys.
        !is_past_others {
            others[key] = 1
            if ($0 == "-") is_past_others = 1
            next
        }
        NF == 0 { next }
        mode == "with" && key in others { print }
        mode == "without" && !(key in others) { print }'
}

# apply_to_files LIST DIRECTORY SCRIPT
# Run shell text in a directory. It gets the names of a file list as its arguments, and the attempt's directory as $0.
apply_to_files() {
    local list="$1" directory="$2" script="$3"
    [ "$list" ] || return 0
    # The name begins at the sixth field.
    printf '%s\n' "$list" | cut -d ' ' -f 6- | tr '\n' '\0' | (cd "$directory" && xargs -0 -r sh -c "$script" "$job")
}

# --- saving

# Save what the job starts with as generation 0.
begin_checkpoints() {
    [ "$checkpoints" ] || return 0
    listing=$(list_checkpoint)
    complete=$listing
    save_checkpoint
    # Count this as generation 0 even if there was nothing to save.
    generation=0
}

# Set `listing` to the files that match the patterns now, and `complete` to those of them that are safe to copy.
# A file is not safe if it is open for writing, or is in `interrupted`. Once the job has exited, none counts as open.
inspect_checkpoint() {
    local open_inodes=''
    listing=$(list_checkpoint)
    if [ "$listing" ] && [ -z "$exit_status" ]; then
        # Find the files that are open for writing. The mode of a link in /proc/PID/fd is its open mode (proc(5)).
        # `-perm -200` selects the links with write permission, and stat prints DEVICE:INODE of their targets.
        open_inodes=$(find /proc/[0-9]*/fd -maxdepth 1 -type l -perm -200 -exec stat -L -c %d:%i {} + 2>/dev/null)
    fi
    complete=$(select_files "$listing" without inode "$open_inodes$nl$interrupted")
}

# Print the file list of those files that were being written at the last inspection.
list_incomplete() {
    select_files "$listing" without line "$complete"
}

# Save a new generation if something has changed. It has copies of the complete files, and the previous copy of the
# others. Sets save_error, and on success `saved` and `generation`.
save_checkpoint() {
    local changed unstable reused
    # An SQLite database is complete only if all of its files are.
    complete=$(select_files "$complete" without name "$(list_incomplete)")

    # If the first save has failed, there is no previous copy of a file that is being written.
    # The new generation would lack that file, and the controller would then drop it from its own checkpoint too.
    # So wait until all files are complete.
    if [ -z "$saved" ] && [ "$save_error" ] && [ "$complete" != "$listing" ]; then
        return 0
    fi

    # Copy what differs from the saved version, and the other files of the same database.
    changed=$(select_files "$complete" without line "$saved")
    changed=$(select_files "$complete" with name "$changed")
    # It is no error if the job has meanwhile removed or replaced a file.
    save_error=$(copy_to_new_checkpoint "$changed" 2>&1 | grep -v -e 'No such file' -e 'was replaced')

    if [ "$changed" ]; then
        # Discard the copies of files that have changed again while they were copied.
        unstable=$(select_files "$changed" without line "$(list_checkpoint)")
        # Add the other files of the same database.
        unstable=$(select_files "$changed" with name "$unstable")
        apply_to_files "$unstable" checkpoint.new 'rm -f "$@"'
        changed=$(select_files "$changed" without line "$unstable")
        complete=$(select_files "$complete" without line "$unstable")
        apply_to_files "$changed" checkpoint.new 'sync "$@" || sync -f .'
    fi

    # The other files come from the previous generation.
    reused=$(select_files "$saved" without name "$changed")
    # Suppose that the job has deleted step1.pt, and is still writing step2.pt. The checkpoint must then keep step1.pt.
    # So drop the deleted files only if nothing is being written, or if a file with a new name has just been copied.
    if [ "$complete" = "$listing" ] || [ "$(select_files "$changed" without name "$saved")" ]; then
        reused=$(select_files "$reused" with name "$listing")
    fi

    # Publish the new generation unless it is empty, or is the same as the previous one.
    if [ -z "$save_error" ] && [ "$changed$reused" ] && [ "$changed$reused" != "$saved" ]; then
        advance_generation "$changed" "$reused"
    fi
    remove_trees checkpoint.new
} 2>/dev/null

# copy_to_new_checkpoint LIST
# Create checkpoint.new anew, with copies of these files of the job.
copy_to_new_checkpoint() {
    rm -rf checkpoint.new || return
    mkdir checkpoint.new || return
    apply_to_files "$1" work 'cp -pP --parents "$@" "$0/checkpoint.new"'
}

# advance_generation CHANGED REUSED
# Make checkpoint.new the next generation, and update `saved` and `generation`. If that fails, set save_error.
# Both arguments are file lists: what is in checkpoint.new already, and what is to be taken from the current generation.
advance_generation() {
    local changed="$1" reused="$2"
    save_error=$(publish_checkpoint "$reused" 2>&1) || return

    if [ "$changed" ] && [ "$reused" ]; then
        saved=$changed$nl$reused
    else
        saved=$changed$reused
    fi
    generation=$((generation + 1))
    # Keep the previous generation, which the controller may still be fetching.
    # Discard the one before it, by renaming it to checkpoint.new, which save_checkpoint removes at its end.
    mv checkpoint.$((generation - 2)) checkpoint.new
}

# publish_checkpoint REUSED
# Add the files of this list from the current generation to checkpoint.new, and make that the next generation.
publish_checkpoint() {
    local reused="$1" next=$((generation + 1))
    # Use hard links where possible. The Rust cp links only the names without a directory, and fails for the others.
    # It also applies the umask to a file that it links.
    apply_to_files "$reused" "checkpoint.$generation" '
        (umask 002 && cp -lP --parents "$@" ../checkpoint.new) 2>/dev/null ||
            cp -pP --remove-destination --parents "$@" ../checkpoint.new' || return
    # The file `checkpoint` changes last, and in one step, so that it always names a complete generation.
    echo $next >checkpoint.name || return
    mv checkpoint.new checkpoint.$next || return
    mv checkpoint.name checkpoint
}

# Inspect the files of a running job, and save them if that is due. The keeper calls this every five seconds.
# Saves are at least ten seconds apart, and take at most a tenth of the time.
save_periodically() {
    local started="$now" old_generation="$generation" seen_complete="$complete" needs_thaw=''
    if [ -z "$checkpoints" ] || [ -z "$pid" ]; then
        return 0
    fi

    # Freeze a sandboxed job meanwhile.
    # Otherwise it could replace a directory with a link, and so make us copy files from outside its sandbox.
    if [ "$level" != plain ] && [ "$state" != frozen ]; then
        needs_thaw=1
        freeze
    fi
    inspect_checkpoint
    if ! read_process "$pid"; then
        # The job has just ended, and a crash closes its files too. Leave them to save_at_end.
        complete=$seen_complete
    elif [ "$now" -ge "$save_at" ]; then
        save_checkpoint
    fi
    if [ "$needs_thaw" ]; then
        thaw
    fi
    warn_of_unsaved

    if [ "$started" -lt "$save_at" ]; then
        # No save was due.
        return 0
    fi
    if [ "$generation" = "$old_generation" ] && [ -z "$save_error" ]; then
        # There was nothing new to save. So the next call tries again.
        return 0
    fi
    # Wait for the minimum interval, plus ten times as long as this call has taken.
    read_clock
    save_at=$((now + MIN_SAVE_INTERVAL + 10 * (now - started)))
    # Send the job's state to the controller, which then fetches the checkpoint.
    announce_state
}

# Save the checkpoint before the job gets a signal, and remember which files it was writing. The job must be frozen.
save_before_signal() {
    inspect_checkpoint
    save_checkpoint
    interrupted=$(list_incomplete)
}

# Save the checkpoint of a job that has ended without success, and mark the files that may be incomplete.
save_at_end() {
    local seen_complete="$complete"
    [ "$checkpoints" ] || return 0
    inspect_checkpoint
    if has_run_out_of_space; then
        # The program has closed a file whose write had failed. So trust only those that we could copy before.
        complete=$(select_files "$complete" with line "$saved")
    elif has_crashed; then
        # Nobody saw which files were open at the crash. So trust only those that were seen complete before.
        complete=$(select_files "$complete" with line "$seen_complete")
    fi

    save_checkpoint
    if [ "$save_error" ]; then
        log_warning "cannot save the checkpoint: ${save_error##*: }"
    fi
    mark_incomplete "$(list_incomplete)"
}

# Succeed if the job has failed by itself, and a full disk may be the reason. It may have freed the space since then, so
# look at its last output too. torch.save reports a full disk without the system's words.
has_run_out_of_space() {
    local messages='No space left on device|Disk quota exceeded|PytorchStreamWriter failed writing'
    [ "$cause" = exit ] || return 1
    [ "$(explain_write_error)" ] || tail -c 8192 out | grep -aqE "$messages"
}

# mark_incomplete LIST
# Rename these files of the job to NAME.gridtui-incomplete, and put their saved copies in their place.
# So nobody takes a half-written file for a good one. ../staging/model.py has the same suffix.
# apply_to_files runs each script below in the given directory, with the files' names as its arguments.
mark_incomplete() {
    local incomplete="$1" copies
    copies=$(select_files "$saved" with name "$incomplete")

    apply_to_files "$incomplete" work '
        for name in "$@"; do
            marked=$name.gridtui-incomplete
            # Repeat the suffix until the name is free.
            while [ -e "$marked" ] || [ -L "$marked" ]; do
                marked=$marked.gridtui-incomplete
            done
            # The files of an SQLite database move together.
            for suffix in "" -wal -journal -shm; do
                if [ -f "$name$suffix" ] || [ -L "$name$suffix" ]; then
                    mv "$name$suffix" "$marked$suffix"
                fi
            done
        done'

    apply_to_files "$copies" "checkpoint.$generation" '
        attempt=$0
        for name in "$@"; do
            place=$attempt/work/$name
            # If the first script has not moved the file away, do not overwrite it.
            if [ -e "$place" ] || [ -L "$place" ]; then
                continue
            fi
            # Try a hard link first, except in a workspace, whose files outlive the attempt. Leave no partial copy.
            if [ -L "$attempt/workspace" ] || ! (umask 0 && cp -lP "$name" "$place"); then
                cp -pP "$name" "$place" || rm -f "$place"
            fi

            # The marked file is of no use if it equals the copy, unless it has a journal.
            marked=$place.gridtui-incomplete
            if [ -L "$place" ] || [ -L "$marked" ] || [ -e "$marked-wal" ] || [ -e "$marked-journal" ]; then
                continue
            fi
            if cmp -s "$place" "$marked"; then
                rm "$marked"
            fi
        done'
} 2>/dev/null

# --- warnings

# Print one message for a failed save, and one for each file that is being written.
list_save_problems() {
    if [ "$save_error" ]; then
        # The system's reason follows the last colon.
        printf 'cannot save the checkpoint: %s\n' "${save_error##*: }"
    fi
    # sed turns each line of the file list into a message. The name follows the first slash.
    list_incomplete | sed 's,[^/]*/\(.*\),the checkpoint file \1 is not saved while it is being written,'
}

# Warn in the job's log of a problem that two inspections in a row have found.
# Each problem is named only once, and each inspection names at most one.
warn_of_unsaved() {
    local problems lasting unreported first
    problems=$(list_save_problems)
    # select_files compares lines of messages here, and not of files.
    lasting=$(select_files "$problems" with line "$last_problems")
    unreported=$(select_files "$lasting" without line "$reported_problems")
    last_problems=$problems
    [ "$unreported" ] || return 0

    first=${unreported%%"$nl"*}
    reported_problems=$reported_problems$nl$first
    log_warning "$first"
}

# log_warning TEXT
# Add a line to the job's log, the file `out`. The controller's script that places the inputs calls this too.
log_warning() {
    local text="$1"
    # The attempt of a project's job has `sent` or `workspace`. Its log has markers for the streams
    # (../files/streams.py): `ESC _gridtui:2 ESC \` begins standard error, and `ESC _gridtui:1 ESC \` standard output.
    if [ -e sent ] || [ -L workspace ]; then
        printf '\033_gridtui:2\033\134gridtui: %s\n\033_gridtui:1\033\134' "$text"
    else
        printf 'gridtui: %s\n' "$text"
    fi 2>/dev/null >>out
}
