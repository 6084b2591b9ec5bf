# shellcheck shell=sh
# The node's part of `gridtui sleep` and `gridtui wake`. power.py sends it without its comments, and with one of:
#   inspect                  print what speaks against sleeping, and whether the node can suspend
#   period                   print a text that changes with each boot and each suspend
#   sleep suspend|poweroff   put this node to sleep
#   send MAC BROADCAST...    wake a neighbour: send a Wake-on-LAN packet for each pair of arguments
export LC_ALL=C
PATH=$PATH:/usr/sbin:/sbin

# The percentage of one CPU from which a node counts as busy.
BUSY_PERCENT=30

# Succeed if this node is a container of systemd-nspawn, LXC, Docker or Podman.
is_container() {
    [ -e /run/systemd/container ] || [ -e /.dockerenv ] || [ -e /run/.containerenv ]
}

# Print the CPU time that this node has used so far, in hundredths of a second. proc(5) describes the fields.
count_ticks() {
    if is_container; then
        # /proc/stat is that of the host. So add up utime, stime, cutime and cstime of each process.
        cat /proc/[0-9]*/stat | awk '
            {
                # Drop `PID (NAME) `, because the name may contain spaces. The four times are then fields 12 to 15.
                sub(/.*\) /, "")
                ticks += $12 + $13 + $14 + $15
            }
            END { printf "%.0f\n", ticks }'
    else
        # Add up user, nice, system, irq and softirq in the first line.
        awk '{ printf "%.0f\n", $2 + $3 + $4 + $7 + $8; exit }' /proc/stat
    fi
}

# Print `busy REASON` if programs use the CPU, `deaf CARD` for each network card that cannot wake the node, and
# `suspends` if the node can suspend to memory. This takes 2 seconds.
inspect_node() {
    local ticks_before percent file card
    ticks_before=$(count_ticks)
    sleep 2
    # A hundredth of a second of CPU time in each second is one percent of a CPU.
    percent=$((($(count_ticks) - ticks_before) / 2))
    if [ "$percent" -ge $BUSY_PERCENT ]; then
        echo "busy programs use $percent % of a CPU"
    fi

    for file in /sys/class/net/*/device/power/wakeup; do
        if grep -qx disabled "$file"; then
            # The card's name is the part of the path that the * has matched.
            card=${file#/sys/class/net/}
            echo "deaf ${card%%/*}"
        fi
    done

    if ! is_container && grep -qw mem /sys/power/state; then
        echo suspends
    fi
} 2>/dev/null

# Print `BOOT_ID:START:SUSPENDS`, a text that changes with each boot and each suspend. So it shows whether the node has
# slept between two calls.
# START is the start time of process 1, because a container keeps its host's boot id.
# SUSPENDS is the number of suspends since the boot, or `unknown`.
print_period() {
    local boot_id init_start suspends
    boot_id=$(cat /proc/sys/kernel/random/boot_id)
    # The start time is field 20 after the name of the process, which ends with a parenthesis.
    init_start=$(sed 's/.*) //' /proc/1/stat | cut -d ' ' -f 20)
    suspends=$(cat /sys/power/suspend_stats/success || echo unknown)
    echo "$boot_id:$init_start:$suspends"
}

# switch_off suspend|poweroff
# Run this verb of systemctl. If the login may not do that, try sudo without a password.
switch_off() {
    local verb="$1"
    if systemctl --no-ask-password "$verb" 2>/dev/null; then
        return 0
    fi
    if [ "$(id -u)" = 0 ]; then
        # This time, the error is shown.
        systemctl "$verb"
    else
        sudo -n systemctl "$verb"
    fi
}

# send_packet MAC BROADCAST
# Send a Wake-on-LAN packet to UDP port 9: six bytes 0xff, and then 16 times the MAC, which is given as 12 hex digits.
# A shell cannot send to a broadcast address, so this uses Python, or else Perl.
send_packet() {
    local mac="$1" broadcast="$2"
    local in_python='
import socket, sys
mac, broadcast = sys.argv[1:]
sender = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
sender.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
sender.sendto(bytes.fromhex("ff" * 6 + mac * 16), (broadcast, 9))'
    # shellcheck disable=SC2016
    local in_perl='socket(S, PF_INET, SOCK_DGRAM, 0); setsockopt(S, SOL_SOCKET, SO_BROADCAST, 1);
send(S, pack("H*", "ff" x 6 . $ARGV[0] x 16), 0, sockaddr_in(9, inet_aton($ARGV[1]))) or die "$!\n"'

    if ! python3 -c "$in_python" "$mac" "$broadcast" 2>/dev/null; then
        perl -MSocket -e "$in_perl" "$mac" "$broadcast"
    fi
}

case $1 in
    period) print_period ;;
    inspect) inspect_node ;;
    sleep) switch_off "$2" ;;
    send)
        shift
        while [ $# != 0 ]; do
            send_packet "$1" "$2" || exit
            shift 2
        done
        ;;
esac
