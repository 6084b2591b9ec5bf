# Run a command on a node, and wait for it. multiplexed.py sends this script with every command that goes through a
# shared OpenSSH master, because ssh can neither send a signal nor report one.
#
# $1 is the command, for the user's login shell. Before it starts, the line `gridtui-process PID` is printed, so that
# gridtui can signal it later. The exit status is that of the command, or 128 + n after signal n.

# This shell would print a message such as `Terminated` if the command is killed. So silence its standard error, and
# keep the real one in descriptor 3 for the command.
exec 3>&2 2>/dev/null

(
    exec 2>&3 3>&-
    # As under sshd, the command leads its own session, if setsid is installed. The inner shell prints its own process
    # id and then becomes the command, so its variables must not be expanded here.
    # shellcheck disable=SC2016,SC2046
    exec $(command -v setsid) /bin/sh -c 'echo gridtui-process $$; exec "${SHELL:-/bin/sh}" -c "$1"' sh "$1"
)

# Without a last command, some shells would replace themselves with the subshell instead of waiting for it.
exit
