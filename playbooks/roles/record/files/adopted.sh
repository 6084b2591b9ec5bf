# shellcheck shell=sh disable=SC3043 # dash, bash and busybox have `local`
# Finds what people have "adopted", or made their own, since a role ran: packages that they need, files that they have
# edited, and groups that they use. An undo must not take these away unnoticed.
#
# This file only defines functions, which change nothing and run as root. It is put in front of record.sh, and of
# gridtui's previews (gridtui/playbooks/losses.sh and undo_preview.sh), without its comment lines and indentation.
#
# A role's "record" is the directory $RECORDS/ROLE. record.sh writes it. These of its files are read here:
#   wanted      the packages that the role has requested
#   inherited   packages that a role which is now undone had requested
#   packages    the packages that the role has installed, with their dependencies
#   files       `kept PATH` or `absent PATH` for each file that the role may write. The originals are in copies/PATH
#   checksums   lines of sha256sum for the files that the role has written. Records of old releases lack it
#
# A list in one argument or variable has one item on each line.
PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin
RECORDS=/var/lib/gridtui/record
# A role is assumed to write its files within this time after its record.
WRITE_SECONDS=20
# The packages that the role `base` installs by default.
BASE_PACKAGES='nftables python3 rsync sudo iproute2 iproute procps procps-ng'
BASE_TIME_PACKAGES='chrony systemd-timesyncd ntpsec ntp openntpd'

# read_records FILE_NAME ROLE...
# Prints the lines of that file in the records of these roles, sorted and without duplicates.
read_records() {
    local file_name="$1"
    local role
    shift
    for role; do
        cat "$RECORDS/$role/$file_name"
    done 2>/dev/null | sort -u
}

# leave_out LIST
# Copies the lines of the input that are not in the list.
leave_out() {
    local list="$1"
    # The list goes through the environment, because `awk -v` would interpret its backslashes.
    LIST="$list" awk '
        BEGIN {
            split(ENVIRON["LIST"], items, "\n")
            for (i in items) is_listed[items[i]] = 1
        }
        !($0 in is_listed) { print }
    '
}

# has_word_outside_comments FILE WORDS
# Succeeds if the file has one of the words, other than in a comment line or in a block that gridtui has written.
# WORDS has one word on each line.
has_word_outside_comments() {
    local file="$1"
    local words="$2"
    sed '/^# begin gridtui$/,/^# end gridtui$/d; /^[[:space:]]*#/d' "$file" | grep -qwF -e "$words"
}

# list_own_files_with WORDS PATH...
# Prints people's own files, at or below the paths, that have one of these words outside comments.
# The files of gridtui and its roles do not count. Neither do the lists of accounts, which name every user and group.
list_own_files_with() {
    local words="$1"
    local account_lists='^/etc/(passwd|group|g?shadow|sub[ug]id)[^/]*$'
    local role_files path
    shift
    # The paths of all roles' files, without the `kept` or `absent` in front of them.
    role_files=$(cut -d ' ' -f 2- "$RECORDS"/*/files 2>/dev/null)

    # The first grep lists (-l) the text files (-I) that have one of the words anywhere, as a whole word (-Fw).
    # It skips devices and pipes (-D skip). etckeeper is a program that keeps the history of /etc.
    grep -rlIsFw -D skip --exclude='*gridtui*' --exclude-dir=gridtui --exclude-dir=.git --exclude=.etckeeper \
        -e "$words" "$@" |
        grep -vE "$account_lists" |
        leave_out "$role_files" |
        while IFS= read -r path; do
            if has_word_outside_comments "$path" "$words"; then
                printf '%s\n' "$path"
            fi
        done
}

# ---- packages

# Succeeds if the node uses apt and dpkg.
has_apt() {
    command -v apt-get >/dev/null && command -v dpkg-query >/dev/null
}

# Prints the "extra" packages: those that people have added to the lists of the role `base`.
# We cannot tell what relies on them. One may be a login shell, a module of PAM, or a database.
list_extra_packages() {
    local defaults
    defaults=$(echo "$BASE_PACKAGES $BASE_TIME_PACKAGES" | tr ' ' '\n')
    read_records wanted base | leave_out "$defaults"
}

# Prints the packages on which people may rely, so that no undo removes them.
list_adopted_packages() {
    local requested_by_roles
    list_extra_packages

    # This service loads the node's own firewall.
    if systemctl is-enabled --quiet nftables.service 2>/dev/null; then
        echo nftables
    fi

    # Those that apt has marked as manually installed, although no role has requested them. So a person has.
    if has_apt; then
        requested_by_roles=$(cat "$RECORDS"/*/wanted "$RECORDS"/*/inherited 2>/dev/null)
        apt-mark showmanual | leave_out "$requested_by_roles"
    fi
}

# is_among WORD CANDIDATE...
# Succeeds if the word is one of the candidates.
is_among() {
    local word="$1"
    shift
    case " $* " in
        *" $word "*) return 0 ;;
        *) return 1 ;;
    esac
}

# list_wanted_by_others ROLE...
# Prints the packages that all other roles than these have requested.
list_wanted_by_others() {
    local record role
    for record in "$RECORDS"/*; do
        role=${record##*/} # the name of the directory
        if ! is_among "$role" "$@"; then
            cat "$record/wanted" 2>/dev/null
        fi
    done
}

# Copies those packages of the input that are still installed. An undo that has failed may have removed others.
# Without apt, it copies all.
select_installed() {
    if has_apt; then
        # shellcheck disable=SC2016 # a format of dpkg
        xargs -r dpkg-query -W -f '${db:Status-Status} ${Package}\n' 2>/dev/null | sed -n 's/^installed //p' | sort -u
    else
        cat
    fi
}

# Copies those packages of the input that no other package needs. Fails with a message if apt cannot tell.
# It asks apt what `autoremove` would remove if exactly these packages were marked as automatically installed.
select_unneeded() {
    local plan=''
    local status=0
    local marks_file
    if ! has_apt; then
        cat # rpm itself refuses to remove those that are needed
        return
    fi

    marks_file=$(mktemp -p /run) || return
    # Write the packages of the input in the format of apt's file extended_states.
    awk '{ print "Package: " $0 "\nAuto-Installed: 1\n" }' >"$marks_file"
    if [ -s "$marks_file" ]; then
        plan=$(simulate_autoremove "$marks_file" 2>&1)
        status=$?
    fi
    rm -f "$marks_file"

    if [ $status != 0 ]; then
        echo "cannot tell which packages are still needed: $(echo "$plan" | grep -m 1 '^E:');" \
            'fix: repair apt, or set gridtui_remove_packages: false' >&2
        return 1
    fi
    # The plan has lines such as `Remv libfoo:amd64 [1.2]`. Print the names, without the architecture.
    echo "$plan" | awk '
        $1 == "Remv" {
            sub(/:.*/, "", $2)
            print $2
        }
    '
}

# simulate_autoremove MARKS_FILE
# Prints apt's plan for `autoremove`, with this file in place of apt's own list of automatically installed packages.
# It writes no cache and no log. A package that is only recommended or suggested does not count as needed.
simulate_autoremove() {
    local marks_file="$1"
    # Purge=false overrides the node's setting, with which the plan would say `Purg` instead of `Remv`.
    apt-get --simulate autoremove -o "Dir::State::extended_states=$marks_file" \
        -o Dir::Cache::pkgcache= -o Dir::Cache::srcpkgcache= -o Dir::Log::Planner=/dev/null \
        -o APT::Get::Purge=false \
        -o APT::AutoRemove::RecommendsImportant=false -o APT::AutoRemove::SuggestsImportant=false
}

# list_removable_packages ROLE...
# Prints the packages that these roles have installed, and that no person, other role or other package needs.
# Fails with a message if that cannot be told.
list_removable_packages() {
    local candidates
    candidates=$(read_records packages "$@")
    if [ -z "$candidates" ]; then
        return
    fi
    # `base` installs sudo where it is missing. People may rely on it by now, and so may this login.
    echo "$candidates" |
        leave_out sudo |
        leave_out "$(list_adopted_packages)" |
        leave_out "$(list_wanted_by_others "$@")" |
        select_unneeded
}

# list_needed_packages REMOVABLE ROLE...
# Prints the packages that these roles have installed, and that stay because they are not in the list REMOVABLE.
list_needed_packages() {
    local removable="$1"
    shift
    read_records packages "$@" | leave_out "$removable" | select_installed
}

# ---- the configuration of Debian packages
# rpm keeps edited configuration when it removes a package, so only dpkg needs these functions.

# list_conffiles PACKAGE...
# Prints the paths of the packages' configuration files: those that dpkg manages, and those that ucf(1) manages.
# ucf is Debian's tool for the configuration files that a package generates.
list_conffiles() {
    # dpkg prints `PATH MD5`, and ucf's registry has `PACKAGE PATH`.
    dpkg-query -W -f '${Conffiles}\n' "$@" | awk 'NF { print $1 }'
    # awk prints the path if the line's package is among the arguments.
    PACKAGES=" $* " awk 'index(ENVIRON["PACKAGES"], " " $1 " ") { print $2 }' /var/lib/ucf/registry
} 2>/dev/null

# list_configuration PACKAGE...
# Prints the paths in which a purge of the packages may delete configuration. Not all of them exist.
list_configuration() {
    local path parent name directory
    # dpkg also deletes the copies that it and editors have left beside a configuration file.
    list_conffiles "$@" | while read -r path; do
        parent=${path%/*}
        name=${path##*/}
        printf '%s\n' "$path" "$path~" "$path%" "$path.bak" "$path".dpkg-* "$path".ucf-* "$parent/#$name#"
    done

    # Some packages delete their whole directory in /etc.
    dpkg-query -L "$@" | grep '^/etc/' | sort -u | while read -r directory; do
        if [ -d "$directory" ] && belongs_only_to "$directory" "$@"; then
            find "$directory" -type f
        fi
    done
}

# belongs_only_to DIRECTORY PACKAGE...
# Succeeds if no other package than these has the directory among its files.
belongs_only_to() {
    local directory="$1"
    local owner
    shift
    # dpkg prints `foo, libfoo:amd64: DIRECTORY`. sed leaves the packages, separated by spaces.
    for owner in $(dpkg-query -S "$directory" | sed 's/: .*//; s/,/ /g'); do
        owner=${owner%%:*} # without the architecture
        is_among "$owner" "$@" || return 1
    done
}

# list_original_sums PACKAGE...
# Prints `MD5 PATH` for the packages' configuration files as they were installed, and for all files of ucf(1).
list_original_sums() {
    # dpkg prints `PATH MD5`, and ucf's file has `MD5 PATH`.
    dpkg-query -W -f '${Conffiles}\n' "$@" | awk '{ print $2, $1 }'
    awk '{ print $1, $2 }' /var/lib/ucf/hashfile
}

# list_edited_package_files PACKAGE...
# Prints the files that a purge of the packages would delete, and that people have edited or added.
list_edited_package_files() {
    local original_sums path sum
    if [ $# = 0 ] || ! has_apt; then
        return
    fi
    original_sums=$(list_original_sums "$@")

    # Files with gridtui in their path are ours. A missing or empty file has nothing to save.
    list_configuration "$@" | grep -v gridtui | sort -u | while IFS= read -r path; do
        if [ ! -f "$path" ] || [ ! -s "$path" ]; then
            continue
        fi
        if grep -qxF "absent $path" "$RECORDS"/*/files; then
            continue # a role has created it
        fi
        sum=$(md5sum <"$path" | cut -d ' ' -f 1)
        if ! echo "$original_sums" | grep -qxF "$sum $path"; then
            printf '%s\n' "$path"
        fi
    done
} 2>/dev/null

# ---- the files of roles

# Prints when the role of this record last ran, in seconds since 1970. That is the latest time of the record's files.
find_last_run() {
    local record="$1"
    stat -c %Y "$record"/* | sort -n | tail -n 1
}

# list_checksummed_paths CHECKSUMS_FILE...
# Prints the paths in files that have the format of sha256sum. A path follows 64 digits and two spaces.
list_checksummed_paths() {
    cut -c 67- "$@" 2>/dev/null
}

# has_checksum PATH CHECKSUMS_FILE...
# Succeeds if one of the files has a checksum for the path, which means that a role has written it.
has_checksum() {
    local path="$1"
    shift
    list_checksummed_paths "$@" | grep -qxF -- "$path"
}

# is_own_certificate RECORD PATH
# Succeeds if the path is that of an SSH host certificate which people have installed, and not the role.
# The role `ssh` records the paths of all host certificates, but has a checksum only for those that it has written.
# An old record has no checksums at all. Then we cannot tell, and this fails.
is_own_certificate() {
    local checksums="$1/checksums"
    local path="$2"
    case $path in
        *-cert.pub) [ -f "$checksums" ] && ! has_checksum "$path" "$checksums" ;;
        *) return 1 ;;
    esac
}

# is_edited RECORD PATH
# Succeeds if people have changed a file since the role of this record wrote it.
is_edited() {
    local record="$1"
    local path="$2"
    local changed_at written_until
    case $path in
        *.wants/*) return 1 ;; # a link that systemctl has made
    esac
    if cmp -s "$path" "$record/copies$path"; then
        return 1 # it is the original
    fi
    if is_own_certificate "$record" "$path"; then
        return 1 # the undo leaves it
    fi

    if has_checksum "$path" "$record/checksums"; then
        if grep -qxF -- "$(sha256sum "$path")" "$record/checksums"; then
            return 1 # it is as the role wrote it
        fi
        return 0
    fi

    # Without a checksum, only the file's time is left. It proves nothing for the files that the roles' programs rewrite
    # later. One is 61gridtui-kernel, with which the role `updates` holds back kernels.
    case $path in
        /var/* | */61gridtui-kernel) return 1 ;;
    esac
    # A role writes its files just after its record, so a later change is an edit. If the role was slower, the file
    # wrongly counts as edited, which only means that it gets a backup.
    changed_at=$(stat -c %Y "$path")
    written_until=$(($(find_last_run "$record") + WRITE_SECONDS))
    [ "$changed_at" -gt "$written_until" ]
}

# select_edited ROLE
# Copies those paths of the input that are files of this role which people have edited.
select_edited() {
    local role="$1"
    local path
    while IFS= read -r path; do
        if [ -f "$path" ] && is_edited "$RECORDS/$role" "$path"; then
            printf '%s\n' "$path"
        fi
    done
}

# Prints the files in a role's record that people have edited.
list_edited_role_files() {
    local role="$1"
    # cut leaves the path of each line `kept PATH` or `absent PATH`.
    cut -d ' ' -f 2- "$RECORDS/$role/files" | select_edited "$role"
} 2>/dev/null

# Prints the edited files that the next run of a role overwrites.
# Those are the files with a checksum: the record's other files are written by other programs, not by the role.
# A record of an old release has no checksums, so all its files count.
list_overwritten_files() {
    local role="$1"
    local checksums="$RECORDS/$role/checksums"
    if [ -f "$checksums" ]; then
        list_checksummed_paths "$checksums" | sort -u | select_edited "$role"
    else
        list_edited_role_files "$role"
    fi
} 2>/dev/null

# list_edited_files REMOVABLE ROLE...
# Prints the edited files that are lost if these roles are undone, and the packages in the list REMOVABLE are removed.
list_edited_files() {
    local removable="$1"
    local role
    shift
    {
        # shellcheck disable=SC2086 # one word for each package
        list_edited_package_files $removable
        for role; do
            list_edited_role_files "$role"
        done
    } | sort -u
}

# explain_refusal EDITED_FILES
# Prints a reason to refuse the undo for each file of sudo rules in the list. Prints nothing if the undo may start.
# A backup that only root can read does not help someone who has lost sudo.
explain_refusal() {
    local edited_files="$1"
    local fix='move your own rules to another file, and delete this one'
    local path
    printf '%s\n' "$edited_files" | grep '^/etc/sudoers' | while IFS= read -r path; do
        # Without a checksum, only the file's time suggests an edit. That is too weak a proof for a refusal.
        if has_checksum "$path" "$RECORDS"/*/checksums; then
            echo "$path has been edited, and the undo would remove it; fix: $fix"
        fi
    done
}

# ---- groups

# Succeeds if people would lose their logins, their rights or their files with a group.
is_adopted_group() {
    local group="$1"
    is_group_in_rules "$group" || has_group_files "$group"
}

# find_near_top EXPRESSION...
# Runs find on the top four levels of the file system, where shared directories are, for at most ten seconds.
# A search of all disks could take hours.
# EXPRESSION is find's tests and actions. They apply to all but /proc, /sys, /run and /usr, which are skipped.
find_near_top() {
    timeout -s KILL 10 find / -maxdepth 4 \( -path /proc -o -path /sys -o -path /run -o -path /usr \) -prune -o "$@"
}

# Succeeds if the group owns a file, or is named in the ACL of a directory.
has_group_files() {
    local group="$1"
    # getfacl prints lines such as `group:staff:rwx`. The last grep succeeds if either search has printed anything.
    {
        find_near_top -group "$group" -print -quit
        find_near_top -type d -exec getfacl --skip-base --omit-header {} + | grep -F "group:$group:"
    } 2>/dev/null | grep -q .
}

# Prints the files that sudo and sshd read, wherever they are.
list_included_files() {
    # visudo prints `PATH: parsed OK`, and sshd's debug output has `load_server_config: filename PATH`.
    visudo -c 2>/dev/null | sed -n 's/: parsed OK$//p'
    sshd -T -dd 2>&1 | tr -d '\r' | sed -n 's/.*load_server_config: filename //p'
}

# Succeeds if people's own configuration names the group, as in AllowGroups, sudoers, or a list that PAM reads.
is_group_in_rules() {
    local group="$1"
    local included
    included=$(list_included_files)
    # sshd's files may be links, which the search only follows if they are named.
    # shellcheck disable=SC2086 # one word for each file
    list_own_files_with "$group" /etc /etc/ssh/sshd_config /etc/ssh/sshd_config.d/* $included | grep -q .
}
