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
# Each line of output is a word and a value. uninstall.py reads them. It sends this file without comments and
# indentation.
#
# The "login" is the account with which gridtui logs in. The "dedicated key" is the SSH key of gridtui's cron job and
# background monitor. The playbook `base` sets up the account that runs jobs.
# Applying a playbook records what it changes, and its "undo" restores that. The undo of `base` removes the accounts
# that it has created, and moves their homes to the backups.

LC_ALL=C
PATH=$PATH:/usr/sbin:/sbin
export LC_ALL PATH

STATE=/var/lib/gridtui
# One directory for each applied playbook, which records what its undo has to restore.
RECORDS=$STATE/record
BACKUPS=/var/backups/gridtui
# The files of the latest `gridtui updates --apply`.
UPGRADE=/var/lib/gridtui-upgrade
PROVISION_LOCK=/run/gridtui-provision.lock

# fail MESSAGE
# Print the message as an error, and end the script.
fail() {
    local message="$1"
    echo "$message" >&2
    exit 1
}

# Print the paths of gridtui's own files that exist: those that belong to no playbook, and those that an undo may leave.
# Anything else in $STATE is not ours to delete.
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

# Print those of gridtui's directories that exist and are empty.
list_empty_directories() {
    find "$RECORDS" "$STATE" /etc/gridtui -maxdepth 0 -type d -empty 2>/dev/null
}

# Print `interface NAME` for the network interface through which this SSH login has come.
find_interface() {
    local address
    # SSH_CONNECTION is `CLIENT_ADDRESS CLIENT_PORT SERVER_ADDRESS SERVER_PORT`.
    address=$(echo "${SSH_CONNECTION-}" | cut -d ' ' -f 3)
    if [ -n "$address" ]; then
        # Remove the zone from an IPv6 address such as fe80::1%eth0.
        address=${address%\%*}
        # A line of `ip -o` begins with `2: eth0`.
        ip -o address show to "$address" 2>/dev/null | awk '{
            print "interface", $2
            exit
        }'
    fi
}

# inspect_login JOB_USER
# Print `login NAME`, and those of these lines that apply:
#   job_user NAME      the account JOB_USER exists; the argument may be empty
#   needs_root yes     gridtui has files that only root can remove
#   shared_home NAME   the login's home is on a network file system
#   interface NAME     the login has come through this interface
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

# is_home_shared HOME
# Succeed if the directory is on a network file system. The timeout is for one that hangs.
is_home_shared() {
    local home="$1"
    # `stat -f -c %T` prints the type of the file system.
    timeout 5 stat -f -c %T -- "$home" 2>/dev/null | grep -qE '^(nfs|cifs|smb|ceph|lustre|gpfs|afs|fuse)'
}

# find_home ACCOUNT
# Print the account's home directory, which is the sixth field of its entry in passwd(5).
find_home() {
    local account="$1"
    getent passwd "$account" | cut -d : -f 6
}

# Print `playbook NAME` for each playbook that is applied, which means that it has a directory in $RECORDS.
inspect_records() {
    local record
    for record in "$RECORDS"/*/; do
        if [ -d "$record" ]; then
            # Remove the final slash, and then everything up to the last remaining one.
            record=${record%/}
            echo "playbook ${record##*/}"
        fi
    done
}

# is_home_movable ACCOUNT HOME
# Succeed if the undo of `base` can move the home to the backups. The role `record` decides this in the same way.
is_home_movable() {
    local account="$1" home="$2"
    # It must not be a link, and the account must own it.
    if [ -L "$home" ] || [ "$(timeout 5 stat -c %U -- "$home")" != "$account" ]; then
        return 1
    fi
    # No file system may be mounted on it, or below it.
    if grep -qF -e " $home " -e " $home/" /proc/mounts; then
        return 1
    fi
    # The type of its file system must be a local one.
    stat -f -c %T -- "$home" | grep -qE '^(ext[234]|xfs|btrfs|bcachefs|zfs|f2fs|tmpfs|overlay)'
}

# explain_needed_account ACCOUNT
# Print why an account must stay, or nothing if it can be removed:
#   fixed_home ACCOUNT     its home would remain, and the next new user would get its uid, and with it that home
#   shared_group ACCOUNT   its group has further members
explain_needed_account() {
    local account="$1"
    local home
    home=$(find_home "$account")
    if [ -e "$home" ] && ! is_home_movable "$account" "$home"; then
        echo "fixed_home $account"
    elif [ -n "$(getent group "$account" | cut -d : -f 4)" ]; then # the fourth field lists the members
        echo "shared_group $account"
    fi
} 2>/dev/null

# Print what the playbook `base` has recorded about accounts:
#   grid_user NAME     the account that it has set up for jobs
#   account NAME       each account that it has created, and that still exists
#   shared_home NAME   each of those whose home is on a network file system
# The lines of explain_needed_account are among them.
inspect_accounts() {
    local account
    # Turn the line `user NAME` into `grid_user NAME`.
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

# Print `armed ID` if a playbook's change waits for its confirmation, or is being rolled back.
# The program $STATE/guard rolls back changes that nobody confirms. Its `status` prints one line for each change.
# That line begins with `ID PLAYBOOK STATE`. The state `armed` means that the change is not confirmed yet.
find_armed_change() {
    if [ -x "$STATE/guard" ]; then
        "$STATE/guard" status | awk '
            {
                change = $1
                state = $3
            }
            state == "armed" || state == "rolling-back" {
                print "armed", change
                exit
            }'
    fi
}

# Succeed if an upgrade of packages is running: it began in this boot, has no outcome yet, and its process is alive.
# The upgrade creates /run/gridtui-upgrade, which a reboot removes. Its file `owner` begins with its PID.
is_upgrading() {
    local pid
    if [ -e "$UPGRADE/outcome" ] || [ ! -e /run/gridtui-upgrade ] || [ ! -r "$UPGRADE/owner" ]; then
        return 1
    fi
    read -r pid _ <"$UPGRADE/owner"
    kill -0 "$pid" 2>/dev/null
}

# Succeed if `gridtui provision` is running, which means that its lock cannot be taken.
is_provisioning() {
    [ -e "$PROVISION_LOCK" ] || return 1
    # Without flock, nothing can hold the lock.
    command -v flock >/dev/null || return
    ! flock -n "$PROVISION_LOCK" true
}

# Print `person NAME` for each person whom the playbook `users` manages.
list_people() {
    # The names are the keys on the second level of the file, in lines such as `  "ann": {`.
    sed -n 's/^  "\(.*\)": {.*/person \1/p' "$STATE/users.json" 2>/dev/null
}

# Print `mesh_interface NAME` if the playbook `mesh` has set up its encrypted network.
find_mesh_interface() {
    # The settings have a line INTERFACE="NAME".
    sed -n 's/^INTERFACE="\(.*\)"$/mesh_interface \1/p' /etc/gridtui/mesh/settings 2>/dev/null
}

# Print `own_playbook NAME` for each file in $STATE/applied. Every successful playbook leaves one, also the user's own.
list_applied_playbooks() {
    local path
    for path in "$STATE"/applied/*; do
        if [ -f "$path" ]; then
            # The name is the part after the last slash.
            echo "own_playbook ${path##*/}"
        fi
    done
}

# Print everything that the plan needs from root. Besides the lines of the functions that it calls, these are:
#   running WHAT   another change of gridtui is running
#   file PATH      a file or empty directory that the uninstall removes
inspect_system() {
    inspect_records
    inspect_accounts
    find_armed_change
    if is_upgrading; then
        echo 'running an upgrade'
    fi
    if is_provisioning; then
        echo 'running gridtui provision'
    fi
    list_people
    find_mesh_interface
    list_applied_playbooks
    {
        list_own_files
        list_empty_directories
    } | sed 's/^/file /'
}

# has_key KEY
# Print `key yes` if this account accepts the public key.
has_key() {
    local key="$1"
    if grep -qaF -- "$key" "$HOME/.ssh/authorized_keys" 2>/dev/null; then
        echo 'key yes'
    fi
}

# run_as ACCOUNT
# Run the script in $payload as the account, with only HOME and PATH set. uninstall.py sets $payload before this file.
# The script arrives on the shell's standard input. `cd /` leaves a directory that the account may be unable to read.
run_as() {
    local account="$1"
    cd / || exit
    # shellcheck disable=SC2154 # the controller sets it
    printf '%s\n' "$payload" | runuser -u "$account" -- env -i "HOME=$(find_home "$account")" "PATH=$PATH" /bin/sh
}

# list_runner_sessions ACCOUNT
# Print the session id of each of the account's processes that belongs to the job runner, gridtui's script that starts
# jobs. Such a process has a path of the runner as its working directory, or in its command line.
# These processes do not block the uninstall, because its cleanup (jobs/cleaning.py) ends them.
list_runner_sessions() {
    local account="$1"
    local arguments pid session
    # With `=` after each column, ps prints no header. -ww keeps it from cutting the command line.
    ps -ww -u "$account" -o pid=,sid=,args= | while read -r pid session arguments; do
        case "$arguments $(readlink "/proc/$pid/cwd")" in
            */gridtui/jobs/runner-* | */gridtui/jobs/run/*) echo "$session" ;;
        esac
    done
} 2>/dev/null

# list_blocking_processes ACCOUNT
# Print the account's processes that would keep the undo of `base` from removing it.
# The lines are `login sshd (PID)` for an SSH login, and otherwise `process NAME (PID)`.
list_blocking_processes() {
    local account="$1"
    # runner_ids is like ` 812 907 `: xargs joins the ids with spaces. With a space on both sides of each id, awk can
    # search for ` 81 ` and not find 812.
    ps -u "$account" -o stat=,sid=,pid=,comm= | awk -v runner_ids=" $(list_runner_sessions "$account" | xargs) " '
        {
            state = $1
            session = $2
            pid = $3
            name = $4
        }
        # Skip zombies, and the processes of the job runner.
        state ~ /^Z/ || index(runner_ids, " " session " ") { next }
        # Skip the background programs that systemd and Podman start for any account.
        / (systemd|\(sd-pam\)|dbus-daemon|dbus-broker.*|catatonit|podman pause)$/ { next }
        {
            kind = (name ~ /^sshd/) ? "login" : "process"
            print kind, name, "(" pid ")"
        }'
}

# list_processes ACCOUNT
# Like list_blocking_processes, but look up to five times, a second apart. Print nothing if they end in that time.
list_processes() {
    local account="$1"
    local processes
    for _ in 1 2 3 4 5; do
        processes=$(list_blocking_processes "$account")
        if [ -z "$processes" ]; then
            return
        fi
        sleep 1
    done
    echo "$processes"
}

# Protect the accounts that are still needed from the undo of `base`.
# That undo removes the accounts in the file `users`. So rewrite the file with only the accounts that can be removed.
spare_needed_accounts() {
    local account
    local users="$RECORDS/base/users"
    if [ ! -f "$users" ]; then
        return
    fi
    while read -r account; do
        # explain_needed_account prints nothing for an account that can be removed.
        if [ -z "$(explain_needed_account "$account")" ]; then
            echo "$account" || exit
        fi
    done <"$users" >"$users.new" || exit
    # Keep the record's modification time, because the undo compares it to find the files that were edited since.
    touch -r "$users" "$users.new" || return
    mv "$users.new" "$users"
}

# Remove gridtui's own files, and its directories if they are then empty. Fail if another change is under way.
remove_own_files() {
    if [ -n "$(find_armed_change)" ] || is_upgrading || is_provisioning; then
        fail 'another change has started on it; fix: repeat this command when that has ended'
    fi
    list_own_files | xargs -r rm -rf -- || exit
    rmdir "$RECORDS" "$STATE" /etc/gridtui 2>/dev/null
    return 0
}

# Print this account's home. As root, also print the homes of all local accounts, except those of system services.
list_homes() {
    if [ "$(id -u)" = 0 ]; then
        # The third field of passwd(5) is the uid, and the sixth is the home. People's uids begin at 1000.
        awk -F : '$3 == 0 || $3 >= 1000 { print $6 }' /etc/passwd
    fi
    echo "$HOME"
}

# Print `result PATH` for each directory in which an ended job has left files that nobody has fetched, in any home.
list_results() {
    local home
    list_homes | sort -u | while read -r home; do
        # Such a directory is named after the job's attempt, in four parts with dots between them.
        # It does not count if it contains a file `forgotten`, which means that it is being removed.
        timeout 5 find "$home/.local/state/gridtui/jobs/kept" -mindepth 1 -maxdepth 1 -type d -name '*.*.*.*' \
            ! -exec test -e '{}/forgotten' ';' -print
    done 2>/dev/null | sed 's/^/result /'
}

# list_home_leftovers HOME
# Print what remains of gridtui in one home: its state directory, and a dedicated key. The timeouts are for a network
# file system that hangs.
list_home_leftovers() {
    local home="$1"
    if timeout 5 test -e "$home/.local/state/gridtui"; then
        echo "$home/.local/state/gridtui"
    fi
    # The line of a dedicated key ends with `gridtui-service`. It does not count if it begins with `#`.
    if timeout 5 grep -qs '^[^#].* gridtui-service$' "$home/.ssh/authorized_keys"; then
        echo "a dedicated key of gridtui in $home/.ssh/authorized_keys"
    fi
}

# Print `left WHAT` for everything that remains of gridtui, as far as this account can see.
list_leftovers() {
    local home
    {
        # The entries of gridtui's own directories. $RECORDS is in $STATE, but only its entries count.
        find "$STATE" "$RECORDS" /etc/gridtui "$BACKUPS" /home/gridtui-backups -mindepth 1 -maxdepth 1 \
            ! -path "$RECORDS"
        # Directories beside $STATE, such as $UPGRADE.
        find /var/lib -maxdepth 1 -name 'gridtui-*'
        # Other files and directories with gridtui in their names. -prune keeps find from entering a directory.
        # /etc/gridtui is skipped, because the first command has listed its entries.
        find /etc /usr/libexec /usr/local/sbin -xdev \
            -path /etc/gridtui -prune \
            -o -name '*gridtui*' -print -prune
        list_homes | sort -u | while read -r home; do
            list_home_leftovers "$home"
        done
    } 2>/dev/null | sort -u | sed 's/^/left /'
}

verb=$2
shift 2
case $verb in
    inspect_login | inspect_system | has_key | run_as | list_processes | list_results | list_leftovers)
        "$verb" "$@"
        ;;
    prepare) spare_needed_accounts ;;
    remove) remove_own_files ;;
    *) fail "unknown verb $verb" ;;
esac
