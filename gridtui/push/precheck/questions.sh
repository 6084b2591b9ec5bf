# Read-only questions about a node, which the controller asks before a transfer.
# The controller is the machine that runs gridtui. A "push" copies files to the node, and a "pull" copies them from it.
#
# script.py appends calls of these functions, and sends the whole text to a shell on the node. That shell belongs to the
# login user, or to root if the transfer uses sudo.
#
# Each question prints a fixed number of fields, even if it fails, and each field ends with a NUL. The number is one,
# unless the function's comment says otherwise; script.py has the same numbers. In a list of files, each record ends
# with `//` and a newline, because a path can contain a newline but not two slashes.
#
# A function whose body is in round brackets runs in a subshell, so that its `cd` does not last.
start_directory=$PWD
PATH=$PATH:/usr/sbin:/sbin

# The mode in hexadecimal, uid, gid, number of hard links, inode, size, time of the last change in seconds, the same
# time as text with its fraction, and the name. existing.py parses it.
stat_format='%f %u %g %h %i %s %Y %y %n//'
# The same for find, whose mode is a letter for the type and the octal permissions, such as f:644.
find_format='%y:%m %U %G %n %i %s %Ts %TF %TT %p//\n'

# --- Fields

# End the current field.
end_field() {
    printf '\0'
}

# Print the standard input as one field. NUL bytes in it are dropped.
print_field() {
    tr -d '\000'
    end_field
}

# --- Single paths

# describe_place PATH: print three fields.
#   1. The kind: d (directory), l (link to a directory), f (anything else), - (missing) or ? (hidden from us).
#   2. For d and l, the absolute path without links, if we may enter the directory.
#   3. For l, the link's text.
describe_place() {
    local path="$1"
    local kind=- real_path='' link_text=''
    if [ -d "$path" ]; then
        kind=d
        if [ -L "$path" ]; then
            kind=l
            link_text=$(readlink "$path")
        fi
        if cd -P "$path" 2>/dev/null; then
            real_path=$PWD
            cd "$start_directory" || exit
        fi
    elif [ -e "$path" ] || [ -L "$path" ]; then
        kind=f
    elif is_below_closed_directory "$path"; then
        kind='?'
    fi
    printf '%s\0' "$kind" "$real_path" "$link_text"
}

# is_below_closed_directory PATH: return whether the nearest visible directory above PATH is one that we may not enter.
# Then PATH may exist, although we cannot see it.
is_below_closed_directory() {
    local ancestor="$1"
    # ${ancestor%/*} removes the last part of the path. It changes nothing if no slash is left.
    while [ ! -e "$ancestor" ] && [ "$ancestor" != "${ancestor%/*}" ]; do
        ancestor=${ancestor%/*}
    done
    [ -d "$ancestor" ] && [ ! -x "$ancestor" ]
}

# show_mode_and_owner PATH: print the octal mode, the user and the group, such as `755 root root`. Follows links.
show_mode_and_owner() {
    local path="$1"
    printf '%s\0' "$(stat -Lc '%a %U %G' "$path" 2>/dev/null)"
}

# show_file PATH: print the first 4 MiB of a file, or nothing if it is unreadable. ../sources.py has the same limit.
show_file() {
    local path="$1"
    head -c 4194304 "$path" 2>/dev/null | print_field
}

# show_link PATH: print the text of a link.
show_link() {
    local path="$1"
    readlink "$path" | print_field
}

# --- The machine and its accounts

# find_ids USER GROUP: print three fields: the user's number, the group's number, and the numbers of our own groups.
# The field of an unknown name is empty.
find_ids() {
    local user="$1" group="$2"
    id -u -- "$user" 2>/dev/null | tr -d '\n' | print_field
    print_gid "$group" | print_field
    id -G | print_field
}

# print_gid GROUP: print the number of the group with this name, without a newline. Print nothing if it is unknown.
print_gid() {
    local group="$1"
    # Both commands print lines of the form NAME:PASSWORD:GID:MEMBERS. awk gets the name through its environment,
    # because `-v` would interpret backslashes in it.
    if command -v getent >/dev/null; then
        getent group -- "$group"
    else
        cat /etc/group
    fi 2>/dev/null | WANTED=$group awk -F: '
        $1 == ENVIRON["WANTED"] {
            printf "%s", $3
            exit
        }'
}

# Print "yes" if the processor lacks AES instructions, and else an empty field.
report_missing_aes() {
    if ! grep -qsw aes /proc/cpuinfo; then
        printf yes
    fi
    end_field
}

# Print the lines of sshd's configuration that name files with keys, or further files with settings.
# If one of its files or the login's authorized_keys is a link, the target is printed in such a line too.
show_key_settings() {
    local settings='^[[:space:]]*(Authorized[a-z]*File|HostKey|TrustedUserCAKeys|Include)'
    set -- /etc/ssh/sshd_config /etc/ssh/sshd_config.d/*.conf
    {
        grep -hiE "$settings" "$@"
        print_link_targets Include "$@"
        print_link_targets AuthorizedKeysFile .ssh/authorized_keys .ssh/authorized_keys2
    } 2>/dev/null | print_field
}

# Print sudo's lines that include further rules, such as `@includedir /srv/sudo`.
# The target of a file that is a link is printed as such a line too.
list_sudo_includes() {
    set -- /etc/sudoers /etc/sudoers.d/*
    if [ -r /etc/sudoers ]; then
        grep -hE '^[[:space:]]*[@#]include' "$@"
        print_link_targets '@include' "$@"
    fi 2>/dev/null | print_field
}

# print_link_targets KEYWORD PATH...: for each path that is a link, print the keyword and the real path in quotes.
print_link_targets() {
    local keyword="$1" path
    shift
    for path in "$@"; do
        if [ -L "$path" ]; then
            printf '%s "%s"\n' "$keyword" "$(readlink -f "$path")"
        fi
    done
}

# test_sshd_config TEXT: print why sshd rejects this configuration, without mere warnings. Empty if it is valid.
test_sshd_config() {
    local text="$1"
    # The capital letter matters: `unsupported option "off"` is an error.
    local notices='line [0-9]+: (Deprecated|Unsupported) option |: terminating, '
    local messages
    if command -v sshd >/dev/null && ! messages=$(printf '%s\n' "$text" | sshd -t -f /dev/stdin 2>&1); then
        printf '%s\n' "$messages" | grep -v -E "$notices"
    fi | print_field
}

# test_sudoers TEXT: print why visudo rejects these rules, such as `stdin:1:20: syntax error`. Empty if they are valid.
test_sudoers() {
    local text="$1"
    local messages
    if ! messages=$(printf '%s\n' "$text" | LC_ALL=C visudo -c -f - 2>&1); then
        # Other messages are about included files, which the same push may bring.
        printf '%s\n' "$messages" | grep 'stdin: *[0-9a-z]' | grep -v -e '^Warning' -e 'unable to ' -e 'parsed OK'
    fi | print_field
}

# --- Many files

# Succeed if find can describe files. It is preferred, because the Rust stat garbles names that are not UTF-8.
has_find_printf() {
    find /dev/null -printf '' 2>/dev/null
}

# describe_files DIRECTORY NAME...: print a record in $stat_format for each of the names that exists in the directory.
describe_files() (
    local directory="$1"
    shift
    if cd -P "$directory"; then
        if [ $# != 0 ] && has_find_printf; then
            find "$@" -maxdepth 0 -printf "$find_format"
        else
            stat -c "$stat_format" "$@"
        fi
    fi 2>/dev/null
    end_field
)

# describe_unwritable DIRECTORY NAME...: print a record in $stat_format for each of the names that exists in the
# directory, and that we may not write to. Follows links.
describe_unwritable() (
    local directory="$1" name
    shift
    if cd -P "$directory"; then
        for name in "$@"; do
            if [ ! -e "$name" ] || [ -w "$name" ]; then
                continue
            elif has_find_printf; then
                find -L "$name" -maxdepth 0 -printf "$find_format"
            else
                stat -Lc "$stat_format" "$name"
            fi
        done
    fi 2>/dev/null
    end_field
)

# find_hidden PATH...: print the first of the paths that is a directory which we may not enter, so that its files are
# hidden from us. The field is empty if there is none.
find_hidden() {
    local path
    for path in "$@"; do
        if [ -d "$path" ] && [ ! -x "$path" ]; then
            printf %s "$path"
            break
        fi
    done
    end_field
}

# --- Foreign links
# A symbolic link is foreign if it belongs neither to root nor to the login. Such a link is dangerous for a transfer
# with sudo, because another user can point it at any file, which root would then read or overwrite.

# find_foreign_link PATH: print three fields: the first foreign link on the way to PATH, its owner, and its text.
# The fields are empty if there is none.
find_foreign_link() {
    local path="$1"
    print_foreign_link "$path" || printf '\0\0\0'
}

# find_foreign_source PATTERN: print three fields, as find_foreign_link does, for the first foreign link on the way to
# any path that PATTERN matches. PATTERN is what the user wants to pull, such as `/home/*/logs`.
find_foreign_source() {
    local pattern="$1"
    visit_matches print_foreign_parent "$pattern" && return
    # rsync may also take the pattern as a name.
    print_foreign_parent "$pattern" && return
    printf '\0\0\0'
}

# print_foreign_parent PATH: run print_foreign_link for the directory that contains PATH.
# The last part of the path does not matter in a pull, because a link there is copied and not followed.
print_foreign_parent() {
    local path="$1"
    print_foreign_link "${path%/*}"
}

# print_foreign_link PATH: print three fields: the first foreign link on the way to PATH, its owner, and its text.
# If there is none, print nothing and fail. This resolves the path part by part, as the kernel does.
print_foreign_link() {
    local remaining="$1/" # the parts that are still to be resolved, each followed by a slash
    local resolved=.      # the path so far, without links. "" is the root directory.
    local links_followed=0 max_links=40
    local part next link_text

    case $remaining in
        /*) resolved='' ;;
    esac
    while [ -n "$remaining" ] && [ "$links_followed" -lt "$max_links" ]; do
        # Split off the text before the first slash.
        part=${remaining%%/*}
        remaining=${remaining#*/}
        [ -n "$part" ] || continue

        next=$resolved/$part
        if [ ! -L "$next" ]; then
            resolved=$next
            continue
        fi

        link_text=$(readlink "$next")
        if is_foreign "$next"; then
            printf '%s\0' "$next" "$(stat -c %U "$next")" "$link_text"
            return 0
        fi

        # Go on with the link's text in the place of its name.
        case $link_text in
            /*) resolved='' ;;
        esac
        remaining=$link_text/$remaining
        links_followed=$((links_followed + 1))
    done
    return 1
}

# is_foreign LINK: return whether the link belongs neither to root nor to the login. Under sudo, that is $SUDO_UID.
is_foreign() {
    local link="$1" owner
    owner=$(stat -c %u "$link")
    [ "$owner" != 0 ] && [ "$owner" != "${SUDO_UID:-$(id -u)}" ]
}

# --- The sources of a pull

# has_wildcard TEXT: return whether the text contains *, ? or [.
has_wildcard() {
    case $1 in
        *[*?[]*) return 0 ;;
        *) return 1 ;;
    esac
}

# visit_matches FUNCTION PATTERN [PREFIX]: call FUNCTION with each path that PATTERN matches, until a call succeeds.
# Return whether one did.
# The shell cannot simply expand PATTERN, because in rsync a wildcard also matches a leading dot. So each level of the
# recursion handles one part of PATTERN. PREFIX is the path that the earlier parts have matched.
visit_matches() {
    local visit="$1" pattern="$2" prefix="$3"
    local first_part="${pattern%%/*}"     # the text before the first slash
    local rest="${pattern#"$first_part"}" # that slash and all after it, or ""
    local path

    if ! has_wildcard "$pattern"; then
        "$visit" "$prefix$pattern"
        return
    fi
    # Move a plain part and its slash to the prefix: `home/*/logs` goes on as `*/logs`, with the prefix `home/`.
    if ! has_wildcard "$first_part"; then
        visit_matches "$visit" "${rest#/}" "$prefix$first_part/"
        return
    fi

    # Compare the name of each entry in the directory, including hidden ones, with the pattern's first part.
    for path in "$prefix"* "$prefix".*; do
        # $first_part has no quotes, so it is a pattern. After a match, `*/logs` goes on as `/logs`, with a prefix such
        # as `home/ann`.
        # shellcheck disable=SC2254
        case ${path##*/} in
            . | ..) ;;
            $first_part) visit_matches "$visit" "$rest" "$path" && return ;;
        esac
    done
    return 1
}

# print_type PATH: print a record with a letter and the path. The letter is d (directory), l (link) or f (regular
# file); anything else gets no record. This always fails, so that visit_matches goes on.
print_type() {
    local path="$1"
    if [ -L "$path" ]; then
        printf 'l%s//\n' "$path"
    elif [ -d "$path" ]; then
        printf 'd%s//\n' "$path"
    elif [ -f "$path" ]; then
        printf 'f%s//\n' "$path"
    fi
    return 1
}

# expand_source PATTERN: print the record of print_type for each path that PATTERN matches, all in one field.
# If nothing matches, try PATTERN as a plain name, as rsync does.
expand_source() {
    local pattern="$1" matches
    matches=$(visit_matches print_type "$pattern")
    if [ -n "$matches" ]; then
        printf '%s\n' "$matches"
    else
        print_type "$pattern"
    fi
    end_field
}

# list_tree DIRECTORY: print a record like that of print_type for everything below a directory, such as `f./a/b//`.
list_tree() (
    local directory="$1"
    if cd -P "$directory"; then
        find . \
            -type d -exec printf 'd%s//\n' {} + -o \
            -type l -exec printf 'l%s//\n' {} + -o \
            -type f -exec printf 'f%s//\n' {} +
    fi 2>/dev/null
    end_field
)

# --- Extended attributes, which include ACLs

# find_attributes DIRECTORY PATTERN NAME...: print a line for each of the names in the directory that has an extended
# attribute whose name matches the regular expression PATTERN.
# The line is `# file: NAME` or the file's inode number, depending on the programs that the node has.
find_attributes() (
    local directory="$1" pattern="$2"
    shift 2
    if cd -P "$directory"; then
        # Use the first program that works: getfattr, Python or ls.
        if command -v getfattr >/dev/null; then
            getfattr --absolute-names -m "$pattern" "$@" | grep -a '^# file: '
        else
            print_inodes_with_attributes "$pattern" "$@" || print_inodes_with_acl "$@"
        fi
    fi 2>/dev/null
    end_field
)

# print_inodes_with_attributes PATTERN NAME...: print the inode of each file that has a matching extended attribute.
# Fails if the node has no Python that can list extended attributes.
print_inodes_with_attributes() {
    python3 -I -S -c '
import os, re, sys
pattern = sys.argv[1]
for name in sys.argv[2:]:
    try:
        if any(re.match(pattern, attribute) for attribute in os.listxattr(name)):
            print(os.stat(name).st_ino)
    except OSError:
        pass
' "$@"
}

# print_inodes_with_acl NAME...: print the inode of each file that has an ACL. This is the last resort, because ls sees
# no other attributes.
print_inodes_with_acl() {
    # A line of ls begins with the inode and the mode. A plus marks an ACL: `1234 -rw-rw----+ ...`.
    # shellcheck disable=SC2012
    ls -dilnq "$@" | awk '$2 ~ /[+]$/ { print $1 }'
}
