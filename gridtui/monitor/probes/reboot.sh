# The probe `reboot`: whether the node needs a reboot, or has scheduled one. reboot.py parses the output.
# It is part of the probe loop. loop.sh has the rules, and defines begin_section and $clock (the node's time).
# shellcheck disable=SC2086,SC2154,SC3013

# Print `file` if an update has left the file reboot-required, and otherwise the lines of print_boot_stamp.
# Also print the time of a scheduled reboot. The last line is `ok`.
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
# If it is a reboot, print `due MICROSECONDS CLOCK`: its time, and the time now. systemd writes USEC before MODE.
print_scheduled_reboot() {
    microseconds=
    while read -r line; do
        case $line in
            USEC=*) microseconds=${line#*=} ;;
            MODE=reboot | MODE=kexec) echo "due $microseconds $clock" ;;
        esac
    done
}

# If a kernel, the boot menu or rpm's database has changed since the boot, print `stamp` and the times of those files.
# The controller then asks next_boot.sh whether a reboot is due, and again when the times change. That script explains
# these files and $boot_mark. It is too long for the loop. Without such a change, this starts no process.
print_boot_stamp() {
    set -- /var/lib/rpm/Packages /var/lib/rpm/rpmdb.sqlite /usr/lib/sysimage/rpm/rpmdb.sqlite
    # A container runs the kernel of its host.
    if [ ! -e /.dockerenv ] && [ ! -e /run/.containerenv ] && [ ! -e /run/systemd/container ]; then
        read -r release </proc/sys/kernel/osrelease
        set -- "$@" /lib/modules/ /boot/vmlinuz-* /etc/kernel/*pin "/var/lib/dpkg/info/linux-image-$release.list"
        set -- "$@" /boot/grub*/grub.cfg /boot/loader/entries/ /etc/kernel/
    fi
    boot_mark=/run/dbus/system_bus_socket
    [ -e $boot_mark ] || boot_mark=/sys/

    for path in "$@"; do
        if [ "$path" -nt $boot_mark ]; then
            echo stamp
            stat -L -c %z "$@" /boot/grub*/grubenv /boot/efi/loader/ /efi/loader/ /boot/loader/
            return
        fi
    done
}
