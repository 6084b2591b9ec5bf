# The parts of the role `updates` that are not files. The role's tasks run it as root, with one of these commands:
#
#   look                          print the package manager: apt, dnf or dnf5, or proxmox for apt on a Proxmox node
#   dnf                           print dnf's settings. This needs needs_kmod_packages of kernels.sh
#   apply CHECK RELOAD TIMER...   enable and start the timers, and stop that of the reboot window unless it is named
#   leave CHECK                   before an undo: turn off the automatic updates that the package has turned on itself
#
# CHECK is 1 for a dry run, or 0. RELOAD is 1 if the role has changed a file, or 0.
# `apply` and `leave` print a line for each change. The "reboot window" is the time at which gridtui-reboot.timer
# reboots the node if updates need that.
set -eu
# What the role has changed: `packages` lists those that it has installed, and copies/PATH is the original of a file.
RECORD=/var/lib/gridtui/record/updates

# Succeeds if the script must only say what it would change.
is_dry_run() {
    [ "$CHECK" = 1 ]
}

# Succeeds if one of the packages is installed that gridtui/monitor/probes/updates.sh calls PROXMOX_PACKAGES.
is_proxmox() {
    dpkg-query -s proxmox-ve pve-manager proxmox-backup-server proxmox-mailgateway pmg-api 2>/dev/null |
        grep -q '^Status: .* installed$'
}

# The command `look`: prints apt, proxmox, dnf or dnf5. Exits if the node does not run systemd.
print_package_manager() {
    if [ ! -d /run/systemd/system ]; then
        echo 'The role updates needs systemd on the node, for its timers.' >&2
        exit 1
    fi
    if command -v apt-get >/dev/null && command -v dpkg-query >/dev/null; then
        if is_proxmox; then
            echo proxmox
        else
            echo apt
        fi
        return
    fi
    # With version 5, dnf is a link to dnf5.
    case $(readlink -f /usr/bin/dnf) in
        */dnf5) echo dnf5 ;;
        *) echo dnf ;;
    esac
}

# The command `dnf`: prints automatic.conf, a line `== dnf.conf`, and the lines of dnf.conf that exclude packages.
# A line `== prebuilt modules` follows if NVIDIA's modules come prebuilt for each kernel.
# automatic.conf is the configuration of dnf's automatic updates.
print_dnf_settings() {
    local automatic_conf=/etc/dnf/automatic.conf
    # An earlier release replaced the whole file. The record has the owner's original.
    if grep -qs '^# Written by the playbook updates' "$automatic_conf"; then
        automatic_conf=$RECORD/copies$automatic_conf
    fi
    cat "$automatic_conf" 2>/dev/null || :

    printf '\n== dnf.conf\n'
    grep -s ^exclude /etc/dnf/dnf.conf || :
    if needs_kmod_packages; then
        echo '== prebuilt modules'
    fi
}

# The command `leave`: turns off the automatic updates that the package unattended-upgrades has turned on by itself.
# It removes the package's default file 20auto-upgrades, if the role has installed the package and nobody has edited the
# file. The package may stay after the undo. Without the role's list of excluded packages, it would upgrade GPU drivers.
remove_default_activation() {
    local activation=/etc/apt/apt.conf.d/20auto-upgrades
    local default=/usr/share/unattended-upgrades/20auto-upgrades
    if grep -qsx unattended-upgrades $RECORD/packages && cmp -s $activation $default; then
        echo "removed $activation"
        is_dry_run || rm $activation
    fi
}

# change_units ARGUMENT...
# Runs systemctl, except in a dry run.
change_units() {
    is_dry_run || systemctl -q "$@"
}

# start_timer TIMER RELOAD
# Enables and restarts a timer. One that is enabled and runs is left alone, unless RELOAD says that files have changed.
start_timer() {
    local timer="$1"
    local reload="$2"
    local state
    state=$(systemctl is-enabled "$timer" 2>/dev/null) || :
    if [ "$reload" = 0 ] && [ "$state" = enabled ] && systemctl -q is-active "$timer"; then
        return 0
    fi

    echo "started $timer"
    if [ "$state" = masked ]; then
        change_units unmask "$timer"
    fi
    if [ "$state" != enabled ]; then
        change_units enable "$timer"
    fi
    change_units restart "$timer"
}

# apply_timers RELOAD TIMER...
# The command `apply`: starts these timers, and stops that of the reboot window unless it is among them.
# RELOAD is 1 if the role has changed a file, so that systemd must read its units again, or 0.
apply_timers() {
    local reload="$1"
    local timer
    shift
    # This comes before the reload, because an active timer whose file is gone counts as failed.
    if ! echo "$*" | grep -q gridtui-reboot && systemctl -q is-active gridtui-reboot.timer; then
        echo 'stopped gridtui-reboot.timer'
        change_units stop gridtui-reboot.timer
    fi
    if [ "$reload" != 0 ]; then
        change_units daemon-reload
    fi
    for timer; do
        start_timer "$timer" "$reload"
    done
}

case $1 in
    look) print_package_manager ;;
    dnf) print_dnf_settings ;;
    leave)
        CHECK=$2
        remove_default_activation
        ;;
    *)
        # The command `apply`.
        CHECK=$2
        shift 2
        apply_timers "$@"
        ;;
esac
