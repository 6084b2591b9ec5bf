# The probe `devices`: which network interfaces and disks are physical. devices.py parses the output.
# It is part of the probe loop. loop.sh has the rules, and defines begin_section.

# Print `net NAME` or `disk NAME` for each device that has a driver, which its link `device` shows. Starts no process.
probe_devices() {
    begin_section devices
    # The probe loop has turned off patterns such as `*`, so turn them on until this function ends.
    # A pattern without a match stays as it is, which is why both loops test that the link exists.
    set +f
    for link in /sys/class/net/*/device; do
        folder=${link%/device}
        # Skip an interface whose master (the interface that it is attached to) has a driver too. Its traffic is counted
        # there.
        if [ -e "$link" ] && [ ! -e "$folder/master/device" ]; then
            echo "net ${folder##*/}"
        fi
    done
    for link in /sys/block/*/device; do
        folder=${link%/device}
        if [ -e "$link" ]; then
            echo "disk ${folder##*/}"
        fi
    done
    set -f
}
