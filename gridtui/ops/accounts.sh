# Prints the accounts of people, with what decides their logins, as lines that accounts.py reads. Without root, parts are missing.
# shellcheck disable=SC2016,SC3043
LC_ALL=C TZ=UTC0
PATH=$PATH:/usr/sbin:/sbin
export LC_ALL TZ PATH
exec 2>/dev/null

read_sshd() {
    sshd -T -C "user=$1,host=localhost,addr=${SSH_CONNECTION%% *}" |
        awk '{ $1 = tolower($1) } $1 ~ /^((allow|deny)(users|groups)|(password|kbdinteractive|pubkey)authentication|permitrootlogin|usepam|strictmodes|authorizedkeys(file|command)|trustedusercakeys)$/'
}

list_keys() { # NAME UID HOME
    local file path
    for file in $(printf '%s\n' "${settings:-authorizedkeysfile .ssh/authorized_keys}" | sed -n 's/^authorizedkeysfile //p'); do
        file=$(printf %s "$file" | sed "s|%h|$3|g; s|%u|$1|g; s|%U|$2|g")
        case $file in /*) ;; *) file=$3/$file ;; esac
        # Root cannot read a home on NFS.
        if [ "$is_root" ]; then as="timeout 5 setpriv --reuid=$2 --regid=$(id -g "$1") --clear-groups"; else as='timeout 5'; fi
        $as true || as='timeout 5'
        case $($as ls -L "$file" 2>&1) in
            *'No such'* | *'Not a dir'*) continue ;;
        esac
        if ! $as test -r "$file"; then
            echo hidden
            continue
        fi
        $as awk -v now="$(unset TZ && date +%Y%m%d%H%M%S)" '!(match($0, /expiry-time="[0-9]+/) && substr($0, RSTART + 13, RLENGTH - 13) < now "")' "$file" |
            ssh-keygen -lf - | sed 's/^/key /; 200q'
        for path in "$file" "${file%/*}" "$3"; do
            # Debian's sshd tolerates a group of one.
            $as find -L "$path" -maxdepth 0 \( -perm -002 -o ! \( -user 0 -o -user "$2" \) -o -perm -020 ! -group "$1" \) -printf 'unsafe %p\n'
        done
    done
}

list_logins() {
    last -w --time-format iso | awk '!seen[$1]++ && match($0, /[0-9]+-[0-9]+-[0-9]+T[0-9:]+/) { print "login", $1, substr($0, RSTART, RLENGTH) }'
    { lastlog || lastlog2; } | awk 'NR > 1 && $NF ~ /^[0-9]+$/ { print "login", $1, $NF "-" $(NF - 4) "-" $(NF - 3) "T" $(NF - 2) }'
    # Only the journal knows logins without a terminal, such as an editor's.
    timeout 10 journalctl -q -r -o short-iso _UID=0 SYSLOG_IDENTIFIER=sshd SYSLOG_IDENTIFIER=sshd-session |
        awk '$4 == "Accepted" && !seen[$7]++ { print "login", $7, substr($1, 1, 19) }'
    who | awk '{ print "login", $1, "now" }'
    grep -L -e ^STATE=closing -e ^CLASS=manager -e ^CLASS=background /run/systemd/sessions/*[0-9] | xargs -r sed -n 's/^USER=\(.*\)/login \1 now/p'
}

# PAM refuses an account, even with a key, once its password's maximum age and inactivity period have passed: shadow(5).
describe_password() {
    getent shadow "$1" | awk -F : -v today="$today" '
        { print "shadow", ($2 ~ /^!/ ? "locked" : $2 ~ /^([*]|$)/ ? "none" : "set"), $8 }
        { changed = $3; maximum_age = $5; inactivity = $7 }
        changed > 0 && maximum_age != "" && inactivity != "" && today > changed + maximum_age + inactivity { print "inactive" }'
}

is_root=$([ "$(id -u)" != 0 ] || echo 1)
: "${SSH_CONNECTION:=127.0.0.1}"
first=$(awk '$1 == "UID_MIN" { print $2 }' /etc/login.defs)
has_match=$(grep -riE '^[[:space:]]*Match[[:space:]]' /etc/ssh/sshd_config /etc/ssh/sshd_config.d)
today=$(($(date +%s) / 86400))
settings=$(read_sshd root)
echo "node ${is_root:-0} $(date +%s) $(sed -n 's/#.*//; s/^passwd://p' /etc/nsswitch.conf | grep -oE 'sss|ldap|winbind|nis' | sed q)"
list_logins
{ cat /etc/passwd && timeout 10 stat -c %u /home/*/ | xargs -r timeout 10 getent passwd; } | awk -F : -v first="${first:-1000}" '
    !seen[$1]++ && ($3 == 0 || ($3 >= first && $3 != 65534) || $7 !~ /(nologin|false|sync|halt|shutdown)$/)' |
    while IFS=: read -r name _ uid _ _ home shell; do
        printf 'account %s %s %s\ngroups %s\n' "$name" "$uid" "$shell" "$(id -Gn "$name")"
        [ -e "${shell:-/}" ] || echo no_shell
        [ -z "$has_match" ] || settings=$(read_sshd "$name")
        [ -z "$settings" ] || printf '%s\n' "$settings" | sed 's/^/sshd /'
        list_keys "$name" "$uid" "$home"
        [ "$is_root" ] || continue
        describe_password "$name"
        [ "$uid" = 0 ] || COLUMNS=4000 timeout 10 sudo -n -l -U "$name" | sed -n 's/^ *(/sudo (/p'
    done
echo end
