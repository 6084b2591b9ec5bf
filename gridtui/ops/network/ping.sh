# Ping several addresses at once. links.py runs this on each node for `ping --between`.
#
# Usage: COUNT INTERVAL TIMEOUT ADDRESS...
# It prints one line for each address, in any order: its position among the addresses, from 0, and the output of ping.
if ! command -v ping >/dev/null; then
    echo 'ping is not installed' >&2
    exit 1
fi
count=$1
interval=$2
timeout=$3
shift 3
export LC_ALL=C
set -f

position=0
for address in "$@"; do
    (
        output=$(ping -n -q -c "$count" -i "$interval" -W "$timeout" "$address" 2>&1)
        # Without quotes, the lines of the output are joined into one.
        # shellcheck disable=SC2086
        echo $position $output
    ) &
    position=$((position + 1))
done
wait
