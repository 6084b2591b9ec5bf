# Records a node's state before a role changes it, and restores that state on undo. The tasks of the role `record` run
# it as root, with one of these commands. It prints one line for each change, and lines that begin with `note: `.
#
#   keep ROLE CHECK CACHE LOCK [--package NAME...] [--file PATH...] [--unit NAME...] [--user NAME...] [--group NAME...]
#        [--look COMMAND...] [--source PATH...] [--host NAME...] [--always yes]
#                         record the state of these things, and install the packages
#   save ROLE CHECK       only the first step of keep: save the edits that the role is about to overwrite
#   undo ROLE CHECK PACKAGES LOCK [GROUP]
#                         restore the recorded state, and delete the record
#   restore ROLE CHECK    only the first step of undo: restore the files, and keep the record
#
#   CHECK      1 for a dry run, or 0
#   CACHE      the maximum age of the package lists, in seconds
#   LOCK       how many seconds to wait for the package manager
#   PACKAGES   1 if the undo removes packages, or 0
#   GROUP      the group to which the role has added the record's `members`
#   NAME       of a package: may be `a|b` (the first that is installed or available), and may end in `?` (optional)
#
# --look, --source, --host and --always are only written to the file `manages`, from which gridtui decides whether it
# can skip the role: commands that print further state, files and host names that the role needs from the controller,
# and whether the role has work in every run.
#
# A role's "record" is the directory /var/lib/gridtui/record/ROLE, with these files:
#   wanted      the packages that the role has requested
#   packages    the packages that it has installed, with their dependencies
#   inherited   packages that a role which is now undone had requested, and that are still needed
#   residual    packages whose configuration and data were there before the role installed them
#   files       `kept PATH` for a file whose original is in copies/PATH, or `absent PATH` if it did not exist
#   checksums   of the files that the role has written
#   units       `UNIT ENABLED ACTIVE`: what `systemctl is-enabled` and `is-active` said before the role
#   users, groups   those that the role has created
#   members     the users whom the role has added to GROUP
#   manages     `KIND WORD` for all that the last `keep` named. From this, gridtui reads the role's state
#
# `main`, at the end, sets the global variables: $ROLE, $RECORD (its record), $CHECK, $CACHE_SECONDS, $LOCK_SECONDS and
# $REMOVES_PACKAGES from the arguments, and also $MANAGER, $DNF and $LOG (a file with the latest command's output).
#
# vars/main.yml strips comment lines and indentation from this script, and puts adopted.sh in front of it.
# That defines $RECORDS, the directory of all records, and these functions:
#   read_records FILE ROLE...             prints the lines of that file in the roles' records
#   leave_out LIST                        copies the lines of the input that are not in the list
#   has_apt                               succeeds if the node uses apt and dpkg
#   list_extra_packages                   prints the packages that people have added to the lists of the role `base`
#   list_removable_packages ROLE          prints the role's packages that nothing else needs
#   list_needed_packages REMOVABLE ROLE   prints its other packages
#   list_conffiles PACKAGE...             prints the paths of their configuration files
#   list_overwritten_files ROLE           prints the files that people have edited, and that its next run overwrites
#   list_edited_files REMOVABLE ROLE      prints the files that people have edited, and that its undo removes
#   explain_refusal EDITED                prints why these edits forbid the undo, if they do
#   find_last_run RECORD                  prints when the role last ran: the latest time of the record's files
#   is_own_certificate RECORD PATH        succeeds for a host certificate that the role has not written
#   is_adopted_group GROUP                succeeds if people would lose logins, rights or files with the group
# shellcheck disable=SC2153 # adopted.sh sets RECORDS
set -u
umask 077
LC_ALL=C
DEBIAN_FRONTEND=noninteractive
NEEDRESTART_SUSPEND=1
export LC_ALL DEBIAN_FRONTEND NEEDRESTART_SUSPEND
BACKUPS=/var/backups/gridtui

# Prints an error, and exits.
die() {
    echo "$*" >&2
    exit 1
}

# Like die, but adds the reason: the last line that the failed command has written to $LOG.
die_with_log() {
    local message="$1"
    die "$message: $(tail -n 1 "$LOG")"
}

# Succeeds if the script must only say what it would change.
is_dry_run() {
    [ "$CHECK" = 1 ]
}

# Succeeds if systemd runs on this node.
has_systemd() {
    [ -d /run/systemd/system ]
}

# Succeeds if the path is a directory, and not a link to one.
is_real_directory() {
    local path="$1"
    [ -d "$path" ] && [ ! -L "$path" ]
}

# Succeeds if anything is at the path, even a link that leads nowhere.
path_exists() {
    local path="$1"
    [ -e "$path" ] || [ -L "$path" ]
}

# ---- the files of a record

# Adds the lines of the input to a file of a record. The file stays sorted, without duplicates and empty lines.
merge_into() {
    local file="$1"
    local new_file="${file%/*}/new" # in the same directory
    touch "$file"
    # sed drops the empty lines of the input, and sort reads the rest as `-`, after the file.
    sed '/^$/d' | sort -u "$file" - >"$new_file" || return
    mv "$new_file" "$file"
}

# is_recorded FILE_NAME LINE
# Succeeds if that file of the role's record has this line.
is_recorded() {
    local file="$RECORD/$1"
    local line="$2"
    [ -f "$file" ] && grep -qxF -e "$line" "$file"
}

# hand_over OTHER_RECORD FILE_NAME
# Adds the lines of the input to a file of another role's record, so that the undo of that role deals with them.
# The file's time is then set back to that role's last run. adopted.sh takes the newest time in a record for the last
# run, and would otherwise overlook the edits that people have made since.
hand_over() {
    local other_record="$1"
    local file="$other_record/$2"
    local last_run
    last_run=$(find_last_run "$other_record")
    merge_into "$file" && touch -d "@$last_run" "$file"
}

# ---- the package manager
# $MANAGER is apt, rpm or none. With rpm, $DNF is the program that installs packages.

# Succeeds if the package is installed.
is_installed() {
    local package="$1"
    case $MANAGER in
        apt) [ "$(dpkg-query -W -f '${db:Status-Status}' "$package" 2>/dev/null)" = installed ] ;;
        rpm) rpm -q --whatprovides "$package" >/dev/null 2>&1 ;;
    esac
}

# Succeeds if the node's package sources offer the package.
is_available() {
    local package="$1"
    case $MANAGER in
        apt) apt-cache policy "$package" 2>/dev/null | grep -q 'Candidate: [^(]' ;; # not `Candidate: (none)`
        rpm) $DNF -q list "$package" >/dev/null 2>&1 ;;
    esac
}

# Prints the names of all installed packages, sorted.
list_packages() {
    case $MANAGER in
        apt) dpkg-query -W -f '${db:Status-Status} ${Package}\n' | sed -n 's/^installed //p' ;;
        rpm) rpm -qa --qf '%{NAME}\n' ;;
    esac | sort -u
}

# Prints the packages that someone has removed, but not purged. Their configuration and data are still there.
list_residual_packages() {
    if [ "$MANAGER" = apt ]; then
        dpkg-query -W -f '${db:Status-Status} ${Package}\n' | sed -n 's/^config-files //p'
    fi
}

# Downloads apt's package lists. dnf does that by itself.
refresh_package_lists() {
    if [ "$MANAGER" != rpm ]; then
        apt-get -q -o "DPkg::Lock::Timeout=$LOCK_SECONDS" update >"$LOG" 2>&1
    fi
}

# Succeeds if the node has package lists that are younger than $CACHE_SECONDS. Those of dnf always count as fresh.
has_fresh_package_lists() {
    local lists=/var/lib/apt/lists
    local stamp=/var/lib/apt/periodic/update-success-stamp
    local first_list recently_changed
    if [ "$MANAGER" = rpm ]; then
        return 0
    fi

    # A new image may have no lists at all.
    first_list=$(find "$lists" -maxdepth 1 -name '*_Packages*' 2>/dev/null | head -n 1)
    [ -n "$first_list" ] || return 1
    # `apt-get update` has run recently if the directory or the stamp has changed recently.
    # -mmin -N finds what has changed in the last N minutes.
    recently_changed=$(find "$lists" "$stamp" -maxdepth 0 -mmin "-$((CACHE_SECONDS / 60))" 2>/dev/null)
    [ -n "$recently_changed" ]
}

# install_packages PACKAGE...
# Installs the packages, without those that they only recommend. The output goes to $LOG.
# With --force-confold, dpkg keeps a configuration file that people have edited, and does not ask.
install_packages() {
    case $MANAGER in
        apt)
            apt-get -q -y -o "DPkg::Lock::Timeout=$LOCK_SECONDS" -o Dpkg::Options::=--force-confold \
                --no-install-recommends install "$@"
            ;;
        rpm) $DNF -q -y --setopt=install_weak_deps=False install "$@" ;;
    esac >"$LOG" 2>&1 </dev/null
}

# Succeeds if dpkg was interrupted. It then leaves the numbered files of its journal behind, and refuses to run.
is_dpkg_interrupted() {
    set -- /var/lib/dpkg/updates/[0-9]* # if nothing matches, $1 is the pattern itself
    [ "$MANAGER" = apt ] && [ -e "$1" ]
}

# Lets dpkg complete an interrupted installation. Exits if it cannot.
recover_dpkg() {
    run_dpkg --configure -a --force-confold
    if is_dpkg_interrupted; then
        die "dpkg was interrupted and cannot recover: $(grep -E '^dpkg: error' "$LOG" | head -n 1)"
    fi
}

# run_dpkg ARGUMENT...
# Runs dpkg, and tries again for up to $LOCK_SECONDS while another process holds its lock. The output goes to $LOG.
run_dpkg() {
    local waited_seconds=0
    until dpkg "$@" >"$LOG" 2>&1 </dev/null; do
        if ! grep -q ' lock' "$LOG" || [ $waited_seconds -ge "$LOCK_SECONDS" ]; then
            return 1
        fi
        sleep 2
        waited_seconds=$((waited_seconds + 2))
    done
}

# list_packages_with_mounts PACKAGE...
# Prints those of the packages that have a file system mounted in a directory of theirs. A purge might empty it.
list_packages_with_mounts() {
    local directories package
    # The first three parts of each mount point below /var, such as /var/log/NAME.
    directories=$(cut -d ' ' -f 2 /proc/mounts | grep -oE '^/var/[^/]+/[^/]+' | sort -u)
    [ -n "$directories" ] || return 0

    for package; do
        # Does the package own one of these directories, or does its purge script name one?
        if print_files_and_postrm "$package" | grep -qwF -e "$directories"; then
            echo "$package"
        fi
    done
} 2>/dev/null

# Prints the paths that belong to a package, and the script that dpkg runs when it purges the package.
print_files_and_postrm() {
    local package="$1"
    dpkg-query -L "$package"
    dpkg-query --control-show "$package" postrm
}

# unlink_configuration PACKAGE...
# Removes the links with which people have replaced configuration files. dpkg's purge would delete their targets.
unlink_configuration() {
    local path
    list_conffiles "$@" | while read -r path; do
        if [ -L "$path" ]; then
            rm -f "$path"
        fi
    done
}

# purge_packages PACKAGE...
# Removes Debian packages with their configuration and data. Fails if dpkg does.
# A package is "spared" if its data is older than the role, or on a mounted file system. It is removed, but not purged.
# The record's file `residual` lists those with older data.
# shellcheck disable=SC2086 # one word for each package
purge_packages() {
    local with_valuable_data purged spared
    with_valuable_data=$(
        read_records residual "$ROLE"
        list_packages_with_mounts "$@"
    )
    purged=$(printf '%s\n' "$@" | leave_out "$with_valuable_data")
    spared=$(printf '%s\n' "$@" | leave_out "$purged")

    if [ -n "$spared" ]; then
        # Remove all packages in one call, and not only the spared ones, because they depend on each other.
        run_dpkg --remove "$@" || return
        echo 'note: the configuration and data of these packages stay, because they are older or mounted:' $spared
    fi
    if [ -n "$purged" ]; then
        unlink_configuration $purged
        run_dpkg --purge $purged
    fi
}

# erase_rpms PACKAGE...
# Removes those of the packages that nothing else needs. Never fails.
# rpm refuses to remove a package that another one needs, so this repeats until a pass has removed nothing.
erase_rpms() {
    local has_removed=1
    local package
    while [ $has_removed = 1 ]; do
        has_removed=0
        for package; do
            if rpm -q "$package" >/dev/null 2>&1 && rpm -e "$package" >"$LOG" 2>&1; then
                has_removed=1
            fi
        done
    done
    return 0
}

# remove_packages PACKAGE...
# Removes packages with the node's package manager. If it fails, $LOG has the reason.
remove_packages() {
    case $MANAGER in
        apt) purge_packages "$@" ;;
        rpm) erase_rpms "$@" ;;
    esac
}

# ---- keep: installing packages

# find_alternative TEST 'A|B|...'
# Prints the first of the packages for which the function TEST succeeds, or nothing.
find_alternative() {
    local test_function="$1"
    local alternatives="$2"
    local package
    for package in $(echo "$alternatives" | tr '|' ' '); do
        if "$test_function" "$package"; then
            printf '%s\n' "$package"
            return
        fi
    done
}

# choose_packages REQUEST...
# Chooses a package for each request, such as `chrony|ntp` or `needrestart?`. Exits if a required one is not available.
# Sets $chosen_packages to all of them, and $missing_packages to those not installed. A space precedes each name.
# It prefers an alternative that is installed. Otherwise it downloads the package lists, at most once, if they are old.
choose_packages() {
    local has_refreshed=0
    local request alternatives package
    chosen_packages=''
    missing_packages=''

    for request; do
        alternatives=${request%\?} # without the question mark of an optional package
        package=$(find_alternative is_installed "$alternatives")
        if [ -n "$package" ]; then
            chosen_packages="$chosen_packages $package"
            continue
        fi

        if ! has_fresh_package_lists && ! is_dry_run && [ $has_refreshed = 0 ]; then
            refresh_package_lists
            has_refreshed=1
        fi
        package=$(find_alternative is_available "$alternatives")
        if [ -z "$package" ]; then
            case $request in
                *\?) continue ;; # it is optional
            esac
            is_dry_run || die "package $alternatives is not available; fix: check the node's package sources"
            # A dry run has not refreshed the lists. Assume that the real run finds the first alternative.
            package=${alternatives%%|*}
        fi
        chosen_packages="$chosen_packages $package"
        missing_packages="$missing_packages $package"
    done
}

# keep_packages REQUEST...
# Records which packages the role wants, and installs those that are missing.
keep_packages() {
    if is_dpkg_interrupted; then
        echo "completed an interrupted installation"
        is_dry_run || recover_dpkg
    fi

    choose_packages "$@" # sets $chosen_packages and $missing_packages
    if ! is_dry_run; then
        # shellcheck disable=SC2086 # one word for each package
        printf '%s\n' $chosen_packages | merge_into "$RECORD/wanted"
    fi

    if [ -n "$missing_packages" ]; then
        echo "installed$missing_packages"
        is_dry_run || install_and_record "$missing_packages"
    fi
}

# install_and_record ' PACKAGE PACKAGE...'
# Installs the packages, and records all that came with them. Exits if the installation fails twice.
# The record's file `before` holds the packages that were installed before, for record_new_packages.
# shellcheck disable=SC2086 # one word for each package
install_and_record() {
    local packages="$1"
    local error
    list_packages >"$RECORD/before" || die "cannot write to $RECORD"
    list_residual_packages | merge_into "$RECORD/residual" || die "cannot write to $RECORD"

    if ! install_packages $packages; then
        # The lists may name versions that the sources no longer have.
        refresh_package_lists
        if ! install_packages $packages; then
            error=$(grep -E '^(E:|Error|dpkg: error)' "$LOG" | head -n 1)
            record_new_packages # some may have been installed
            die "cannot install$packages: ${error:-$(tail -n 1 "$LOG")}"
        fi
    fi
    record_new_packages
}

# Records each installed package that is not in the record's temporary list `before`, and removes that list.
record_new_packages() {
    # comm -13 prints the lines that are only in its second input.
    list_packages | comm -13 "$RECORD/before" - | merge_into "$RECORD/packages"
    rm -f "$RECORD/before"
}

# ---- backups of people's edits

# copy_files DIRECTORY
# Reads paths, and copies each file, such as /etc/NAME to DIRECTORY/etc/NAME. Fails at the first that fails.
copy_files() {
    local directory="$1"
    local path
    while IFS= read -r path; do
        mkdir -p "$directory${path%/*}" || return # the file's parent directories
        cp -pL "$path" "$directory$path" || return
    done
}

# Prints an unused path for a new backup, such as /var/backups/gridtui/ssh-configuration-20250131-120000.
choose_backup_directory() {
    local backup
    # Build the path from the current time. If it exists already, wait for the next second, and build it again.
    while backup=$BACKUPS/$ROLE-configuration-$(date +%Y%m%d-%H%M%S) && [ -e "$backup" ]; do
        sleep 1
    done
    echo "$backup"
}

# write_backup PATHS BACKUP
# Copies the files, whose paths are on separate lines, to the new directory BACKUP. Fails at the first step that fails.
# The directory gets its name last, so that half a backup does not look like a whole one.
write_backup() {
    local paths="$1"
    local backup="$2"
    install -d -m 700 "$BACKUPS" || return
    printf '%s\n' "$paths" | copy_files "$backup.incomplete" || return
    mv -T "$backup.incomplete" "$backup"
}

# back_up_edits PATHS
# Saves edited files, whose paths are on separate lines, and prints a note that says where. Exits if that fails.
back_up_edits() {
    local paths="$1"
    local listed backup
    [ -n "$paths" ] || return 0
    # For messages: `/etc/a, /etc/b `, with a space at the end. sed adds a comma to each line but the last.
    listed=$(printf '%s\n' "$paths" | sed '$!s/$/,/' | tr '\n' ' ')
    if is_dry_run; then
        echo "note: the edits in ${listed}would be saved in $BACKUPS"
        return
    fi

    backup=$(choose_backup_directory)
    if ! write_backup "$paths" "$backup" 2>"$LOG"; then
        rm -rf "$backup.incomplete"
        die_with_log "cannot save the edits in ${listed}in $BACKUPS, so they stay"
    fi
    echo "note: the edits in ${listed}are saved in $backup"
}

# Saves the files that people have edited, before the role overwrites them.
back_up_overwritten_edits() {
    back_up_edits "$(list_overwritten_files "$ROLE")"
}

# back_up_removed_edits REMOVED_PACKAGES
# Saves the configuration that people have edited or added, before the undo removes it. Exits if an edit forbids that.
back_up_removed_edits() {
    local removed_packages="$1"
    local edited refusal
    edited=$(list_edited_files "$removed_packages" "$ROLE")
    refusal=$(explain_refusal "$edited")
    [ -z "$refusal" ] || die "$refusal"
    back_up_edits "$edited"
}

# ---- keep: files, units, users and groups

# Records the original of a file, or that it does not exist. Only the first run does: later ones find the role's file.
# A directory that exists is not recorded, so the undo leaves it.
keep_file() {
    local path="$1"
    case $path in
        /*) ;;
        *) die "invalid path $path: it must be absolute" ;;
    esac
    if is_recorded files "kept $path" || is_recorded files "absent $path" || is_real_directory "$path"; then
        return
    fi

    if path_exists "$path"; then
        mkdir -p "$RECORD/copies${path%/*}" # the file's parent directories
        cp -a "$path" "$RECORD/copies$path" || die "cannot back up $path"
        echo "kept $path" >>"$RECORD/files"
    else
        echo "absent $path" >>"$RECORD/files"
    fi
}

# Records whether a systemd unit is enabled and active, unless it is recorded already or does not exist.
keep_unit() {
    local unit="$1"
    local enabled active
    has_systemd || return 0
    if [ -f "$RECORD/units" ] && grep -q "^$unit " "$RECORD/units"; then
        return 0
    fi
    systemctl cat "$unit" >/dev/null 2>&1 || return 0

    enabled=$(systemctl is-enabled "$unit" 2>/dev/null)
    active=$(systemctl is-active "$unit" 2>/dev/null)
    echo "$unit $enabled $active" >>"$RECORD/units"
}

# Succeeds if the node knows a user of this name.
user_exists() {
    local name="$1"
    id "$name" >/dev/null 2>&1
}

# Succeeds if the node has a local group of this name.
group_exists() {
    local name="$1"
    grep -q "^$name:" /etc/group
}

# record_missing user|group NAME
# Prints that the user or group is missing, and records that the role creates it.
record_missing() {
    local kind="$1"
    local name="$2"
    local file_name="${kind}s" # users or groups
    echo "missing $kind $name"
    if ! is_dry_run && ! is_recorded "$file_name" "$name"; then
        echo "$name" >>"$RECORD/$file_name"
    fi
}

# keep_item KIND WORD
# Records one thing that the role manages, such as `file /etc/motd`. Each thing gets a line in the file `manages`.
# For a file or a unit, this also records its present state, and for a user or a group, whether it is missing.
keep_item() {
    local kind="$1"
    local word="$2"
    is_dry_run || printf '%s %s\n' "$kind" "$word" >>"$RECORD/manages"
    case $kind in
        file) is_dry_run || keep_file "$word" ;;
        unit) is_dry_run || keep_unit "$word" ;;
        user) user_exists "$word" || record_missing user "$word" ;;
        group) group_exists "$word" || record_missing group "$word" ;;
    esac
}

# keep [--KIND WORD...]...
# The command `keep`: records the state of all that the arguments name, and then installs the packages among them.
keep() {
    local kind=''
    local requests=''
    local word
    # A file without a checksum counts as edited if it is newer than the record. So look before we write to the record.
    back_up_overwritten_edits
    if ! is_dry_run; then
        mkdir -p "$RECORD" || die "cannot write to $RECORDS: is the root file system read-only?"
        : >"$RECORD/manages"
    fi

    for word; do
        case $word in
            --*) kind=${word#--} ;; # it applies to the words that follow
            *)
                keep_item "$kind" "$word"
                if [ "$kind" = package ]; then
                    requests="$requests $word"
                fi
                ;;
        esac
    done

    if [ -n "$requests" ]; then
        [ "$MANAGER" != none ] || die "found neither apt-get nor rpm; install manually:$requests"
        # shellcheck disable=SC2086 # one word for each package
        keep_packages $requests
    fi
}

# ---- undo: kernel settings

# list_sysctls FILE...
# Prints `PATH VALUE` for each kernel setting in these files, which have the format of sysctl.d(5).
# For example, `kernel.kptr_restrict = 2` gives `/proc/sys/kernel/kptr_restrict 2`.
list_sysctls() {
    local name value path
    # `awk 1` is like cat, but ends each file with a line break. Without files it reads its input, hence /dev/null.
    # sed turns `NAME = VALUE` or `-NAME = VALUE` into `NAME VALUE`, and drops all other lines.
    awk 1 "$@" </dev/null 2>/dev/null |
        sed -n 's/^[[:space:]-]*\([a-z][^=[:space:]]*\)[[:space:]]*=/\1 /p' |
        while read -r name value; do
            # A name may have a pattern, as in net.ipv4.conf.*.rp_filter. The shell then expands it to several paths.
            # shellcheck disable=SC2046
            for path in /proc/sys/$(echo "$name" | tr . /); do
                echo "$path $value"
            done
        done
}

# list_own_sysctls ROLE_FILES
# Prints `PATH VALUE` for each kernel setting in the node's own files: all but ROLE_FILES, which are on separate lines.
list_own_sysctls() {
    local role_files="$1"
    local file
    for file in $(printf '%s\n' /etc/sysctl.d/*.conf /etc/sysctl.conf | leave_out "$role_files"); do
        list_sysctls "$file"
    done
}

# For an undo: gives each kernel setting of the role the value from the node's own files, if they have one.
# The role's settings are those in its files in /etc/sysctl.d. The role has already put back their original values.
# But people may have configured other values since, and those should now apply, as they would after a boot.
apply_own_sysctls() {
    local role_files managed_paths path value
    if is_dry_run; then
        return 0
    fi
    # The lines are `kept PATH` or `absent PATH`, and -o prints only the path.
    role_files=$(grep -os '/etc/sysctl\.d/.*' "$RECORD/files") || return 0
    # shellcheck disable=SC2086 # one word for each file
    managed_paths=$(list_sysctls $role_files | cut -d ' ' -f 1)

    list_own_sysctls "$role_files" | while read -r path value; do
        if [ -f "$path" ] && echo "$managed_paths" | grep -qxF -- "$path"; then
            { echo "$value" >"$path"; } 2>/dev/null || echo "note: cannot set $path to your own value $value"
        fi
    done
}

# ---- undo: files and directories

# replace_with_original PATH
# Copies the recorded original beside the file, and renames it over the file. Fails at the first step that fails.
replace_with_original() {
    local path="$1"
    rm -rf "$path.gridtui" &&
        cp -a "$RECORD/copies$path" "$path.gridtui" &&
        mv -f "$path.gridtui" "$path"
}

# Puts the original of a file back, unless the file still has that content.
# A failure ends the undo, because the record has the only copy of the original.
restore_file() {
    local path="$1"
    if [ -f "$path" ] && [ ! -L "$path" ] && cmp -s "$path" "$RECORD/copies$path"; then
        return 0
    fi
    if [ ! -d "$(dirname "$path")" ]; then
        echo "note: $path is not restored, because its directory is gone"
        return
    fi

    echo "restored $path"
    if is_dry_run; then
        return 0
    fi
    if ! replace_with_original "$path" 2>"$LOG"; then
        rm -f "$path.gridtui"
        die_with_log "cannot restore $path"
    fi
}

# Removes a file or link that did not exist before the role. Exits if that fails. undo_folders removes directories.
remove_new_file() {
    local path="$1"
    if is_real_directory "$path" || ! path_exists "$path"; then
        return 0
    fi
    echo "removed $path"
    if ! is_dry_run; then
        rm -f "$path" 2>"$LOG" || die_with_log "cannot remove $path"
    fi
}

# Restores the files that the role has replaced, and removes those that it has created.
undo_files() {
    local state path
    [ -f "$RECORD/files" ] || return 0
    while read -r state path; do
        # The role `ssh` records the paths of all host certificates. One that people have installed stays.
        if is_own_certificate "$RECORD" "$path"; then
            continue
        fi
        if [ "$state" = kept ]; then
            restore_file "$path"
        else
            remove_new_file "$path"
        fi
    done <"$RECORD/files"
}

# Adds a directory to the record of each role that has files in it, so that the last undo removes it.
hand_over_folder() {
    local folder="$1"
    local file_list
    # grep prints each $RECORDS/ROLE/files that has a path below the directory.
    grep -lF " $folder/" "$RECORDS"/*/files | while read -r file_list; do
        echo "absent $folder" | hand_over "${file_list%/files}" files
    done
}

# Removes the directories that the role has created, the innermost first. One that is not empty stays.
# It moves to the records of the roles that still have files in it.
undo_folders() {
    local path
    [ -f "$RECORD/files" ] || return
    # In reverse order, a directory comes after all that is in it.
    sed -n 's/^absent //p' "$RECORD/files" | sort -ru | while read -r path; do
        is_real_directory "$path" || continue
        if is_dry_run || rmdir "$path" 2>/dev/null; then
            echo "removed $path"
        else
            hand_over_folder "$path"
        fi
    done
}

# ---- undo: systemd units

# Prints the names of the units in a state, such as `loaded`. Prints nothing in a dry run, or without systemd.
list_units_in_state() {
    local state="$1"
    if is_dry_run || ! has_systemd; then
        return 0
    fi
    # sed removes the symbol in front of a failed unit, and the columns after the name.
    systemctl list-units --all --full --plain --no-legend --type=service,socket,timer,path "--state=$state" |
        sed 's/^[^A-Za-z0-9]*//; s/ .*//'
}

# clear_removed_units LOADED_BEFORE
# Stops and forgets the units whose files the undo has removed. They would keep running, or stay listed as failed.
# LOADED_BEFORE has the units that were loaded before the undo, on separate lines.
clear_removed_units() {
    local loaded_before="$1"
    local unit
    [ -n "$loaded_before" ] || return 0
    if [ -s "$RECORD/packages" ]; then
        # The removed packages may have had units.
        systemctl daemon-reload
    fi
    # These units were loaded before, and have no file now.
    list_units_in_state not-found | grep -xF -e "$loaded_before" | while read -r unit; do
        systemctl stop "$unit"
        systemctl reset-failed "$unit"
    done 2>/dev/null
}

# restore_unit UNIT ENABLED ACTIVE
# Brings a unit back to the state in which `systemctl is-enabled` and `is-active` gave these answers.
restore_unit() {
    local unit="$1"
    local enabled="$2"
    local active="$3"
    # Stop it before it is masked: a unit that is masked while it runs counts as failed.
    if [ "$active" = inactive ]; then
        systemctl -q stop "$unit"
    fi
    case $enabled in
        enabled) systemctl -q enable "$unit" ;;
        disabled) systemctl -q disable "$unit" ;;
        masked) systemctl -q mask "$unit" ;;
    esac
    if [ "$active" = active ]; then
        systemctl -q start "$unit"
    fi
} 2>/dev/null

# Brings the recorded units back to their states before the role.
undo_units() {
    local unit enabled active
    if is_dry_run || ! has_systemd; then
        return 0
    fi
    if grep -qs '/systemd/' "$RECORD/files"; then
        systemctl daemon-reload # undo_files has changed files of systemd
    fi

    [ -f "$RECORD/units" ] || return 0
    while read -r unit enabled active; do
        restore_unit "$unit" "$enabled" "$active"
    done <"$RECORD/units"
}

# ---- undo: packages

# Prints the record of another role that has requested packages, or nothing.
# This "heir" takes over the packages that must stay, because its own undo may be able to remove them.
# If there are several such records, this prints the last in alphabetical order.
find_heir() {
    local wanted_file
    for wanted_file in "$RECORDS"/*/wanted; do
        if [ -f "$wanted_file" ] && [ "$wanted_file" != "$RECORD/wanted" ]; then
            echo "${wanted_file%/wanted}"
        fi
    done | tail -n 1
}

# hand_over_packages HEIR EXTRA
# Moves the role's packages that are still installed to the record HEIR, except for the EXTRA ones, which stay for good.
# HEIR comes from find_heir. EXTRA has the packages that people have added to the role `base`, on separate lines.
hand_over_packages() {
    local heir="$1"
    local extra="$2"
    # comm -12 prints the lines that are in both inputs.
    list_packages | comm -12 - "$RECORD/packages" | leave_out "$extra" | hand_over "$heir" packages

    # The heir must also know which of its packages a role had requested, and which have older data.
    cat "$RECORD/wanted" "$RECORD/inherited" 2>/dev/null | grep -xF -f "$heir/packages" | hand_over "$heir" inherited
    read_records residual "$ROLE" | grep -xF -f "$heir/packages" | hand_over "$heir" residual
}

# remove_role_packages PACKAGES
# Removes the packages, which are on separate lines, and then restores the files once more. Exits if the removal fails.
remove_role_packages() {
    local packages="$1"
    local failure=''
    # shellcheck disable=SC2086 # one word for each package
    if ! remove_packages $packages; then
        # dpkg's first error and the line after it, joined into one line.
        failure="cannot remove the packages: $(grep -m 1 -A 1 '^dpkg: ' "$LOG" | tr -s '\n ' ' ')"
        failure=${failure% } # without the space at its end
    fi

    # A service may have written a file while it stopped, and a purge may have deleted an original.
    undo_files
    if [ -n "$failure" ]; then
        die "$failure; fix: repair that, or set gridtui_remove_packages: false"
    fi
}

# undo_packages REMOVABLE
# Removes the REMOVABLE packages, and says which others stay. Those move to another role's record, if there is one.
# REMOVABLE has the role's packages that nothing else needs, on separate lines.
# shellcheck disable=SC2086 # without quotes, echo prints a list on one line
undo_packages() {
    local removable="$1"
    local heir extra needed
    if [ ! -s "$RECORD/packages" ] || [ "$REMOVES_PACKAGES" != 1 ]; then
        return 0
    fi
    heir=$(find_heir)
    # The packages that stay are of two kinds: those that people have added to the role `base`, and those that people,
    # other roles or other packages need.
    extra=$(list_extra_packages | grep -xF -f "$RECORD/packages")
    needed=$(list_needed_packages "$removable" "$ROLE" | leave_out "$extra")

    if [ -n "$removable" ]; then
        echo removed packages $removable
    fi
    if [ -n "$extra" ]; then
        echo 'note: your extra packages stay, because people may rely on them:' $extra
    fi
    # With an heir, no note is needed yet: the heir's undo decides about these packages again.
    if [ -n "$needed" ] && [ -z "$heir" ]; then
        echo 'note: people or other packages need these packages, so they stay:' $needed
    fi
    if is_dry_run; then
        return 0
    fi

    if [ -n "$removable" ]; then
        remove_role_packages "$removable"
    fi
    if [ -n "$heir" ]; then
        hand_over_packages "$heir" "$extra"
    fi
}

# ---- undo: users and their homes

# Removes the users that the role has created.
undo_users() {
    local name
    [ -f "$RECORD/users" ] || return 0
    while read -r name; do
        if user_exists "$name"; then
            echo "removed user $name"
            remove_user "$name"
        fi
    done <"$RECORD/users"
}

# Removes a user's home, account and empty mailbox. Exits if the account stays.
# The home goes first. If that fails, the account is still there: the next undo finds the home through it, and
# meanwhile no new user can get its uid.
remove_user() {
    local name="$1"
    local home uid
    home=$(getent passwd "$name" | cut -d: -f6)
    uid=$(id -u "$name")
    remove_home "$name" "$uid" "$home"
    if is_dry_run; then
        return 0
    fi

    # userdel may report a failure although the account is gone.
    if ! userdel "$name" >"$LOG" 2>&1 && user_exists "$name"; then
        die_with_log "cannot remove the user $name"
    fi
    if [ ! -s "/var/mail/$name" ]; then
        rm -f "/var/mail/$name"
    fi
}

# remove_home NAME UID HOME
# Deletes a user's home if it was never used, and otherwise moves it to a backup. One that is not only theirs stays.
remove_home() {
    local name="$1"
    local uid="$2"
    local home="$3"
    [ -d "$home" ] || return 0
    if ! is_movable_home "$home" "$uid"; then
        echo "note: $home stays, because it is shared, mounted or not owned by $name; do not reuse the uid $uid"
    elif is_unused_home "$home"; then
        is_dry_run || rm -rf "$home"
    else
        save_home "$name" "$uid" "$home"
    fi
}

# is_movable_home HOME UID
# Succeeds if the home is a plain directory of that user on a local disk, with nothing mounted on it or in it.
is_movable_home() {
    local home="$1"
    local uid="$2"
    [ ! -L "$home" ] || return 1
    [ "$(stat -c %u "$home")" = "$uid" ] || return 1
    if grep -qF -e " $home " -e " $home/" /proc/mounts; then
        return 1
    fi
    # Other nodes may still use a home on a network file system, so only these types count.
    stat -f -c %T "$home" | grep -qE '^(ext[234]|xfs|btrfs|bcachefs|zfs|f2fs|tmpfs|overlay)'
}

# Succeeds if every file in a home is an unchanged copy from /etc/skel.
is_unused_home() {
    local home="$1"
    local first_own_file
    # Find the first entry that is neither a directory, nor a file that equals the one in /etc/skel.
    # find replaces each {} with the entry's relative path, and -quit stops at the first one.
    first_own_file=$(
        cd "$home" &&
            find . ! -type d ! \( -type f -exec cmp -s {} /etc/skel/{} \; \) -print -quit
    ) || return 1
    [ -z "$first_own_file" ]
}

# Prints the device and the mount point of a directory, or of the one in which it would be created.
# The caller only compares this text for two directories, to tell whether they are on the same mount.
find_file_system() {
    local directory="$1"
    until [ -e "$directory" ]; do
        directory=$(dirname "$directory")
    done
    stat -L -c %d "$directory"
    findmnt -n -o TARGET -T "$directory" 2>/dev/null
}

# move_home HOME BACKUP_DIRECTORY TARGET
# Moves a home to TARGET, in a directory that only root can enter. Fails at the first step that fails.
# mv may have to copy even within a file system, as between project quotas. So the target gets its name last, and half
# a copy does not look like a whole one.
move_home() {
    local home="$1"
    local backup_directory="$2"
    local target="$3"
    install -d -m 700 -o 0 -g 0 "$backup_directory" &&
        mv -T "$home" "$target.incomplete" &&
        mv -T "$target.incomplete" "$target"
}

# save_home NAME UID HOME
# Moves a user's home to a backup, and prints a note that says where. Exits if that fails.
save_home() {
    local name="$1"
    local uid="$2"
    local home="$3"
    local backup_directory="$BACKUPS"
    local target
    # A home can be large, so it stays on its file system.
    if [ "$(find_file_system "$BACKUPS")" != "$(find_file_system "$home")" ]; then
        backup_directory=${home%/*}/gridtui-backups # beside the home
    fi
    if is_dry_run; then
        echo "note: files of $name in $home would be moved to $backup_directory"
        return
    fi

    target=$backup_directory/$name-$(date +%Y%m%d-%H%M%S)
    if ! move_home "$home" "$backup_directory" "$target" 2>"$LOG"; then
        die_with_log "cannot move $home to $backup_directory, so the user $name stays"
    fi
    # The next new user gets the same uid, so the files go to root. A file with a second hard link keeps its owner,
    # because it may still be in use outside the home.
    find "$target" -uid "$uid" \( -type d -o -links 1 \) -exec chown -h 0:0 {} +
    echo "note: the files of $name were moved from $home to $target; only root can read them"
}

# ---- undo: groups

# Prints the note that a group stays, because people have come to rely on it.
report_adopted_group() {
    local group="$1"
    echo "note: the group $group stays with its members, because the node's own rules or files use it"
}

# is_member NAME GROUP
# Succeeds if the group lists the user as a member.
is_member() {
    local name="$1"
    local group="$2"
    # The fourth field has the members, separated by commas.
    getent group "$group" | cut -d: -f4 | tr , '\n' | grep -qxF -- "$name"
}

# undo_members GROUP
# Removes the users from the group whom the role has added, unless people rely on the group. GROUP may be empty.
undo_members() {
    local group="$1"
    local name
    if [ -z "$group" ] || [ ! -s "$RECORD/members" ]; then
        return 0
    fi
    if is_adopted_group "$group"; then
        # If the role has created the group, undo_groups prints this note.
        is_recorded groups "$group" || report_adopted_group "$group"
        return
    fi

    while read -r name; do
        is_member "$name" "$group" || continue
        echo "removed $name from the group $group"
        if ! is_dry_run; then
            gpasswd -d "$name" "$group" >"$LOG" 2>&1 || die_with_log "cannot remove $name from the group $group"
        fi
    done <"$RECORD/members"
}

# Removes the groups that the role has created, except for those on which people rely.
undo_groups() {
    local group
    [ -f "$RECORD/groups" ] || return 0
    while read -r group; do
        group_exists "$group" || continue
        if is_adopted_group "$group"; then
            report_adopted_group "$group"
            continue
        fi
        echo "removed group $group"
        if ! is_dry_run; then
            groupdel "$group" 2>"$LOG" || die_with_log "cannot remove the group $group"
        fi
    done <"$RECORD/groups"
}

# undo MEMBERS_GROUP
# The command `undo`: restores all that the record has, and then deletes the record. Without a record it does nothing.
# MEMBERS_GROUP is the group to which the role has added users, or empty.
undo() {
    local members_group="$1"
    local removable=''
    local loaded_units
    [ -d "$RECORD" ] || return 0

    # These first steps need the files as the role has left them.
    loaded_units=$(list_units_in_state loaded)
    apply_own_sysctls
    if [ "$REMOVES_PACKAGES" = 1 ]; then
        removable=$(list_removable_packages "$ROLE") || exit
    fi
    back_up_removed_edits "$removable"

    undo_files
    undo_units
    undo_packages "$removable"
    undo_folders
    clear_removed_units "$loaded_units"
    undo_users
    undo_members "$members_group"
    undo_groups
    is_dry_run || rm -rf "$RECORD"
}

# ---- the command line

# Sets $MANAGER to apt, rpm or none. With rpm, it also sets $DNF to the program that installs packages.
detect_package_manager() {
    if has_apt; then
        MANAGER=apt
    elif command -v rpm >/dev/null 2>&1; then
        MANAGER=rpm
        DNF=$(command -v dnf || command -v yum || command -v microdnf || echo dnf)
    else
        MANAGER=none
    fi
}

# Sets $LOG to a temporary file for the output of the latest command, from which error messages quote.
# /run has room even if the disk is full. If no file can be created, $LOG is /dev/null.
create_log() {
    LOG=$(mktemp -p /run 2>/dev/null || mktemp 2>/dev/null || echo /dev/null)
    if [ "$LOG" != /dev/null ]; then
        trap 'rm -f "$LOG"' EXIT
    fi
}

# Sets the global variables from the arguments, which the head of this file explains, and runs the command.
main() {
    local command="$1"
    ROLE=$2
    CHECK=$3
    RECORD=$RECORDS/$ROLE
    create_log
    detect_package_manager

    case $command in
        keep)
            CACHE_SECONDS=$4
            LOCK_SECONDS=$5
            shift 5
            keep "$@"
            ;;
        save) back_up_overwritten_edits ;;
        restore)
            # The list of removed packages is empty, because this step removes none.
            back_up_removed_edits ''
            undo_files
            ;;
        *)
            # The command `undo`.
            REMOVES_PACKAGES=$4
            LOCK_SECONDS=$5
            undo "${6-}"
            ;;
    esac
}

main "$@"
