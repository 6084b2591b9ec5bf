# Store a job's output up to its limit. `limit_output` is a process of its own, and sends events to the keeper on descriptor 8.
copied_bytes=0 is_output_closed=''                 # results of copy_output
was_copier_terminated=''
copier_id='' copier_starts=0 sleeping_copier_id='' # the keeper's view of dd

copy_output() { # maximum bytes, file: appends standard input. Fails on a write error
    local block count summary status records bytes
    copied_bytes=0 is_output_closed=''
    while [ $copied_bytes -lt "$1" ] && [ -z "$is_output_closed" ]; do
        block=65536 count=$((($1 - copied_bytes) / 65536))
        [ $count -gt 0 ] || block=$(($1 - copied_bytes)) count=1
        [ $count -lt 256 ] || count=256
        # Without notrunc, the Rust dd empties the file if it reads nothing.
        summary=$([ "$was_copier_terminated" ] || trap - TERM; read_process self && post_event "copier $process_id" && exec dd conv=notrunc bs=$block count=$count 2>&1 >>"$2")
        status=$?
        # "12+3 records in", "12+3 records out", "4567 bytes ..."; each read is a record, whole or not
        records=${summary%%' records in'*} records=${records##*"$nl"}
        case $summary in
            *' byte'*) bytes=${summary%' byte'*} bytes=${bytes##*"$nl"} ;; # use the last line, since warnings also mention bytes
            # Some busybox builds print no byte count.
            *) if [ -f "$2" ]; then bytes=$(($(wc -c <"$2") - copied_bytes)); else bytes=$((block * count)); fi ;;
        esac
        case $bytes in '' | *[!0-9]*) bytes=0 ;; esac
        copied_bytes=$((copied_bytes + bytes))
        [ ! -e "$job/over" ] || { is_output_closed=1 && break; }
        if [ $status = 143 ]; then
            # This process may have stayed in the login's session. systemd waits for that to end before it signals the job's own scope.
            was_copier_terminated=1
            ! is_shutting_down || post_event 'end 5 evicted terminated by a shutdown or logout'
            continue
        fi
        [ $status != 137 ] || continue # dd was killed, which is not a disk error
        [ $status = 0 ] || return 1
        case $records in
            *[!0-9+]* | *+*+* | +* | *+ | '') is_output_closed=1 ;;
            *+*) [ $((${records%+*} + ${records#*+})) -ge $count ] || is_output_closed=1 ;;
        esac
    done
    return 0
}

limit_output() { # stores the start of standard input in out, and the rest alternately in end.0 and end.1
    local tail_bytes=$((output_limit / 16)) total rounds=0 error=-
    trap '' PIPE TERM INT HUP
    copy_output $((output_limit - tail_bytes)) "$job/out" || error=disk
    total=$copied_bytes
    while [ $error = - ] && [ -z "$is_output_closed" ]; do
        printf '' >"$job/end.$((rounds % 2))"
        copy_output $((tail_bytes < 262144 ? 262144 : tail_bytes)) "$job/end.$((rounds % 2))" || { error=disk && break; }
        total=$((total + copied_bytes)) rounds=$((rounds + 1))
        # After 32 rounds, throttle the job to 1/16 of the limit per quarter second.
        [ "$is_output_closed" ] || [ $rounds -lt 32 ] || pause
    done
    [ $rounds = 0 ] || append_tail $((rounds % 2)) $tail_bytes $((total - output_limit)) || error=disk
    # On a full disk, discard the output so that the job can continue.
    while [ -z "$is_output_closed" ]; do
        copy_output 1048576 /dev/null
        total=$((total + copied_bytes))
        [ "$is_output_closed" ] || pause
    done
    post_event "drained $total $error"
}

append_tail() { # the number of the older end file, bytes to append, bytes omitted
    local status=0
    cat "$job/end.$1" "$job/end.$((1 - $1))" 2>/dev/null | tail -c "$2" >"$job/end" || status=1
    {
        [ "$3" -le 0 ] || printf '\n[gridtui: %s bytes omitted]\n' "$3"
        cat "$job/end"
    } >>"$job/out" || status=1
    rm -f "$job/end" "$job/end.0" "$job/end.1"
    return $status
}

record_copier() { # PID
    copier_id=$1
    [ "$state" != draining ] || copier_starts=$((copier_starts + 1))
}

# An escaped process can hold the output open forever. The job's own output is complete once the same dd sleeps at two checks, or once dd
# has restarted more often than a pipe holds blocks. Waiting for a busy CPU or disk does not count as sleeping.
stop_copying() {
    local line='' previous="$sleeping_copier_id"
    IFS= read -r line <"/proc/$copier_id/stat"
    case ${line##*') '} in S*) sleeping_copier_id=$copier_id ;; *) sleeping_copier_id='' ;; esac
    [ -e over ] || [ "${previous:-none}" = "$sleeping_copier_id" ] || [ "$copier_starts" -gt 20 ] || return 0
    printf '' >over
    [ -z "$sleeping_copier_id" ] || kill -s KILL "$sleeping_copier_id"
} 2>/dev/null
