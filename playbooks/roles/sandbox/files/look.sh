# Prints the changes that sandboxes for jobs need on this node, and makes none. The role sandbox runs it as root:
#
#   look USER CPU MEMORY TASKS WEIGHT RANGE
#
#   USER                 the login that runs jobs
#   CPU, MEMORY, TASKS   its limits, in per cent of the machine
#   WEIGHT               its cgroup weight; 100 is the default
#   RANGE                how many subordinate ids it gets: further uids and gids for its containers (subuid(5))
#
# The output has these lines:
#   file PATH     this file is wanted; its content follows, up to a line `end`
#   remove PATH   this file is not wanted
#   todo ACTION   an action for apply.sh: reload (systemd), linger, `ranges COUNT`, sysctl or apparmor
#   note TEXT     a message for the administrator
#   missing       the user does not exist
#
# The end of the script sets $uid, the user's uid, and $temp, a temporary file.
set -u
LC_ALL=C
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export LC_ALL PATH
user=$1
cpu=$2
memory=$3
tasks=$4
weight=$5
range=$6
HEADER='# Made by gridtui (playbook sandbox):'
SYSCTL_FILE=/etc/sysctl.d/90-gridtui.conf
PROFILE_FILE=/etc/apparmor.d/gridtui-bwrap
# 1 if only programs with an AppArmor profile may create user namespaces, or 0. Not every kernel has this file.
APPARMOR_SWITCH=/proc/sys/kernel/apparmor_restrict_unprivileged_userns

# Prints a message for the administrator. All but printable ASCII characters become `?`.
add_note() {
    printf 'note %s\n' "$(printf %s "$*" | tr -c ' -~' '?')"
}

# Asks apply.sh for an action.
add_action() {
    echo "todo $1"
}

# want_file PATH ACTION
# Prints the lines that tell the role to write the input to this file. If the file differs now, it also prints
# `todo ACTION`, for the action of apply.sh that puts the file into effect.
want_file() {
    local path="$1"
    local action="$2"
    local content
    content=$(cat)
    printf '%s\n' "file $path" "$content" end
    if [ "$content" != "$(cat "$path" 2>/dev/null)" ]; then
        add_action "$action"
    fi
}

# print_slice_limits unit|drop-in
# Prints a file for systemd with the limits $cpu, $memory, $tasks and $weight. A slice is a group of processes that are
# limited together. `unit` gives the whole unit of our own slice, and `drop-in` an addition to an existing slice.
print_slice_limits() {
    local kind="$1"
    echo "$HEADER $cpu % of the processors, $memory % of the memory, $tasks % of the tasks."
    if [ "$kind" = unit ]; then
        printf '[Unit]\nDescription=Work of the grid\nBefore=slices.target\n'
    fi
    printf '[Slice]\nCPUAccounting=yes\nMemoryAccounting=yes\nTasksAccounting=yes\n'
    # In CPUQuota, 100 % is one processor.
    printf 'CPUQuota=%d%%\n' "$((cpu * $(getconf _NPROCESSORS_ONLN)))"
    printf 'CPUWeight=%d\nIOWeight=%d\n' "$weight" "$weight"
    printf 'MemoryMax=%d%%\nTasksMax=%d%%\n' "$memory" "$tasks"
}

# Asks for the files that limit the user's resources, and for lingering, which keeps the user's service manager running.
plan_systemd() {
    if [ ! -d /run/systemd/system ]; then
        add_note 'no systemd: jobs get no slice, lingering or resource limits'
        return
    fi
    # Jobs run in grid.slice.
    print_slice_limits unit >"$temp"
    want_file /etc/systemd/system/grid.slice reload <"$temp"

    # The user's SSH sessions and service manager run in another slice, which gets the same limits.
    print_slice_limits drop-in >"$temp"
    want_file "/etc/systemd/system/user-$uid.slice.d/90-gridtui.conf" reload <"$temp"

    # Delegate lets the user's service manager set these kinds of limits for its own processes.
    printf '%s\n' \
        "$HEADER rootless containers may have limits of their own." \
        '[Service]' \
        'Delegate=cpu cpuset io memory pids' >"$temp"
    want_file "/etc/systemd/system/user@$uid.service.d/90-gridtui.conf" reload <"$temp"

    if [ ! -e "/var/lib/systemd/linger/$user" ]; then
        add_action linger
    fi
    if [ ! -w /sys/fs/cgroup ]; then
        add_note 'the cgroups of this node are read-only: slice limits are configured but not enforced'
    fi
}

# Prints the first other user whose subordinate uids overlap those of our user, or nothing.
find_overlapping_user() {
    # A line is `USER:FIRST:COUNT`, with a name or a uid. awk compares each range of our user with each of the others.
    # Two ranges overlap if each begins before the other ends.
    awk -F: -v user="$user" -v uid="$uid" '
        {
            is_ours[NR] = ($1 == user || $1 == uid)
            owner[NR] = $1
            first[NR] = $2
            after_last[NR] = $2 + $3
        }
        END {
            for (i = 1; i <= NR; i++) {
                for (j = 1; j <= NR; j++) {
                    if (is_ours[i] && !is_ours[j] && first[i] < after_last[j] && first[j] < after_last[i]) {
                        print owner[j]
                        exit
                    }
                }
            }
        }' /etc/subuid
}

# Asks for subordinate ids if the user lacks uids or gids, and warns if they overlap another user's.
plan_subordinate_ids() {
    local file
    for file in /etc/subuid /etc/subgid; do
        if ! grep -qE "^($user|$uid):" $file 2>/dev/null; then
            add_action "ranges $range"
            break
        fi
    done
    # Overlapping ranges would give two users access to each other's containers.
    find_overlapping_user >"$temp" 2>/dev/null
    if [ -s "$temp" ]; then
        add_note "the subordinate ids of $user overlap those of $(cat "$temp"); fix: edit /etc/subuid"
    fi
}

# plan_kernel_setting NAME WANTED_VALUE
# Asks for a setting of the kernel to be turned on, if it is 0 now.
# plan_namespaces collects the lines of our sysctl file in $temp, so this adds `NAME = WANTED_VALUE` there.
plan_kernel_setting() {
    local name="$1"
    local wanted_value="$2"
    local file
    file=/proc/sys/$(echo "$name" | tr . /)
    [ -r "$file" ] || return 0
    if [ "$(cat "$file")" = 0 ]; then
        add_action sysctl
        echo "$name = $wanted_value" >>"$temp"
    elif grep -qs "^$name" $SYSCTL_FILE; then
        # The setting may be on only because our file has this line already. So keep the line.
        echo "$name = $wanted_value" >>"$temp"
    fi
}

# Asks for a file that enables unprivileged user namespaces, if the kernel disables them.
plan_namespaces() {
    local settings
    # plan_kernel_setting adds a line to $temp for each setting that the file needs.
    : >"$temp"
    plan_kernel_setting kernel.unprivileged_userns_clone 1
    plan_kernel_setting user.max_user_namespaces 15000
    settings=$(sort "$temp")
    if [ -n "$settings" ]; then
        printf '%s\n' "$HEADER plain users may make namespaces." "$settings" >"$temp"
        want_file $SYSCTL_FILE sysctl <"$temp"
    fi
}

# Succeeds if bubblewrap, the program for sandboxes, needs an AppArmor profile and has none but ours.
# Ubuntu requires a profile for each program that creates namespaces. Other systems with AppArmor do not.
needs_apparmor_profile() {
    [ -e $APPARMOR_SWITCH ] || return 1
    command -v apparmor_parser >/dev/null || return 1
    # Succeed unless another profile names the program bwrap. grep searches all files ('*') except our own profile and
    # the directory `abstractions`, which has only parts of profiles.
    ! grep -rlsE '/bwrap\b' /etc/apparmor.d --include='*' --exclude=gridtui-bwrap --exclude-dir=abstractions >/dev/null
}

# Prints our AppArmor profile for bubblewrap.
print_apparmor_profile() {
    cat <<'PROFILE'
# Made by gridtui (playbook sandbox): bubblewrap may make user namespaces; nothing else is allowed or denied by it.
abi <abi/4.0>,
include <tunables/global>

profile gridtui-bwrap /{usr/,}bin/bwrap flags=(unconfined) {
  userns,
  include if exists <local/gridtui-bwrap>
}
PROFILE
}

# Succeeds if the kernel's list of profiles can be read, and lacks ours.
is_profile_unloaded() {
    grep -qs '^gridtui-bwrap ' /sys/kernel/security/apparmor/profiles
    [ $? = 1 ] # 2 would be an error
}

# Asks for the AppArmor profile, or for its removal if this node's AppArmor is too old for it.
plan_apparmor_profile() {
    print_apparmor_profile >"$temp"
    # The profile needs AppArmor 4, but a new kernel has $APPARMOR_SWITCH under AppArmor 3, too. So let the parser try
    # the profile without loading it. One that it rejects would make apparmor.service fail at boot.
    if apparmor_parser --skip-kernel-load --skip-cache "$temp" >/dev/null 2>&1; then
        want_file $PROFILE_FILE apparmor <"$temp"
        if is_profile_unloaded; then
            add_action apparmor
        fi
    else
        echo remove $PROFILE_FILE
        # Without a profile, bubblewrap works only while the restriction is off.
        if ! grep -qx 0 $APPARMOR_SWITCH; then
            add_note 'AppArmor before 4 cannot exempt bubblewrap;' \
                'fix: sysctl kernel.apparmor_restrict_unprivileged_userns=0'
        fi
    fi
}

if ! uid=$(id -u "$user" 2>/dev/null); then
    echo missing
    exit
fi
temp=$(mktemp 2>/dev/null || mktemp -p /run) || exit 1
trap 'rm -f "$temp"' EXIT
plan_systemd
plan_subordinate_ids
plan_namespaces
if needs_apparmor_profile; then
    plan_apparmor_profile
fi
