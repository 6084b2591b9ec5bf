# Puts the changes of the role sandbox into effect, or undoes them. The role's tasks run it as root:
#
#   apply USER RECORD ACTION...   do the actions that look.sh has printed, after the role has written its files
#   undo USER RECORD CHECK        undo them; CHECK is 1 for a dry run, or 0
#
# USER is the login that runs jobs. RECORD is the directory in which `apply` stores what `undo` needs. They are the
# global variables $user and $record. The script prints one line per change.
#
# `apply` writes these files in RECORD:
#   ranges   `uid FIRST-LAST` or `gid FIRST-LAST` for each range of ids that it has added
#   linger   the user's name, if it has turned on lingering
#   sysctl   `NAME = VALUE` for the kernel settings before it has changed them
#
# "Subordinate ids" are further uids and gids that a user's containers may use (subuid(5)). With "lingering", systemd
# keeps the user's service manager running while the user is not logged in.
set -eu
LC_ALL=C
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export LC_ALL PATH

# Prints the first id above all ranges in /etc/subuid and /etc/subgid, whose lines are `USER:FIRST:COUNT`.
find_first_free_id() {
    local lowest_allowed
    # Without any range, the first id is SUB_UID_MIN of login.defs(5), whose default is 100000.
    lowest_allowed=$(sed -n 's/^SUB_UID_MIN[[:space:]]*//p' /etc/login.defs 2>/dev/null)
    cat /etc/subuid /etc/subgid 2>/dev/null | awk -F: -v free="${lowest_allowed:-100000}" '
        $2 + $3 > free { free = $2 + $3 }
        END { print free }'
}

# Gives the user this many subordinate uids and gids, unless the user has some already.
# It records each new range for the undo, and prints a line for it.
add_subordinate_ids() {
    local count="$1"
    local first range kind
    first=$(find_first_free_id)
    for kind in uid gid; do
        touch "/etc/sub$kind"
        # A line begins with the user's name or uid.
        if grep -qE "^($user|$(id -u "$user")):" "/etc/sub$kind"; then
            continue
        fi
        range="$first-$((first + count - 1))"
        usermod "--add-sub${kind}s" "$range" "$user"
        echo "$kind $range" >>"$record/ranges"
        echo "gave $user the subordinate ${kind}s from $first"
    done
}

# Turns on lingering for the user.
enable_lingering() {
    loginctl enable-linger "$user"
    echo "$user" >"$record/linger"
    echo "enabled lingering for $user"
}

# Loads our kernel settings. Before that, it records the current value of each one that is not yet recorded.
load_kernel_settings() {
    local name
    # sed prints the name from each line `NAME = VALUE`.
    sed -n 's/^\([a-z_.]*\) = .*/\1/p' /etc/sysctl.d/90-gridtui.conf | while read -r name; do
        if ! grep -qs "^$name " "$record/sysctl"; then
            echo "$name = $(sysctl -n "$name")" >>"$record/sysctl"
        fi
    done
    sysctl -q -p /etc/sysctl.d/90-gridtui.conf
}

# ---- undo

# Succeeds if the undo must make its changes, and not only print them.
# $check is the argument CHECK of `undo`.
is_real_run() {
    [ "$check" = 0 ]
}

# Succeeds if the user's account exists.
user_exists() {
    id "$user" >/dev/null 2>&1
}

# Ends the idle process that rootless podman leaves behind to hold its namespaces.
# It stays while containers run (each has a process `conmon`), because they need it.
end_idle_podman() {
    if ! pgrep -u "$user" -x 'conmon|podman' >/dev/null; then
        # That process has one of these two names, depending on the version of podman.
        pkill -KILL -u "$user" -x 'catatonit|podman pause' || :
    fi
}

# Takes away the ranges of ids that add_subordinate_ids has recorded.
remove_subordinate_ids() {
    local kind range
    while read -r kind range; do
        usermod "--del-sub${kind}s" "$range" "$user"
    done <"$record/ranges"
}

# Removes the role's drop-ins for the slices and the service managers of all users, and prints a line for each.
remove_drop_ins() {
    local units=/etc/systemd/system
    local file
    for file in "$units"/user-*.slice.d/90-gridtui.conf "$units"/user@*.service.d/90-gridtui.conf; do
        # Only a file with the role's heading is ours.
        grep -qs '^# Made by gridtui (playbook sandbox)' "$file" || continue
        echo "removed $file"
        if is_real_run; then
            rm -f "$file"
            rmdir "${file%/*}" 2>/dev/null || : # its directory, if that is now empty
        fi
    done
}

# Undoes all that `apply` has recorded, and prints what it changes.
undo_changes() {
    if is_real_run && [ -d "$record" ] && user_exists; then
        end_idle_podman
    fi
    if [ -s "$record/ranges" ] && user_exists; then
        echo "removed the subordinate ids of $user"
        if is_real_run; then
            remove_subordinate_ids
        fi
    fi
    if [ -s "$record/linger" ] && user_exists; then
        echo "disabled lingering for $user"
        if is_real_run; then
            loginctl disable-linger "$user"
        fi
    fi
    remove_drop_ins

    is_real_run || return 0
    # Put the kernel settings back to their recorded values.
    if [ -s "$record/sysctl" ]; then
        sysctl -q -p "$record/sysctl"
    fi
    if [ -e /etc/apparmor.d/gridtui-bwrap ]; then
        # Unloading fails for a profile that was never loaded.
        apparmor_parser -R /etc/apparmor.d/gridtui-bwrap || :
    fi
    rm -f "$record/ranges" "$record/linger" "$record/sysctl"
}

verb=$1
user=$2
record=$3
shift 3
if [ "$verb" = undo ]; then
    check=$1
    undo_changes
    exit
fi
for action in "$@"; do
    case $action in
        # One reload is enough, however many files have asked for it.
        reload)
            if [ -z "${has_reloaded-}" ]; then
                systemctl daemon-reload
                has_reloaded=1
            fi
            ;;
        ranges*) add_subordinate_ids "${action#ranges }" ;; # the action is `ranges COUNT`
        linger) enable_lingering ;;
        sysctl) load_kernel_settings ;;
        apparmor) apparmor_parser -r /etc/apparmor.d/gridtui-bwrap ;;
    esac
done
