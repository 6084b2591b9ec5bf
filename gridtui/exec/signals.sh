# Send a signal to a process, unless its PID now belongs to another process. signals.py runs this on a node.
#
# Arguments: the signal's name, the PID, the boot ID ("" skips that check), and the start time from /proc/PID/stat.
# The last line of output is one of: sent, gone (the process has ended), other (another process has its PID), rebooted,
# denied. The exit status is 0 in all these cases.
signal=$1
pid=$2
expected_boot_id=$3
expected_start_time=$4

set -f
exec 2>&1

# Print the outcome in $1, and end the script.
exit_with() {
    echo "$1"
    exit 0
}

# Return whether the node has not rebooted since the caller saw the process. Uses $expected_boot_id.
is_same_boot() {
    local boot_id
    read -r boot_id </proc/sys/kernel/random/boot_id || return 1
    [ "$boot_id" = "$expected_boot_id" ]
}

if [ -n "$expected_boot_id" ] && ! is_same_boot; then
    exit_with rebooted
fi

stat_line=$(cat "/proc/$pid/stat" 2>/dev/null) || exit_with gone
[ -n "$stat_line" ] || exit_with gone

# The line is "PID (NAME) STATE ...", see proc(5). The name may contain spaces, brackets and newlines, so the fields are
# counted from the last bracket. The start time is the 22nd field of the line, which is the 20th after the name.
# shellcheck disable=SC2086
set -- ${stat_line##*) }
state=$1
start_time=${20}

if [ "$start_time" != "$expected_start_time" ]; then
    exit_with other
elif [ "$state" = Z ]; then
    # A zombie has already exited.
    exit_with gone
elif kill -s "$signal" "$pid" >/dev/null; then
    exit_with sent
elif [ -d "/proc/$pid" ]; then
    exit_with denied
else
    exit_with gone
fi
