# shellcheck shell=sh disable=SC2034,SC2154 # variables are shared with the keeper and the other fragments
# Write copies of /etc/passwd and /etc/group that name the UIDs of root's jobs, to $box_names_in. Many programs fail for a user without a name.
box_names_in=${levels%/*}
box_name_users() {
    read -r box_pid box_rest </proc/self/stat
    for box_word in passwd:%d::/tmp:/bin/sh group:; do
        box_path=$box_names_in/${box_word%%:*}
        # shellcheck disable=SC3013 # supported by dash, bash and busybox
        [ ! -s "$box_path" ] || [ "/etc/${box_word%%:*}" -nt "$box_path" ] || continue
        awk -v rest="${box_word#*:}" '1; END { for (id = 61184; id < 65520; id++) printf "gridtui-%d:x:%d:" rest "\n", id, id, id }' \
            "/etc/${box_word%%:*}" >"$box_path.$box_pid" && chmod 644 "$box_path.$box_pid" && mv -f "$box_path.$box_pid" "$box_path"
    done
}
