# The probe `reboot`: whether the node needs a reboot, or has scheduled one. reboot.py parses the output.
# It is part of the probe loop. loop.sh has the rules, and defines begin_section, $time_limit and $clock (the node's
# time). next_boot.sh finds the signs that a reboot is needed.
#
# Asking rpm is costly. So $reboot_finding is set to `TIME.PACKAGE`: the time of rpm's database, and the answer, which
# may be empty. It is used until the database changes, and lasts from one `gridtui check` to the next.
# shellcheck disable=SC2086,SC2154

# Print the lines of print_reboot_signs, the time of a scheduled reboot, and `ok`.
# Starts no process, unless rpm's database or the running kernel's file has changed since the boot.
probe_reboot() {
    begin_section reboot
    set +f
    recall_updated_package
    print_reboot_signs
    set -f
    if [ -r /run/systemd/shutdown/scheduled ]; then
        print_scheduled_reboot </run/systemd/shutdown/scheduled
    fi
    echo ok
}

# Set $updated_package as find_updated_package does, but ask rpm only once for each state of its database.
recall_updated_package() {
    updated_package=
    rpm_database=
    for path in /var/lib/rpm/Packages /var/lib/rpm/rpmdb.sqlite /usr/lib/sysimage/rpm/rpmdb.sqlite; do
        if [ -e $path ]; then
            rpm_database=$path
        fi
    done
    if ! has_changed_since_boot $rpm_database || ! is_rpm_system; then
        return 0
    fi

    rpm_time=$(stat -c %Y $rpm_database)
    if [ "${reboot_finding%%.*}" = "$rpm_time" ]; then
        updated_package=${reboot_finding#*.}
    elif find_updated_package $time_limit && [ "$rpm_time" -lt "${clock%.*}" ]; then
        # A further change in this very second would have the same time.
        reboot_finding=$rpm_time.$updated_package
    fi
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
