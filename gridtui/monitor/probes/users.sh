# The probe `users`: who is logged in, and when their terminals were last used. users.py parses the output.
# It is part of the probe loop. loop.sh has the rules, and defines begin_section, $nonce, $newline and $now (the time).
# utmp is the traditional file of logins, which `who` reads. Some nodes have only the files of systemd's logind.
# shellcheck disable=SC2154

MAX_LOGIND_SESSIONS=500

# Print three sections: users.who (whether the node has a utmp file, and the output of `who`), users.sessions (what
# logind knows, only without utmp) and users.terminals (only if there is a session).
probe_users() {
    begin_section users.who
    # Run `who` even without utmp, because logind's files name no terminal for SSH logins. Its output is printed below.
    who_output=$(who)
    # Of a very long list, keep the first 1000 lines.
    if [ ${#who_output} -ge 50000 ]; then
        who_output=$(who | sed 1000q)
    fi

    sessions=
    if [ -e /run/utmp ] || [ -e /var/run/utmp ]; then
        echo 'utmp yes'
    else
        echo 'utmp no'
        read_logind_sessions
    fi

    # A line `@$nonce NAME` begins a section, as begin_section does. One printf for all four parts saves writes.
    printf '%s\n' "$who_output" "@$nonce users.sessions" "$sessions" "@$nonce users.terminals"
    if [ "$who_output" ] || [ "$sessions" ]; then
        print_terminals
    fi
}

# Set $sessions to lines `PATH:NAME=VALUE` from the files of logind's sessions.
read_logind_sessions() {
    set +f
    # The pattern ends in a digit to skip logind's pipes ID.ref, which would block.
    set -- /run/systemd/sessions/*[0-9]
    if [ -e "$1" ]; then
        # Keep only the last $MAX_LOGIND_SESSIONS files.
        if [ $# -gt $MAX_LOGIND_SESSIONS ]; then
            shift $(($# - MAX_LOGIND_SESSIONS))
        fi
        # With /dev/null as a further file, grep always prints the path.
        sessions=$(grep -s -E '^(USER|TTY|TYPE|CLASS|REMOTE_HOST|STATE)=' /dev/null "$@")
    fi

    # A pseudo-terminal may be open without a session. An empty line in $sessions makes probe_users list it anyway.
    set -- /dev/pts/[0-9]*
    if [ -z "$sessions" ] && [ -e "$1" ]; then
        sessions=$newline
    fi
    set -f
}

# Print the time, and then `LAST_READ UID PATH` for each terminal.
print_terminals() {
    echo "now $now"
    set +f
    stat -c '%X %u %n' -- /dev/pts/[0-9]* /dev/tty[1-9] /dev/tty1[0-2] /dev/ttyS[0-9] /dev/hvc0 /dev/console
    set -f
}
