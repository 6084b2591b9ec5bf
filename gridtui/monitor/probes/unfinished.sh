# The probe `unfinished`: systemd units whose current run has no result yet. unfinished.py parses the output.
# It is part of the probe loop. loop.sh has the rules, and defines begin_section.
# shellcheck disable=SC2154

# Print what the probe `units` has just found: the units that are not active, the line `timers`, and the properties of
# the timers whose service runs. Without systemd the section is empty.
probe_unfinished() {
    begin_section unfinished
    if [ -d /run/systemd/system ]; then
        printf '%s\ntimers\n%s\n' "$inactive_units" "$timer_properties"
    fi
}
