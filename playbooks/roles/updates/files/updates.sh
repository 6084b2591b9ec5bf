# The timers of the role updates. CHECK 1 changes nothing. Prints a line per change.
#
#   look                          the package manager: apt, dnf or dnf5
#   dnf                           automatic.conf, a separator, the excluded packages of dnf.conf, and a line if NVIDIA's modules are prebuilt. Needs kernels.sh
#   apply CHECK RELOAD TIMER...   enable and start the timers, and stop the reboot window unless it is among them
#   leave CHECK                   before an undo: remove the default with which unattended-upgrades has turned itself on
set -eu
if [ "$1" = look ]; then
    [ -d /run/systemd/system ] || { echo 'The role updates needs systemd on the node, for its timers.' >&2 && exit 1; }
    if command -v apt-get >/dev/null && command -v dpkg-query >/dev/null; then
        echo apt
    else
        case $(readlink -f /usr/bin/dnf) in */dnf5) echo dnf5 ;; *) echo dnf ;; esac
    fi
    exit
fi
if [ "$1" = dnf ]; then
    # An earlier release replaced the whole file. Its record has the owner's.
    file=/etc/dnf/automatic.conf
    ! grep -qs '^# Written by the playbook updates' $file || file=/var/lib/gridtui/record/updates/copies$file
    cat $file 2>/dev/null || :
    printf '\n== dnf.conf\n'
    grep -s ^exclude /etc/dnf/dnf.conf || :
    ! needs_kmod_packages || echo '== prebuilt modules'
    exit
fi
if [ "$1" = leave ]; then
    # If the role has installed the package and it stays, it would go on without our exceptions, and upgrade GPU drivers.
    file=/etc/apt/apt.conf.d/20auto-upgrades
    if grep -qsx unattended-upgrades /var/lib/gridtui/record/updates/packages &&
        cmp -s $file /usr/share/unattended-upgrades/20auto-upgrades; then
        echo "removed $file"
        [ "$2" = 1 ] || rm $file
    fi
    exit
fi
check=$2 reload=$3
shift 3
control() { [ "$check" = 1 ] || systemctl -q "$@"; }

# Before the reload: an active timer without a file counts as failed.
if ! echo "$*" | grep -q gridtui-reboot && systemctl -q is-active gridtui-reboot.timer; then
    echo 'stopped gridtui-reboot.timer'
    control stop gridtui-reboot.timer
fi
[ "$reload" = 0 ] || control daemon-reload
for timer; do
    state=$(systemctl is-enabled "$timer" 2>/dev/null) || :
    if [ "$reload" = 0 ] && [ "$state" = enabled ] && systemctl -q is-active "$timer"; then continue; fi
    echo "started $timer"
    [ "$state" != masked ] || control unmask "$timer"
    [ "$state" = enabled ] || control enable "$timer"
    control restart "$timer"
done
