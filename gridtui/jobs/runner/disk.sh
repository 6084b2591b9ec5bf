# The node's disk: how much of it is free, and how much of that gridtui's own transfers and copies may take.
#
# They must leave two things. One is a margin, without which the disk counts as nearly full. The other is what running
# jobs have requested with --disk and have not written yet. An attempt, which is one run of a job, has that request in
# its file disk.request. Its keeper, the process that supervises it, empties the file when the job has ended.
#
# ../staging/space.sh is sent after this part too. So it may use only common.sh: home, run, spool, nl (a newline), and
# `find_process FILE`, which succeeds if the process that the file names is alive.

# The margin is a twentieth of the disk, but at most this.
MAX_DISK_MARGIN=67108864
# A smaller copy may use reserved space, so that a small edit can run on a crowded disk. Also in apply_plan.py.
SMALL_COPY_BYTES=1048576

# The results of read_disk and measure_space, in bytes.
disk_free=0
disk_margin=0
disk_reserved=0

# read_disk DIRECTORY
# Set disk_free and disk_margin for the directory's file system. Fails if they are unknown.
read_disk() {
    local output size used free
    output=$(df -Pk "$1" 2>/dev/null)
    # Split the last line. Its amounts are in kilobytes.
    # shellcheck disable=SC2086
    set -- ${output##*"$nl"}
    size=${2-}
    used=${3-}
    free=${4-}
    # Some network file systems report the size 0.
    [ "$size" != 0 ] || return 1
    case $used:$free in
        :* | *: | *[!0-9:]*) return 1 ;;
    esac

    disk_free=$((free * 1024))
    disk_margin=$(((used + free) * 1024 / 20))
    if [ "$disk_margin" -gt $MAX_DISK_MARGIN ]; then
        disk_margin=$MAX_DISK_MARGIN
    fi
}

# Print the free bytes in the spool's file system, or `-` if they are unknown.
print_free_space() {
    if read_disk "$spool"; then
        echo "$disk_free"
    else
        echo -
    fi
}

# Succeed if the runner's directory takes 64 kB. Unlike `df`, this notices a quota, and it starts no process.
can_write_data() {
    local status
    # With `>`, ext4 would write the data to the disk at once.
    printf '%65536s' '' >>"$run/probe"
    status=$?
    printf '' >"$run/probe"
    return $status
} 2>/dev/null

# Succeed if the runner's disk is so full that a write may have failed.
# A failed write does not use up all space. On ext4, it leaves hundreds of kilobytes.
is_disk_nearly_full() {
    can_write_data || return 0
    read_disk "$home" && [ "$disk_free" -lt "$disk_margin" ]
}

# print_requested_space AFFORDABLE_BYTES
# Print the bytes that running jobs have requested. If that is more than the caller can afford, subtract what they have
# written already. Finding that out takes long in large projects.
print_requested_space() {
    local affordable_bytes="$1" total_bytes=0 file attempt bytes
    # The arguments become the directories of the attempts with a request.
    set --
    for file in "$spool"/*/disk.request; do
        attempt=${file%/*}
        if read -r bytes <"$file" && find_process "$attempt/keeper"; then
            total_bytes=$((total_bytes + bytes))
            set -- "$@" "$attempt"
        fi
    done

    if [ "$total_bytes" -gt "$affordable_bytes" ]; then
        total_bytes=0
        for attempt in "$@"; do
            total_bytes=$((total_bytes + $(print_unwritten_space "$attempt")))
        done
    fi
    echo "$total_bytes"
} 2>/dev/null

# print_unwritten_space ATTEMPT_DIRECTORY
# Print how many bytes of its request a job has yet to write. Only files in its own directories are seen.
print_unwritten_space() {
    local attempt="$1" requested_bytes written_bytes
    read -r requested_bytes <"$attempt/disk.request" || requested_bytes=0
    # The file `pid` dates the job's start. The slash makes find follow the link to a project's workspace.
    written_bytes=$(
        find "$attempt" "$attempt/workspace/" -type f -newer "$attempt/pid" -exec du -k {} + | add_kilobytes
    )
    echo $((requested_bytes > written_bytes ? requested_bytes - written_bytes : 0))
}

# Read the output of `du -k`, and print its sum in bytes.
add_kilobytes() {
    awk '{ sum += $1 } END { printf "%.0f\n", sum * 1024 }'
}

# measure_space DIRECTORY NEEDED_BYTES
# Set disk_free, and disk_reserved: how much of it a copy of so many bytes must leave. Fails if they are unknown.
measure_space() {
    local directory="$1" needed_bytes="$2" requested_bytes
    disk_reserved=0
    read_disk "$directory" || return
    requested_bytes=$(print_requested_space $((disk_free - disk_margin - needed_bytes)))
    disk_reserved=$((disk_margin + requested_bytes))
}

# report_space DIRECTORY NEEDED_BYTES
# Print the results of measure_space as `space FREE RESERVED`, or nothing if they are unknown.
report_space() {
    if measure_space "$1" "$2"; then
        echo "space $disk_free $disk_reserved"
    fi
}

# has_space_for DIRECTORY NEEDED_BYTES
# Succeed if a copy of so many bytes fits. If the free space is unknown, it counts as enough.
has_space_for() {
    local directory="$1" needed_bytes="$2"
    if [ "$needed_bytes" -lt $SMALL_COPY_BYTES ]; then
        read_disk "$directory" || return 0
        [ "$needed_bytes" -le "$disk_free" ]
    else
        measure_space "$directory" "$needed_bytes" || return 0
        [ $((needed_bytes + disk_reserved)) -le "$disk_free" ]
    fi
}

# is_large_copy BYTES
# Succeed if a copy takes over a twentieth of the usable space.
is_large_copy() {
    local needed_bytes="$1"
    [ "$needed_bytes" -ge $SMALL_COPY_BYTES ] && ! has_space_for "$spool" $((needed_bytes * 20))
}

# --- for the scripts that place a job's inputs. Nodes store those, so these names must stay

# await_turn_to_copy BYTES
# Before a large copy, wait until no other such copy runs on this node. Each would find enough space at its start, and
# together they would fill the disk. Call it in a subshell: the turn lasts until its end.
await_turn_to_copy() {
    is_large_copy "$1" || return 0
    # With `command`, a failure of `exec` does not end the shell. Without the lock, we copy nevertheless.
    command exec 7>>"$run/copying" && flock -w 600 7
    return 0
} 2>/dev/null

# require_space_to_copy BYTES
# Exit unless a copy from the cache to the current directory fits. 73 is EX_CANTCREAT of sysexits.h.
require_space_to_copy() {
    local needed_bytes="$1" amounts
    if has_space_for . "$needed_bytes" || can_reflink; then
        return 0
    fi
    # `>> 20` gives megabytes.
    amounts="$((needed_bytes >> 20)) MB needed, $((disk_free >> 20)) MB free"
    amounts="$amounts, $((disk_reserved >> 20)) MB must stay free"
    echo "cannot copy the inputs: No space left on device ($amounts)" >&2
    exit 73
}

# Succeed if copies in the current directory share the blocks of their originals, and so need no space.
can_reflink() {
    local status
    # $0 is the runner's own file, which is beside the cache.
    cp --reflink=always "$0" reflink.test
    status=$?
    rm -f reflink.test
    return $status
} 2>/dev/null
