# The probe `power`: chargers and batteries. power.py parses the output.
# It is part of the probe loop. loop.sh has the rules, and defines begin_section and $time_limit.
# shellcheck disable=SC2154

SUPPLIES=/sys/class/power_supply

# Print `PATH:VALUE` for the files of each power supply. Without a supply, no process is started.
probe_power() {
    begin_section power
    # The probe loop has turned file name patterns off.
    set +f
    # Test whether there is a supply. If there is none, $1 is the pattern itself, which is no file.
    set -- $SUPPLIES/*/type
    if [ -e "$1" ]; then
        # `grep .` prints each line that is not empty. With /dev/null as a further file, it always adds the path.
        # The time limit is for drivers that ask an embedded controller.
        $time_limit grep -s . /dev/null $SUPPLIES/*/type $SUPPLIES/*/scope $SUPPLIES/*/online \
            $SUPPLIES/*/status $SUPPLIES/*/capacity $SUPPLIES/*/present
    fi
    set -f
}
