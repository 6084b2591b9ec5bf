# Run relay.py, which is on standard input, with the Python $1. -I keeps files in the home from replacing its modules.
if ! command -v "$1" >/dev/null; then
    echo "$1 is not installed" >&2
    exit 1
fi
# No `exec`: by this shell, the search for uses of a node knows that the program is gridtui's, and no work of a person.
"$1" -I -S -
exit
