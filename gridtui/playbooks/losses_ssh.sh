# Prints who can log in to this node, for losses_ssh.py, which describes the sections. Changes nothing.
#
# This follows the parts of the script of `gridtui users`, so that both find the same accounts.
# gridtui/ops/accounts/records.sh explains the terms.
# shellcheck disable=SC2016,SC2034

# Print the lines of the section `accounts`.
describe_login_accounts() {
    read_records '
        function describe_password(name) {
            if (passwords[name] == "set") return "yes"
            if (passwords[name] == "locked") return "locked"
            if (passwords[name] == "empty" && representatives[name] in takes_empty_passwords) return "unknown"
            return services[name] in is_directory ? "unknown" : "no"
        }
        function describe_keys(name) {
            if (name in keys) return keys[name] (is_key_doubtful(name) ? "doubtful" : "")
            return name in is_hidden || representatives[name] in takes_other_keys ? "unknown" : ""
        }
        # May sshd refuse a login with only a key of this account? `gridtui users` decides that exactly.
        function is_key_doubtful(name,    count, i, paths) {
            if (representatives[name] in needs_more_than_a_key) return 1
            if (limit_counts[name] == key_counts[name]) return 1
            count = split(checked_paths[name], paths, "\n")
            for (i = 1; i <= count; i++) {
                if (!(paths[i] in modes)) continue
                if (!can_read(paths[i], name)) return 1
                if (representatives[name] in has_strict_modes && may_others_write(paths[i], name)) return 1
            }
            return 0
        }
        # sshd reads a file with keys as the user, who must also be able to enter the directories above it.
        function can_read(path, name,    mode, place, digit) {
            if (uids[name] == 0) return 1
            place = 3
            if (index(gids[name] " ", " " owning_groups[path] " ")) place = 2
            if (owners[path] == uids[name]) place = 1
            mode = "000" modes[path]
            digit = substr(mode, length(mode) - 3 + place, 1)
            return path in is_key_file ? digit ~ /[4-7]/ : digit ~ /[1357]/
        }
        # Debian lets a group write that has only this account. Such a group usually has its name.
        function may_others_write(path, name) {
            if (owners[path] != 0 && owners[path] != uids[name]) return 1
            if (modes[path] ~ /[2367]$/) return 1
            return modes[path] ~ /[2367].$/ && !(is_debians && group_names[owning_groups[path]] == name)
        }
        function describe_groups(name,    numbers, count, i, group, result) {
            count = split(gids[name], numbers, " ")
            for (i = 1; i <= count; i++) {
                group = group_names[numbers[i]]
                gsub(/ /, "\t", group)
                result = result group " "
            }
            return result
        }

        $1 == "directory" { is_directory[$2] = 1 }
        $1 == "account" {
            names[++name_count] = $2
            uids[$2] = $3
            gids[$2] = gids[$2] " " $4
            services[$2] = $5
            shells[$2] = $8
        }
        $1 == "group" && !($2 in group_names) { group_names[$2] = $3 }
        $1 == "member" { gids[$2] = gids[$2] " " $3 }
        $1 == "shadow" {
            passwords[$2] = $3
            expiry_days[$2] = $4
        }
        $1 == "representatives" { representatives[$2] = $3 }
        $1 == "sshd" && $3 ~ /^(authorizedkeyscommand|trustedusercakeys)$/ && $4 != "none" { takes_other_keys[$2] = 1 }
        $1 == "sshd" && $3 == "pubkeyauthentication" && $4 == "no" { needs_more_than_a_key[$2] = 1 }
        $1 == "sshd" && $3 == "authenticationmethods" && " " $4 " " !~ / (any|publickey) / {
            needs_more_than_a_key[$2] = 1
        }
        $1 == "sshd" && $3 == "strictmodes" && $4 == "yes" { has_strict_modes[$2] = 1 }
        $1 == "sshd" && $3 == "permitemptypasswords" && $4 == "yes" { takes_empty_passwords[$2] = 1 }
        $1 == "sshd_is_debians" { is_debians = 1 }
        $1 == "checked" && previous_kind == "key_file" { is_key_file[rest(2)] = 1 }
        { previous_kind = $1 }
        $1 == "checked" { checked_paths[$2] = checked_paths[$2] rest(2) "\n" }
        $1 == "mode" {
            modes[rest(4)] = $2
            owners[rest(4)] = $3
            owning_groups[rest(4)] = $4
        }
        $1 == "hidden" { is_hidden[$2] = 1 }
        # The line of a key is `BITS FINGERPRINT COMMENT (TYPE)`.
        $1 == "key_limit" { limit_counts[$2]++ }
        $1 == "key" {
            key_counts[$2]++
            count = split(rest(2), words, " ")
            keys[$2] = keys[$2] words[1] words[count] " "
        }
        END {
            for (n = 1; n <= name_count; n++) {
                name = names[n]
                # The playbook `users` locks an account by setting its expiry date to day 1.
                if (expiry_days[name] == 1) continue
                password = describe_password(name)
                print name, uids[name], shells[name], password, describe_groups(name), describe_keys(name)
            }
        }' | sort -t : -k 1,1
}

# Print the lines of the section `directory`.
describe_directories() {
    read_records '
        $1 == "directory" { print $2, $3 }
        $1 == "directory" && $3 == "listed" { has_listed[$2] = 1 }
        # The size limit of a server cuts the list without a word. It shows if another account can be looked up.
        $1 == "account" && $6 == "found" && $5 in has_listed && !seen[$5]++ { print $5, "cut" }'
}

# Print the section `auth_modules`. Debian adds pam_sss at its installation, but without a domain it does nothing.
list_auth_modules() {
    read_records '
        $1 == "pam" && $2 == "auth" { modules[$3] = 1 }
        $1 == "sssd" && $2 == "domain" { has_domain = 1 }
        END { for (module in modules) if (module != "pam_sss" || has_domain) print module }'
}

# list_accounts_with PATTERN
# Print the accounts for which one of sshd's settings, as `KEYWORD:VALUE`, matches the pattern.
list_accounts_with() {
    read_records '
        $1 == "representatives" { representatives[$2] = $3 }
        $1 == "sshd" && rest(2) ~ pattern { matches[$2] = 1 }
        END { for (name in representatives) if (representatives[name] in matches) print name }' pattern="$1"
}

read_node_settings
first_uid=0 # an account of the system may have a key too, as for a tunnel
collect_rules
collect_accounts
collect_login_settings
collect_keys

printf '\n== sshd_own\n'
cat /etc/ssh/sshd_config.d/00-gridtui.conf
sed -n '/^# begin gridtui$/,/^# end gridtui$/p' /etc/ssh/sshd_config
printf '\n== sshd_unloaded\n'
read_records '$1 == "sshd_unloaded" { print rest(1) }'
printf '\n== hides_groups\n'
if has_record directory: && do_local_groups_hide_others; then
    echo yes
fi
printf '\n== directory\n'
describe_directories
printf '\n== twins\n'
read_records '$1 == "twin" { print $2 }'
printf '\n== with_passwords\n'
list_accounts_with '^(password|kbdinteractive)authentication:yes'
printf '\n== with_sftp\n'
list_accounts_with internal-sftp
printf '\n== auth_modules\n'
list_auth_modules
printf '\n== accounts\n'
describe_login_accounts
printf '\n== accounts_end\n'
