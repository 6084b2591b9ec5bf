# shellcheck shell=sh
# The functions that run in gridtui's tmux windows and panes, on the machine of the dashboard.
#
# tmux.py appends calls of these functions to this text, and has the result run by `/bin/sh -c`.
# It removes the comments first, because tmux limits a command to 16 kB.

# Run ssh, and exit with its status. If the connection failed or was lost, first show a message and wait for Enter.
# Otherwise tmux would close the window before the user has read the error.
# Arguments: the message, then the command and its arguments.
run_ssh() {
    local failure_message="$1"
    local ssh_failed=255 # see EXIT STATUS in ssh(1)
    shift

    "$@"
    local exit_status=$?
    if [ "$exit_status" -eq "$ssh_failed" ]; then
        printf '\n%s' "$failure_message"
        read -r _
    fi
    exit "$exit_status"
}

# In a new pane, wait until a terminal shows the panes, and then until it is this pane's turn to log in.
# Exits if tmux fails.
# Arguments: the tmux channel that is signalled when the terminal is attached, and the seconds to wait after that.
wait_for_turn() {
    local start_channel="$1"
    local login_delay="$2"

    tmux wait-for "$start_channel" || exit
    # The line above needs TMUX to find the panes' own tmux server. The programs that follow do not inherit it.
    unset TMUX
    sleep "$login_delay"
}

# Show the panes in this terminal until they close. If that fails, end their session and exit with status 1.
# Arguments: the socket of the panes' tmux server, their session, then the tmux commands that attach to it.
show_panes() {
    local server_socket="$1"
    local pane_session="$2"
    shift 2

    unset TMUX # otherwise tmux refuses to attach from within another tmux
    if ! tmux -S "$server_socket" "$@"; then
        tmux -S "$server_socket" kill-session -t "$pane_session"
        exit 1
    fi
}
