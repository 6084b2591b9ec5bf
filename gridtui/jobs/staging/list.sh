# List the outputs in a job's directory. download.py runs this on the node.
#
# $1 is the directory, and $2 the maximum number of names. The other arguments are for find, and end with -print0.
# For each name, this prints a letter for its type, the name, and NUL. The letters are f (file), l (link), d (directory)
# and o (other). The exit status is 66 if the directory is gone, and 69 if a program is missing.
# A complete list ends with the name `/`. Without that, a program of the pipeline has died, or the limit was reached.
directory=$1
max_names=$2
shift 2
cd -- "$directory" || exit 66
LC_ALL=C
export LC_ALL

for tool in find tr head xargs; do
    if ! command -v "$tool" >/dev/null 2>&1; then
        echo "$tool is not installed" >&2
        exit 69
    fi
done

# This script tests the types with the shell's builtins, to avoid a process per file.
# shellcheck disable=SC2016 # the inner shell expands it
print_types='for name; do
    if [ -L "$name" ]; then
        type=l
    elif [ -f "$name" ]; then
        type=f
    elif [ -d "$name" ]; then
        type=d
    else
        type=o
    fi
    printf "%s%s\0" "$type" "$name"
done'

list_names() {
    find . "$@"
    # The status 1 means that find has gone on after an error, which it has printed.
    [ $? -gt 1 ] || printf '/\0'
}

# head stops find at the limit. It counts lines, so swap NUL and newline before it, and back after it.
list_names "$@" | tr '\0\n' '\n\0' | head -n "$max_names" | tr '\n\0' '\0\n' | xargs -0 -r sh -c "$print_types" sh
