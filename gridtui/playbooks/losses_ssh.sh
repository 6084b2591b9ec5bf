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
            return services[name] in is_directory ? "unknown" : "no"
        }
        function describe_keys(name,    has_key_command) {
            if (name in keys) return keys[name]
            has_key_command = representatives[name] in key_commands && services[name] in is_directory
            return name in is_hidden || has_key_command ? "unknown" : ""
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
        $1 == "sshd" && $3 == "authorizedkeyscommand" && $4 != "none" { key_commands[$2] = 1 }
        $1 == "hidden" { is_hidden[$2] = 1 }
        # The line of a key is `BITS FINGERPRINT COMMENT (TYPE)`.
        $1 == "key" {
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

read_node_settings
first_uid=0 # an account of the system may have a key too, as for a tunnel
collect_rules
collect_accounts
collect_login_settings
collect_keys

printf '\n== directory\n'
describe_directories
printf '\n== accounts\n'
describe_login_accounts
printf '\n== accounts_end\n'
