# Say whether the node's directories, such as LDAP, answer, and find their accounts. Prints nothing without a directory.
#
# This follows the parts of the script of `gridtui users` that vars/main.yml names. It prints:
#   directory:SERVICE:STATE   `listed`, `unlisted` or `cut` if it answers, and otherwise `down`, `offline` or `hangs`
#   found:SERVICE:NAME        an account that is not listed, but has a home, has logged in, or is in a local group
#   login:-:NAME              somebody has logged in under this name
#   domain:sss:NAME           a domain of sssd
# shellcheck shell=sh disable=SC2016
read_node_settings
collect list_sssd_settings
collect_from_services check_directory
collect_from_services list_entries
if has_record directory:; then
    collect list_local_entries
    collect list_local_groups
    collect list_past_logins
    collect list_current_logins
    collect list_homes
    collect_from_services find_entries
fi
read_records '
    $1 == "directory"
    $1 == "sssd" && $2 == "domain" { print "domain", "sss", $3 }
    $1 == "login" && !seen[$2]++ { print "login", "-", $2 }
    $1 == "entry" && $3 == "found" { print "found", $2, $4 }'
