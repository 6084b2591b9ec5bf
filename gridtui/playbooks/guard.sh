# Runs the guard as root, and passes all arguments on to it. The guard is a program on the node that rolls back a risky
# change unless it is confirmed in time. guard.py sends this script after setting these variables:
#
#   guard_path      the path of the guard on the node
#   has_password    1 if the sudo password follows on standard input, or 0
#
# guard.py joins the lines into one, because csh rejects a line break in quotes. So put no comment after a command,
# and use no compound command but `if ... then ... fi`.
# shellcheck disable=SC2154 # guard.py sets the variables

if [ "$(id -u)" = 0 ]; then
    exec "$guard_path" "$@"
fi

# The controller recognises sudo's errors by their English words.
LC_ALL=C
export LC_ALL
if [ "$has_password" = 1 ]; then
    # sudo reads the password only if it needs one.
    exec sudo -S -p '' -- "$guard_path" "$@"
fi
exec sudo -n -- "$guard_path" "$@"
