# shellcheck shell=sh disable=SC3043 # dash, bash and busybox have `local`
# Finds what people have made their own since a role ran: packages that they need, files that they have edited, and groups
# that they use. It only reads. It is put in front of record.sh, and of gridtui's previews.
PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin
RECORDS=/var/lib/gridtui/record
WRITE_SECONDS=20
# Those that the role `base` installs by default.
BASE_PACKAGES='nftables python3 rsync sudo iproute2 iproute procps procps-ng chrony systemd-timesyncd ntpsec ntp openntpd'

read_records() { # file name, roles
    local name="$1"
    local role
    shift
    for role; do
        cat "$RECORDS/$role/$name"
    done 2>/dev/null | sort -u
}

# Copies the lines of the input that are not in a list.
leave_out() {
    LIST="$1" awk 'BEGIN { split(ENVIRON["LIST"], names, "\n"); for (i in names) listed[names[i]] } !($0 in listed)'
}

# Prints people's own files that have one of these words outside comments. The lists of accounts do not count.
list_own_files_with() { # the words, one on each line; files and directories
    local path
    local words="$1"
    shift
    grep -rlIsFw -D skip --exclude='*gridtui*' --exclude-dir=gridtui --exclude-dir=.git --exclude=.etckeeper -e "$words" "$@" |
        grep -vE '^/etc/(passwd|group|g?shadow|sub[ug]id)[^/]*$' |
        leave_out "$(cut -d ' ' -f 2- "$RECORDS"/*/files 2>/dev/null)" | while IFS= read -r path; do
        if sed '/^# begin gridtui$/,/^# end gridtui$/d; /^[[:space:]]*#/d' "$path" | grep -qwF -e "$words"; then
            printf '%s\n' "$path"
        fi
    done
}

# -- packages

has_apt() {
    command -v apt-get >/dev/null && command -v dpkg-query >/dev/null
}

# The packages that people have added to the lists of `base`. We cannot tell what relies on them: one may be
# a login shell, a module of PAM, or a database.
list_extra_packages() {
    read_records wanted base | leave_out "$(echo "$BASE_PACKAGES" | tr ' ' '\n')"
}

# The extra packages, and those that only came with a role's and that a person has then asked apt for.
# Also nftables, if it loads the node's own firewall.
list_adopted_packages() {
    list_extra_packages
    if systemctl is-enabled --quiet nftables.service 2>/dev/null; then
        echo nftables
    fi
    if has_apt; then
        apt-mark showmanual | leave_out "$(cat "$RECORDS"/*/wanted "$RECORDS"/*/inherited 2>/dev/null)"
    fi
}

# Those that the roles which stay have asked for.
list_wanted_by_others() { # roles
    local other
    for other in "$RECORDS"/*; do
        case " $* " in
            *" ${other##*/} "*) ;;
            *) cat "$other/wanted" 2>/dev/null ;;
        esac
    done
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

# Copies those packages of the input that no other one needs: apt would remove them, if only they were marked as automatic.
select_unneeded() {
    local plan
    local states
    local status=0
    if ! has_apt; then
        cat # rpm refuses to remove the others
        return
    fi
    states=$(mktemp -p /run) || return
    awk '{ print "Package: " $0 "\nAuto-Installed: 1\n" }' >"$states"
    if [ -s "$states" ]; then
        plan=$(simulate_autoremove "$states" 2>&1)
        status=$?
    fi
    rm -f "$states"
    if [ $status != 0 ]; then
        echo "cannot tell which packages are still needed: $(echo "$plan" | grep -m 1 '^E:');" \
            'fix: repair apt, or set gridtui_remove_packages: false' >&2
        return 1
    fi
    echo "${plan-}" | awk '$1 == "Remv" { sub(/:.*/, "", $2); print $2 }'
}

simulate_autoremove() { # a file that replaces apt's marks
    apt-get --simulate autoremove -o "Dir::State::extended_states=$1" \
        -o Dir::Cache::pkgcache= -o Dir::Cache::srcpkgcache= -o Dir::Log::Planner=/dev/null \
        -o APT::Get::Purge=false \
        -o APT::AutoRemove::RecommendsImportant=false -o APT::AutoRemove::SuggestsImportant=false
}

# `base` installs sudo where it is missing. People may rely on it by now, and so may this login.
list_removable_packages() { # roles
    local candidates
    candidates=$(read_records packages "$@")
    if [ -z "$candidates" ]; then
        return
    fi
    echo "$candidates" |
        leave_out sudo |
        leave_out "$(list_adopted_packages)" |
        leave_out "$(list_wanted_by_others "$@")" |
        select_unneeded
}

list_needed_packages() { # the removable packages, roles
    local removable="$1"
    shift
    read_records packages "$@" | leave_out "$removable" | select_installed
}

# -- the configuration of packages

list_conffiles() { # packages
    dpkg-query -W -f '${Conffiles}\n' "$@" | awk 'NF { print $1 }'
    PACKAGES=" $* " awk 'index(ENVIRON["PACKAGES"], " " $1 " ") { print $2 }' /var/lib/ucf/registry
} 2>/dev/null

# dpkg's purge deletes the configuration of a package with the copies beside it, such as NAME.dpkg-old and NAME~.
# Some packages delete their whole directory. rpm keeps all that.
list_configuration() { # packages
    local directory
    local path
    list_conffiles "$@" | while read -r path; do
        printf '%s\n' "$path" "$path~" "$path%" "$path.bak" "$path".dpkg-* "$path".ucf-* "${path%/*}/#${path##*/}#"
    done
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

# Prints the files that go with these packages, and that are neither as installed nor a role's own.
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

# -- the files of roles

# Prints when a role has last run, in seconds since 1970.
find_last_run() { # record
    stat -c %Y "$1"/* | sort -n | tail -n 1
}

has_checksum() { # path, lists in the format of sha256sum
    local path="$1"
    shift
    cut -c 67- "$@" 2>/dev/null | grep -qxF -- "$path"
}

# The role `ssh` records the paths of all host certificates, even if it writes none.
is_own_certificate() { # record, path
    case $2 in
        *-cert.pub) [ -f "$1/checksums" ] && ! has_checksum "$2" "$1/checksums" ;;
        *) return 1 ;;
    esac
}

# Without a checksum, the time decides: a role writes its files just after its record. If it was slower, the backup
# has a file too many.
is_edited() { # record, path
    case $2 in
        *.wants/*) return 1 ;; # a link that systemctl has made
    esac
    if cmp -s "$2" "$1/copies$2"; then
        return 1 # it is the original
    fi
    if is_own_certificate "$1" "$2"; then
        return 1 # the undo leaves it
    fi
    if has_checksum "$2" "$1/checksums"; then
        ! grep -qxF -- "$(sha256sum "$2")" "$1/checksums"
        return
    fi
    case $2 in
        /var/* | */61gridtui-kernel) return 1 ;; # the roles' programs rewrite these
    esac
    [ "$(stat -c %Y "$2")" -gt $(($(find_last_run "$1") + WRITE_SECONDS)) ]
}

# Copies those paths of the input that people have edited.
select_edited() { # role
    local path
    while IFS= read -r path; do
        if [ -f "$path" ] && is_edited "$RECORDS/$1" "$path"; then
            printf '%s\n' "$path"
        fi
    done
}

# Prints the files that a role has written, and that have changed since.
list_edited_role_files() { # role
    cut -d ' ' -f 2- "$RECORDS/$1/files" | select_edited "$1"
} 2>/dev/null

# Prints the edited files that the role's next run overwrites. Those without a checksum are written by other programs,
# unless the record is too old to have checksums.
list_overwritten_files() { # role
    local checksums="$RECORDS/$1/checksums"
    if [ -f "$checksums" ]; then
        cut -c 67- "$checksums" | sort -u | select_edited "$1"
    else
        list_edited_role_files "$1"
    fi
} 2>/dev/null

list_edited_files() { # the removable packages, roles
    local packages="$1"
    local role
    shift
    {
        # shellcheck disable=SC2086 # one word for each package
        list_edited_package_files $packages
        for role; do
            list_edited_role_files "$role"
        done
    } | sort -u
}

# Prints why the undo must not start, if it must not. A backup that only root can read does not help someone who has lost sudo.
# The time of a file is too weak a proof for that.
explain_refusal() { # the edited files
    local fix='move your own rules to another file, and delete this one'
    local path
    printf '%s\n' "$1" | grep '^/etc/sudoers' | while IFS= read -r path; do
        if has_checksum "$path" "$RECORDS"/*/checksums; then
            echo "$path has been edited, and the undo would remove it; fix: $fix"
        fi
    done
}

# -- groups

# True if people would lose their logins, their rights or their files with a group.
is_adopted_group() {
    is_group_in_rules "$1" || has_group_files "$1"
}

# By its ownership or an ACL. Only near the top, where shared directories are: a search of all disks could take hours.
has_group_files() {
    local group="$1"
    set -- / -maxdepth 4 \( -path /proc -o -path /sys -o -path /run -o -path /usr \) -prune -o
    {
        timeout -s KILL 10 find "$@" -group "$group" -print -quit
        timeout -s KILL 10 find "$@" -type d -exec getfacl --skip-base --omit-header {} + | grep -F "group:$group:"
    } 2>/dev/null | grep -q .
}

# Prints the files that sudo and sshd read, wherever they are.
list_included_files() {
    visudo -c 2>/dev/null | sed -n 's/: parsed OK$//p'
    sshd -T -dd 2>&1 | tr -d '\r' | sed -n 's/.*load_server_config: filename //p'
}

# As in AllowGroups, sudoers, or a list that PAM reads.
is_group_in_rules() {
    local included
    included=$(list_included_files)
    # shellcheck disable=SC2086 # one word for each file
    list_own_files_with "$1" /etc /etc/ssh/sshd_config /etc/ssh/sshd_config.d/* $included | grep -q .
}
