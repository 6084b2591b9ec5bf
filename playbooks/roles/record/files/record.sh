# Records a node's state before a role changes it, and restores that state on undo.
#
#   keep ROLE CHECK CACHE LOCK [--package NAME...] [--file PATH...] [--unit NAME...] [--user NAME...] [--group NAME...]
#        [--look COMMAND...] [--source PATH...] [--host NAME...] [--always yes]
#   save ROLE CHECK       only the first step of keep: it saves the edits that the role is about to overwrite
#   undo ROLE CHECK PACKAGES LOCK [GROUP]
#   restore ROLE CHECK    only the first step of undo: it restores the files, and keeps the record
#
# It needs the functions of adopted.sh.
#
# CHECK 1: dry run. CACHE: maximum age of the package lists, in seconds. LOCK: seconds to wait for the package manager.
# PACKAGES 0: do not remove packages. Prints one line per change. A package NAME may be `a|b` (the first that is installed
# or available), and may end in `?` (optional).
#
# In /var/lib/gridtui/record/ROLE: `wanted` (requested packages), `packages` (installed by the role, with dependencies),
# `files` (kept|absent PATH) with their copies below `copies`, `units` (UNIT ENABLED ACTIVE), `users`, `groups` (created by the role),
# `members` (whom the role has added to GROUP), `checksums` (of the files that the role has written),
# `inherited` (requested by a role that is undone, and still needed), `residual` (packages whose data was there before them),
# `manages` (KIND WORD: all that the last `keep` named, from which gridtui reads the role's state).
set -u
umask 077
LC_ALL=C
DEBIAN_FRONTEND=noninteractive
NEEDRESTART_SUSPEND=1
export LC_ALL DEBIAN_FRONTEND NEEDRESTART_SUSPEND
RECORDS=/var/lib/gridtui/record
BACKUPS=/var/backups/gridtui

die() {
    echo "$*" >&2
    exit 1
}

has() { command -v "$1" >/dev/null 2>&1; }

# -- packages

installed() {
    case $MANAGER in
        apt) [ "$(dpkg-query -W -f '${db:Status-Status}' "$1" 2>/dev/null)" = installed ] ;;
        rpm) rpm -q --whatprovides "$1" >/dev/null 2>&1 ;;
    esac
}

available() {
    case $MANAGER in
        apt) apt-cache policy "$1" 2>/dev/null | grep -q 'Candidate: [^(]' ;;
        rpm) $DNF -q list "$1" >/dev/null 2>&1 ;;
    esac
}

list_packages() {
    case $MANAGER in
        apt) dpkg-query -W -f '${db:Status-Status} ${Package}\n' | sed -n 's/^installed //p' ;;
        rpm) rpm -qa --qf '%{NAME}\n' ;;
    esac | sort -u
}

# Those that someone has removed, but not purged: their configuration and data are still there.
list_residual_packages() {
    if [ "$MANAGER" = apt ]; then
        dpkg-query -W -f '${db:Status-Status} ${Package}\n' | sed -n 's/^config-files //p'
    fi
}

refresh() { [ "$MANAGER" = rpm ] || apt-get -q -o "DPkg::Lock::Timeout=$LOCK" update >"$LOG" 2>&1; }

fresh() {
    [ "$MANAGER" = rpm ] && return
    [ -n "$(find /var/lib/apt/lists -maxdepth 1 -name '*_Packages*' 2>/dev/null | head -n 1)" ] &&
        [ -n "$(find /var/lib/apt/lists /var/lib/apt/periodic/update-success-stamp -maxdepth 0 -mmin "-$((CACHE / 60))" 2>/dev/null)" ]
}

install_packages() {
    case $MANAGER in
        apt) apt-get -q -y -o "DPkg::Lock::Timeout=$LOCK" -o Dpkg::Options::=--force-confold --no-install-recommends install "$@" ;;
        rpm) $DNF -q -y --setopt=install_weak_deps=False install "$@" ;;
    esac >"$LOG" 2>&1 </dev/null
}

# An interrupted dpkg leaves its journal behind, and then refuses to run.
interrupted() {
    set -- /var/lib/dpkg/updates/[0-9]*
    [ "$MANAGER" = apt ] && [ -e "$1" ]
}

configure() {
    run_dpkg --configure -a --force-confold
    ! interrupted || die "dpkg was interrupted and cannot recover: $(grep -E '^dpkg: error' "$LOG" | head -n 1)"
}

run_dpkg() { # retries while another process holds the lock
    waited=0
    until dpkg "$@" >"$LOG" 2>&1 </dev/null; do
        if ! grep -q ' lock' "$LOG" || [ $waited -ge "$LOCK" ]; then
            return 1
        fi
        sleep 2
        waited=$((waited + 2))
    done
}

# Prints the packages that have a file system mounted in a directory of theirs, such as /var/log/NAME. A purge may empty it.
list_packages_with_mounts() { # packages
    directories=$(cut -d ' ' -f 2 /proc/mounts | grep -oE '^/var/[^/]+/[^/]+' | sort -u)
    [ -n "$directories" ] || return 0
    for package; do
        if { dpkg-query -L "$package"; dpkg-query --control-show "$package" postrm; } | grep -qwF -e "$directories"; then
            echo "$package"
        fi
    done
} 2>/dev/null

# Purges the packages, but only removes those whose data may not be theirs.
purge_packages() {
    spared=$(
        read_records residual "$ROLE"
        list_packages_with_mounts "$@"
    )
    purged=$(printf '%s\n' "$@" | leave_out "$spared")
    spared=$(printf '%s\n' "$@" | leave_out "$purged")
    if [ -n "$spared" ]; then
        run_dpkg --remove "$@" || return # all at once, because they depend on each other
        # shellcheck disable=SC2086 # one word for each package
        echo 'note: the configuration and data of these packages stay, because they are older or mounted:' $spared
    fi
    if [ -n "$purged" ]; then
        # shellcheck disable=SC2086
        unlink_configuration $purged
        # shellcheck disable=SC2086
        run_dpkg --purge $purged
    fi
}

# Removes the packages that nothing else depends on, dependants first.
remove_packages() {
    case $MANAGER in
        apt) purge_packages "$@" ;;
        rpm)
            again=1
            while [ $again = 1 ]; do
                again=0
                for name; do rpm -q "$name" >/dev/null 2>&1 && rpm -e "$name" >"$LOG" 2>&1 && again=1; done
            done
            return 0 # rpm refuses those that are still needed
            ;;
    esac
}

# Resolves the requested packages into $names, and those that are not installed into $missing.
choose() {
    missing='' names=''
    for asked; do
        optional=0
        case $asked in *\?) optional=1 asked=${asked%\?} ;; esac
        chosen=''
        for name in $(echo "$asked" | tr '|' ' '); do
            installed "$name" && chosen=$name && break
        done
        if [ -n "$chosen" ]; then
            names="$names $chosen"
            continue
        fi
        fresh || [ "$CHECK" = 1 ] || [ -n "${refreshed-}" ] || { refresh; refreshed=1; }
        for name in $(echo "$asked" | tr '|' ' '); do
            available "$name" && chosen=$name && break
        done
        if [ -z "$chosen" ]; then
            [ $optional = 1 ] && continue
            [ "$CHECK" = 1 ] || die "package $asked is not available; fix: check the node's package sources"
            chosen=${asked%%|*}
        fi
        names="$names $chosen" missing="$missing $chosen"
    done
}

keep_packages() {
    if interrupted; then
        echo "completed an interrupted installation"
        [ "$CHECK" = 1 ] || configure
    fi
    choose "$@"
    if [ "$CHECK" = 0 ]; then
        # shellcheck disable=SC2086
        printf '%s\n' $names | merge wanted
    fi
    [ -n "$missing" ] || return 0
    echo "installed$missing"
    [ "$CHECK" = 0 ] || return 0
    list_packages >"$record/before" || die "cannot write to $record"
    list_residual_packages | merge residual || die "cannot write to $record"
    # shellcheck disable=SC2086
    install_packages $missing || { refresh; install_packages $missing; } || {
        status=$(grep -E '^(E:|Error|dpkg: error)' "$LOG" | head -n 1)
        record_new_packages
        die "cannot install$missing: ${status:-$(tail -n 1 "$LOG")}"
    }
    record_new_packages
}

# Records every package that is new since the snapshot, even after a failed installation.
record_new_packages() {
    list_packages | comm -13 "$record/before" - | merge packages
    rm -f "$record/before"
}

# -- backups of people's edits

copy_files() { # into a directory; reads their paths
    while IFS= read -r path; do
        mkdir -p "$1${path%/*}" && cp -pL "$path" "$1$path" || return
    done
}

choose_backup_directory() {
    while backup=$BACKUPS/$ROLE-configuration-$(date +%Y%m%d-%H%M%S) && [ -e "$backup" ]; do
        sleep 1
    done
    echo "$backup"
}

back_up() { # the edited files, one on each line
    [ -n "$1" ] || return 0
    listed=$(printf '%s\n' "$1" | sed '$!s/$/,/' | tr '\n' ' ')
    if [ "$CHECK" = 1 ]; then
        echo "note: the edits in ${listed}would be saved in $BACKUPS"
        return
    fi
    backup=$(choose_backup_directory)
    # A part must not look like the whole.
    {
        install -d -m 700 "$BACKUPS" &&
            printf '%s\n' "$1" | copy_files "$backup.incomplete" &&
            mv -T "$backup.incomplete" "$backup"
    } 2>"$LOG" || {
        rm -rf "$backup.incomplete"
        die "cannot save the edits in ${listed}in $BACKUPS, so they stay: $(tail -n 1 "$LOG")"
    }
    echo "note: the edits in ${listed}are saved in $backup"
}

back_up_overwritten_edits() {
    back_up "$(list_overwritten_files "$ROLE")"
}

# -- files, units, users and groups

# Merges the lines of standard input into a file of the record.
merge() {
    into=${2-$record}
    touch "$into/$1"
    sed '/^$/d' | sort -u "$into/$1" - >"$into/new" && mv "$into/new" "$into/$1"
}

recorded() { [ -f "$record/$1" ] && grep -qxF -e "$2" "$record/$1"; }

keep_file() {
    case $1 in /*) ;; *) die "invalid path $1: it must be absolute" ;; esac
    if recorded files "kept $1" || recorded files "absent $1" || { [ -d "$1" ] && [ ! -L "$1" ]; }; then return; fi
    if [ -e "$1" ] || [ -L "$1" ]; then
        mkdir -p "$record/copies${1%/*}"
        cp -a "$1" "$record/copies$1" || die "cannot back up $1"
        echo "kept $1" >>"$record/files"
    else
        echo "absent $1" >>"$record/files"
    fi
}

keep_unit() {
    [ -d /run/systemd/system ] || return 0
    [ -f "$record/units" ] && grep -q "^$1 " "$record/units" && return
    systemctl cat "$1" >/dev/null 2>&1 || return 0
    echo "$1 $(systemctl is-enabled "$1" 2>/dev/null || true) $(systemctl is-active "$1" 2>/dev/null || true)" >>"$record/units"
}

keep_name() {
    if [ "$1" = user ]; then id "$2" >/dev/null 2>&1; else grep -q "^$2:" /etc/group; fi && return
    echo "missing $1 $2"
    [ "$CHECK" = 1 ] || recorded "$1s" "$2" || echo "$2" >>"$record/$1s"
}

keep() {
    back_up_overwritten_edits # first, because the time of the record may decide what counts as edited
    [ "$CHECK" = 1 ] || mkdir -p "$record" || die "cannot write to $RECORDS: is the root file system read-only?"
    [ "$CHECK" = 1 ] || : >"$record/manages"
    kind='' packages=''
    for word; do
        case $word in --*) kind=${word#--} && continue ;; esac
        [ "$CHECK" = 1 ] || printf '%s %s\n' "$kind" "$word" >>"$record/manages"
        case $kind in
            package) packages="$packages $word" ;;
            file) [ "$CHECK" = 1 ] || keep_file "$word" ;;
            unit) [ "$CHECK" = 1 ] || keep_unit "$word" ;;
            user | group) keep_name "$kind" "$word" ;;
        esac
    done
    # shellcheck disable=SC2086
    [ -z "$packages" ] || [ $MANAGER != none ] || die 'found neither apt-get nor rpm; install manually:'"$packages"
    # shellcheck disable=SC2086
    [ -z "$packages" ] || keep_packages $packages
}

# -- undo

# Saves the configuration that people have edited or added, before the undo removes it.
back_up_removed_edits() { # the packages that are removed
    edited=$(list_edited_files "$1" "$ROLE")
    refusal=$(explain_refusal "$edited")
    [ -z "$refusal" ] || die "$refusal"
    back_up "$edited"
}

# Prints PATH VALUE for each kernel setting in these files, which have the format of sysctl.d(5).
list_sysctls() {
    awk 1 "$@" </dev/null 2>/dev/null | sed -n 's/^[[:space:]-]*\([a-z][^=[:space:]]*\)[[:space:]]*=/\1 /p' | while read -r name value; do
        # shellcheck disable=SC2046 # a name may have a pattern
        for path in /proc/sys/$(echo "$name" | tr . /); do
            echo "$path $value"
        done
    done
}

# The role has put back the values that it had found. Where the node's own files set another one by now, that wins, as after a boot.
apply_own_sysctls() {
    [ "$CHECK" = 0 ] || return 0
    ours=$(grep -os '/etc/sysctl\.d/.*' "$record/files") || return 0
    # shellcheck disable=SC2086 # one word for each file
    managed=$(list_sysctls $ours | cut -d ' ' -f 1)
    for file in $(printf '%s\n' /etc/sysctl.d/*.conf /etc/sysctl.conf | leave_out "$ours"); do
        list_sysctls "$file"
    done | while read -r path value; do
        if [ -f "$path" ] && echo "$managed" | grep -qxF -- "$path"; then
            { echo "$value" >"$path"; } 2>/dev/null || echo "note: cannot set $path to your own value $value"
        fi
    done
}

# Adds the lines of the input to a file of another role's record. Its time must stay that of the role's last run.
hand_over() { # the other record, file name
    last_run=$(find_last_run "$1")
    merge "$2" "$1" && touch -d "@$last_run" "$1/$2"
}

# A failure ends the undo, because the record has the only copy of the original.
restore_file() {
    if [ ! -d "$(dirname "$1")" ]; then
        echo "note: $1 is not restored, because its directory is gone"
        return
    fi
    echo "restored $1"
    [ "$CHECK" = 0 ] || return 0
    {
        rm -rf "$1.gridtui" &&
            cp -a "$record/copies$1" "$1.gridtui" &&
            mv -f "$1.gridtui" "$1"
    } 2>"$LOG" && return
    rm -f "$1.gridtui"
    die "cannot restore $1: $(tail -n 1 "$LOG")"
}

undo_files() {
    [ -f "$record/files" ] || return 0
    while read -r state path; do
        if is_own_certificate "$record" "$path"; then
            continue
        elif [ "$state" = kept ]; then
            if [ -f "$path" ] && [ ! -L "$path" ] && cmp -s "$path" "$record/copies$path"; then continue; fi
            restore_file "$path"
        elif [ -d "$path" ] && [ ! -L "$path" ]; then
            continue # see undo_folders
        elif [ -e "$path" ] || [ -L "$path" ]; then
            echo "removed $path"
            [ "$CHECK" = 1 ] || rm -f "$path" 2>"$LOG" || die "cannot remove $path: $(tail -n 1 "$LOG")"
        fi
    done <"$record/files"
}

# Innermost first. A directory that still holds another role's files is handed over to that role.
undo_folders() {
    [ -f "$record/files" ] || return
    sed -n 's/^absent //p' "$record/files" | sort -ru | while read -r path; do
        if [ ! -d "$path" ] || [ -L "$path" ]; then continue; fi
        if [ "$CHECK" = 1 ] || rmdir "$path" 2>/dev/null; then
            echo "removed $path"
        else
            grep -lF " $path/" "$RECORDS"/*/files | while read -r other; do
                echo "absent $path" | hand_over "${other%/files}" files
            done
        fi
    done
}

units_in_state() {
    [ "$CHECK" = 0 ] && [ -d /run/systemd/system ] || return 0
    systemctl list-units --all --full --plain --no-legend --type=service,socket,timer,path "--state=$1" | sed 's/^[^A-Za-z0-9]*//; s/ .*//'
}

# A unit whose file was removed keeps running, or stays listed as failed. $1: the units that were loaded before.
clear_removed_units() {
    [ -n "$1" ] || return 0
    [ ! -s "$record/packages" ] || systemctl daemon-reload
    units_in_state not-found | grep -xF -e "$1" | while read -r unit; do
        systemctl stop "$unit"
        systemctl reset-failed "$unit"
    done 2>/dev/null
}

undo_units() {
    [ -d /run/systemd/system ] || return
    [ "$CHECK" = 1 ] || ! grep -qs '/systemd/' "$record/files" || systemctl daemon-reload
    [ -f "$record/units" ] || return
    while read -r unit enabled active; do
        case $enabled in
            enabled) set -- enable ;;
            disabled) set -- disable ;;
            masked) set -- mask ;;
            *) set -- ;;
        esac
        # Stopped before it is masked: a unit that is masked while it runs counts as failed.
        case $active in active) set -- "$@" start ;; inactive) set -- stop "$@" ;; esac
        for verb; do [ "$CHECK" = 1 ] || systemctl -q "$verb" "$unit" 2>/dev/null; done
    done <"$record/units"
}

# Prints the record of another role that has packages, if there is one.
find_heir() {
    for wanted in "$RECORDS"/*/wanted; do
        if [ -f "$wanted" ] && [ "$wanted" != "$record/wanted" ]; then
            echo "${wanted%/wanted}"
        fi
    done | tail -n 1
}

# If someone has replaced a configuration file with a link, dpkg's purge would delete the link's target.
unlink_configuration() { # packages
    list_conffiles "$@" | while read -r path; do
        if [ -L "$path" ]; then
            rm -f "$path"
        fi
    done
}

# The packages that stay move to another role's record: its undo may be able to remove them.
undo_packages() { # the removable ones
    [ -s "$record/packages" ] && [ "$PACKAGES" = 1 ] || return 0
    heir=$(find_heir)
    extra=$(list_extra_packages | grep -xF -f "$record/packages")
    needed=$(list_needed_packages "$1" "$ROLE" | leave_out "$extra")
    # shellcheck disable=SC2086 # one word for each package
    [ -z "$1" ] || echo removed packages $1
    if [ -n "$extra" ]; then
        # shellcheck disable=SC2086
        echo 'note: your extra packages stay, because people may rely on them:' $extra
    fi
    if [ -n "$needed" ] && [ -z "$heir" ]; then
        # shellcheck disable=SC2086
        echo 'note: people or other packages need these packages, so they stay:' $needed
    fi
    [ "$CHECK" = 0 ] || return 0
    if [ -n "$1" ]; then
        failure=''
        # shellcheck disable=SC2086
        remove_packages $1 || failure="cannot remove the packages: $(grep -m 1 -A 1 '^dpkg: ' "$LOG" | tr -s '\n ' ' ')"
        undo_files # again: a service may have written a file while it stopped, and a purge may have deleted an original
        [ -z "$failure" ] || die "${failure% }; fix: repair that, or set gridtui_remove_packages: false"
    fi
    [ -n "$heir" ] || return 0
    list_packages | comm -12 - "$record/packages" | leave_out "$extra" | hand_over "$heir" packages
    cat "$record/wanted" "$record/inherited" 2>/dev/null | grep -xF -f "$heir/packages" | hand_over "$heir" inherited
    read_records residual "$ROLE" | grep -xF -f "$heir/packages" | hand_over "$heir" residual
}

undo_users() {
    [ -f "$record/users" ] || return 0
    while read -r name; do
        id "$name" >/dev/null 2>&1 || continue
        echo "removed user $name"
        remove_user "$name"
    done <"$record/users"
}

report_adopted() {
    echo "note: the group $1 stays with its members, because the node's own rules or files use it"
}

undo_members() {
    [ -n "$GROUP" ] && [ -s "$record/members" ] || return 0
    if is_adopted_group "$GROUP"; then
        recorded groups "$GROUP" || report_adopted "$GROUP" # else undo_groups says it
        return
    fi
    while read -r name; do
        getent group "$GROUP" | cut -d: -f4 | tr , '\n' | grep -qxF -- "$name" || continue
        echo "removed $name from the group $GROUP"
        [ "$CHECK" = 0 ] || continue
        gpasswd -d "$name" "$GROUP" >"$LOG" 2>&1 || die "cannot remove $name from the group $GROUP: $(tail -n 1 "$LOG")"
    done <"$record/members"
}

undo_groups() {
    [ -f "$record/groups" ] || return 0
    while read -r name; do
        grep -q "^$name:" /etc/group || continue
        if is_adopted_group "$name"; then
            report_adopted "$name"
            continue
        fi
        echo "removed group $name"
        [ "$CHECK" = 1 ] || groupdel "$name" 2>"$LOG" || die "cannot remove the group $name: $(tail -n 1 "$LOG")"
    done <"$record/groups"
}

# The account goes last: after a failure, the next undo finds its home through it, and no new user can get its uid.
remove_user() {
    home=$(getent passwd "$1" | cut -d: -f6)
    uid=$(id -u "$1")
    remove_home "$1"
    [ "$CHECK" = 0 ] || return 0
    userdel "$1" >"$LOG" 2>&1 || ! id "$1" >/dev/null 2>&1 || die "cannot remove the user $1: $(tail -n 1 "$LOG")"
    [ -s "/var/mail/$1" ] || rm -f "/var/mail/$1"
}

remove_home() {
    [ -d "$home" ] || return 0
    if ! movable_home; then
        echo "note: $home stays, because it is shared, mounted or not owned by $1; do not reuse the uid $uid"
    elif unused_home; then
        [ "$CHECK" = 1 ] || rm -rf "$home"
    else
        save_home "$1"
    fi
}

# Other nodes may still use a home on a network file system.
movable_home() {
    [ ! -L "$home" ] && [ "$(stat -c %u "$home")" = "$uid" ] && ! grep -qF -e " $home " -e " $home/" /proc/mounts &&
        stat -f -c %T "$home" | grep -qE '^(ext[234]|xfs|btrfs|bcachefs|zfs|f2fs|tmpfs|overlay)'
}

# True if every file is an unchanged copy from /etc/skel.
unused_home() {
    own=$(cd "$home" && find . ! -type d ! \( -type f -exec cmp -s {} /etc/skel/{} \; \) -print -quit) && [ -z "$own" ]
}

# Prints the device and the mount point of a directory, or of the one in which it would be created.
find_file_system() {
    existing=$1
    until [ -e "$existing" ]; do
        existing=$(dirname "$existing")
    done
    stat -L -c %d "$existing"
    findmnt -n -o TARGET -T "$existing" 2>/dev/null
}

# The next new user gets the same uid, so the files go to root. They stay on their file system: a home can be large.
save_home() {
    saved=$BACKUPS
    if [ "$(find_file_system $saved)" != "$(find_file_system "$home")" ]; then
        saved=${home%/*}/gridtui-backups
    fi
    if [ "$CHECK" = 1 ]; then
        echo "note: files of $1 in $home would be moved to $saved"
        return
    fi
    target=$saved/$1-$(date +%Y%m%d-%H%M%S)
    # mv may have to copy even here, as between project quotas. A part must not look like the whole.
    {
        install -d -m 700 -o 0 -g 0 "$saved" &&
            mv -T "$home" "$target.incomplete" &&
            mv -T "$target.incomplete" "$target"
    } 2>"$LOG" || die "cannot move $home to $saved, so the user $1 stays: $(tail -n 1 "$LOG")"
    # A file with another link may still be in use outside the home.
    find "$target" -uid "$uid" \( -type d -o -links 1 \) -exec chown -h 0:0 {} +
    echo "note: the files of $1 were moved from $home to $target; only root can read them"
}

undo() {
    [ -d "$record" ] || return 0
    loaded=$(units_in_state loaded)
    apply_own_sysctls
    removable=''
    if [ "$PACKAGES" = 1 ]; then
        removable=$(list_removable_packages "$ROLE") || exit
    fi
    back_up_removed_edits "$removable"
    undo_files
    undo_units
    undo_packages "$removable"
    undo_folders
    clear_removed_units "$loaded"
    undo_users
    undo_members
    undo_groups
    [ "$CHECK" = 1 ] || rm -rf "$record"
}

verb=$1 ROLE=$2 CHECK=$3
record=$RECORDS/$ROLE
LOG=$(mktemp -p /run 2>/dev/null || mktemp 2>/dev/null || echo /dev/null)
trap 'rm -f "${LOG#/dev/null}"' EXIT
if has apt-get && has dpkg-query; then
    MANAGER=apt
elif has rpm; then
    MANAGER=rpm DNF=$(command -v dnf || command -v yum || command -v microdnf || echo dnf)
else
    MANAGER=none
fi
case $verb in
    keep)
        CACHE=$4 LOCK=$5
        shift 5
        keep "$@"
        ;;
    save)
        back_up_overwritten_edits
        ;;
    restore)
        back_up_removed_edits ''
        undo_files
        ;;
    *)
        PACKAGES=$4 LOCK=$5 GROUP=${6-}
        undo
        ;;
esac
