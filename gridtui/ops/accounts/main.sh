# List the accounts of people on this node, with everything that decides whether they can log in.
#
# This is the last part of the script of `gridtui users`; records.sh is the first. It runs as root if it can. Without
# root, some records are missing. reply.py describes those that it prints. `people` has a name in each line, to look up.
#
# It only defines functions, because the playbooks `ssh` and `users` use some of them too. Our script ends with `main`.
# shellcheck disable=SC2016,SC2034,SC2154,SC3043

# collect_from_services FUNCTION
collect_from_services() {
    local service
    for service in $services; do
        collect "$1" "$service"
    done
}

list_people() {
    printf '%s\n' "$people" | sed 's/^/candidate:/'
}

collect_rules() {
    connection=$(describe_connection)
    collect describe_sshd
    collect ask_sshd root
    collect list_unloaded_files
    collect describe_sudo
    collect list_pam_rules
    collect list_access_rules
    collect list_sssd_settings
    collect describe_nslcd
    collect list_names_in_rules
    collect list_netgroup_users
}

collect_accounts() {
    collect_from_services check_directory
    collect list_local_entries
    collect list_local_groups
    collect_from_services list_entries
    collect list_past_logins
    collect list_current_logins
    if [ -n "$services" ]; then
        collect list_people
        collect list_homes
    fi
    collect_from_services list_wanted_members
    collect_from_services find_entries
    collect choose_accounts
    collect_from_services list_memberships
    collect_from_services find_groups
    collect list_missing_shells
}

collect_login_settings() {
    collect list_local_shadow_entries
    collect_from_services find_shadow_entries
    collect describe_passwords
    collect choose_representatives
    collect ask_for_representatives ask_sshd 3
}

collect_keys() {
    collect list_key_tasks
    collect list_dead_servers
    collect read_key_files
    collect retry_key_files
    collect parse_key_lines
    collect list_fingerprints
    collect describe_keys
}

print_reply() {
    echo "node:${is_root:-0}:$now"
    read_records '
        $1 ~ /^(directory|account|twin|group|member|shadow|no_shell|home|login)$/ ||
        $1 ~ /^(representatives|sshd|sshd_version|sshd_is_debians|sshd_unloaded|by_address|sudo|sudo_answer)$/ ||
        $1 ~ /^(pam|access|sssd|nslcd_filter|nslcd_exact|key|key_limit|key_file|checked|hidden)$/ ||
        $1 == "mode" && !seen[$0]++'
    echo end
}

# Set `is_root`, `now`, `first_uid` and `services`, which the steps read.
read_node_settings() {
    [ -r /etc/passwd ] || exit
    is_root=''
    if [ "$(id -u)" = 0 ]; then
        is_root=1
    fi
    now=$(date +%s)
    first_uid=$(awk '$1 == "UID_MIN" { print $2 }' /etc/login.defs)
    : "${first_uid:=1000}"
    services=$(list_services)
}

main() {
    read_node_settings
    [ -z "$is_root" ] || collect_rules
    collect_accounts
    if [ -n "$is_root" ]; then
        collect_login_settings
        collect ask_for_representatives ask_sudo 4
    fi
    collect_keys
    print_reply
}
