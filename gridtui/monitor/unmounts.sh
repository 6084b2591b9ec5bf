# shellcheck shell=sh disable=SC3043
# Print the mount units that someone has unmounted while the node was running, one per line, according to its journal.
#
# data_mounts.py runs this after a boot that has lost a file system. It removes comment lines and indentation first.
#
# Arguments:
#   $1  `sudo -n` if that may be tried, and otherwise empty
#   $2  the time at which the file systems were last seen, in seconds since the epoch
#   $3… a match for each, such as UNIT=srv-data.mount

export LC_ALL=C

# read_journal SUDO SINCE MATCH...
# Print what systemd has logged about the matching units, and about two targets that stop early in a shutdown.
# Each entry is a paragraph of lines `FIELD=value`.
read_journal() {
    local sudo="$1"
    local since="$2"
    shift 2
    # shellcheck disable=SC2086 # $sudo is two words or none
    timeout 10 $sudo journalctl -q -o export --output-fields=UNIT,JOB_TYPE,MESSAGE_ID --since="@$since" \
        _PID=1 UNIT=timers.target UNIT=multi-user.target "$@"
}

# Read the entries, and print the units whose last end was an `umount` outside a shutdown. If systemd unmounts a file
# system itself, for a shutdown or because its disk has failed, it logs a job.
select_unmounted() {
    awk -F= '
        $1 == "UNIT" { unit = $2 }
        $1 == "JOB_TYPE" { job = $2 }
        $1 == "MESSAGE_ID" { message = $2 }
        $0 != "" { next }
        # An entry is complete. The id is SD_MESSAGE_UNIT_SUCCESS of sd-messages.h: "Deactivated successfully".
        unit ~ /[.]target$/ && job { is_shutting_down = (job == "stop") }
        unit ~ /[.]mount$/ {
            is_unmounted[unit] = (message == "7ad2d189f7e94e70a38c781354912448" && !is_shutting_down)
        }
        { unit = job = message = "" }
        END {
            for (unit in is_unmounted) if (is_unmounted[unit]) print unit
        }'
}

allowed_sudo=$1
shift
entries=$(read_journal '' "$@")
# An ordinary login may not be allowed to read the system's journal.
if [ -z "$entries" ] && [ -n "$allowed_sudo" ]; then
    entries=$(read_journal "$allowed_sudo" "$@")
fi
printf '%s\n\n' "$entries" | select_unmounted
