# Prints the changes that sandboxes need on this node. Read-only: look USER CPU MEMORY TASKS WEIGHT RANGE
#
# CPU, MEMORY, TASKS: per cent of the machine. WEIGHT: cgroup weight (100 is the default). RANGE: subordinate ids.
# Lines: `file PATH` (its content follows, up to `end`), `remove PATH`, `todo ACTION` for apply.sh, `note TEXT`, and `missing` for an unknown user.
set -u
LC_ALL=C
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export LC_ALL PATH
user=$1 cpu=$2 memory=$3 tasks=$4 weight=$5 range=$6

note() { printf 'note %s\n' "$(printf %s "$*" | tr -c ' -~' '?')"; }
add_action() { echo "todo $1"; }

# want PATH ACTION: standard input is the file's content; ACTION activates it.
want() {
    content=$(cat)
    printf '%s\n' "file $1" "$content" end
    [ "$content" = "$(cat "$1" 2>/dev/null)" ] || add_action "$2"
}

limits() {
    echo "# Made by gridtui (playbook sandbox): $cpu % of the processors, $memory % of the memory, $tasks % of the tasks."
    [ "$1" = Unit ] || printf '[Unit]\nDescription=Work of the grid\nBefore=slices.target\n'
    printf '[Slice]\nCPUAccounting=yes\nMemoryAccounting=yes\nTasksAccounting=yes\n'
    # In CPUQuota, 100 % is one processor.
    printf 'CPUQuota=%d%%\nCPUWeight=%d\nIOWeight=%d\n' "$((cpu * $(getconf _NPROCESSORS_ONLN)))" "$weight" "$weight"
    printf 'MemoryMax=%d%%\nTasksMax=%d%%\n' "$memory" "$tasks"
}

services() {
    if [ ! -d /run/systemd/system ]; then
        note 'no systemd: jobs get no slice, lingering or resource limits'
        return
    fi
    limits slice >"$temp"
    want /etc/systemd/system/grid.slice reload <"$temp"
    # The user's SSH sessions and service manager run in another slice, which gets the same limits.
    limits Unit >"$temp"
    want "/etc/systemd/system/user-$uid.slice.d/90-gridtui.conf" reload <"$temp"
    printf '# Made by gridtui (playbook sandbox): rootless containers may have limits of their own.\n[Service]\nDelegate=cpu cpuset io memory pids\n' >"$temp"
    want "/etc/systemd/system/user@$uid.service.d/90-gridtui.conf" reload <"$temp"
    [ -e "/var/lib/systemd/linger/$user" ] || add_action linger
    [ -w /sys/fs/cgroup ] || note 'the cgroups of this node are read-only: slice limits are configured but not enforced'
}

subordinate() {
    for file in /etc/subuid /etc/subgid; do
        grep -qE "^($user|$uid):" $file 2>/dev/null || { add_action "ranges $range" && break; }
    done
    # Overlapping ranges would give two users access to each other's containers.
    awk -F: -v user="$user" -v uid="$uid" '
        { mine = ($1 == user || $1 == uid); n++; who[n] = mine; name[n] = $1; from[n] = $2; to[n] = $2 + $3 }
        END { for (i = 1; i <= n; i++) for (j = 1; j <= n; j++) if (who[i] && !who[j] && from[i] < to[j] && from[j] < to[i]) { print name[j]; exit } }
    ' /etc/subuid >"$temp" 2>/dev/null
    [ ! -s "$temp" ] || note "the subordinate ids of $user overlap those of $(cat "$temp"); fix: edit /etc/subuid"
}

# Enable unprivileged user namespaces if the kernel disables them.
namespaces() {
    : >"$temp"
    for switch in kernel.unprivileged_userns_clone user.max_user_namespaces; do
        file=/proc/sys/$(echo $switch | tr . /)
        [ -r "$file" ] || continue
        [ "$(cat "$file")" != 0 ] || add_action sysctl
        value=1
        [ $switch = kernel.unprivileged_userns_clone ] || value=15000
        if [ "$(cat "$file")" = 0 ] || grep -qs "^$switch" /etc/sysctl.d/90-gridtui.conf; then echo "$switch = $value" >>"$temp"; fi
    done
    [ ! -s "$temp" ] || { echo '# Made by gridtui (playbook sandbox): plain users may make namespaces.' && sort "$temp"; } >"$temp.2"
    if [ -s "$temp.2" ]; then want /etc/sysctl.d/90-gridtui.conf sysctl <"$temp.2"; fi
    # Ubuntu requires a profile for each program that creates namespaces; other AppArmor systems do not.
    if [ -e /proc/sys/kernel/apparmor_restrict_unprivileged_userns ] && command -v apparmor_parser >/dev/null &&
        ! grep -rlsE '/bwrap\b' /etc/apparmor.d --include='*' --exclude=gridtui-bwrap --exclude-dir=abstractions >/dev/null; then
        cat >"$temp" <<'PROFILE'
# Made by gridtui (playbook sandbox): bubblewrap may make user namespaces; nothing else is allowed or denied by it.
abi <abi/4.0>,
include <tunables/global>

profile gridtui-bwrap /{usr/,}bin/bwrap flags=(unconfined) {
  userns,
  include if exists <local/gridtui-bwrap>
}
PROFILE
        # A new kernel has the switch under AppArmor 3, too. A profile that its parser rejects would fail apparmor.service at boot.
        if apparmor_parser --skip-kernel-load --skip-cache "$temp" >/dev/null 2>&1; then
            want /etc/apparmor.d/gridtui-bwrap apparmor <"$temp"
            grep -qs '^gridtui-bwrap ' /sys/kernel/security/apparmor/profiles || [ $? != 1 ] || add_action apparmor
        else
            echo remove /etc/apparmor.d/gridtui-bwrap
            grep -qx 0 /proc/sys/kernel/apparmor_restrict_unprivileged_userns ||
                note 'AppArmor before 4 cannot exempt bubblewrap; fix: sysctl kernel.apparmor_restrict_unprivileged_userns=0'
        fi
    fi
}

uid=$(id -u "$user" 2>/dev/null) || { echo missing && exit; }
temp=$(mktemp 2>/dev/null || mktemp -p /run) || exit 1
trap 'rm -f "$temp" "$temp.2"' EXIT
services
subordinate
namespaces
