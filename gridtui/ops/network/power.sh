# shellcheck shell=sh
# `inspect` prints the node's state; `sleep suspend|poweroff` acts; `send MAC BROADCAST...` wakes a neighbour.
export LC_ALL=C
PATH=$PATH:/usr/sbin:/sbin

is_container() { [ -e /run/systemd/container ] || [ -e /.dockerenv ] || [ -e /run/.containerenv ]; }

count_ticks() { # CPU time so far. In a container, /proc/stat is that of the host
    if is_container; then
        cat /proc/[0-9]*/stat | awk '{ sub(/.*\) /, ""); sum += $12 + $13 + $14 + $15 } END { printf "%.0f\n", sum }'
    else
        awk '{ printf "%.0f\n", $2 + $3 + $4 + $7 + $8; exit }' /proc/stat
    fi
}

inspect() {
    before=$(count_ticks)
    sleep 2
    used=$((($(count_ticks) - before) / 2))
    [ "$used" -lt 30 ] || echo "busy programs use $used % of a CPU"
    for file in /sys/class/net/*/device/power/wakeup; do
        name=${file#/sys/class/net/}
        ! grep -qx disabled "$file" || echo "deaf ${name%%/*}"
    done
    is_container || ! grep -qw mem /sys/power/state || echo suspends
} 2>/dev/null

case $1 in
    period) echo "$(cat /proc/sys/kernel/random/boot_id):$(sed 's/.*) //' /proc/1/stat | cut -d ' ' -f 20):$(cat /sys/power/suspend_stats/success || echo unknown)" ;;
    inspect) inspect ;;
    sleep) systemctl --no-ask-password "$2" 2>/dev/null || if [ "$(id -u)" = 0 ]; then systemctl "$2"; else sudo -n systemctl "$2"; fi ;;
    send)
        shift
        while [ $# != 0 ]; do
            # A shell cannot send to a broadcast address.
            python3 -c 'import socket, sys
s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
s.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
s.sendto(bytes.fromhex("ff" * 6 + sys.argv[1] * 16), (sys.argv[2], 9))' "$1" "$2" 2>/dev/null ||
                perl -MSocket -e 'socket(S, PF_INET, SOCK_DGRAM, 0); setsockopt(S, SOL_SOCKET, SO_BROADCAST, 1);
send(S, pack("H*", "ff" x 6 . $ARGV[0] x 16), 0, sockaddr_in(9, inet_aton($ARGV[1]))) or die "$!\n"' "$1" "$2" || exit
            shift 2
        done
        ;;
esac
