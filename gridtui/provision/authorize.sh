# Adds the public key on standard input to the login's authorized_keys. Prints `added`, or `present` if it was there.
# contact.py runs it as the first login. It refuses the key of a "leaver": a person whom the playbook `users` has
# locked out.
LC_ALL=C
export LC_ALL
umask 077
ssh_folder=$HOME/.ssh
keys_file=$ssh_folder/authorized_keys

# Succeeds if the playbook `users` has revoked the key with this base64 data, in $keys_file or on the whole node.
# In $keys_file, the playbook turns the line of such a key into a comment. leavers-keys lists them for the whole node.
is_revoked() {
    local key_data="$1"
    {
        grep '^# Revoked by gridtui_users (leaver)' "$keys_file"
        cat /var/lib/gridtui/leavers-keys
    } 2>/dev/null | grep -qF -- "$key_data"
}

# is_authorized 'TYPE DATA'
# Succeeds if $keys_file has this key outside comments.
is_authorized() {
    local type_and_data="$1"
    grep -v '^[[:space:]]*#' "$keys_file" | grep -qF -- "$type_and_data"
}

# Appends a line to $keys_file. If the file's last line lacks its line break, that is added first.
append_key() {
    local line="$1"
    # $(...) drops a line break at the end, so it is empty if the last byte is one.
    if [ -s "$keys_file" ] && [ -n "$(tail -c 1 "$keys_file")" ]; then
        printf '\n' >>"$keys_file" || return
    fi
    printf '%s\n' "$line" >>"$keys_file"
}

# The key is `TYPE DATA COMMENT`.
read -r key || exit 1
without_comment=$(printf '%s\n' "$key" | cut -d' ' -f1-2)
without_type=${without_comment#* }

if is_revoked "$without_type"; then
    fix='use another, or list its owner as present in gridtui_users and run the playbook users'
    echo "it is a leaver's key; fix: $fix" >&2
    exit 1
fi

mkdir -p "$ssh_folder" || exit 1
if [ ! -e "$keys_file" ]; then
    : >"$keys_file" || exit 1
fi
if is_authorized "$without_comment"; then
    result=present
else
    append_key "$key" || exit 1
    result=added
fi

# sshd (StrictModes) ignores a file that others can write.
chmod go-w "$ssh_folder" "$keys_file" || exit 1
# With SELinux, sshd can only read files that have the right label.
if command -v restorecon >/dev/null 2>&1; then
    restorecon -R "$ssh_folder" >/dev/null 2>&1
fi
echo "$result"
