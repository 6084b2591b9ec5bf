# The probe `reboot`: whether the node needs a reboot, or has scheduled one. reboot.py parses the output.
# It is part of the probe loop. loop.sh has the rules, and defines begin_section and $clock (the node's time).
# shellcheck disable=SC2154

# Print a word for each sign that a reboot is needed: `file` if an update has left the file reboot-required, and
# `modules` if the running kernel's modules are gone. Also print the time of a scheduled reboot.
# The last line is `ok`. Starts no process.
probe_reboot() {
    begin_section reboot
    if [ -e /run/reboot-required ] || [ -e /var/run/reboot-required ]; then
        echo file
    fi
    if [ -r /run/systemd/shutdown/scheduled ]; then
        print_scheduled_reboot </run/systemd/shutdown/scheduled
    fi
    if ! is_container && has_lost_kernel_modules; then
        echo modules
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

# Succeed if Docker, podman or systemd has marked this system as a container.
is_container() {
    [ -e /.dockerenv ] || [ -e /run/.containerenv ] || [ -e /run/systemd/container ]
}

# Succeed if the running kernel has no modules on the disk, although another kernel has.
# If none has, this is simply a kernel without modules.
has_lost_kernel_modules() {
    release=
    read -r release </proc/sys/kernel/osrelease
    if [ -z "$release" ] || [ -d "/lib/modules/$release" ]; then
        return 1
    fi

    # "$@" gets the modules of all kernels. The probe loop has turned file name patterns off, so turn them on briefly.
    set +f
    set -- /lib/modules/*/kernel
    set -f
    for folder in "$@"; do
        if [ -d "$folder" ]; then
            return 0
        fi
    done
    return 1
}
