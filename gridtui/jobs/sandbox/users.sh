# shellcheck shell=sh disable=SC2034,SC2154 # variables are shared with the keeper and the other fragments
# Give names to the users of root's jobs, because many programs fail for a user without one. This is a part of a
# launcher.
#
# The copies of /etc/passwd and /etc/group with these names go to the directory of this boot, which has the file
# `levels`.
box_users=${levels%/*}

# Write both copies, unless they are up to date.
box_name_users() {
    box_extend_file passwd %d::/tmp:/bin/sh
    box_extend_file group ''
}

# box_extend_file passwd|group FIELDS
# Copy that file from /etc, with a line `gridtui-ID:x:ID:FIELDS` for each id that systemd has for dynamic users.
# %d in FIELDS is the id too. The copy is replaced atomically, because other jobs may be doing the same.
box_extend_file() {
    local original="/etc/$1" copy="$box_users/$1" self
    # shellcheck disable=SC3013 # supported by dash, bash and busybox
    if [ -s "$copy" ] && ! [ "$original" -nt "$copy" ]; then
        # The copy is up to date.
        return 0
    fi
    # Set `self` to our PID, which makes the temporary name unique. In a subshell, $$ would not be our own.
    read -r self _ </proc/self/stat
    # awk copies all lines, and then adds one for each id of a dynamic user, from 61184 to 65519.
    # FIELDS becomes a part of printf's format. The third `id` is for its %d, if it has one.
    awk -v fields="$2" '
        { print }
        END { for (id = 61184; id < 65520; id++) printf "gridtui-%d:x:%d:" fields "\n", id, id, id }
    ' "$original" >"$copy.$self" && chmod 644 "$copy.$self" && mv -f "$copy.$self" "$copy"
}
