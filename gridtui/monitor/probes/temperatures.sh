# The probe `temperatures`. temperatures.py parses the output.
# It is part of the probe loop. loop.sh has the rules, and defines begin_section, $time_limit and $timed_out_probes.
# shellcheck disable=SC2154

# Print `PATH:VALUE` for the temperature, name and critical limit of each sensor. Starts no process without a sensor.
probe_temperatures() {
    begin_section temperatures
    # File name patterns are off in the loop. "$@" gets the files, and any pattern that matches none.
    set +f
    set -- /sys/class/hwmon/hwmon*/temp*_input /sys/class/thermal/thermal_zone*/temp \
        /sys/class/hwmon/hwmon*/name /sys/class/hwmon/hwmon*/temp*_label /sys/class/hwmon/hwmon*/temp*_crit \
        /sys/class/thermal/thermal_zone*/type
    set -f
    has_temperature_file "$@" || return 0

    # With /dev/null as a further file, grep always prints the path. A status from 124 on means that the time ran out.
    $time_limit grep -s . /dev/null "$@"
    if [ $? -ge 124 ]; then
        timed_out_probes="$timed_out_probes temperatures"
    fi
}

# has_temperature_file PATH...: succeed if one of these exists and holds a temperature, and not only a name or limit.
has_temperature_file() {
    for path in "$@"; do
        case $path in
            *input | */temp)
                if [ -e "$path" ]; then
                    return 0
                fi
                ;;
        esac
    done
    return 1
}
