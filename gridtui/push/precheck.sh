# shellcheck disable=SC3043
# Read-only questions before a transfer. The controller appends the calls. Each answer ends with a NUL.
start=$PWD
PATH=$PATH:/usr/sbin:/sbin

# look PATH: the kind (d directory, l link to one, f anything else, - missing, ? hidden from us), the real path, the link's text.
look() {
    kind=- real='' link='' above=$1
    if [ -d "$1" ]; then
        kind=d
        [ -L "$1" ] && kind=l link=$(readlink "$1")
        cd -P "$1" 2>/dev/null && real=$PWD && { cd "$start" || exit; }
    elif [ -e "$1" ] || [ -L "$1" ]; then
        kind=f
    else
        while [ ! -e "$above" ] && [ "$above" != "${above%/*}" ]; do above=${above%/*}; done
        [ -d "$above" ] && [ ! -x "$above" ] && kind='?'
    fi
    printf '%s\0' "$kind" "$real" "$link"
}

attributes() { printf '%s\0' "$(stat -Lc '%a %U %G' "$1" 2>/dev/null)"; }

# find_ids USER GROUP: their numbers if they exist, and those of our own groups.
find_ids() {
    id -u -- "$1" 2>/dev/null | tr -d '\n' | answer
    if command -v getent >/dev/null; then
        getent group -- "$2"
    else
        cat /etc/group
    fi 2>/dev/null | WANTED=$2 awk -F: '$1 == ENVIRON["WANTED"] { printf "%s", $3; exit }' | answer
    id -G | answer
}

lacks_aes() { grep -qsw aes /proc/cpuinfo || printf yes; printf '\0'; }

answer() {
    tr -d '\000'
    printf '\0'
}

show() { head -c 4194304 "$1" 2>/dev/null | answer; }

key_settings() { grep -hiE '^[[:space:]]*(Authorized[a-z]*File|HostKey|TrustedUserCAKeys)' /etc/ssh/sshd_config /etc/ssh/sshd_config.d/*.conf 2>/dev/null | answer; }

# try_sshd TEXT: sshd's complaints about this configuration.
try_sshd() { printf '%s\n' "$1" | sshd -t -f /dev/stdin 2>&1 | grep /dev/stdin | grep -v -i -e deprecated -e unsupported\ option | answer; }

# describe DIRECTORY NAME...: the type and mode, owner, group, number of names, inode, size and time of those that exist.
describe() (
    cd -P "$1" 2>/dev/null && shift && stat -c '%f %u %g %h %i %s %Y %y %n//' "$@" 2>/dev/null
    printf '\0'
)

# describe_unwritable DIRECTORY NAME...: as describe, for those that we may not write to.
describe_unwritable() (
    if cd -P "$1" && shift; then
        for name; do
            if [ -e "$name" ] && [ ! -w "$name" ]; then
                stat -Lc '%f %u %g %h %i %s %Y %y %n//' "$name"
            fi
        done
    fi 2>/dev/null
    printf '\0'
)

# find_hidden PATH...: the first directory that we may not look into.
find_hidden() {
    local path
    for path; do
        if [ -d "$path" ] && [ ! -x "$path" ]; then
            printf %s "$path"
            break
        fi
    done
    printf '\0'
}

show_link() { readlink "$1" | answer; }

# print_foreign_link PATH: the first link on the way to PATH that belongs neither to root nor to the login, with its owner and text.
print_foreign_link() {
    local rest="$1/" reached=. hops=0 next target
    case $rest in /*) reached='' ;; esac
    while [ -n "$rest" ] && [ "$hops" -lt 40 ]; do
        next=$reached/${rest%%/*}
        rest=${rest#*/}
        if [ "$next" = "$reached/" ]; then
            continue
        elif [ ! -L "$next" ]; then
            reached=$next
            continue
        fi
        target=$(readlink "$next")
        case $(stat -c %u "$next") in
        0 | "${SUDO_UID:-$(id -u)}") ;;
        *)
            printf '%s\0' "$next" "$(stat -c %U "$next")" "$target"
            return 0
            ;;
        esac
        case $target in /*) reached='' ;; esac
        rest=$target/$rest
        hops=$((hops + 1))
    done
    return 1
}

find_foreign_link() { print_foreign_link "$1" || printf '\0\0\0'; }

# visit_matches FUNCTION PATTERN [PREFIX]: call FUNCTION with each match, until it succeeds.
# In rsync's patterns, unlike the shell's, a wildcard also matches a leading dot.
visit_matches() {
    local part="${2%%/*}" rest='' path
    case $2 in
    *[*?[]*) ;;
    *)
        "$1" "$3$2"
        return
        ;;
    esac
    case $2 in */*) rest=/${2#*/} ;; esac
    case $part in
    *[*?[]*) ;;
    *)
        visit_matches "$1" "${rest#/}" "$3$part/"
        return
        ;;
    esac
    for path in "$3"* "$3".*; do
        # shellcheck disable=SC2254
        case ${path##*/} in
        . | ..) ;;
        $part) visit_matches "$1" "$rest" "$path" && return ;;
        esac
    done
    return 1
}

print_foreign_parent() { print_foreign_link "${1%/*}"; }

# find_foreign_source PATTERN: find_foreign_link for a pull. A link at the end is copied, not followed.
find_foreign_source() { visit_matches print_foreign_parent "$1" || print_foreign_parent "$1" || printf '\0\0\0'; }

# print_type PATH: d (directory), l (link) or f (regular file), and the path. It fails, so that visit_matches goes on.
print_type() {
    if [ -L "$1" ]; then
        printf 'l%s//\n' "$1"
    elif [ -d "$1" ]; then
        printf 'd%s//\n' "$1"
    elif [ -f "$1" ]; then
        printf 'f%s//\n' "$1"
    fi
    return 1
}

# expand_source PATTERN: the type and path of each match. Without one, rsync takes the pattern as a name.
expand_source() {
    local matches
    matches=$(visit_matches print_type "$1")
    if [ -n "$matches" ]; then
        printf '%s\n' "$matches"
    else
        print_type "$1"
    fi
    printf '\0'
}

# list_tree DIRECTORY: the same for the directories, links and regular files in it.
list_tree() (
    cd -P "$1" 2>/dev/null && find . \
        -type d -exec printf 'd%s//\n' {} + -o \
        -type l -exec printf 'l%s//\n' {} + -o \
        -type f -exec printf 'f%s//\n' {} + 2>/dev/null
    printf '\0'
)

# print_inodes_with_attributes PATTERN NAME...: fails without a Python that can list extended attributes.
print_inodes_with_attributes() {
    python3 -I -S -c '
import os, re, sys
for name in sys.argv[2:]:
    try:
        if any(re.match(sys.argv[1], attribute) for attribute in os.listxattr(name)):
            print(os.stat(name).st_ino)
    except OSError:
        pass
' "$@"
}

# find_attributes DIRECTORY PATTERN NAME...: those with a matching extended attribute, as inode numbers or as getfattr names them.
# ls, the last resort, sees only ACLs.
find_attributes() (
    pattern=$2
    if cd -P "$1" && shift 2; then
        if command -v getfattr >/dev/null; then
            getfattr --absolute-names -m "$pattern" "$@" | grep -a '^# file: '
        elif ! print_inodes_with_attributes "$pattern" "$@"; then
            # shellcheck disable=SC2012
            ls -dilnq "$@" | awk '$2 ~ /[+]$/ { print $1 }'
        fi
    fi 2>/dev/null
    printf '\0'
)
