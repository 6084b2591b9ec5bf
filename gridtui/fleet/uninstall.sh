# shellcheck shell=sh disable=SC3043 # dash, bash and busybox have `local`
# The node's part of `gridtui uninstall`. The first argument is a name for `ps`, and the second one of these verbs:
#
#   inspect_login JOB_USER   as the login: print who it is, and whether root has anything to remove
#   inspect_system           as root: print what the playbooks have recorded
#   inspect_undo PLAYBOOK... as root: print what their undo removes, and what people have come to rely on
#   has_key KEY              print `key` if this account accepts the dedicated key
#   run_as ACCOUNT           as root: run the script in $payload for another account
#   list_processes ACCOUNT   as root: print the logins and programs of an account that is to be removed
#   list_results             print the results of jobs that nobody has fetched, as far as this account can see
#   prepare PLAYBOOK...      as root: save the latter from the undo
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
WRITE_SECONDS=20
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

list_needed_accounts() { # playbook
    local account
    read_records users "$1" | while read -r account; do
        explain_needed_account "$account"
    done | cut -d ' ' -f 2
}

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

read_records() { # file name, playbooks
    local name="$1"
    local playbook
    shift
    for playbook; do
        cat "$RECORDS/$playbook/$name"
    done 2>/dev/null | sort -u
}

has_apt() {
    command -v apt-get >/dev/null && command -v dpkg-query >/dev/null
}

# Copies the lines of the input that are not in a list.
leave_out() {
    LIST="$1" awk 'BEGIN { split(ENVIRON["LIST"], names, "\n"); for (i in names) listed[names[i]] } !($0 in listed)'
}

# The packages that only came with a playbook's, and that a person has then asked apt for.
list_adopted_packages() {
    if has_apt; then
        apt-mark showmanual | leave_out "$(cat "$RECORDS"/*/wanted 2>/dev/null)"
    fi
}

# Those that the playbooks which stay have asked for.
list_wanted_by_others() { # playbooks
    local record
    for record in "$RECORDS"/*; do
        case " $* " in
            *" ${record##*/} "*) ;;
            *) cat "$record/wanted" 2>/dev/null ;;
        esac
    done
}

# Copies those packages of the input that no other one needs: apt would remove them, if only they were marked as automatic.
select_unneeded() {
    local states
    if ! has_apt; then
        cat # rpm refuses to remove the others
        return
    fi
    states=$(mktemp -p /run) || return
    awk '{ print "Package: " $0 "\nAuto-Installed: 1\n" }' >"$states"
    apt-get --simulate autoremove -o "Dir::State::extended_states=$states" \
        -o Dir::Cache::pkgcache= -o Dir::Cache::srcpkgcache= -o Dir::Log::Planner=/dev/null \
        -o APT::AutoRemove::RecommendsImportant=false -o APT::AutoRemove::SuggestsImportant=false 2>/dev/null |
        awk '$1 == "Remv" { sub(/:.*/, "", $2); print $2 }'
    rm -f "$states"
}

# Copies those packages of the input that are still there. An undo that has failed may have removed others.
select_installed() {
    if has_apt; then
        # shellcheck disable=SC2016 # a format of dpkg
        xargs -r dpkg-query -W -f '${db:Status-Status} ${Package}\n' 2>/dev/null | sed -n 's/^installed //p' | sort -u
    else
        cat
    fi
}

# `base` installs sudo where it is missing. People may rely on it by now, and so may this login.
list_removable_packages() { # playbooks
    read_records packages "$@" |
        leave_out sudo |
        leave_out "$(list_adopted_packages)" |
        leave_out "$(list_wanted_by_others "$@")" |
        select_unneeded
}

# dpkg's purge deletes the configuration of a package, and some packages delete their whole directory. rpm keeps both.
list_configuration() { # packages
    local directory
    dpkg-query -W -f '${Conffiles}\n' "$@" | awk '{ print $1 }'
    PACKAGES=" $* " awk 'index(ENVIRON["PACKAGES"], " " $1 " ") { print $2 }' /var/lib/ucf/registry
    dpkg-query -L "$@" | grep '^/etc/' | sort -u | while read -r directory; do
        if [ -d "$directory" ] && belongs_only_to "$directory" "$@"; then
            find "$directory" -type f
        fi
    done
}

belongs_only_to() { # directory, packages
    local directory="$1"
    local owner
    shift
    for owner in $(dpkg-query -S "$directory" | sed 's/: .*//; s/,/ /g'); do
        case " $* " in
            *" ${owner%%:*} "*) ;;
            *) return 1 ;;
        esac
    done
}

list_original_sums() { # packages. Prints SUM PATH
    dpkg-query -W -f '${Conffiles}\n' "$@" | awk '{ print $2, $1 }'
    awk '{ print $1, $2 }' /var/lib/ucf/hashfile
}

# Prints the files that go with these packages, and that are neither as installed nor a playbook's own.
list_edited_package_files() { # packages
    local path
    local sums
    if [ $# = 0 ] || ! has_apt; then
        return
    fi
    sums=$(list_original_sums "$@")
    list_configuration "$@" | grep -v gridtui | sort -u | while IFS= read -r path; do
        if [ ! -f "$path" ] || [ ! -s "$path" ] || grep -qxF "absent $path" "$RECORDS"/*/files; then
            continue
        fi
        if ! echo "$sums" | grep -qxF "$(md5sum <"$path" | cut -d ' ' -f 1) $path"; then
            printf '%s\n' "$path"
        fi
    done
} 2>/dev/null

# Without a checksum, the time decides: a playbook writes its files just after its record. If it was slower, the backup
# has a file too many.
is_edited() { # record, path
    local recorded
    if cut -c 67- "$1/checksums" | grep -qxF -- "$2"; then
        ! grep -qxF -- "$(sha256sum "$2")" "$1/checksums"
    else
        recorded=$(stat -c %Y "$1"/* | sort -n | tail -n 1)
        [ "$(stat -c %Y "$2")" -gt $((recorded + WRITE_SECONDS)) ]
    fi
}

# Prints the files that a playbook has written, and that have changed since.
list_edited_playbook_files() { # playbook
    local record="$RECORDS/$1"
    local path
    sed -n 's,^[a-z]* \(/etc/.*\),\1,p' "$record/files" | while IFS= read -r path; do
        if [ -f "$path" ] && is_edited "$record" "$path"; then
            printf '%s\n' "$path"
        fi
    done
} 2>/dev/null

list_edited_files() { # the removable packages, playbooks
    local packages="$1"
    local playbook
    shift
    # shellcheck disable=SC2086 # one word for each package
    list_edited_package_files $packages
    for playbook; do
        list_edited_playbook_files "$playbook"
    done
}

# Prints the playbooks' groups that the node's own rules name, such as AllowGroups. The role `record` keeps them.
list_adopted_groups() { # playbooks
    local group
    local included
    local rules
    included=$(visudo -c 2>/dev/null | sed -n 's/: parsed OK$//p')
    # shellcheck disable=SC2086 # one word for each file
    rules=$(
        find -L /etc/ssh/sshd_config /etc/ssh/sshd_config.d /etc/sudoers /etc/sudoers.d $included /etc/security /etc/pam.d \
            -type f ! -name '*gridtui*' -exec sed '/^# begin gridtui$/,/^# end gridtui$/d; /^ *#/d' {} + 2>/dev/null
    )
    {
        read_records groups "$@"
        read_records manages "$@" | sed -n 's/^group //p'
    } | sort -u | while read -r group; do
        if printf '%s\n' "$rules" | grep -qwF -- "$group"; then
            echo "$group"
        fi
    done
}

inspect_undo() {
    local removable
    removable=$(list_removable_packages "$@")
    echo "$removable" | sed -n 's/^./removable &/p'
    read_records packages "$@" | leave_out "$removable" | select_installed | sed 's/^/needed /'
    list_edited_files "$removable" "$@" | sed 's/^/edited /'
    list_adopted_groups "$@" | sed 's/^/group /'
}

back_up_file() { # path, directory of the backup
    install -d -m 700 "$BACKUPS" "$2" &&
        mkdir -p "$2${1%/*}" &&
        cp -a "$1" "$2$1"
}

back_up_files() { # reads their paths
    local backup
    local path
    backup=$BACKUPS/configuration-$(date +%Y%m%d-%H%M%S)
    while IFS= read -r path; do
        if ! back_up_file "$path" "$backup"; then
            rm -rf "$backup" # a part must not look like the whole; the originals are still there
            return 1
        fi
    done
}

forget_lines() { # file of a record, lines
    if [ -f "$1" ] && [ -n "$2" ]; then
        leave_out "$2" <"$1" >"$1.new" && mv "$1.new" "$1"
    fi
}

# The undo removes only what its record lists.
prepare() {
    local needed
    local playbook
    local removable
    removable=$(list_removable_packages "$@")
    needed=$(read_records packages "$@" | leave_out "$removable")
    list_edited_files "$removable" "$@" | back_up_files || exit
    for playbook; do
        forget_lines "$RECORDS/$playbook/packages" "$needed" || exit
        forget_lines "$RECORDS/$playbook/users" "$(list_needed_accounts "$playbook")" || exit
    done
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
    inspect_login | inspect_system | inspect_undo | has_key | run_as | list_processes | list_results | \
        prepare | remove | list_leftovers)
        "$verb" "$@"
        ;;
    *) fail "unknown verb $verb" ;;
esac
