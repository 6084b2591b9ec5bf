# shellcheck shell=sh disable=SC3043 # dash, bash and busybox have `local`
# Prints what an undo of shipped playbooks would take away. Runs as root, after adopted.sh of the role `record`, and changes nothing.
# The arguments: 1 if the undo removes packages, or 0; then the playbooks. Each line of output is a word and a value.
LC_ALL=C
export LC_ALL
SSHD_CONFIG=/etc/ssh/sshd_config
SSHD_FOLDER=/etc/ssh/sshd_config.d

list_applied() { # playbooks
    local playbook
    for playbook; do
        if [ -d "$RECORDS/$playbook" ]; then
            echo "$playbook"
        fi
    done
}

# Prints whether each of the playbooks' groups stays, or goes.
list_groups() { # playbooks
    local group
    local members
    {
        read_records groups "$@"
        read_records manages "$@" | sed -n 's/^group //p'
    } | sort -u | while read -r group; do
        members=$(getent group "$group" | cut -d : -f 4 | sed 's/,/, /g')
        if is_adopted_group "$group"; then
            echo "group $group"
        elif [ -n "$members" ]; then
            echo "left_group $group ($members)"
        fi
    done
}

find_home() { # account
    getent passwd "$1" | cut -d : -f 6
}

# Prints whether each of the playbooks' accounts goes, or only loses the keys that `base` has added.
list_accounts() { # playbooks
    local account
    read_records manages "$@" | sed -n 's/^user //p' | leave_out "$(read_records users "$@")" | while read -r account; do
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

# As after `nft list ruleset >/etc/nftables.conf`.
list_firewall_copies() {
    local table
    table=$(grep -so -m 1 'table inet [A-Za-z0-9_-]*' /etc/gridtui/firewall.nft)
    if [ -n "$table" ]; then
        list_own_files_with "$table {" /etc
    fi
}

list_units() { # playbooks
    read_records files "$@" | sed -nE 's,^absent /etc/systemd/.*/(gridtui[^/]*\.(service|timer))$,\1,p' | sort -u
}

# Prints people's own files that name a file or unit which the undo removes, as with an `include`.
list_referring_files() { # playbooks
    local removed
    removed=$(
        read_records files "$@" | sed -n 's,^absent \(/etc/.*gridtui.*\.[a-z]*\)$,\1,p' | grep -v '\.d$'
        list_units "$@"
    )
    if [ -n "$removed" ]; then
        list_own_files_with "$removed" /etc
    fi
}

# Prints people's drop-ins for these units, and the links of units that start with them.
list_unit_additions() { # playbooks
    local unit
    for unit in $(list_units "$@"); do
        find /etc/systemd/system/"$unit".*/ -mindepth 1 ! -name 'gridtui*' 2>/dev/null
    done
}

# systemd stops a unit together with one that it requires, and cannot start it without.
explain_dependent_units() { # playbooks
    local dependents
    local unit
    for unit in $(list_units "$@"); do
        dependents=$(
            systemctl show --property=RequiredBy,RequisiteOf,BoundBy,ConsistsOf "$unit" 2>/dev/null |
                cut -d = -f 2- | tr ' ' '\n' | grep -v -e '^gridtui' -e '^$' | sort -u | tr '\n' ' '
        )
        if [ -n "$dependents" ]; then
            echo "${dependents}would stop with $unit; fix: remove that dependency, and run systemctl daemon-reload"
        fi
    done
}

# Prints the settings that hold without a Match block. Those blocks win before and after the undo.
read_sshd_settings() { # file
    sshd -T -f "$1" || sshd -T -f "$1" -C user=root,host=localhost,addr=127.0.0.1
} 2>/dev/null

copy_own_sshd_config() { # to a directory
    local path
    mkdir "$1/sshd_config.d"
    for path in "$SSHD_FOLDER"/*; do
        if [ -e "$path" ] && [ "${path##*/}" != 00-gridtui.conf ]; then
            ln -s "$path" "$1/sshd_config.d/"
        fi
    done
    sed -E -e '/^# begin gridtui$/,/^# end gridtui$/d' \
        -e "/^[[:space:]]*include[[:space:]=]/I s,([[:space:]=\"'])(/etc/ssh/|\./)?sshd_config\.d/,\1$1/sshd_config.d/,g" \
        "$SSHD_CONFIG" >"$1/sshd_config"
}

compare_sshd_settings() {
    local copy
    copy=$(mktemp -d -p /run) || exit
    copy_own_sshd_config "$copy"
    # `sshd -T` needs it, and a socket may not have started the service that creates it.
    [ -d /run/sshd ] || mkdir -m 0755 /run/sshd
    read_sshd_settings "$SSHD_CONFIG" | sed 's/^/sshd_now /'
    read_sshd_settings "$copy/sshd_config" | sed 's/^/sshd_after /'
    rm -rf "$copy"
}

preview_undo() {
    local edited
    local removable=''
    local removes_packages="$1"
    shift
    if [ "$removes_packages" = 1 ] && ! removable=$(list_removable_packages "$@" 2>&1); then
        echo "refusal $removable"
        return
    fi
    list_applied "$@" | sed 's/^/applied /'
    echo "$removable" | sed -n 's/^./removable &/p'
    list_needed_packages "$removable" "$@" | sed 's/^/kept /'
    edited=$(list_edited_files "$removable" "$@")
    printf '%s\n' "$edited" | sed -n 's/^./edited &/p'
    explain_refusal "$edited" | sed 's/^/refusal /'
    list_referring_files "$@" | sed 's/^/referring /'
    list_unit_additions "$@" | sed 's/^/unit_addition /'
    explain_dependent_units "$@" | sed 's/^/refusal /'
    list_groups "$@"
    list_accounts "$@"
    case " $* " in
        *' firewall '*) list_firewall_copies | sed 's/^/firewall_copy /' ;;
    esac
    case " $* " in
        *' ssh '*) compare_sshd_settings ;;
    esac
}

preview_undo "$@"
