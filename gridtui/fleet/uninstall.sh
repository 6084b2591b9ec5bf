# shellcheck shell=sh disable=SC3043 # dash, bash and busybox have `local`
# The node's part of `gridtui uninstall`. The first argument is a name for `ps`, and the second one of these verbs:
#
#   inspect_login JOB_USER   as the login: print who it is, and whether root has anything to remove
#   inspect_system           as root: print what the playbooks have recorded
#   has_key KEY              print `key` if this account accepts the dedicated key
#   run_as ACCOUNT           as root: run the script in $payload for another account
#   list_processes ACCOUNT   as root: print the logins and programs of an account that is to be removed
#   list_results             print the results of jobs that nobody has fetched, as far as this account can see
#   prepare                  as root: save the accounts that must stay from the undo of `base`
#   remove                   as root: remove gridtui's own files, after the playbooks are undone
#   list_leftovers           print what remains of gridtui, as far as this account can see
#
# Each line of output is a word and a value. uninstall.py reads them.
LC_ALL=C
PATH=$PATH:/usr/sbin:/sbin
export LC_ALL PATH

STATE=/var/lib/gridtui
RECORDS=$STATE/record
BACKUPS=/var/backups/gridtui
UPGRADE=/var/lib/gridtui-upgrade
PROVISION_LOCK=/run/gridtui-provision.lock

fail() {
    echo "$1" >&2
    exit 1
}

# The files of no playbook, and those that an undo may leave. Anything else in $STATE is not ours to delete.
list_own_files() {
    local path
    for path in \
        "$STATE/applied" "$STATE/changes" "$STATE/count" "$STATE"/guard "$STATE"/guard.* "$STATE"/proof.* \
        "$STATE/firewall" "$STATE/hold-kernels" "$STATE/ids" "$STATE/reboot-window" \
        "$UPGRADE" /var/lib/apt/lists/gridtui-refreshed /run/gridtui-upgrade "$PROVISION_LOCK" \
        /var/lib/systemd/timers/stamp-gridtui-*; do
        if [ -e "$path" ]; then
            echo "$path"
        fi
    done
}

list_empty_directories() {
    find "$RECORDS" "$STATE" /etc/gridtui -maxdepth 0 -type d -empty 2>/dev/null
}

# Prints the interface through which this login has come.
find_interface() {
    local address
    address=$(echo "${SSH_CONNECTION-}" | cut -d ' ' -f 3)
    if [ -n "$address" ]; then
        ip -o address show to "${address%\%*}" 2>/dev/null | awk '{ print "interface", $2; exit }'
    fi
}

inspect_login() {
    local job_user="$1"
    echo "login $(id -un)"
    if [ -n "$job_user" ] && id -u -- "$job_user" >/dev/null 2>&1; then
        echo "job_user $job_user"
    fi
    if [ -e "$STATE" ] || [ -e /etc/gridtui ] || [ -n "$(list_own_files)" ]; then
        echo 'needs_root yes'
    fi
    if is_home_shared "$HOME"; then
        echo "shared_home $(id -un)"
    fi
    find_interface
}

is_home_shared() {
    timeout 5 stat -f -c %T -- "$1" 2>/dev/null | grep -qE '^(nfs|cifs|smb|ceph|lustre|gpfs|afs|fuse)'
}

find_home() {
    getent passwd "$1" | cut -d : -f 6
}

inspect_records() {
    local record
    for record in "$RECORDS"/*/; do
        if [ -d "$record" ]; then
            record=${record%/}
            echo "playbook ${record##*/}"
        fi
    done
}

# As in the role `record`: can the home move to the backups?
is_home_movable() { # account, home
    if [ -L "$2" ] || [ "$(timeout 5 stat -c %U -- "$2")" != "$1" ]; then
        return 1
    fi
    if grep -qF -e " $2 " -e " $2/" /proc/mounts; then
        return 1
    fi
    stat -f -c %T -- "$2" | grep -qE '^(ext[234]|xfs|btrfs|bcachefs|zfs|f2fs|tmpfs|overlay)'
}

# Prints why an account must stay, if it must. The next new user would get its uid, and with it a home that remains.
explain_needed_account() {
    local account="$1"
    local home
    home=$(find_home "$account")
    if [ -e "$home" ] && ! is_home_movable "$account" "$home"; then
        echo "fixed_home $account"
    elif [ -n "$(getent group "$account" | cut -d : -f 4)" ]; then
        echo "shared_group $account"
    fi
} 2>/dev/null

# The account that the playbook `base` has set up for jobs, and those that it has created.
inspect_accounts() {
    local account
    sed -n 's/^user /grid_user /p' "$RECORDS/base/manages" 2>/dev/null
    if [ ! -f "$RECORDS/base/users" ]; then
        return
    fi
    while read -r account; do
        if id -u -- "$account" >/dev/null 2>&1; then
            echo "account $account"
            explain_needed_account "$account"
            if is_home_shared "$(find_home "$account")"; then
                echo "shared_home $account"
            fi
        fi
    done <"$RECORDS/base/users"
}

find_armed_change() {
    if [ -x "$STATE/guard" ]; then
        "$STATE/guard" status | awk '$3 == "armed" || $3 == "rolling-back" { print "armed", $1; exit }'
    fi
}

is_upgrading() {
    local pid
    if [ -e "$UPGRADE/outcome" ] || [ ! -e /run/gridtui-upgrade ] || [ ! -r "$UPGRADE/owner" ]; then
        return 1
    fi
    read -r pid _ <"$UPGRADE/owner"
    kill -0 "$pid" 2>/dev/null
}

is_provisioning() {
    [ -e "$PROVISION_LOCK" ] && command -v flock >/dev/null && ! flock -n "$PROVISION_LOCK" true
}

inspect_system() {
    local path
    inspect_records
    inspect_accounts
    find_armed_change
    if is_upgrading; then
        echo 'running an upgrade'
    fi
    if is_provisioning; then
        echo 'running gridtui provision'
    fi
    # The names are the keys on the second level of the file.
    sed -n 's/^  "\(.*\)": {.*/person \1/p' "$STATE/users.json" 2>/dev/null
    sed -n 's/^INTERFACE="\(.*\)"$/mesh_interface \1/p' /etc/gridtui/mesh/settings 2>/dev/null
    for path in "$STATE"/applied/*; do
        if [ -f "$path" ]; then
            echo "own_playbook ${path##*/}"
        fi
    done
    { list_own_files; list_empty_directories; } | sed 's/^/file /'
}

has_key() {
    if grep -qaF -- "$1" "$HOME/.ssh/authorized_keys" 2>/dev/null; then
        echo 'key yes'
    fi
}

run_as() {
    local account="$1"
    cd / || exit
    # shellcheck disable=SC2154 # the controller sets it
    printf '%s\n' "$payload" | runuser -u "$account" -- env -i "HOME=$(find_home "$account")" "PATH=$PATH" /bin/sh
}

# Prints the sessions of the job runner's helpers, which the cleanup ends.
list_runner_sessions() { # account
    local arguments
    local pid
    local session
    ps -ww -u "$1" -o pid=,sid=,args= | while read -r pid session arguments; do
        case "$arguments $(readlink "/proc/$pid/cwd")" in
            */gridtui/jobs/runner-* | */gridtui/jobs/run/*) echo "$session" ;;
        esac
    done
} 2>/dev/null

# Prints the processes that would keep `base` from removing an account, unless they end within seconds.
list_processes() {
    local account="$1"
    local processes
    for _ in 1 2 3 4 5; do
        processes=$(
            ps -u "$account" -o stat=,sid=,pid=,comm= | awk -v ours=" $(list_runner_sessions "$account" | xargs) " '
                $1 ~ /^Z/ || index(ours, " " $2 " ") { next }
                / (systemd|\(sd-pam\)|dbus-daemon|dbus-broker.*|catatonit|podman pause)$/ { next }
                { print ($4 ~ /^sshd/ ? "login" : "process"), $4, "(" $3 ")" }'
        )
        if [ -z "$processes" ]; then
            return
        fi
        sleep 1
    done
    echo "$processes"
}

# The undo removes only the accounts that its record lists.
prepare() {
    local account
    local users="$RECORDS/base/users"
    if [ ! -f "$users" ]; then
        return
    fi
    while read -r account; do
        if [ -z "$(explain_needed_account "$account")" ]; then
            echo "$account" || exit
        fi
    done <"$users" >"$users.new" || exit
    # The time of the record tells which files have been edited since.
    touch -r "$users" "$users.new" && mv "$users.new" "$users"
}

remove() {
    if [ -n "$(find_armed_change)" ] || is_upgrading || is_provisioning; then
        fail 'another change has started on it; fix: repeat this command when that has ended'
    fi
    list_own_files | xargs -r rm -rf -- || exit
    rmdir "$RECORDS" "$STATE" /etc/gridtui 2>/dev/null
    return 0
}

list_homes() {
    if [ "$(id -u)" = 0 ]; then
        awk -F : '$3 == 0 || $3 >= 1000 { print $6 }' /etc/passwd
    fi
    echo "$HOME"
}

# Prints the files that ended jobs have left, in any home.
list_results() {
    local home
    list_homes | sort -u | while read -r home; do
        timeout 5 find "$home/.local/state/gridtui/jobs/kept" -mindepth 1 -maxdepth 1 -type d -name '*.*.*.*' \
            ! -exec test -e '{}/forgotten' ';' -print
    done 2>/dev/null | sed 's/^/result /'
}

list_home_leftovers() {
    local home="$1"
    if timeout 5 test -e "$home/.local/state/gridtui"; then
        echo "$home/.local/state/gridtui"
    fi
    if timeout 5 grep -qs '^[^#].* gridtui-service$' "$home/.ssh/authorized_keys"; then
        echo "a dedicated key of gridtui in $home/.ssh/authorized_keys"
    fi
}

list_leftovers() {
    local home
    {
        find "$STATE" "$RECORDS" /etc/gridtui "$BACKUPS" /home/gridtui-backups -mindepth 1 -maxdepth 1 ! -path "$RECORDS"
        find /var/lib -maxdepth 1 -name 'gridtui-*'
        find /etc /usr/libexec /usr/local/sbin -xdev -path /etc/gridtui -prune -o -name '*gridtui*' -print -prune
        list_homes | sort -u | while read -r home; do
            list_home_leftovers "$home"
        done
    } 2>/dev/null | sort -u | sed 's/^/left /'
}

verb=$2
shift 2
case $verb in
    inspect_login | inspect_system | has_key | run_as | list_processes | list_results | \
        prepare | remove | list_leftovers)
        "$verb" "$@"
        ;;
    *) fail "unknown verb $verb" ;;
esac
