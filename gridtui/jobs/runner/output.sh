# Store a job's output, up to its limit. Of longer output, the start and the end are kept.
#
# The keeper is the process that supervises one attempt, which is one run of a job. It starts limit_output as a process
# of its own, with the job's output on standard input. That process lets `dd`, the copier, copy one portion after the
# other. It sends two events to the keeper: `copier PID` for each dd, and `drained BYTES ERROR` at the end.
#
# Files in the attempt's directory, $job:
#   out            the log
#   end.0, end.1   the latest output beyond the limit
#   over           the keeper creates it to end the copying
#
# From other parts of the runner:
#   common.sh   nl (a newline), pause, read_process (sets process_id)
#   keeper.sh   job, state, post_event, is_shutting_down
#   start.sh    output_limit, in bytes

# One dd copies at most this many blocks of this size.
COPIER_BLOCK_BYTES=65536
COPIER_BLOCKS=256
# The least size of an end file, so that a small limit does not need a dd for every few bytes.
MIN_END_BYTES=262144
# A job is throttled after it has filled this many end files.
UNTHROTTLED_ROUNDS=32
# After so many starts of dd since the job exited, the job's own output has been read: a pipe holds only 16 blocks.
MAX_COPIER_STARTS=20

# The name of the dd to use, and the most blocks that it may copy. choose_copier sets them.
copier=''
copier_blocks=$COPIER_BLOCKS

# In the process limit_output: the results of copy_output, and whether a dd has got SIGTERM.
copied_bytes=0
is_output_closed=''
was_copier_terminated=''

# In the keeper: the PID of the latest dd, and how many have started since the job exited.
copier_id=''
copier_starts=0
# The PID of the dd that was sleeping at the last check, if any.
sleeping_copier_id=''

# Set `copier` and copier_blocks, once. Call it before keepers are started, so that they all inherit the choice.
#
# The Rust dd (uutils 0.0.30 to 0.12) needs conv=notrunc, or it cuts the log off when it ends. But with any conv, it
# holds its output back until a block is full, so the log would lag by 64 KB. So it may copy only one block at a time.
# Ubuntu also has GNU's dd under another name, which saves those processes.
choose_copier() {
    [ -z "$copier" ] || return 0
    copier='dd'
    if command -v gnudd >/dev/null; then
        copier=gnudd
        return 0
    fi
    case $(dd --version 2>/dev/null </dev/null) in
        # The version 0.0.30 does not say `uutils`.
        *uutils* | *'dd 0.'*) copier_blocks=1 ;;
    esac
}

# --- the process limit_output

# Store standard input in the file `out`, and post `drained BYTES ERROR`. ERROR is `disk` or `-`.
#
# A sixteenth of the limit is reserved for the end of the output. What does not fit in the rest goes alternately to
# end.0 and end.1, so that these two always have the latest output.
# Their last bytes are finally appended to `out`. BYTES counts all output of the job, including what is omitted.
limit_output() {
    local tail_bytes=$((output_limit / 16)) end_bytes end_file total rounds=0 error=-
    trap '' PIPE TERM INT HUP
    # copy_output sets copied_bytes, and sets is_output_closed when no more output will come.
    copy_output $((output_limit - tail_bytes)) "$job/out" || error=disk
    total=$copied_bytes

    # Each round empties one of the two end files, and fills it again.
    end_bytes=$((tail_bytes < MIN_END_BYTES ? MIN_END_BYTES : tail_bytes))
    while [ $error = - ] && [ -z "$is_output_closed" ]; do
        end_file=$job/end.$((rounds % 2))
        printf '' >"$end_file"
        if ! copy_output $end_bytes "$end_file"; then
            error=disk
            break
        fi
        total=$((total + copied_bytes))
        rounds=$((rounds + 1))
        if [ -z "$is_output_closed" ] && [ $rounds -ge $UNTHROTTLED_ROUNDS ]; then
            # This throttles the job to one end file per quarter second.
            pause
        fi
    done
    if [ $rounds != 0 ]; then
        # The end file that would be written next is the older one.
        append_tail $((rounds % 2)) $tail_bytes $((total - output_limit)) || error=disk
    fi

    # The output is still open only after a disk error. Discard it by the megabyte, so that the job can continue.
    while [ -z "$is_output_closed" ]; do
        copy_output 1048576 /dev/null
        total=$((total + copied_bytes))
        [ "$is_output_closed" ] || pause
    done
    post_event "drained $total $error"
}

# copy_output MAX_BYTES FILE
# Append standard input to a file, until it is closed or MAX_BYTES are copied. Fails on a write error.
# Sets copied_bytes and is_output_closed.
copy_output() {
    local max_bytes="$1" file="$2" block_bytes blocks summary status
    copied_bytes=0
    is_output_closed=''
    while [ $copied_bytes -lt "$max_bytes" ] && [ -z "$is_output_closed" ]; do
        # Copy as many whole blocks as fit, up to copier_blocks. If less than a block is left, use one smaller block.
        block_bytes=$COPIER_BLOCK_BYTES
        blocks=$(((max_bytes - copied_bytes) / block_bytes))
        if [ $blocks = 0 ]; then
            block_bytes=$((max_bytes - copied_bytes))
            blocks=1
        elif [ $blocks -gt $copier_blocks ]; then
            blocks=$copier_blocks
        fi

        summary=$(become_copier $block_bytes $blocks "$file")
        status=$?
        add_copied_bytes "$summary" "$file" $((block_bytes * blocks))
        # The keeper has asked us to stop (stop_copying).
        if [ -e "$job/over" ]; then
            is_output_closed=1
            break
        fi

        case $status in
            0) note_closed_output "$summary" $blocks ;;
            # SIGTERM has ended dd.
            143) note_terminated_copier ;;
            # SIGKILL has ended dd, which is not a disk error.
            137) ;;
            *) return 1 ;;
        esac
    done
    return 0
}

# become_copier BLOCK_BYTES BLOCKS FILE
# Replace this subshell with a dd that appends standard input to the file. dd's summary goes to standard output.
# It first tells the keeper its PID, which dd keeps.
become_copier() {
    local block_bytes="$1" blocks="$2" file="$3"
    # dd would inherit from limit_output that SIGTERM is ignored. But we notice a shutdown only when SIGTERM ends a dd.
    # So restore the default action, until that has happened once.
    [ "$was_copier_terminated" ] || trap - TERM
    read_process self || return
    post_event "copier $process_id" || return
    # The Rust dd translates its summary according to LANG, whatever LC_ALL says.
    export LANG=C
    # shellcheck disable=SC2069 # only the summary goes to our standard output
    exec "$copier" conv=notrunc bs="$block_bytes" count="$blocks" 2>&1 >>"$file"
}

# add_copied_bytes SUMMARY FILE REQUESTED_BYTES
# Add to copied_bytes what one dd has copied. The last line of its summary is like `4567 bytes copied, ...`.
add_copied_bytes() {
    local summary="$1" file="$2" requested_bytes="$3" bytes
    case $summary in
        *' byte'*)
            # Take what precedes the last ` byte` on its line. Earlier lines may be warnings that mention bytes.
            bytes=${summary%' byte'*}
            bytes=${bytes##*"$nl"}
            ;;
        *)
            # Some busybox builds print no byte count.
            # Then take the growth of the file. For /dev/null, assume that all was copied.
            if [ -f "$file" ]; then
                bytes=$(($(wc -c <"$file") - copied_bytes))
            else
                bytes=$requested_bytes
            fi
            ;;
    esac
    case $bytes in
        '' | *[!0-9]*) bytes=0 ;;
    esac
    copied_bytes=$((copied_bytes + bytes))
}

# note_closed_output SUMMARY BLOCKS
# Set is_output_closed if dd has met the end of its input, which means that it has read fewer than BLOCKS times.
# Its summary has a line such as `12+3 records in`, which counts the whole and the partial reads.
note_closed_output() {
    local summary="$1" blocks="$2" records
    records=${summary%%' records in'*}
    records=${records##*"$nl"}
    case $records in
        # This is not of the form NUMBER+NUMBER. Without a count, treat the input as closed.
        *[!0-9+]* | *+*+* | +* | *+ | '') is_output_closed=1 ;;
        *+*)
            # Add the numbers before and after the `+`.
            if [ $((${records%+*} + ${records#*+})) -lt "$blocks" ]; then
                is_output_closed=1
            fi
            ;;
    esac
}

# Handle a dd that SIGTERM has ended. If the node is shutting down, tell the keeper to evict the job.
# The keeper may not have got a signal yet: dd may be in the login's session, and systemd ends that session before it
# signals the job's scope.
note_terminated_copier() {
    was_copier_terminated=1
    if is_shutting_down; then
        # The event is `end GRACE_SECONDS CAUSE REASON`.
        post_event 'end 5 evicted terminated by a shutdown or logout'
    fi
}

# append_tail OLDER BYTES OMITTED_BYTES
# Append the last BYTES of the two end files to `out`, after a note on what is omitted. Fails on a write error.
# OLDER is the number of the older end file, 0 or 1.
append_tail() {
    local older="$1" newer=$((1 - $1)) bytes="$2" omitted_bytes="$3" status=0
    cat "$job/end.$older" "$job/end.$newer" 2>/dev/null | tail -c "$bytes" >"$job/end" || status=1
    {
        if [ "$omitted_bytes" -gt 0 ]; then
            printf '\n[gridtui: %s bytes omitted]\n' "$omitted_bytes"
        fi
        cat "$job/end"
    } >>"$job/out" || status=1
    rm -f "$job/end" "$job/end.0" "$job/end.1"
    return $status
}

# --- in the keeper

# record_copier PID
# Handle the event `copier`. In the state `draining`, the job has exited, and only its output is still being stored.
# Remember the PID of the new dd, and count the starts in that state, for stop_copying.
record_copier() {
    copier_id=$1
    if [ "$state" = draining ]; then
        copier_starts=$((copier_starts + 1))
    fi
}

# End the copying if the job's own output is complete. The keeper calls this at each tick, some time after the job has
# exited, because a process that has escaped can hold the output open forever.
#
# The output is complete once the same dd sleeps at two checks, or once dd has restarted more often than a pipe holds
# blocks. Waiting for a busy CPU or disk does not count as sleeping.
stop_copying() {
    local line='' previous="$sleeping_copier_id" is_still_sleeping=''
    # The line is `PID (NAME) STATE ...`, and the state S means sleeping.
    IFS= read -r line <"/proc/$copier_id/stat"
    case ${line##*') '} in
        S*) sleeping_copier_id=$copier_id ;;
        *) sleeping_copier_id='' ;;
    esac
    if [ "$previous" ] && [ "$sleeping_copier_id" = "$previous" ]; then
        is_still_sleeping=1
    fi

    # The file `over` exists if an earlier check has already ended the copying. Its dd may have fallen asleep since.
    if [ -e over ] || [ "$is_still_sleeping" ] || [ "$copier_starts" -gt $MAX_COPIER_STARTS ]; then
        # With this file, copy_output starts no further dd. A sleeping one would wait for input forever, so kill it.
        printf '' >over
        if [ "$sleeping_copier_id" ]; then
            kill -s KILL "$sleeping_copier_id"
        fi
    fi
} 2>/dev/null
