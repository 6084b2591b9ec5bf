#!/bin/sh
# Usage: service_key.sh KEY [OPTIONS]
# Put the public KEY into this login's authorized_keys, with OPTIONS in front of it. Without OPTIONS, remove the key.
# KEY is that of gridtui's services (service_key.py). The commands that set up or remove them run this on each node.
set -eu
export LC_ALL=C
umask 077
key=$1
options=${2-}
file=$HOME/.ssh/authorized_keys

# Remove the lines with `key` from `file`, by renaming a copy that has the same owner and mode.
remove_key() {
    copy=$(mktemp "$file.XXXXXXXX")
    trap 'rm -f "$copy"' EXIT
    cp -p "$file" "$copy"
    # grep's status 1 only means that no line is left.
    grep -avF -- "$key" "$file" >"$copy" || [ $? = 1 ]
    mv -f "$copy" "$file"
}

# Append a line with `options` and `key` to `file`.
append_key() {
    # The last line may lack its newline.
    if [ -n "$(tail -c 1 "$file")" ]; then
        echo >>"$file"
    fi
    printf '%s %s gridtui-service\n' "$options" "$key" >>"$file"
}

if [ -n "$options" ]; then
    mkdir -p "$HOME/.ssh"
    : >>"$file"
fi
[ -e "$file" ] || exit 0

# Lock the directory, through descriptor 9. Nodes may share a home, and `push --peers` takes the same lock.
exec 9<"$HOME/.ssh"
flock -w 10 9 2>/dev/null || :

file=$(readlink -f "$file")
# grep's status 1 only means that the key is not there.
old_lines=$(grep -aF -- "$key" "$file") || [ $? = 1 ]
if [ -n "$options" ]; then
    # Nothing is to do if the key's line begins with these options. So a line with more options, which also allow
    # forwarding, stays: this home may be that of a jump host.
    case $old_lines in
        "$options"*) exit 0 ;;
    esac
fi

if [ -n "$old_lines" ]; then
    remove_key
fi
if [ -n "$options" ]; then
    append_key
fi
# With SELinux, sshd can only read files that have the right label.
restorecon "$HOME/.ssh" "$file" 2>/dev/null || :
