# The parts of the role `base` that are not files: SSH keys, kernel settings (sysctls) and the time service.
# The role's tasks run it as root, with one of these commands:
#
#   look LIMITS SYSCTLS                              print what this node supports
#   apply CHECK USER MODE KEYS SYSCTLS TIME_UNIT...  set the user's keys and the sysctls, and enable a time service
#   undo CHECK USER                                  remove the keys, and restore the sysctls
#
#   CHECK     1 for a dry run, or 0
#   LIMITS    lines NAME=VALUE, with the names of prlimit(1), such as nofile
#   SYSCTLS   lines NAME=VALUE. A `*` in a name stands for all network interfaces
#   KEYS      lines of authorized_keys
#   MODE      what to do with the KEYS: keep (leave the file as it is), add or replace
#
# `apply` and `undo` print a line for each change, and lines that begin with `note: `.
set -eu
LC_ALL=C
PATH=/usr/sbin:/usr/bin:/sbin:/bin
export LC_ALL PATH

# What the role has changed. Its file `users` lists the accounts that the role has created.
RECORD=/var/lib/gridtui/record/base
# `PATH VALUE` for each sysctl that the role manages, with the value from before the role.
ORIGINAL_SYSCTLS=$RECORD/sysctls
# Once this sysctl is 1, the kernel refuses to change it until the next boot.
BPF_SYSCTL=/proc/sys/kernel/unprivileged_bpf_disabled

# A "leaver" is a person whose access the role `users` has revoked. It lists their keys here, as `KEY NAME`.
LEAVERS_KEYS=/var/lib/gridtui/leavers-keys
# In front of a line of authorized_keys, this turns a leaver's key into a comment.
REVOKED_PREFIX='# Revoked by gridtui_users (leaver): '
# For sed: our block, the lines of authorized_keys that this role manages. People's own keys are outside it.
OUR_BLOCK='/^# begin gridtui$/,/^# end gridtui$/'

# Prints an error, and exits.
die() {
    echo "$*" >&2
    exit 1
}

# Succeeds if the script must only say what it would change. The end of this file sets CHECK from the arguments.
is_dry_run() {
    [ "$CHECK" = 1 ]
}

# ---- what the node supports

# Succeeds if this node is a container.
is_container() {
    [ -e /.dockerenv ] ||
        [ -e /run/.containerenv ] ||
        grep -aqs '\<container=' /proc/1/environ ||
        systemd-detect-virt -cq 2>/dev/null
}

# list_sysctl_files SYSCTLS
# Prints `PATH VALUE` for each file in /proc/sys that belongs to one of the lines NAME=VALUE, and that is writable.
# For example, `vm.swappiness=10` gives `/proc/sys/vm/swappiness 10`.
list_sysctl_files() {
    local sysctls="$1"
    local name value path
    printf '%s\n' "$sysctls" | while IFS='=' read -r name value; do
        # shellcheck disable=SC2046 # a name may have a pattern
        for path in /proc/sys/$(echo "$name" | tr . /); do
            if [ -f "$path" ] && [ -w "$path" ]; then
                echo "$path $value"
            fi
        done
    done
}

# is_settable_sysctl NAME=VALUE
# Succeeds if the role can set this sysctl on this node.
is_settable_sysctl() {
    local setting="$1"
    case $setting in
        net.ipv[46].*) ;;
        *)
            # A container has its own network settings. All others may belong to the host, even if it can write them.
            if is_container; then
                return 1
            fi
            ;;
    esac
    case $setting in
        kernel.unprivileged_bpf_disabled=[02])
            # If the current value is 1, the kernel refuses 0 and 2 until the next boot. 1 is stricter than both.
            if grep -qsx 1 $BPF_SYSCTL; then
                return 1
            fi
            ;;
    esac
    [ -n "$(list_sysctl_files "$setting")" ]
}

# print_possible_limits LIMITS
# Prints `limit NAME VALUE` for each NAME=VALUE. A value that cannot be set is replaced by the current hard limit,
# because pam_limits refuses every login of the user if one limit cannot be set.
print_possible_limits() {
    local limits="$1"
    local limit name value
    for limit in $limits; do
        name=${limit%%=*}
        value=${limit#*=}
        # Try it as the soft and the hard limit of a command that does nothing.
        if ! prlimit "--$name=$value:$value" true 2>/dev/null; then
            value=$(prlimit "--$name" --noheadings --raw --output=HARD) || exit
        fi
        printf 'limit %s %s\n' "$name" "$value"
    done
}

# The command `look LIMITS SYSCTLS`: prints `limit NAME VALUE` for each limit, `sysctl NAME` for each sysctl that can
# be set, and `home locked` if root cannot create homes.
look() {
    local limits="$1"
    local sysctls="$2"
    local setting
    print_possible_limits "$limits"

    printf '%s\n' "$sysctls" | while read -r setting; do
        if is_settable_sysctl "$setting"; then
            echo "sysctl ${setting%%=*}" # without the value
        fi
    done

    # Even root cannot write to /home if that is on NFS with root_squash.
    if [ -e /home ] && [ ! -w /home ]; then
        echo 'home locked'
    fi
}

# ---- kernel settings

# Prints the current value in a file of /proc/sys. Several numbers are separated by spaces, as in the role's variables.
read_sysctl() {
    local path="$1"
    tr '\t' ' ' <"$path"
}

# Reads lines `PATH VALUE`, and copies the first line of each path.
select_first_per_path() {
    awk 'NF && !seen[$1]++'
}

# Reads lines `PATH VALUE`, and copies those whose path was already on an earlier line.
select_repeated_paths() {
    awk 'NF && seen[$1]++'
}

# list_original_sysctls WANTED
# Prints `PATH VALUE` with the value from before the role, for each recorded path and each path in the lines WANTED.
# For a path that is not recorded yet, that is its current value.
list_original_sysctls() {
    local wanted="$1"
    local path
    # The recorded values come first, so a path gets its current value only if it is not recorded.
    {
        cat $ORIGINAL_SYSCTLS 2>/dev/null || :
        echo "$wanted" | while read -r path _; do
            if [ -n "$path" ]; then
                echo "$path $(read_sysctl "$path")"
            fi
        done
    } | select_first_per_path
}

# write_sysctl PATH VALUE WANTED
# Gives a file of /proc/sys this value, and says so, unless it has the value already.
# WANTED has a line `PATH VALUE` for each sysctl that the role asks for. If the kernel refuses one of these, this exits.
# It only prints a note if it cannot restore an original value, or change $BPF_SYSCTL, which may be locked.
write_sysctl() {
    local path="$1"
    local value="$2"
    local wanted="$3"
    if [ ! -f "$path" ] || [ "$(read_sysctl "$path")" = "$value" ]; then
        return 0
    fi

    if is_dry_run || { echo "$value" >"$path"; } 2>/dev/null; then
        echo "set $path to $value"
    elif [ "$path" != $BPF_SYSCTL ] && echo "$wanted" | grep -qF "$path "; then
        die "cannot set $path to $value; fix: correct base_sysctls"
    else
        echo "note: $path stays $(read_sysctl "$path"): this kernel does not accept $value"
    fi
}

# set_sysctls SYSCTLS
# Applies the lines NAME=VALUE, and restores the original values of all other sysctls that the role has changed.
set_sysctls() {
    local sysctls="$1"
    local wanted originals path value
    # Two names can mean the same file, if one of them has a `*`. Then the first counts.
    wanted=$(list_sysctl_files "$sysctls" | select_first_per_path)
    # Read all before the first is written: a new value for the interface `default` also changes other interfaces.
    originals=$(list_original_sysctls "$wanted")
    [ -n "$originals" ] || return 0
    if ! is_dry_run; then
        echo "$originals" >$ORIGINAL_SYSCTLS
    fi

    # The wanted values come first, so a path gets its original value only if it is no longer wanted.
    printf '%s\n' "$wanted" "$originals" | select_first_per_path | while read -r path value; do
        write_sysctl "$path" "$value" "$wanted"
    done

    # Keep only the originals of the wanted paths, because the others are restored now. A wanted path is in both lists,
    # and select_repeated_paths copies its second line, which has the original value.
    if ! is_dry_run; then
        printf '%s\n' "$wanted" "$originals" | select_repeated_paths >$ORIGINAL_SYSCTLS
    fi
}

# ---- SSH keys
# A line of authorized_keys is `[OPTIONS] TYPE BLOB [COMMENT]`. The blob is the key itself, and begins with AAAA.

# Prints the name of the leaver whose key is in this line of authorized_keys, or nothing.
find_leaver() {
    local line="$1"
    [ -f $LEAVERS_KEYS ] || return 0
    # In each line of $LEAVERS_KEYS, $1 is a key and $2 the name of its owner.
    LINE=$line awk '
        index(ENVIRON["LINE"], $1) {
            print $2
            exit
        }
    ' $LEAVERS_KEYS
}

# Copies lines of authorized_keys, and turns those of leavers into comments, as the role `users` does.
revoke_leavers_keys() {
    local line
    while IFS= read -r line; do
        if [ -n "$(find_leaver "$line")" ]; then
            line=$REVOKED_PREFIX$line
        fi
        printf '%s\n' "$line"
    done
}

# report_leavers_keys USER KEYS
# Prints a note for each of the keys that the user does not get, because it is a leaver's.
report_leavers_keys() {
    local user="$1"
    local keys="$2"
    local line leaver
    printf '%s\n' "$keys" | while IFS= read -r line; do
        leaver=$(find_leaver "$line")
        if [ -n "$leaver" ]; then
            echo "note: $user does not get the key of $leaver, who is a leaver in gridtui_users"
        fi
    done
}

# Prints the lines of our block in the text of an authorized_keys file.
print_our_block() {
    local text="$1"
    printf '%s\n' "$text" | sed -n "${OUR_BLOCK}p"
}

# list_other_keys OLD_TEXT KEYS
# Prints the keys in our block of the old file that are not among the KEYS. Fails if there are none.
# Only the blobs are compared. So a key that is listed again, with whatever options, replaces its old line.
list_other_keys() {
    local old_text="$1"
    local keys="$2"
    local blobs
    # sed drops empty lines, and keeps only the blob of each other line.
    blobs=$(printf '%s\n' "$keys" | sed -E '/^$/d; s,.* (AAAA[A-Za-z0-9+/]+).*,\1,')
    print_our_block "$old_text" | grep -v '^#' | grep -vF -e "$blobs"
}

# report_kept_keys USER KEPT_KEYS
# Prints a note that the user keeps these keys of earlier runs, if there are any.
report_kept_keys() {
    local user="$1"
    local kept_keys="$2"
    local count
    [ -n "$kept_keys" ] || return 0
    count=$(printf '%s\n' "$kept_keys" | wc -l)
    echo "note: $user keeps $count key(s) of earlier runs;" \
        "to revoke any, run base with the remaining ones in base_authorized_keys"
}

# report_lost_options USER OLD_TEXT KEYS
# Prints a note for each key that had options in our old block, and whose line among the new KEYS is different.
# Someone may have restricted the key there by hand.
report_lost_options() {
    local user="$1"
    local old_text="$2"
    local keys="$3"
    local blob options
    # grep drops the old lines that are unchanged. sed turns `OPTIONS TYPE BLOB COMMENT` into `BLOB OPTIONS`, and drops
    # comments and keys without options. A blob that is not in KEYS at all is a removed key, and gets no note.
    print_our_block "$old_text" |
        grep -vxF -e "$keys" |
        sed -nE 's/^([^#].*) [^ ]+ (AAAA[^ ]+).*/\2 \1/p' |
        while read -r blob options; do
            case $keys in
                *"$blob"*)
                    printf 'note: a key of %s is listed without these options, and loses them: %s\n' "$user" "$options"
                    ;;
            esac
        done
}

# replace_our_block OLD_TEXT KEYS
# Prints the text of an authorized_keys file without our old block, and with a new one at its end if there are KEYS.
replace_our_block() {
    local old_text="$1"
    local keys="$2"
    local other_lines sorted_keys
    other_lines=$(printf '%s\n' "$old_text" | sed "${OUR_BLOCK}d")
    if [ -z "$keys" ]; then
        printf '%s\n' "$other_lines"
        return
    fi
    sorted_keys=$(printf '%s\n' "$keys" | sort -u)
    # sed drops empty lines.
    printf '%s\n' "$other_lines" '# begin gridtui' "$sorted_keys" '# end gridtui' | sed '/^$/d'
}

# write_as_user USER FILE TEXT
# Replaces a file atomically, or removes it if the text is empty. It has only the rights of the user.
write_as_user() {
    local user="$1"
    local file="$2"
    local text="$3"
    # shellcheck disable=SC2016 # for the user's shell, in which $1 is the file and $2 a temporary one
    local write_input='umask 077; mkdir -p "${1%/*}" && cat >"$2" && mv -f "$2" "$1"'
    if [ -z "$text" ]; then
        runuser -u "$user" -- rm -f "$file"
    else
        # Several nodes may share the home, so the temporary file has this node's name. `keys` is only the shell's $0.
        printf '%s\n' "$text" | runuser -u "$user" -- sh -c "$write_input" keys "$file" "$file.gridtui.$(uname -n)"
    fi
}

# update_keys_file USER FILE add|replace KEYS
# Puts the keys into our block of an authorized_keys file. With `add`, the other lines in that block stay: the keys of
# earlier runs, and the comments with revoked keys. The keys of leavers are written as comments.
# Prints the change and notes about it. It reads and writes as the user, whose home may hold links to root's files.
update_keys_file() {
    local user="$1"
    local file="$2"
    local mode="$3"
    local keys="$4"
    local revoked_lines=''
    local old_text new_text kept_keys block_lines
    # The file may be missing. Here and below, `|| :` keeps `set -e` from ending the script if nothing is found.
    old_text=$(runuser -u "$user" -- cat "$file" 2>/dev/null) || :
    report_leavers_keys "$user" "$keys"

    # Collect the lines of the new block.
    block_lines=$keys
    if [ "$mode" = add ]; then
        kept_keys=$(list_other_keys "$old_text" "$keys") || :
        report_kept_keys "$user" "$kept_keys"
        revoked_lines=$(print_our_block "$old_text" | grep -F "$REVOKED_PREFIX") || :
        block_lines=$(printf '%s\n' "$keys" "$kept_keys")
    fi
    block_lines=$(printf '%s\n' "$block_lines" | revoke_leavers_keys)
    # These lines are comments already. They are added last, so that they do not get $REVOKED_PREFIX a second time.
    if [ -n "$revoked_lines" ]; then
        block_lines=$(printf '%s\n' "$block_lines" "$revoked_lines")
    fi

    new_text=$(replace_our_block "$old_text" "$block_lines")
    if [ "$new_text" = "$old_text" ]; then
        return 0
    fi
    echo "changed $file"
    report_lost_options "$user" "$old_text" "$block_lines"
    if ! is_dry_run; then
        write_as_user "$user" "$file" "$new_text"
    fi
}

# set_keys USER add|replace KEYS
# Sets the SSH keys with which one can log in as the user. Exits if there are keys, but the user has no home.
set_keys() {
    local user="$1"
    local mode="$2"
    local keys="$3"
    local home
    home=$(getent passwd "$user" | cut -d: -f6)

    if [ -d "$home" ]; then
        update_keys_file "$user" "$home/.ssh/authorized_keys" "$mode" "$keys"
    elif [ -n "$keys" ]; then
        # In a dry run, the user may not have been created yet.
        is_dry_run || die "cannot add keys: $user has no home directory"
        echo "added keys of $user"
    fi
}

# ---- the time service

# enable_time_service UNIT...
# Enables and starts the first of these units that is installed, unless one of them is already enabled or running.
enable_time_service() {
    local first_disabled=''
    local unit state
    [ -d /run/systemd/system ] || return 0

    for unit; do
        state=$(systemctl is-enabled "$unit" 2>/dev/null) || :
        # In a container, an enabled time service does not run, because it cannot set the clock.
        if [ "$state" = enabled ] || systemctl -q is-active "$unit"; then
            return 0
        fi
        if [ "$state" = disabled ] && [ -z "$first_disabled" ]; then
            first_disabled=$unit
        fi
    done

    [ -n "$first_disabled" ] || return 0
    echo "enabled $first_disabled"
    is_dry_run || systemctl -q enable --now "$first_disabled"
}

# ---- users that the undo removes

# Prints up to five processes of a user's logins and jobs, each as ` NAME (PID)`. Prints nothing if the user is idle.
# Zombies do not count. Neither do the user's service manager, its message bus and podman's idle process.
describe_work() {
    local user="$1"
    # A line of ps is `STATE PID PROGRAM`, and the state Z is a zombie. podman's idle process is catatonit or
    # `podman pause`.
    ps -u "$user" -o stat=,pid=,comm= | awk '
        $1 ~ /^Z/ { next }
        / (systemd|\(sd-pam\)|dbus-daemon|dbus-broker.*|catatonit|podman pause)$/ { next }
        ++count <= 5 { printf " %s (%s)", $3, $2 }
    '
}

# Exits if a user still has logins or jobs after five seconds. Their work is never terminated.
require_idle_user() {
    local user="$1"
    local work
    for _ in 1 2 3 4 5; do
        if [ -n "$(describe_work "$user")" ]; then
            sleep 1
        fi
    done
    work=$(describe_work "$user")
    if [ -n "$work" ]; then
        die "cannot remove the user $user, nothing was changed: it runs$work; fix: end its jobs and logins"
    fi
}

# Ends the background processes that an idle user still has, because userdel refuses a user with processes.
stop_background_processes() {
    local user="$1"
    if [ -d /run/systemd/system ]; then
        # Stop the user's service manager. With lingering, systemd would keep it running without a login.
        loginctl disable-linger "$user" || :
        systemctl stop "user@$(id -u "$user").service" "user-runtime-dir@$(id -u "$user").service" || :
    fi
    # pkill succeeds as long as it finds a process. Wait for up to five seconds until they are gone.
    for _ in 1 2 3 4 5; do
        if pkill -KILL -u "$user" -x 'catatonit|podman pause|dbus-daemon'; then
            sleep 1
        fi
    done
}

# ---- the commands

# The command `apply`, with the arguments USER MODE KEYS SYSCTLS TIME_UNIT...
apply() {
    local user="$1"
    local mode="$2"
    local keys="$3"
    local sysctls="$4"
    shift 4
    if [ "$mode" != keep ]; then
        set_keys "$user" "$mode" "$keys"
    fi
    set_sysctls "$sysctls"
    enable_time_service "$@"
}

# The command `undo`: removes our keys from this user and from those that the role has created, and restores the
# sysctls. The role `record` removes the created users afterwards, so this first makes sure that they have no processes.
undo() {
    local base_user="$1"
    local created_users user
    created_users=$(cat $RECORD/users 2>/dev/null) || :

    for user in $created_users; do
        if id "$user" >/dev/null 2>&1; then
            require_idle_user "$user"
            is_dry_run || stop_background_processes "$user"
        fi
    done
    for user in "$base_user" $created_users; do
        set_keys "$user" replace ''
    done
    set_sysctls ''
}

cd /
case $1 in
    look) look "$2" "$3" ;;
    apply)
        CHECK=$2
        shift 2
        apply "$@"
        ;;
    undo)
        CHECK=$2
        undo "$3"
        ;;
esac
