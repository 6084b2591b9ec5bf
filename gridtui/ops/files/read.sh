# Read a file or list a directory, for the dashboard's file browser. access.py sends this without its comments.
#
# Usage: gridtui-files VERB PATH OFFSET LIMIT MAX_ENTRIES SEPARATOR
#   open   print a listing, or LIMIT + 1 bytes of a file. They begin at OFFSET, which is a multiple of LIMIT.
#   stat   print only what PATH is
#   hash   print the SHA-256 of a file of at most LIMIT bytes
# The reply is a word (`error`, `directory` or `file`) and its fields, each ended by NUL, and then the data.
# model.py parses it. SEPARATOR is a random word, which ends each symbolic link of a listing.
#
# The simulated nodes (sim/file_tree.py) recognise this script by its first assignment.
verb=$2
path=$3
offset=$4
limit=$5
max_entries=$6
separator=$7
export LC_ALL=C QUOTING_STYLE=literal

# Descriptor 3 holds the open file.
OPEN_FILE=/proc/self/fd/3
# The types of file systems that hang if their server is dead.
NETWORK_TYPES='nfs4?|cifs|smb3|fuse[^ ]*|autofs|ceph|lustre|gpfs|beegfs|afs|9p'

# fail REASON
# Reply with an error, and exit. REASON is a key of _REASONS in model.py, or a message.
fail() {
    printf 'error\0%s\0' "$1"
    exit 0
}

# Exit with an error unless `path` exists and can be read.
require_readable() {
    local problem reason
    # A shell that waits for a dead file server would occupy one of sshd's sessions forever.
    # The path is no argument, because the Rust timeout refuses one that is not UTF-8.
    # shellcheck disable=SC2016 # the inner shell expands it
    { FILE=$path timeout -s KILL 8 sh -c 'exec stat -f "$FILE"'; } >/dev/null 2>&1
    # These are the statuses of timeout when the time is up.
    case $? in
        124 | 137) fail hung ;;
    esac

    # The error looks like `stat: cannot statx 'x': Permission denied`. The Rust stat may add ` (os error 13)`.
    if ! problem=$(stat -L -c %i "$path" 2>&1); then
        reason=${problem##*: }
        case $reason in
            'No such file or directory'* | 'Not a directory'*) fail missing ;;
            'Permission denied'*) fail denied ;;
            *) fail "$reason" ;;
        esac
    fi
    [ -r "$path" ] || fail denied
}

# Print the path of each mount point of a network file system, one per line.
list_network_mounts() {
    local point
    # A line of /proc/mounts is `SOURCE POINT TYPE OPTIONS ...`. It writes a space as \040, which `printf %b` needs as
    # \0040.
    grep -E "^[^ ]+ [^ ]+ ($NETWORK_TYPES) " /proc/mounts | sed 's/\\/\\0/g' | while read -r _ point _; do
        printf '%b\n' "$point"
    done
}

# Read paths, one per line. Print `NAME/` for each that is directly in the current directory, all on one line.
# In /mnt, the paths /mnt/a, /mnt/b and /srv/c give `a/b/`.
select_children() {
    local child
    while IFS= read -r child; do
        # Compare the path without its last name. For the root directory, both sides are empty.
        if [ "${child%/*}" = "${PWD%/}" ]; then
            printf %s/ "${child##*/}"
        fi
    done
}

# list_names COMMAND...
# Print `./NAME` and a NUL for each name in the current directory for which `COMMAND... NAME` succeeds.
# Look at no more than `max_entries` names. Leave out those in `skipped_names`, which has a slash on both sides of each
# name: `/./../nfs/` stands for `.`, `..` and `nfs`.
list_names() {
    local remaining="$max_entries" name
    for name in .* *; do
        case $skipped_names in
            *"/$name/"*) continue ;;
        esac
        # A pattern that matches nothing stays as it is.
        case $name in
            '*' | '.*')
                if [ ! -e "$name" ] && [ ! -L "$name" ]; then
                    continue
                fi
                ;;
        esac

        [ "$remaining" -gt 0 ] || break
        remaining=$((remaining - 1))
        if "$@" "$name"; then
            printf './%s\0' "$name"
        fi
    done
}

# print_status STAT_FORMAT FIND_FORMAT
# Read names that end with NUL, and print a line about each. The formats are for `stat -c` and for `find -printf`.
# GNU find is preferred, because the Rust stat quotes the targets of links, and replaces bytes that are not UTF-8.
print_status() {
    local stat_format="$1" find_format="$2"
    if find /dev/null -printf '' 2>/dev/null; then
        # shellcheck disable=SC2016 # the inner shell expands its own script
        xargs -0 -r sh -c 'exec find "$@" -maxdepth 0 -printf "$0\n"' "$find_format"
    else
        xargs -0 -r stat -c "$stat_format"
    fi
}

# list_account_names FIELD passwd|group
# Print `NAME:ID` for the users or groups that own the listed files. If getent fails, print all local ones.
# `records` has a line for each file, and FIELD is the position of the uid or gid among its slash-separated fields.
# stat could print the names too, but it would look them up again for every file, which is slow.
list_account_names() {
    local field="$1" database="$2"
    # getent and the file in /etc both give lines that begin with `NAME:PASSWORD:ID`.
    {
        printf %s "$records" | cut -s -d/ -f"$field" | sort -u | xargs -r getent "$database" || cat "/etc/$database"
    } | cut -d: -f1,3
}

# Print the reply for the directory `path`. Its fields are the real path and the network mounts in the directory.
# Unless `verb` is `stat`, these follow: the entries, the exit status of listing them, the users, the groups, and the
# symbolic links.
print_directory() {
    local mounts status
    cd -P "$path" || fail denied
    # Network mounts may hang, so only their names are sent, as in `a/b/`.
    mounts=$(list_network_mounts | select_children)
    # list_names leaves out `.`, `..` and these mounts.
    skipped_names=/./../$mounts
    printf '%s\0' directory "$PWD" "$mounts"
    [ "$verb" != stat ] || return 0

    # Each record is MODE/SIZE/MODIFIED/LINKS/UID/GID/./NAME//, so the uid is field 5 and the gid field 6.
    # `true` selects every name.
    records=$(list_names true | print_status %f/%s/%Y/%h/%u/%g/%n// %y:%m/%s/%Ts/%n/%U/%G/%p//)
    status=$?
    printf '%s\n\0%s\0' "$records" "$status"
    printf '%s\0' "$(list_account_names 5 passwd)" "$(list_account_names 6 group)"
    # Each link is ./NAME/./NAME -> TARGET, and the separator.
    list_names test -L | print_status "%n/%N$separator" "%p/%p -> %l$separator"
}

# Print `limit` + 1 bytes of the file on descriptor 3, from `offset` on. The extra byte shows that more follows.
print_part() {
    if [ "$offset" != 0 ]; then
        # With count=0, dd only moves the descriptor's position.
        dd bs="$limit" skip=$((offset / limit)) count=0 <&3 || exit
    fi
    head -c $((limit + 1)) <&3
}

# Print the reply for the file `path`. Its fields are the real path, the attributes, and `yes` if the file is writable.
# The data that `verb` asks for follows.
print_file() {
    local real_path writable=''
    # Name, attributes and content all come from one descriptor, so they belong to the same file.
    exec 3<"$path"
    # The dot protects newlines at the end of the name. It is removed again, with the newline that readlink adds.
    real_path=$(readlink $OPEN_FILE && echo .) || fail '/proc is not mounted'
    real_path=${real_path%??}
    # Reading one of these files would wait for new messages, and take them away from the program that should get them.
    case $real_path in
        /proc/kmsg | /sys/*/trace_pipe*) fail special ;;
    esac

    if [ -w $OPEN_FILE ]; then
        writable=yes
    fi
    if [ "$verb" = hash ] && [ "$(stat -L -c %s $OPEN_FILE)" -gt "$limit" ]; then
        fail large
    fi
    # The attributes are MODE/SIZE/MODIFIED/LINKS/OWNER/GROUP/.
    printf '%s\0' file "$real_path" "$(stat -L -c %f/%s/%Y/%h/%U/%G/ $OPEN_FILE)" "$writable"
    case $verb in
        hash) sha256sum <&3 ;;
        open) print_part ;;
    esac
}

# A relative path, with or without a tilde, starts at the home directory.
case $path in
    /*) ;;
    \~ | \~/*) path=$HOME${path#\~} ;;
    *) path=$HOME/$path ;;
esac
require_readable

if [ -d "$path" ]; then
    [ "$verb" != hash ] || fail directory
    print_directory
    exit 0
fi
[ -f "$path" ] || fail special
print_file
