# Run a custom command: in the user's bash if that is the login shell, otherwise in sh. With bash, a command that
# the user has typed before keeps its meaning when it gets a placeholder.
#
# tasks.py sends this script to the node, or runs it on this machine. $1 is the text of the command.
#
# tasks.py joins the lines with "; ", so each line must be a complete command. The simulated nodes
# (gridtui/sim/custom.py) recognise the result by its first words.

case $SHELL in */bash) exec "$SHELL" --norc -c "$1" ;; esac
exec /bin/sh -c "$1"
