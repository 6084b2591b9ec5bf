# Prints a node's processes, in sections that begin with `@NAME`. Start reading at `main`, below.
#
# top.py parses the output, and sets these variables:
#   $PAUSE           the seconds between the two readings, from which it computes the CPU usage
#   $MAX_PARTS       lines of one command line
#   $MAX_LINE        bytes of one such line
#   $MAX_COMMANDS    bytes of all command lines
# The script is sent as one line between single quotes: shell.py says what that requires.
# shellcheck disable=SC2154

# Print the uptime, and the first 24 fields of each process's status: `PID (NAME) STATE` and 21 numbers.
# The name can contain spaces and parentheses, so the greedy `.*)` matches up to the last parenthesis.
print_reading() {
    echo @uptime
    cat /proc/uptime
    echo @stat
    cat /proc/[0-9]*/stat | sed -n -e "s/^\([0-9]* (.*) [A-Za-z]\(  *-*[0-9][0-9]*\)\{21\}\).*/\1/p"
}

# Print the section @login: the boot id, and then `UID NAME` of the login's user, unless that user has no name.
print_login() {
    echo @login
    cat /proc/sys/kernel/random/boot_id
    if id -u -n >/dev/null; then
        echo "$(id -u) $(id -u -n)"
    fi
}

# Print `PID/cmdline:TEXT` for each line of each command line, with spaces between the arguments.
# grep puts the PID before every line, so that arguments cannot imitate another process.
print_command_lines() {
    echo @commands
    # shellcheck disable=SC2164
    cd /proc
    # Reading the command line of a stuck process can hang, so use `timeout` if it works here.
    time_limit=
    if timeout 5 true; then
        time_limit="timeout 5"
    fi
    # grep prints up to $MAX_PARTS lines of each file, because the empty pattern matches every line.
    # tr turns the NUL after each argument into a space. cut limits each line, and head limits the whole output.
    $time_limit grep -a -H -m "$MAX_PARTS" "" [0-9]*/cmdline |
        tr "\000" " " | cut -b "-$MAX_LINE" | head -c "$MAX_COMMANDS"
    # End the last line, in case head has cut it.
    echo
}

# Print all sections: two readings, the login, the bytes in a page of memory, `USER /proc/PID` for each process, our own
# PID, and the command lines.
main() {
    export LC_ALL=C
    exec 2>/dev/null
    # shellcheck disable=SC2164
    cd /

    print_reading
    # Not every `sleep` knows fractions.
    sleep "$PAUSE" || sleep 1
    print_reading

    print_login
    echo @page
    getconf PAGESIZE || echo 4096
    echo @owners
    stat -c "%U %n" /proc/[0-9]*
    echo @self
    echo $$
    print_command_lines
    echo @end
}

main
