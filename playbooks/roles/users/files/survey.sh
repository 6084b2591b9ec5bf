# Say whether the node's directories, such as LDAP, answer, and who has logged in. Prints nothing without a directory.
#
# This follows three parts of the script of `gridtui users`: records.sh, directories.sh and history.sh. It prints:
#   directory:SERVICE:STATE   `listed`, `unlisted` or `cut` if it answers, and otherwise `down`, `offline` or `hangs`
#   login:NAME:TIME           a person who has logged in. A directory that lists no accounts still finds these
# shellcheck shell=sh disable=SC2016,SC2034
is_root=1
services=$(list_services)
collect list_sssd_settings
for service in $services; do
    collect check_directory "$service"
    collect list_entries "$service"
done
if has_record directory:; then
    collect list_past_logins
    collect list_current_logins
fi
read_records '$1 == "directory" || $1 == "login"'
