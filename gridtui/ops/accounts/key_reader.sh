# Read files with authorized keys. keys.sh runs this in a shell of its own, so that it can have a timeout and a user.
#
# Usage: key_reader.sh MODE TASK...
# A task is `NAME:UID:GID:HOME:FILE`. In the mode `root`, this script reads for many users at once. So it follows no
# symbolic link to a file, which could lead to a device, and prints `retry:TASK` for what it cannot read. In the mode
# `user`, it has the rights of the files' user.
# shellcheck disable=SC3013,SC3043
set -f
mode=$1
shift

MAX_BYTES=1000000
MAX_KEYS=200
NEWLINE='
'
IFS=$NEWLINE
checked_paths=''

# split_task TASK
# Set `name`, `home` and `file`.
split_task() {
    local IFS=:
    # shellcheck disable=SC2086 # split at the colons
    set -- $1
    name=$1
    home=$4
    shift 4
    file=$*
}

# give_up TASK
give_up() {
    if [ "$mode" = root ]; then
        printf 'retry:%s\n' "$1"
    else
        printf 'hidden:%s:unreadable\n' "${1%%:*}"
    fi
}

# print_checked_paths NAME HOME FILE
# Print what sshd checks with StrictModes: the file, and the directories above it up to the home, or else up to /.
print_checked_paths() {
    local name="$1" home="$2" path="$3"
    while :; do
        printf 'checked:%s:%s\n' "$name" "${path:-/}"
        checked_paths="$checked_paths${path:-/}$NEWLINE"
        if [ -z "$path" ] || [ "$path" -ef "$home" ]; then
            return 0
        fi
        path=${path%/*}
    done
}

# print_key_lines NAME TEXT
print_key_lines() {
    local name="$1" line count=0
    for line in $2; do
        case $line in
            \#*) continue ;;
            *AAAA*) count=$((count + 1)) ;; # every key begins like this
            *) continue ;;
        esac
        if [ $count -gt $MAX_KEYS ]; then
            printf 'hidden:%s:long\n' "$name"
            return 0
        fi
        printf 'key_line:%s:%s\n' "$name" "$line"
    done
}

# read_file TASK
read_file() {
    local text
    split_task "$1"

    if [ "$mode" = root ]; then
        cd -P "${file%/*}/" || return
        file=${PWD%/}/${file##*/}
        text=$(dd if="$file" iflag=nofollow,nonblock bs=$MAX_BYTES count=1) || return
    else
        if [ -L "$file" ]; then
            file=$(readlink -f "$file") || return
        fi
        cd -P "${file%/*}/" || return
        file=${PWD%/}/${file##*/}
        text=$(head -c $MAX_BYTES "$file") || return
    fi
    # The user chooses the target of a link, and must not be able to forge a record with it.
    case $file in
        *"$NEWLINE"*) return 1 ;;
    esac

    printf 'key_file:%s\n' "$name"
    print_checked_paths "$name" "$home" "$file"
    print_key_lines "$name" "$text"
}

# read_if_present TASK STATUS
# STATUS is the answer of `stat` for the task's file: its size and type, or an error.
read_if_present() {
    case $2 in
        *': No such file'* | *': Not a directory'* | '0 regular'*) ;;
        *' regular file')
            if [ "${2%% *}" -gt $MAX_BYTES ]; then
                printf 'hidden:%s:long\n' "${1%%:*}"
            elif ! read_file "$1"; then
                give_up "$1"
            fi
            ;;
        *) give_up "$1" ;;
    esac
}

files=''
for task in "$@"; do
    split_task "$task"
    files="$files$file$NEWLINE"
done

# Unlike `test`, stat tells a missing file from one that we may not see, or whose server fails.
# shellcheck disable=SC2086 # one path in each line
for status in $(stat -L -c '%s %F' $files 2>&1); do
    read_if_present "$1" "$status"
    shift
done
for task in "$@"; do
    give_up "$task"
done
# shellcheck disable=SC2086
[ -z "$checked_paths" ] || stat -L -c 'mode:%a:%u:%g:%n' $checked_paths
