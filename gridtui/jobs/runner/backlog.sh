# The backlog: the attempts of one queue that this node starts and repeats by itself.
#
# An attempt is one run of a job. Its key is QUEUE.JOB.INDEX.ATTEMPT, and once it starts, it has the directory
# $spool/KEY. Two processes use a backlog. The listener (listen.sh) stores attempts there for the controller, over a
# channel (a connection). The feeder (feeder.sh) starts them while no controller is connected.
#
# Its directory, $home/backlog/QUEUE@HOST, has:
#   POSITION,KIND,RETRIES,KEY   The entry of a waiting attempt. Entries sort in the order of their starts. Attempts of
#                               one KIND have the same needs. write_entry_files shows the content.
#   started/                    The entries of running attempts. With the prefix `held-`, they are not repeated.
#   text_NAME                   Their shell texts.
#   checkpoint_KEY              The files from which a further attempt resumes.
#   due_KEY                     `BOOT TIME`: when a further attempt may start.
#   crowded_QUEUE.JOB           `BOOT TIME PATH`: a workspace did not fit at this path. See check_workspace_wait.
#   losses_QUEUE.JOB.INDEX      One line for each lost attempt of that job.
#   feeder, login, attended     See feeder.sh.
# Starting, continuing and withdrawing each rename or remove the entry, so that only one of them can succeed.
#
# Times are centiseconds since boot, and read_clock (common.sh) sets `now`. `boot` is the boot id. queue, channel, key,
# person and login_environment come from start.sh, and the variables next_* from listen.sh.
# `person` is the user on the controller, and login_environment is shell text that restores the login's settings.
#
# An attempt is lost if its keeper, the process that supervises it, has died. A checkpoint is the files from which a job
# can resume. $run/ears/CHANNEL is a listener's directory, and its file `main` names that process. `find_process FILE`
# (common.sh) succeeds, and sets process_id, if the process that a file names is alive.

# After this many lost attempts, the node no longer repeats a job.
MAX_LOSSES=20
DAY_SECONDS=86400
# If a further workspace has not fitted, jobs try again after this time. The user may have freed space.
WORKSPACE_RETRY_DELAY=30000

# The results of select_backlog and find_entry. Both are paths.
backlog=''
entry=''
# The result of count_hours_left.
hours_left=0
# The result of read_workspace_wait.
crowded_workspace=''

# select_backlog QUEUE_OR_KEY
# Set `backlog` to the directory for this queue.
select_backlog() {
    # A key's queue is the part before its first dot.
    backlog=$home/backlog/${1%%.*}@$host
}

# find_entry KEY [PREFIX]
# Set `entry` to the path of a waiting attempt's entry, or fail. With the prefix `started/`, look for a running one's.
find_entry() {
    local key="$1" prefix="${2-}"
    select_backlog "$key"
    [ -d "$backlog" ] || return 1
    # The name must go on with the digits of POSITION, so that the prefix `started/` does not find a `held-` entry.
    for entry in "$backlog/$prefix"[0-9]*,"$key"; do
        if [ -e "$entry" ]; then
            return 0
        fi
    done
    return 1
}

# --- storing and loading

# write_entry PATH HOURS KEY WORD...
# Store an attempt under a PATH in the backlog, and start the feeder if needed. On failure, no entry remains.
# HOURS is as for write_entry_files. The key and the words are those of the request `start`.
#
# The feeder may be removing the empty backlog right now (close_backlog). So each side first announces itself, and then
# looks for the other. Our file `storing` is not empty while we write, and the feeder's file is `closing-QUEUE`.
write_entry() {
    local path="$1" status=0
    select_backlog "$queue"
    printf 1 >"$run/ears/$channel/storing"
    while find_process "$run/closing-$queue"; do
        sleep 0.02 || sleep 1
    done

    # check_cleaning fails while `gridtui clean` is running.
    if ! write_entry_files "$@" || ! check_cleaning || ! ensure_feeder; then
        status=1
        rm -f "$backlog/$path"
    fi
    printf '' >"$run/ears/$channel/storing"
    return $status
} 2>/dev/null

# write_entry_files PATH HOURS KEY LAUNCHER COMMAND SCRIPT INPUTS WORD...
# Write an entry and the shell texts that it names, and create the backlog if needed. Each file appears atomically.
# HOURS is `-`, or `SINCE,LENGTH` for a job with allowed hours: the seconds since they last began, and their length.
# The entry has five lines: the hours, the arguments from KEY on, and the attempt's resources, description and exported
# variables, which the listener has received before the request.
write_entry_files() {
    local path="$backlog/$1" hours="$2" name
    shift 2
    if [ ! -s "$backlog/login" ]; then
        mkdir -p "$backlog/started" || return
        printf '%s\n' "$person" "$login_environment" >"$backlog/login" || return
    fi

    # After the shift, $2 to $5 are LAUNCHER, COMMAND, SCRIPT and INPUTS. Each is the name of a shell text, which the
    # listener has in the variable text_NAME. 0 stands for none.
    for name in "$2" "$3" "$4" "$5"; do
        if [ "$name" != 0 ] && [ ! -s "$backlog/text_$name" ]; then
            # This runs `printf %s "$text_NAME"`.
            eval "printf %s \"\$text_$name\"" >"$backlog/new" || return
            mv "$backlog/new" "$backlog/text_$name" || return
        fi
    done

    read_clock
    if [ "$hours" != - ]; then
        # Turn `SINCE,LENGTH` into `SINCE LENGTH BOOT UPTIME DATE`, which are the arguments of count_hours_left.
        hours="${hours%,*} ${hours#*,} $boot $now $(date +%s)"
    fi
    printf '%s\n' "$hours" "$*" "$next_resources" "$next_description" "$next_variables" >"$backlog/new" || return
    mv "$backlog/new" "$path"
}

# load_entry PATH
# Set the variables of start.sh for the attempt of this entry. Fails if the entry or one of its texts is damaged.
# It reads the five lines that write_entry_files has written, and passes them to parse_request (start.sh).
load_entry() {
    local path="$1" own_key="${1##*,}" hours words resources summary exports name
    # The second line begins with the key of the job's first attempt, which `_` drops. own_key is the current one.
    {
        read -r hours &&
            read -r _ words &&
            read -r resources &&
            read -r summary &&
            IFS= read -r exports
    } <"$path" || return

    if [ "$hours" != - ]; then
        # The words of such a job end with `,UNTIL`: the centiseconds until its allowed hours end. Replace that value
        # with the current one. $hours has the five arguments of count_hours_left.
        # shellcheck disable=SC2086
        count_hours_left $hours
        words=${words%,*},$hours_left
    fi

    # The first four words are the names of texts.
    # shellcheck disable=SC2086
    set -- $words
    for name in "$1" "$2" "$3" "$4"; do
        if [ "$name" != 0 ]; then
            load_text "$name" || return
        fi
    done

    # The stored exports are those of the first attempt too, so add the current number. $nl is a newline.
    exports="$exports${nl}export GRIDTUI_ATTEMPT=${own_key##*.}"
    parse_request "$own_key $words" "$resources" "$summary" "$exports"
}

# count_hours_left SINCE LENGTH BOOT UPTIME DATE
# Set hours_left to the centiseconds until a job's allowed hours end, or to 0 outside them.
# The hours last LENGTH seconds each day. They had begun SINCE seconds before the moment that the other arguments give.
# That moment is given by its boot id, its centiseconds since that boot, and its seconds since 1970.
count_hours_left() {
    local since="$1" length="$2" stored_boot="$3" stored_at="$4" stored_date="$5" elapsed position
    read_clock
    # The node's clock may be wrong or change, so it is used only after a reboot.
    if [ "$stored_boot" = "$boot" ]; then
        elapsed=$(((now - stored_at) / 100))
    else
        elapsed=$(($(date +%s) - stored_date))
    fi

    # The seconds since the hours last began. The remainder is negative if the clock was set back.
    position=$(((since + elapsed) % DAY_SECONDS))
    [ $position -ge 0 ] || position=$((position + DAY_SECONDS))
    hours_left=$(((length - position) * 100))
    [ $hours_left -ge 0 ] || hours_left=0
}

# load_text NAME
# Read the backlog's file text_NAME into the variable of that name, unless that is set. Fails if it is missing or empty.
load_text() {
    local name="$1" text
    [ -s "$backlog/text_$name" ] || return 1
    # This runs `[ "${text_NAME-}" ]`: is the variable loaded already?
    if eval "[ \"\${text_$name-}\" ]"; then
        return 0
    fi
    # The added dot keeps `$(...)` from removing the final line breaks.
    text=$(cat "$backlog/text_$name" && echo .) || return
    eval "text_$name=\${text%.}"
}

# --- further attempts

# continue_job KEY failed|lost|displaced
# Let the job's next attempt wait in the backlog. Fails if this attempt is not from there, or the job has no tries left.
#
# A failure uses up a retry, and a loss counts towards MAX_LOSSES. A displaced job, which was evicted or has found its
# resources taken, just waits again. The attempt gets the file `continued`. Its report then says `continued=1`, and
# the controller expects the next attempt on this node.
continue_job() {
    local key="$1" outcome="$2" job_key="${1%.*}" number="${1##*.}" next_key fields position_and_kind retries delay
    find_entry "$key" started/ || return
    next_key=$job_key.$((number + 1))
    # The entry's name is POSITION,KIND,RETRIES,KEY.
    fields=${entry##*/}
    fields=${fields%,*}
    position_and_kind=${fields%,*}
    retries=${fields##*,}

    case $outcome in
        lost)
            # The file has one empty line for each loss.
            echo >>"$backlog/losses_$job_key" || return
            [ "$(wc -l <"$backlog/losses_$job_key")" -lt $MAX_LOSSES ] || return
            ;;
        failed)
            [ "$retries" -gt 0 ] || return
            retries=$((retries - 1))
            # Wait a second after the first attempt, and twice as long after each further one, up to five minutes.
            if [ "$number" -gt 9 ]; then
                delay=30000
            else
                # This is 50 times 2 to the power of `number`: 100, 200, 400 centiseconds, and so on.
                delay=$((50 << number))
            fi
            echo "$boot $((now + delay))" >"$backlog/due_$next_key"
            ;;
    esac

    pass_checkpoint "$key" "$backlog/checkpoint_$next_key" || return
    printf '' >"$spool/$key/continued" || return
    # Move the entry out of started/, and give it the next key. That makes it a waiting one.
    # `mv` fails if the entry has been withdrawn meanwhile, which is no error.
    mv "$entry" "$backlog/$position_and_kind,$retries,$next_key"
    return 0
} 2>/dev/null

# pass_checkpoint KEY TARGET
# Copy an attempt's newest checkpoint, if it has one, to a directory in the backlog. Fails if that is not possible.
# The copy is needed because the controller may remove the attempt before the next one starts.
pass_checkpoint() {
    local key="$1" target="$2" inherited="$backlog/checkpoint_$1" source number temporary copy
    # The file `checkpoint` has the number of the newest one that the attempt has saved.
    # If it has saved none, pass on the one that it has inherited from its own predecessor.
    if read -r number <"$spool/$key/checkpoint"; then
        source=$spool/$key/checkpoint.$number
    else
        source=$inherited
    fi
    # There is nothing to do if it has been copied already, or if the job has no checkpoint.
    if [ -d "$target" ] || [ ! -d "$source" ]; then
        return 0
    fi

    # Use hard links if possible. The rename makes the target appear complete.
    # The Rust cp applies the umask to a file that it links.
    temporary=$(mktemp -d "$backlog/part.XXXXXX") || return
    copy=$temporary/${target##*/}
    if (umask 0 && cp -al "$source/." "$copy") || cp -a "$source/." "$copy"; then
        mv "$copy" "$backlog"
    fi
    remove_trees "$temporary"

    [ -d "$target" ] || return 1
    remove_trees "$inherited"
}

# Copy the checkpoint that the previous attempt has left in the backlog into work/. Fails if it has left none, and exits
# if the copy fails. The controller's script that places the inputs calls this, in the attempt's directory.
restore_checkpoint() {
    select_backlog "$key"
    [ -d "$backlog/checkpoint_$key" ] || return 1
    # Replace existing files, and do not write through links that have their names.
    cp -af --remove-destination "$backlog/checkpoint_$key/." work || exit
}

# --- waiting for a workspace

# begin_workspace_wait KEY PATH
# Record that the further workspace at PATH does not fit, so that the jobs of this submission wait for an earlier one.
# Fails if the attempt is not from a backlog.
begin_workspace_wait() {
    local key="$1" path="$2"
    find_entry "$key" started/ || return
    # Keep the lowest number that has failed. That workspace is free, but it is none to wait for.
    if read_workspace_wait "$key" && [ "${crowded_workspace##*[/-]}" -lt "${path##*[/-]}" ]; then
        return 0
    fi
    read_clock
    printf '%s %s %s\n' "$boot" $((now + WORKSPACE_RETRY_DELAY)) "$path" >"$backlog/crowded_${key%.*.*}"
} 2>/dev/null

# read_workspace_wait KEY
# Set crowded_workspace to the path of a workspace that has recently not fitted for this submission, or fail.
read_workspace_wait() {
    local key="$1" crowded_boot retry_at
    select_backlog "$key"
    IFS=' ' read -r crowded_boot retry_at crowded_workspace <"$backlog/crowded_${key%.*.*}" || return
    read_clock
    [ "$crowded_boot" = "$boot" ] && [ "$now" -lt "$retry_at" ]
} 2>/dev/null

# check_workspace_wait KEY
# Fail if an attempt in the backlog would need a further workspace, and that has recently not fitted.
check_workspace_wait() {
    read_workspace_wait "$1" || return 0
    # These two functions are from workspace.sh.
    test_earlier_workspaces "$crowded_workspace" is_workspace_free
}

# --- withdrawing

# drop_entries PREFIX KEY...
# Remove the entries of these attempts: with an empty PREFIX the waiting ones, and with `started/` the running ones.
drop_entries() {
    local prefix="$1" key path
    shift
    # All keys belong to one queue.
    select_backlog "${1-}"
    [ -d "$backlog" ] || return 0

    # Each round takes its key from the front of the arguments, and may add a path at their end. So the arguments become
    # the list of the entries to remove.
    for key in "$@"; do
        shift
        for path in "$backlog/$prefix"*,"$key"; do
            if [ -e "$path" ]; then
                set -- "$@" "$path"
            fi
        done
    done
    [ $# != 0 ] || return 0
    rm -f "$@"

    # A waiting attempt no longer needs its checkpoint, unless it has started just now, and so has a file `keeper`.
    [ -z "$prefix" ] || return 0
    for path in "$@"; do
        key=${path##*,}
        [ -e "$spool/$key/keeper" ] || drop_checkpoint "$key"
    done
}

# drop_checkpoint KEY
# Remove the checkpoint that the backlog has for an attempt, if any.
drop_checkpoint() {
    local directory="$backlog/checkpoint_$1"
    if [ -d "$directory" ]; then
        remove_trees "$directory"
    fi
}

# control_jobs EVENT KEY...
# Send an event, such as `freeze` or `end ...`, to the keepers of these attempts, and change their entries to match.
# `recall` only takes them out of the backlog.
#
# The controller may not know yet that a job has reached a further attempt. So this goes on with the following attempts.
control_jobs() {
    local event="$1" key
    shift
    while [ $# != 0 ]; do
        restrict_entries "$event" "$@"
        if [ "$event" != recall ]; then
            send_event "$event" "$@"
        fi

        # Replace the arguments with the keys of the following attempts, where there are any.
        for key in "$@"; do
            shift
            # continue_job has created this file. The following key has ATTEMPT, its last part, raised by one.
            if [ -e "$spool/$key/continued" ]; then
                set -- "$@" "${key%.*}.$((${key##*.} + 1))"
            fi
        done
    done
}

# restrict_entries EVENT KEY...
# Change the entries of these attempts, so that the node neither starts nor repeats them. `thaw` undoes `freeze`.
# `freeze` removes the waiting entries, and marks the started ones with `held-`. Any other event removes both kinds.
restrict_entries() {
    local event="$1" key
    shift
    case $event in
        freeze)
            drop_entries '' "$@"
            for key in "$@"; do
                if find_entry "$key" started/; then
                    mv "$entry" "$backlog/started/held-${entry##*/}"
                fi
            done
            ;;
        thaw)
            for key in "$@"; do
                if find_entry "$key" started/held-; then
                    mv "$entry" "$backlog/started/${entry##*/held-}"
                fi
            done
            ;;
        *)
            drop_entries '' "$@"
            drop_entries started/ "$@"
            ;;
    esac
}

# --- opening and closing

# When a controller connects, make sure that the queue's backlog, if there is one, has a feeder of this version.
reopen_backlog() {
    select_backlog "$queue"
    if [ -d "$backlog/started" ]; then
        # End a feeder of another version, which could not run the texts that this one stores. $0 is the path of this
        # script, and contains its version. has_feeder sets process_id to the feeder's PID.
        while has_feeder && ! grep -qF "$0" "/proc/$process_id/cmdline"; do
            kill "$process_id" && pause
        done
        ensure_feeder
    elif [ -d "$backlog" ]; then
        # A backlog without started/ is from release 2752dd2, whose feeder does not pause for a controller.
        # So end that feeder, and remove the backlog. The controller hands those jobs over again.
        while has_feeder; do
            kill "$process_id" && pause
        done
        rm -rf "$backlog"
    fi
} 2>/dev/null

# Succeed if the backlog has a running or a waiting attempt.
has_entries() {
    local path
    # An entry may move from started/ to the waiting ones right now. No other move happens unless a listener is storing.
    # So test started/ first, and list the waiting entries only afterwards. One loop over both could miss that entry.
    for path in "$backlog"/started/*,*; do
        if [ -e "$path" ]; then
            return 0
        fi
    done
    for path in "$backlog"/*,*; do
        if [ -e "$path" ]; then
            return 0
        fi
    done
    return 1
}

# Remove the backlog and its systemd unit if it is empty and no listener is storing an entry. Fails otherwise.
# The feeder calls this. The unit is the one that resumes the backlog after a reboot (feeder.sh).
close_backlog() {
    local directory status=0
    if has_entries; then
        return 1
    fi

    # Write our PID and start time to `closing-QUEUE`, so that write_entry waits.
    # Then look for a living listener that is storing already, and for an entry that one has stored meanwhile.
    read_process self
    printf '%s %s\n' "$process_id" "$process_start" >"$run/closing-$queue"
    for directory in "$run/ears/$queue".*; do
        if [ -s "$directory/storing" ] && find_process "$directory/main"; then
            status=1
        fi
    done
    if has_entries; then
        status=1
    fi

    if [ $status = 0 ]; then
        remove_unit
        remove_trees "$backlog"
    fi
    rm -f "$run/closing-$queue"
    return $status
}
