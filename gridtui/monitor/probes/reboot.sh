# The probe `reboot`: whether the node needs a reboot, or has scheduled one. reboot.py parses the output.
# It is part of the probe loop. loop.sh has the rules, and defines begin_section and $clock (the node's time).
# shellcheck disable=SC2086,SC2154,SC3013

# Print `file` if an update has left the file reboot-required, and otherwise the lines of print_boot_stamp.
# Also print the time of a scheduled shutdown. The last line is `ok`.
probe_reboot() {
    begin_section reboot
    if [ -r /run/systemd/shutdown/scheduled ]; then
        print_scheduled_reboot </run/systemd/shutdown/scheduled
    fi
    if [ -e /run/reboot-required ] || [ -e /var/run/reboot-required ]; then
        echo file
    else
        set +f
        print_boot_stamp
        set -f
    fi
    echo ok
}

# Read the lines `NAME=VALUE` in which systemd notes a scheduled shutdown.
# Print `due MICROSECONDS CLOCK MODE=KIND`: its time, the time now, and its kind. systemd writes USEC before MODE.
print_scheduled_reboot() {
    microseconds=
    while read -r line; do
        case $line in
            USEC=*) microseconds=${line#*=} ;;
            MODE=*) echo "due $microseconds $clock $line" ;;
        esac
    done
}

# Print `stamp` if a kernel, the boot menu or rpm's database has changed since the boot. The controller then asks
# next_boot.sh, which is too long for the loop, whether a reboot is due. It explains these files and $boot_mark.
#
# The controller asks again when dpkg's database changes, which the probe `packages` watches. For a change that dpkg
# has not made, also print the times of the files. Only that starts a process.
print_boot_stamp() {
    read -r release </proc/sys/kernel/osrelease
    set -- /lib/modules/ /boot/vmlinuz-* "/var/lib/dpkg/info/linux-image-$release.list" /etc/kernel/ /etc/kernel/*pin
    set -- "$@" /boot/grub*/grub.cfg /boot/loader/entries/ /var/lib/rpm/Packages /var/lib/rpm/rpmdb.sqlite
    set -- "$@" /usr/lib/sysimage/rpm/rpmdb.sqlite
    boot_mark=/run/dbus/system_bus_socket
    [ -e $boot_mark ] || boot_mark=/sys/
    is_any_newer $boot_mark "$@" || return 0

    echo stamp
    set -- "$@" /boot/grub*/grubenv /boot/efi/loader/ /efi/loader/ /boot/loader/
    if [ ! -e /var/lib/dpkg/status ] || is_any_newer /var/lib/dpkg/status "$@"; then
        stat -L -c %z "$@"
    fi
}

# is_any_newer FILE OTHER...: succeed if one of the others was modified after the file.
is_any_newer() {
    for path in "$@"; do
        [ "$path" -nt "$1" ] && return 0
    done
}
