# The parts of the role base that are not files. CHECK 1 changes nothing. Prints a line per change, and `note: ` lines.
#
#   look LIMITS SYSCTLS                              lines `limit NAME VALUE` and `sysctl NAME` for what this node supports; `home locked` if root cannot create homes
#   apply CHECK USER MODE KEYS SYSCTLS CLOCK_UNIT... MODE for the KEYS: keep (the file as it is), add or replace
#   undo CHECK USER
#
# LIMITS and SYSCTLS are lines NAME=VALUE; a `*` in a sysctl's name stands for all network interfaces.
set -eu
LC_ALL=C
PATH=/usr/sbin:/usr/bin:/sbin:/bin
export LC_ALL PATH
RECORD=/var/lib/gridtui/record/base
LEAVERS_KEYS=/var/lib/gridtui/leavers-keys
REVOKED='# Revoked by gridtui_users (leaver): '
BPF=/proc/sys/kernel/unprivileged_bpf_disabled

die() {
    echo "$*" >&2
    exit 1
}

in_container() {
    [ -e /.dockerenv ] || [ -e /run/.containerenv ] || grep -aqs '\<container=' /proc/1/environ || systemd-detect-virt -cq 2>/dev/null
}

# Prints PATH VALUE for each writable file of the SYSCTLS.
sysctl_files() {
    printf '%s\n' "$1" | while IFS='=' read -r name value; do
        # shellcheck disable=SC2046
        for path in /proc/sys/$(echo "$name" | tr . /); do
            if [ -f "$path" ] && [ -w "$path" ]; then echo "$path $value"; fi
        done
    done
}

look() {
    for pair in $1; do
        name=${pair%%=*} value=${pair#*=}
        # pam_limits refuses every login of the user if one limit cannot be set.
        prlimit "--$name=$value:$value" true 2>/dev/null || value=$(prlimit "--$name" --noheadings --raw --output=HARD) || exit
        printf 'limit %s %s\n' "$name" "$value"
    done
    printf '%s\n' "$2" | while read -r pair; do
        # Other settings may belong to the host, even if a container can write them.
        case $pair in net.ipv[46].*) ;; *) ! in_container || continue ;; esac
        # 1 is stricter than 2, and locked until the next boot.
        case $pair in kernel.unprivileged_bpf_disabled=[02]) ! grep -qsx 1 $BPF || continue ;; esac
        [ -z "$(sysctl_files "$pair")" ] || echo "sysctl ${pair%%=*}"
    done
    [ -w /home ] || [ ! -e /home ] || echo 'home locked' # as NFS with root_squash
}

current() { tr '\t' ' ' <"$1"; }

# Applies the SYSCTLS, and restores the earlier values of all others that the role has changed.
set_sysctls() {
    wanted=$(sysctl_files "$1")
    # All are read before the first is written: a new `default` also changes interfaces.
    earlier=$({
        cat $RECORD/sysctls 2>/dev/null || :
        echo "$wanted" | while read -r path _; do [ -z "$path" ] || echo "$path $(current "$path")"; done
    } | awk 'NF && !seen[$1]++')
    [ -n "$earlier" ] || return 0
    [ "$CHECK" = 1 ] || echo "$earlier" >$RECORD/sysctls
    printf '%s\n' "$wanted" "$earlier" | awk 'NF && !seen[$1]++' | while read -r path value; do
        if [ ! -f "$path" ] || [ "$(current "$path")" = "$value" ]; then continue; fi
        if [ "$CHECK" = 1 ] || { echo "$value" >"$path"; } 2>/dev/null; then
            echo "set $path to $value"
        elif [ "$path" != $BPF ] && echo "$wanted" | grep -qF "$path "; then
            die "cannot set $path to $value; fix: correct base_sysctls"
        else
            echo "note: $path stays $(current "$path"): this kernel does not accept $value"
        fi
    done
    [ "$CHECK" = 1 ] || printf '%s\n' "$wanted" "$earlier" | awk 'NF && seen[$1]++' >$RECORD/sysctls
}

# Prints the name of the leaver whose key is in this line of authorized_keys. The role users lists them.
find_leaver() {
    [ ! -f $LEAVERS_KEYS ] || LINE=$1 awk 'index(ENVIRON["LINE"], $1) { print $2; exit }' $LEAVERS_KEYS
}

# Copies lines of authorized_keys, and turns those of leavers into comments, as the role users does.
revoke_leavers_keys() {
    while IFS= read -r line; do
        if [ -n "$(find_leaver "$line")" ]; then
            line=$REVOKED$line
        fi
        printf '%s\n' "$line"
    done
}

# Reads and writes as the user, whose home may hold links to root's files.
# Reads the old lines of our block. Someone may have restricted a key there by hand.
report_lost_options() { # the new lines
    grep -vxF -e "$1" | sed -nE 's/^([^#].*) [^ ]+ (AAAA[^ ]+).*/\2 \1/p' | while read -r blob options; do
        case $1 in
            *"$blob"*) printf 'note: a key of %s is listed without these options, and loses them: %s\n' "$user" "$options" ;;
        esac
    done
}

set_keys() {
    mode=$1 keys=$2
    home=$(getent passwd "$user" | cut -d: -f6)
    if [ ! -d "$home" ]; then
        [ -n "$keys" ] || return 0
        [ "$CHECK" = 1 ] || die "cannot add keys: $user has no home directory"
        echo "added keys of $user"
        return
    fi
    file=$home/.ssh/authorized_keys
    old=$(runuser -u "$user" -- cat "$file" 2>/dev/null) || :
    block='/^# begin gridtui$/,/^# end gridtui$/'
    printf '%s\n' "$keys" | while IFS= read -r line; do
        leaver=$(find_leaver "$line")
        [ -z "$leaver" ] || echo "note: $user does not get the key of $leaver, who is a leaver in gridtui_users"
    done
    if [ "$mode" = add ]; then
        # A key that is listed again, with whatever options, replaces its old line.
        others=$(printf '%s\n' "$old" | sed -n "${block}p" | grep -v '^#' |
            grep -vF -e "$(printf '%s\n' "$keys" | sed -E '/^$/d; s,.* (AAAA[A-Za-z0-9+/]+).*,\1,')") || :
        if [ -n "$others" ]; then
            echo "note: $user keeps $(printf '%s\n' "$others" | wc -l) key(s) of earlier runs; to revoke any, run base with the remaining ones in base_authorized_keys"
        fi
        revoked=$(printf '%s\n' "$old" | sed -n "${block}p" | grep -F "$REVOKED") || :
        keys=$(printf '%s\n' "$keys" "$others")
    fi
    keys=$(printf '%s\n' "$keys" | revoke_leavers_keys)
    [ -z "${revoked-}" ] || keys=$(printf '%s\n' "$keys" "$revoked")
    new=$(printf '%s\n' "$old" | sed "${block}d")
    [ -z "$keys" ] || new=$(printf '%s\n' "$new" '# begin gridtui' "$(printf '%s\n' "$keys" | sort -u)" '# end gridtui' | sed '/^$/d')
    [ "$new" != "$old" ] || return 0
    echo "changed $file"
    printf '%s\n' "$old" | sed -n "${block}p" | report_lost_options "$keys"
    [ "$CHECK" = 0 ] || return 0
    if [ -z "$new" ]; then
        runuser -u "$user" -- rm -f "$file"
    else
        # shellcheck disable=SC2016
        printf '%s\n' "$new" | runuser -u "$user" -- sh -c 'umask 077; mkdir -p "${1%/*}" && cat >"$2" && mv -f "$2" "$1"' keys "$file" "$file.gridtui.$(uname -n)"
    fi
}

# A time service that runs or is enabled stays; otherwise the first installed one is enabled.
enable_clock() {
    [ -d /run/systemd/system ] || return 0
    for unit; do
        state=$(systemctl is-enabled "$unit" 2>/dev/null) || true
        # In a container, an enabled time service does not run, because it cannot set the clock.
        if [ "$state" = enabled ] || systemctl -q is-active "$unit"; then return; fi
        [ "$state" != disabled ] || found=${found-$unit}
    done
    [ -n "${found-}" ] || return 0
    echo "enabled $found"
    [ "$CHECK" = 1 ] || systemctl -q enable --now "$found"
}

# Logins and jobs: all processes of a user but its service manager, its bus and podman's idle process.
work_of() {
    ps -u "$1" -o stat=,pid=,comm= |
        awk '$1 !~ /^Z/ && !/ (systemd|\(sd-pam\)|dbus-daemon|dbus-broker.*|catatonit|podman pause)$/ && n++ < 5 { printf " %s (%s)", $3, $2 }'
}

# userdel needs a user without processes. Work is never terminated.
stop_idle_user() {
    for _ in 1 2 3 4 5; do [ -z "$(work_of "$1")" ] || sleep 1; done
    work=$(work_of "$1")
    [ -z "$work" ] || die "cannot remove the user $1, nothing was changed: it runs$work; fix: end its jobs and logins"
    [ "$CHECK" = 0 ] || return 0
    if [ -d /run/systemd/system ]; then
        loginctl disable-linger "$1" || :
        systemctl stop "user@$(id -u "$1").service" "user-runtime-dir@$(id -u "$1").service" || :
    fi
    for _ in 1 2 3 4 5; do ! pkill -KILL -u "$1" -x 'catatonit|podman pause|dbus-daemon' || sleep 1; done
}

cd /
case $1 in
    look) look "$2" "$3" ;;
    apply)
        CHECK=$2 user=$3
        [ "$4" = keep ] || set_keys "$4" "$5"
        set_sysctls "$6"
        shift 6
        enable_clock "$@"
        ;;
    undo)
        CHECK=$2
        created=$(cat $RECORD/users 2>/dev/null) || :
        for user in $created; do ! id "$user" >/dev/null 2>&1 || stop_idle_user "$user"; done
        for user in "$3" $created; do set_keys replace ''; done
        set_sysctls ''
        ;;
esac
