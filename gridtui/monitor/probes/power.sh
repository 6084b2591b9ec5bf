# The probe `power`: chargers and batteries. power.py parses the output.
# It is part of the probe loop. loop.sh has the rules, and defines begin_section and $time_limit.
# shellcheck disable=SC2154

SUPPLIES=/sys/class/power_supply

# Print `PATH:VALUE` for the files of each power supply. Without a supply, no process is started.
probe_power() {
    begin_section power
    # File name patterns are off in the loop. A pattern without a match stays as it is, so $1 then does not exist.
    set +f
    set -- $SUPPLIES/*/type
    if [ -e "$1" ]; then
        # The time limit is for drivers that ask an embedded controller. /dev/null makes grep always print the path.
        $time_limit grep -s . /dev/null $SUPPLIES/*/type $SUPPLIES/*/scope $SUPPLIES/*/online \
            $SUPPLIES/*/status $SUPPLIES/*/capacity $SUPPLIES/*/present
    fi
    set -f
}
