# Run one custom command in the dashboard's terminal, and exit with its status. tasks.py runs this script on this
# machine, once for each node.
#
# Arguments: PAUSE BANNER PROGRAM [ARGUMENT...]
#   PAUSE   "yes" to wait for Enter afterwards, so that the user can read the output
#   BANNER  the line to print first

# The names have a prefix, so that they do not replace variables that the program should inherit.
gridtui_pause="$1"
gridtui_banner="$2"
shift 2

printf '%s\n' "$gridtui_banner"

# Ctrl+C ends the program, but not this script.
trap : INT
"$@"
status=$?
trap - INT

if [ "$gridtui_pause" = yes ]; then
    printf '\n[exit %s] press Enter to continue ' "$status"
    read -r _
fi
exit "$status"
