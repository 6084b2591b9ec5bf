# shellcheck shell=sh disable=SC3043 # dash, bash and busybox have `local`
# Prints what an undo of shipped playbooks would take away. Changes nothing. undo_preview.py runs it as root:
#
#   undo_preview.sh REMOVES_PACKAGES PLAYBOOK...
#
# REMOVES_PACKAGES is 1 if the undo removes packages, or 0. Each line of output is `KIND VALUE`.
#
# Each playbook has a "record" of what it has changed, the directory $RECORDS/PLAYBOOK, with these files:
#   files     `absent PATH` for each file that did not exist before, and that the undo therefore removes
#   users     the accounts that it has created
#   groups    the groups that it has created
#   manages   `KIND NAME` for all that it manages, such as `user grid`, whoever has created it
#
# undo_preview.py puts adopted.sh of the role `record` in front of this file. That defines $RECORDS and these functions:
#   read_records FILE PLAYBOOK...       prints the lines of that file in the playbooks' records
#   leave_out LIST                      copies the lines of the input that are not in the list
#   list_own_files_with WORDS PATH...   prints people's own files that have one of the words outside comments
#   is_adopted_group GROUP              succeeds if people would lose logins, rights or files with the group
#   list_removable_packages PLAYBOOK...             prints the packages that they have installed, and that nobody needs
#   list_needed_packages REMOVABLE PLAYBOOK...      prints the other packages that they have installed
#   list_edited_files REMOVABLE PLAYBOOK...         prints the files whose edits by hand the undo would lose
#   explain_refusal EDITED_FILES                    prints a reason to refuse the undo for each file of sudo rules
#
# "People's own" files and units are those that administrators have made, and not gridtui.
LC_ALL=C
export LC_ALL
SSHD_CONFIG=/etc/ssh/sshd_config
SSHD_FOLDER=/etc/ssh/sshd_config.d

# list_applied PLAYBOOK...
# Prints those of the playbooks that have a record on this node.
list_applied() {
    local playbook
    for playbook; do
        if [ -d "$RECORDS/$playbook" ]; then
            echo "$playbook"
        fi
    done
}

# list_groups PLAYBOOK...
# Prints `group NAME` for each of the playbooks' groups that stays because people rely on it.
# Prints `left_group NAME (MEMBERS)` for each other one that has members.
# The playbooks' groups are those that they have created or manage.
list_groups() {
    local group
    local members
    {
        read_records groups "$@"
        read_records manages "$@" | sed -n 's/^group //p'
    } | sort -u | while read -r group; do
        # The fourth field lists the members, separated by commas.
        members=$(getent group "$group" | cut -d : -f 4 | sed 's/,/, /g')
        if is_adopted_group "$group"; then
            echo "group $group"
        elif [ -n "$members" ]; then
            echo "left_group $group ($members)"
        fi
    done
}

# Prints the home directory of an account.
find_home() {
    local account="$1"
    getent passwd "$account" | cut -d : -f 6
}

# list_accounts PLAYBOOK...
# Prints `keyless NAME` for each account that stays, but loses the keys that the playbook `base` has added.
# Prints `account NAME:HOME` for each account that the undo removes.
list_accounts() {
    local account
    local created
    created=$(read_records users "$@")

    # The accounts that the playbooks manage, but have not created.
    read_records manages "$@" | sed -n 's/^user //p' | leave_out "$created" | while read -r account; do
        # This line begins the block of keys that `base` has added. The time limit is for a home on a dead file server.
        if timeout 5 grep -qsx '# begin gridtui' "$(find_home "$account")/.ssh/authorized_keys"; then
            echo "keyless $account"
        fi
    done

    read_records users "$@" | while read -r account; do
        if id -u -- "$account" >/dev/null 2>&1; then
            echo "account $account:$(find_home "$account")"
        fi
    done
}

# Prints people's own files that hold a copy of gridtui's firewall, as after `nft list ruleset >/etc/nftables.conf`.
list_firewall_copies() {
    local table
    # Search for the line that begins the firewall's table, `table inet NAME {`.
    table=$(grep -so -m 1 'table inet [A-Za-z0-9_-]*' /etc/gridtui/firewall.nft)
    if [ -n "$table" ]; then
        list_own_files_with "$table {" /etc
    fi
}

# list_units PLAYBOOK...
# Prints the names of gridtui's services and timers that the undo removes.
list_units() {
    # Turn `absent /etc/systemd/system/gridtui-NAME.service` into `gridtui-NAME.service`.
    read_records files "$@" | sed -nE 's,^absent /etc/systemd/.*/(gridtui[^/]*\.(service|timer))$,\1,p' | sort -u
}

# list_referring_files PLAYBOOK...
# Prints people's own files that name a file or unit which the undo removes, as with an `include`.
list_referring_files() {
    local removed
    removed=$(
        # The removed paths in /etc that contain "gridtui" and have an extension, except for `.d` directories.
        read_records files "$@" | sed -n 's,^absent \(/etc/.*gridtui.*\.[a-z]*\)$,\1,p' | grep -v '\.d$'
        list_units "$@"
    )
    if [ -n "$removed" ]; then
        list_own_files_with "$removed" /etc
    fi
}

# list_unit_additions PLAYBOOK...
# Prints the paths of what people have added to the units that the undo removes: files that override their settings
# (drop-ins), and links that start other units together with them.
list_unit_additions() {
    local unit
    for unit in $(list_units "$@"); do
        # These are in directories such as UNIT.d and UNIT.wants.
        find /etc/systemd/system/"$unit".*/ -mindepth 1 ! -name 'gridtui*' 2>/dev/null
    done
}

# explain_dependent_units PLAYBOOK...
# Prints a reason to refuse the undo for each removed unit that people's own units require.
# systemd stops a unit together with one that it requires, and cannot start it without.
explain_dependent_units() {
    local dependents
    local unit
    for unit in $(list_units "$@"); do
        # systemctl prints lines such as `RequiredBy=a.service b.service`. Collect the names, except for gridtui's
        # own, each with a space after it.
        dependents=$(
            systemctl show --property=RequiredBy,RequisiteOf,BoundBy,ConsistsOf "$unit" 2>/dev/null |
                cut -d = -f 2- |
                tr ' ' '\n' |
                grep -v -e '^gridtui' -e '^$' |
                sort -u |
                tr '\n' ' '
        )
        if [ -n "$dependents" ]; then
            echo "${dependents}would stop with $unit; fix: remove that dependency, and run systemctl daemon-reload"
        fi
    done
}

# read_sshd_settings CONFIG_FILE
# Prints the settings that sshd gets from a configuration file, or nothing if the file is invalid.
read_sshd_settings() {
    local config="$1"
    # -T prints the settings. If the file has Match blocks, some versions of sshd need an example of a connection (-C).
    sshd -T -f "$config" || sshd -T -f "$config" -C user=root,host=localhost,addr=127.0.0.1,lport=1
} 2>/dev/null

# copy_own_sshd_config TARGET
# Writes sshd's configuration as it will be after the undo to the directory TARGET: sshd_config and sshd_config.d.
# The undo removes gridtui's file 00-gridtui.conf, and gridtui's block in sshd_config.
copy_own_sshd_config() {
    local target="$1"
    local path
    local file_name
    # An Include line, in any case of letters.
    local include_line='^[[:space:]]*include[[:space:]=]'
    # The directory sshd_config.d, as an absolute or a relative path. The first group is the character before it.
    local included_folder="([[:space:]=\"'])(/etc/ssh/|\./)?sshd_config\.d/"

    mkdir "$target/sshd_config.d"
    for path in "$SSHD_FOLDER"/*; do
        file_name=${path##*/}
        if [ -e "$path" ] && [ "$file_name" != 00-gridtui.conf ]; then
            ln -s "$path" "$target/sshd_config.d/"
        fi
    done

    # Delete gridtui's block, and make the Include lines point to the copy.
    sed -E \
        -e '/^# begin gridtui$/,/^# end gridtui$/d' \
        -e "/$include_line/I s,$included_folder,\1$target/sshd_config.d/,g" \
        "$SSHD_CONFIG" >"$target/sshd_config"
}

# Prints `sshd_now SETTING` for each current setting of sshd, and `sshd_after SETTING` for each one after the undo.
# The settings in Match blocks are not compared, because they override the general ones both before and after the undo.
compare_sshd_settings() {
    local copy
    copy=$(mktemp -d -p /run) || exit
    copy_own_sshd_config "$copy"
    # `sshd -T` needs this directory. With socket activation, the service that creates it may not have started yet.
    [ -d /run/sshd ] || mkdir -m 0755 /run/sshd
    read_sshd_settings "$SSHD_CONFIG" | sed 's/^/sshd_now /'
    read_sshd_settings "$copy/sshd_config" | sed 's/^/sshd_after /'
    rm -rf "$copy"
}

# Copies the input, with a kind and a space in front of each line.
label_lines() {
    local kind="$1"
    sed "s/^/$kind /"
}

# Like label_lines, but drops empty lines.
label_nonempty_lines() {
    local kind="$1"
    sed -n "s/^./$kind &/p"
}

# preview_undo REMOVES_PACKAGES PLAYBOOK...
# Prints the whole preview. A line `refusal REASON` means that the undo would not start.
preview_undo() {
    local removes_packages="$1"
    local removable=''
    local edited
    shift

    if [ "$removes_packages" = 1 ]; then
        # If this fails, its output is the reason.
        if ! removable=$(list_removable_packages "$@" 2>&1); then
            echo "refusal $removable"
            return
        fi
    fi
    list_applied "$@" | label_lines applied
    echo "$removable" | label_nonempty_lines removable
    list_needed_packages "$removable" "$@" | label_lines kept

    edited=$(list_edited_files "$removable" "$@")
    printf '%s\n' "$edited" | label_nonempty_lines edited
    explain_refusal "$edited" | label_lines refusal

    list_referring_files "$@" | label_lines referring
    list_unit_additions "$@" | label_lines unit_addition
    explain_dependent_units "$@" | label_lines refusal
    list_groups "$@"
    list_accounts "$@"

    # These two only matter if their playbook is among the arguments.
    case " $* " in
        *' firewall '*) list_firewall_copies | label_lines firewall_copy ;;
    esac
    case " $* " in
        *' ssh '*) compare_sshd_settings ;;
    esac
}

preview_undo "$@"
