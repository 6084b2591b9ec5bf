#!/bin/sh
# Usage: key.sh KEY [OPTIONS]. Put the public KEY into authorized_keys with OPTIONS. Without them, remove it.
set -eu
export LC_ALL=C
umask 077
key=$1 options=${2-}
file=$HOME/.ssh/authorized_keys

if [ -n "$options" ]; then
    mkdir -p "$HOME/.ssh"
    : >>"$file"
fi
[ -e "$file" ] || exit 0
# Nodes may share a home, and `push --peers` takes the same lock.
exec 9<"$HOME/.ssh"
flock -w 10 9 2>/dev/null || :
file=$(readlink -f "$file")
lines=$(grep -aF -- "$key" "$file") || [ $? = 1 ]

if [ -n "$options" ]; then
    # A line that also allows forwarding stays: this home may be that of a jump host.
    case $lines in "$options"*) exit 0 ;; esac
fi
if [ -n "$lines" ]; then
    new=$(mktemp "$file.XXXXXXXX")
    trap 'rm -f "$new"' EXIT
    cp -p "$file" "$new"
    grep -avF -- "$key" "$file" >"$new" || [ $? = 1 ]
    mv -f "$new" "$file"
fi
if [ -n "$options" ]; then
    [ -z "$(tail -c 1 "$file")" ] || echo >>"$file"
    printf '%s %s gridtui-service\n' "$options" "$key" >>"$file"
fi
restorecon "$HOME/.ssh" "$file" 2>/dev/null || :
