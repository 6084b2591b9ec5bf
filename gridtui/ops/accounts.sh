# List the accounts of people on this node, with everything that decides whether they can log in.
#
# accounts.py runs this for `gridtui users`, as root if it can. Without root, some lines are missing. The output is:
#   node IS_ROOT TIME SERVICE   SERVICE is a source of further accounts, such as sss, or empty
#   login NAME WHEN             WHEN is a time in UTC, or `now`; a name may have several such lines
#   account NAME UID SHELL      the following lines belong to this account; see describe_account
#   end
#
# The "controller" is the machine that runs gridtui. The end of this file sets the global variables that functions read.
# shellcheck disable=SC2016,SC3043
export LC_ALL=C
export TZ=UTC0
export PATH="$PATH:/usr/sbin:/sbin"
exec 2>/dev/null

DAY_SECONDS=86400

# read_sshd_settings NAME
# Print the settings of sshd that decide this user's logins from the controller's address. Needs root.
# Each line is `keyword value`, with the keyword in lower case.
read_sshd_settings() {
    local name="$1"
    # The first word of SSH_CONNECTION is the client's address.
    local address="${SSH_CONNECTION%% *}"
    sshd -T -C "user=$name,host=localhost,addr=$address" | awk '
        { $1 = tolower($1) }
        $1 ~ /^(allow|deny)(users|groups)$/ { print }
        $1 ~ /^(password|kbdinteractive|pubkey)authentication$/ { print }
        $1 ~ /^(permitrootlogin|usepam|strictmodes|authorizedkeys(file|command)|trustedusercakeys)$/ { print }'
}

# Print sshd's names for the files with authorized keys, such as `%h/.ssh/authorized_keys`. Reads `sshd_settings`.
# Without root that is empty, and the usual file is assumed.
list_key_file_patterns() {
    printf '%s\n' "${sshd_settings:-authorizedkeysfile .ssh/authorized_keys}" | sed -n 's/^authorizedkeysfile //p'
}

# choose_reader NAME UID
# Set `as_user` to a prefix for the commands that read this user's files. It ends a command after 5 seconds.
# If we are root (`is_root`) and setpriv works, it also runs the command as this user, because root itself cannot read a
# home on NFS.
choose_reader() {
    local name="$1" uid="$2"
    as_user='timeout 5'
    if [ -n "$is_root" ]; then
        as_user="timeout 5 setpriv --reuid=$uid --regid=$(id -g "$name") --clear-groups"
    fi
    if ! $as_user true; then
        as_user='timeout 5'
    fi
}

# list_valid_keys FILE
# Print `key BITS FINGERPRINT COMMENT (TYPE)` for the first 200 keys in FILE that have not expired.
# Reads `as_user`, which choose_reader sets.
list_valid_keys() {
    local file="$1" local_time
    # A key can have an option such as expiry-time="20260131", in the node's time zone. This script otherwise uses UTC.
    local_time=$(unset TZ && date +%Y%m%d%H%M%S)
    $as_user awk -v now="$local_time" '
        match($0, /expiry-time="[0-9]+/) {
            # The digits follow the 13 characters of expiry-time=". They may lack the time of day, so they are compared
            # as text. Appending "" makes `now` a text.
            expiry = substr($0, RSTART + 13, RLENGTH - 13)
            if (expiry < (now "")) next
        }
        { print }' "$file" | ssh-keygen -lf - | sed 's/^/key /; 200q'
}

# report_unsafe_path PATH NAME UID
# Print `unsafe PATH` if others than this user and root can write to PATH. With StrictModes, sshd then ignores the keys.
# Reads `as_user`, which choose_reader sets.
report_unsafe_path() {
    local path="$1" name="$2" uid="$3"
    # Debian's sshd tolerates write access for the user's own group, which has only one member.
    # The three tests are: everyone may write, another user owns it, or a group other than the user's own may write.
    $as_user find -L "$path" -maxdepth 0 \( \
        -perm -002 \
        -o ! \( -user 0 -o -user "$uid" \) \
        -o -perm -020 ! -group "$name" \
        \) -printf 'unsafe %p\n'
}

# list_keys NAME UID HOME
# Print the lines `key` and `unsafe` for each file with authorized keys, or `hidden` if that file cannot be read.
list_keys() {
    local name="$1" uid="$2" home="$3" pattern file path
    for pattern in $(list_key_file_patterns); do
        # In sshd's patterns, %h, %u and %U stand for the home, the name and the uid. A relative path starts at the
        # home.
        file=$(printf %s "$pattern" | sed "s|%h|$home|g; s|%u|$name|g; s|%U|$uid|g")
        case $file in
            /*) ;;
            *) file=$home/$file ;;
        esac

        choose_reader "$name" "$uid"
        # Skip a file that does not exist. Unlike `test`, ls tells that apart from a file that we may not see.
        case $($as_user ls -L "$file" 2>&1) in
            *'No such'* | *'Not a dir'*) continue ;;
        esac
        if ! $as_user test -r "$file"; then
            echo hidden
            continue
        fi

        list_valid_keys "$file"
        # sshd checks the file, its directory and the home.
        for path in "$file" "${file%/*}" "$home"; do
            report_unsafe_path "$path" "$name" "$uid"
        done
    done
}

# Print `login NAME TIME` for each user's latest login, from each of three records.
list_past_logins() {
    # `last` prints the newest login first, as `NAME TERMINAL HOST 2026-03-04T12:00:00+00:00 ...`.
    # `!seen[$1]++` is true only for a user's first line.
    last -w --time-format iso | awk '
        !seen[$1]++ && match($0, /[0-9]+-[0-9]+-[0-9]+T[0-9:]+/) { print "login", $1, substr($0, RSTART, RLENGTH) }'

    # A line of lastlog ends like `Mar 4 12:00:00 +0000 2026`, which becomes 2026-Mar-4T12:00:00.
    { lastlog || lastlog2; } | awk '
        NR > 1 && $NF ~ /^[0-9]+$/ { print "login", $1, $NF "-" $(NF - 4) "-" $(NF - 3) "T" $(NF - 2) }'

    # Only the journal knows logins without a terminal, such as an editor's.
    # Its lines read `TIME HOST sshd[PID]: Accepted publickey for NAME ...`.
    timeout 10 journalctl -q -r -o short-iso _UID=0 SYSLOG_IDENTIFIER=sshd SYSLOG_IDENTIFIER=sshd-session | awk '
        $4 == "Accepted" && !seen[$7]++ { print "login", $7, substr($1, 1, 19) }'
}

# Print `login NAME now` for each user who has a terminal, or an open session of systemd.
list_current_logins() {
    who | awk '{ print "login", $1, "now" }'
    # Each session has a file with a line `USER=NAME`. -L lists the files of the sessions that are not closing, and that
    # are neither a service manager nor a background job.
    grep -L -e ^STATE=closing -e ^CLASS=manager -e ^CLASS=background /run/systemd/sessions/*[0-9] |
        xargs -r sed -n 's/^USER=\(.*\)/login \1 now/p'
}

# describe_password NAME
# Print `shadow locked|none|set EXPIRY_DAY`. Needs root, and reads `today`, which counts the days since 1970.
#
# Also print `inactive` once the password's maximum age and its inactivity period have both passed. PAM then refuses
# the account, even with a key: see shadow(5).
describe_password() {
    local name="$1"
    getent shadow "$name" | awk -F : -v today="$today" '
        {
            hash = $2
            changed = $3
            maximum_age = $5
            inactivity = $7
            expiry_day = $8

            if (hash ~ /^!/) state = "locked"
            else if (hash == "" || hash ~ /^[*]/) state = "none"
            else state = "set"
            print "shadow", state, expiry_day

            can_lapse = changed > 0 && maximum_age != "" && inactivity != ""
            if (can_lapse && today > changed + maximum_age + inactivity) print "inactive"
        }'
}

# Print the lines of /etc/passwd, and such lines for the owners of the homes, who may come from a service such as LDAP.
list_passwd_entries() {
    cat /etc/passwd || return
    timeout 10 stat -c %u /home/*/ | xargs -r timeout 10 getent passwd
}

# Read lines of /etc/passwd, and print those of root, of ordinary users, and of all others that have a real shell.
# Reads `first_uid`, the lowest uid of an ordinary user.
# A name that comes again is skipped.
select_people() {
    awk -F : -v first_uid="${first_uid:-1000}" '
        BEGIN { NOBODY = 65534 }
        seen[$1]++ { next }
        {
            uid = $3
            shell = $7
            is_ordinary = uid >= first_uid && uid != NOBODY
            has_shell = shell !~ /(nologin|false|sync|halt|shutdown)$/
            if (uid == 0 || is_ordinary || has_shell) print
        }'
}

# describe_account NAME UID HOME SHELL
# Print the lines `account`, `groups`, `no_shell` and `sshd SETTING VALUE`, and those of list_keys. As root, also print
# those of describe_password, and `sudo RULE`. Reads `is_root` and `match_blocks`, and may update `sshd_settings`.
describe_account() {
    local name="$1" uid="$2" home="$3" shell="$4"
    printf 'account %s %s %s\ngroups %s\n' "$name" "$uid" "$shell" "$(id -Gn "$name")"
    # An empty shell means /bin/sh. `no_shell` says that the account's shell is not installed.
    if [ -n "$shell" ] && [ ! -e "$shell" ]; then
        echo no_shell
    fi

    # `sshd_settings` starts with the settings for root. They hold for everyone, unless sshd's configuration has Match
    # blocks. In that case, ask again for each user.
    if [ -n "$match_blocks" ]; then
        sshd_settings=$(read_sshd_settings "$name")
    fi
    if [ -n "$sshd_settings" ]; then
        printf '%s\n' "$sshd_settings" | sed 's/^/sshd /'
    fi
    list_keys "$name" "$uid" "$home"

    [ -n "$is_root" ] || return 0
    describe_password "$name"
    if [ "$uid" != 0 ]; then
        # The rules are the lines that begin with a parenthesis. COLUMNS keeps sudo from wrapping them.
        COLUMNS=4000 timeout 10 sudo -n -l -U "$name" | sed -n 's/^ *(/sudo (/p'
    fi
}

# Print the first network service that /etc/nsswitch.conf names as a source of accounts, if there is one.
find_directory_service() {
    sed -n 's/#.*//; s/^passwd://p' /etc/nsswitch.conf | grep -oE 'sss|ldap|winbind|nis' | sed q
}

is_root=''
if [ "$(id -u)" = 0 ]; then
    is_root=1
fi
: "${SSH_CONNECTION:=127.0.0.1}"
first_uid=$(awk '$1 == "UID_MIN" { print $2 }' /etc/login.defs)
# The lines that begin a Match block, or that include a further file, which may have one.
match_blocks=$(
    grep -rhiE '^[[:space:]]*(Match|Include)[[:space:]=]' /etc/ssh/sshd_config /etc/ssh/sshd_config.d |
        grep -vxF 'Include /etc/ssh/sshd_config.d/*.conf'
)
today=$(($(date +%s) / DAY_SECONDS))
sshd_settings=$(read_sshd_settings root)

echo "node ${is_root:-0} $(date +%s) $(find_directory_service)"
list_past_logins
list_current_logins
list_passwd_entries | select_people | while IFS=: read -r name _ uid _ _ home shell; do
    describe_account "$name" "$uid" "$home" "$shell"
done
echo end
