# A part of the script of `gridtui users`: the rules of sshd, sudo and PAM. It needs root. records.sh has the terms.
#
# sshd and sudo interpret their own rules, but each question costs 10 ms. So accounts that the rules cannot tell apart
# share one answer: that for their "representative". In doubt, an account gets a question of its own.
#
# These records stay on the node:
#   match:LINE      a line of sshd_config that begins a Match block
#   sudoers:LINE    a line of sudoers, in sudo's order
#   sshd_path:PATH  a file of sshd's configuration, or a directory with such files
#   opaque:PROGRAM  the rules of `sshd` or `sudo` may tell any two accounts apart; for `sss`, any two of sssd's
# shellcheck disable=SC2016,SC2154,SC3043

MAX_QUESTIONS=1000

# read_sshd_config DEPTH FILE...
# Print the records `sshd_path`, `match` and `by_address` for these files and their includes. See sshd_config(5).
read_sshd_config() {
    local depth="$1" file patterns
    shift
    [ "$depth" -le "$MAX_INCLUDE_DEPTH" ] || return 0
    for file in "$@"; do
        # Only its directory shows that a drop-in was deleted.
        case $file in
            /*.d/*) echo "sshd_path:${file%/*}" ;;
            *.d/*) echo "sshd_path:$PWD/${file%/*}" ;;
        esac
        [ -f "$file" ] || continue
        echo "sshd_path:$(readlink -f "$file")"
        awk -v single_quote="'" '
            {
                line = tolower($0)
                sub(/^[ \t]+/, "", line)
                is_escaped = index(line, "\\") || index(line, single_quote)
            }
            line ~ /^match[ \t=]/ {
                print "match:" $0
                is_by_address = line ~ /[ \t=](address|host|localaddress|localport|rdomain)[ \t=]/
                if (is_escaped && line ~ /[*?]/) print "opaque:sshd"
            }
            line ~ /^include[ \t=]/ && (is_escaped || line ~ /"/) { print "opaque:sshd" }
            is_by_address && line ~ /^(include|allow(users|groups)|deny|permitroot|authorizedkeys|trusted)/ {
                print "by_address"
            }
            is_by_address && line ~ /^[a-z]*authentication/ { print "by_address" }' "$file"

        patterns=$(awk '{ sub(/=/, " ") } tolower($1) == "include" { $1 = ""; print }' "$file")
        # shellcheck disable=SC2086 # the shell expands the patterns, which start at /etc/ssh
        (cd /etc/ssh && read_sshd_config $((depth + 1)) $patterns)
    done
}

# Print `ADDRESS PORT LOCAL_ADDRESS LOCAL_PORT` of our own login. sudo has removed that from our environment, but the
# processes above us still have it.
find_connection() {
    local pid=$$ connection=''
    while [ -z "$connection" ] && [ "${pid:-0}" -gt 1 ]; do
        connection=$(tr '\0' '\n' <"/proc/$pid/environ" | sed -n 's/^SSH_CONNECTION=//p')
        pid=$(sed -n 's/^PPid:[[:space:]]*//p' "/proc/$pid/status")
    done
    echo "${connection:-127.0.0.1 0 127.0.0.1 22}"
}

# Print the options for `sshd -C` that describe a login from the machine that runs gridtui.
describe_connection() {
    find_connection | awk '{ print "host=" $1 ",addr=" $1 ",laddr=" $3 ",lport=" $4; exit }'
}

describe_sshd() {
    local file=/etc/ssh/sshd_config
    [ -e $file ] || file=/usr$file
    [ -e $file ] || echo opaque:sshd
    read_sshd_config 0 $file

    # Releases without -V name their version in the complaint about it.
    sshd -V 2>&1 | sed -n 's/^OpenSSH_\([0-9]*\)\.\([0-9]*\).*/sshd_version:\1:\2/p'
    # Only sshd with Debian's patches knows this setting.
    if timeout 10 sshd -t -o DebianBanner=no; then
        echo sshd_is_debians
    fi
}

# ask_sshd NAME
# Print `sshd:NAME:KEYWORD:VALUE` for the settings that decide this user's logins. Reads `connection`.
ask_sshd() {
    local settings
    settings=$(timeout 10 sshd -T -C "user=$1,$connection")
    [ $? != "$TIMED_OUT" ] || return 1
    printf '%s\n' "$settings" | NAME=$1 awk '
        { keyword = tolower($1) }
        keyword ~ /^((allow|deny)(users|groups)|(password|kbdinteractive|pubkey|gssapi)authentication)$/ ||
        keyword ~ /^(subsystem|forcecommand)$/ && /internal-sftp/ ||
        keyword ~ /^pubkeyaccepted/ && /ssh-dss/ ||
        keyword ~ /^(allowtcpforwarding|disableforwarding|authenticationmethods|revokedkeys|requiredrsasize)$/ ||
        keyword ~ /^(pidfile|permitemptypasswords)$/ ||
        keyword ~ /^(permitrootlogin|usepam|strictmodes|authorizedkeys(file|command)|trustedusercakeys)$/ {
            print "sshd:" ENVIRON["NAME"] ":" keyword ":" substr($0, length(keyword) + 2)
        }'
}

# Print `sshd_unloaded:PATH` for the files that have changed since sshd has read them.
# sshd writes its PidFile at each start and reload. One that is started for each connection has none, and needs none.
list_unloaded_files() {
    local pid_file path
    pid_file=$(read_records '$1 == "sshd" && $3 == "pidfile" { print rest(3); exit }')
    [ -f "$pid_file" ] || return 0
    read_records '$1 == "sshd_path" && !seen[$0]++ { print rest(1) }' | while IFS= read -r path; do
        # A restored copy keeps its old time of modification, so go by the time of its last change.
        if is_later "$(stat -c %z "$path")" "$(stat -c %y "$pid_file")"; then
            echo "sshd_unloaded:$path"
        fi
    done
}

# is_later TIME OTHER_TIME
# Compare two times as `stat` prints them.
is_later() {
    awk 'BEGIN { exit !(ARGV[1] > ARGV[2]) }' "$1" "$2"
}

# read_sudoers DEPTH FILE
# Print the rules of FILE, and those of the files that it includes. See "Including other files" in sudoers(5).
read_sudoers() {
    local depth="$1" file="$2" line start=''
    [ "$depth" -le "$MAX_INCLUDE_DEPTH" ] || return 0
    # shellcheck disable=SC2094 # nothing writes to the file
    while read -r line || [ -n "$line" ]; do
        line=$start$line
        start=''
        case $line in
            [@\#]include[[:space:]]* | [@\#]includedir[[:space:]]*) include_sudoers "$depth" "$file" "$line" ;;
            '' | \# | \#[!0-9]*) ;; # `#1000` is a uid
            *\\) start="${line%?} " ;;
            *) printf 'sudoers:%s\n' "$line" ;;
        esac
    done <"$file"
}

# include_sudoers DEPTH FILE LINE
include_sudoers() {
    local depth="$1" path="${3##*[[:space:]]}" included
    case $3 in
        *[%\"\\]*)
            echo opaque:sudo
            return 0
            ;;
    esac
    case $path in
        /*) ;;
        *) path=${2%/*}/$path ;;
    esac

    # sudo skips a file that others may change. In a directory, it also skips names with a dot, and backups.
    case $3 in
        ?includedir*) set -- -mindepth 1 -maxdepth 1 ! -name '*.*' ! -name '*~' ;;
        *) set -- -maxdepth 0 ;;
    esac
    # For `-user 0`, find would first ask the directory for an account of that name.
    find -L "$path" "$@" -type f -user root ! -perm -002 \( -group root -o ! -perm -020 \) | sort |
        while IFS= read -r included; do
            read_sudoers $((depth + 1)) "$included"
        done
}

describe_sudo() {
    local file service
    command -v sudo >/dev/null || return 0
    [ -f /etc/sudoers ] || echo opaque:sudo
    for file in /etc/sudoers /etc/sudoers-rs; do
        [ ! -f $file ] || read_sudoers 0 $file
    done

    for service in $(list_configured_services sudoers); do
        case $service in
            files) ;;
            # Debian names `sss` as soon as sssd is installed. sssd answers from its cache, which mostly has no rules.
            sss) ! grep -qai ',cn=sudorules' /var/lib/sss/db/cache_*.ldb || echo opaque:sss ;;
            *) echo opaque:sudo ;;
        esac
    done
}

# ask_sudo NAME
# Print `sudo_answer:NAME` and a record `sudo:NAME:RULE` for each rule, or nothing if sudo gives no answer.
ask_sudo() {
    local answer='is not allowed'
    if command -v sudo >/dev/null; then
        # COLUMNS keeps sudo from wrapping the rules.
        answer=$(COLUMNS=4000 timeout 10 sudo -n -l -U "$1" 2>&1)
        [ $? != "$TIMED_OUT" ] || return 1
    fi
    case $answer in
        *'is not allowed'* | *'may not run'*) printf 'sudo_answer:%s\n' "$1" ;;
        *'may run'*)
            printf 'sudo_answer:%s\n' "$1"
            printf '%s\n' "$answer" | NAME=$1 awk 'sub(/^ *\(/, "(") { print "sudo:" ENVIRON["NAME"] ":" $0 }'
            ;;
    esac
}

# Print `pam:TYPE:MODULE:CONTROL:OPTIONS` for the rules of sshd's types `auth` and `account`, in their order.
# Options may be secret, so only those of pam_access are printed. See pam.conf(5).
list_pam_rules() {
    awk -v OFS=: -v max_depth="$MAX_INCLUDE_DEPTH" '
        function read_service(name, type, depth) {
            if (depth > max_depth) return
            if (name ~ /^\//) read_file(name, type, depth)
            else if (!read_file("/etc/pam.d/" name, type, depth)) read_file("/usr/lib/pam.d/" name, type, depth)
        }
        function read_file(file, type, depth,    status) {
            while ((status = (getline < file)) > 0) read_rule(type, depth)
            close(file)
            return status == 0
        }
        function read_rule(type, depth,    control, module) {
            sub(/#.*/, "")
            if ($1 == "@include") return read_service($2, type, depth + 1)
            if ($1 != type && $1 != "-" type) return
            if ($2 == "include" || $2 == "substack") return read_service($3, type, depth + 1)
            sub(/^[ \t]*[^ \t]+[ \t]+/, "")
            match($0, /^(\[[^]]*\]|[^ \t]+)/)
            control = substr($0, 1, RLENGTH)
            $0 = substr($0, RLENGTH + 1)
            module = $1
            gsub(/.*\/|\.so$/, "", module)
            print "pam", type, module, control, (module == "pam_access" ? substr($0, index($0, $1) + length($1)) : "")
        }
        BEGIN {
            read_service("sshd", "auth", 0)
            read_service("sshd", "account", 0)
        }'
}

# Print `access:LINE` for the rules of pam_access, if sshd uses it. See pam_access(8).
list_access_rules() {
    local file
    has_record pam:account:pam_access: || return 0
    file=$(read_records '$1 == "pam" && $2 == "account" && sub(/.*accessfile=/, "") { sub(/[ \t].*/, ""); print }')
    if [ -n "$file" ]; then
        set -- "$file"
    else
        set -- /etc/security/access.conf /etc/security/access.d/*.conf
    fi
    for file in "$@"; do
        awk '/^[-+]/ { print "access:" $0 }' "$file"
    done
}

# Print the accounts, groups and netgroups that the rules name, as `candidate`, `wanted_group` and `netgroup`.
list_names_in_rules() {
    read_records '
        function unescape(text,    result, position) {
            gsub(/"/, "", text)
            gsub(/\\x20/, " ", text)
            while ((position = index(text, "\\")) > 0) {
                result = result substr(text, 1, position - 1) substr(text, position + 1, 1)
                text = substr(text, position + 2)
            }
            return result text
        }
        function read_sudo_users(text,    word) {
            while (match(text, /%?"[^"]*"|(\\.|[^ \t,!="\\])+/)) {
                word = unescape(substr(text, RSTART, RLENGTH))
                text = substr(text, RSTART + RLENGTH)
                if (word ~ /^%:/) print "opaque", "sudo"
                else if (sub(/^\+/, "", word)) print "netgroup", word
                else if (sub(/^%#?/, "", word)) print "wanted_group", word
                else if (sub(/^#/, "", word) || word != "ALL") print "candidate", word
            }
        }
        function read_list(kind, text, separator,    words, count, i) {
            count = split(text, words, separator)
            for (i = 1; i <= count; i++) if (words[i] !~ /^(ALL|EXCEPT|)$|[*?]/) print kind, words[i]
        }
        $1 == "sudoers" {
            line = rest(1)
            if (line ~ /^(Defaults|(Cmnd|Cmd|Host|Runas)_Alias)/) next
            if (!sub(/^User_Alias[^=]*=/, "", line)) sub(/=.*/, "", line)
            read_sudo_users(line)
        }
        $1 == "sshd" && $3 == "allowusers" { sub(/@[^@]*$/, "", $4); print "candidate", $4 }
        $1 == "sshd" && $3 == "allowgroups" { print "wanted_group", $4 }
        $1 == "sssd" && $2 == "simple_allow_users" { read_list("candidate", $3, " *, *") }
        $1 == "sssd" && $2 == "simple_allow_groups" { read_list("wanted_group", $3, " *, *") }
        $1 == "access" && $2 ~ /^\+/ {
            gsub(/[()]/, "", $3)
            read_list("candidate", $3, "[ \t,]+")
            read_list("wanted_group", $3, "[ \t,]+")
        }'
}

# Print the users of the netgroups in sudoers. getent prints a netgroup as `NAME (HOST,USER,DOMAIN)...`.
list_netgroup_users() {
    local netgroup members
    for netgroup in $(read_records '$1 == "netgroup" && !seen[$2]++ { print $2 }'); do
        if ! members=$(timeout "$LOOKUP_SECONDS" getent netgroup "$netgroup"); then
            echo opaque:sudo
            return 0
        fi
        printf '%s\n' "$members" | tr '(' '\n' | awk -F , 'NF == 3 { print "alias:" $2; print "candidate:" $2 }'
    done
}

# Print `representatives:NAME:FOR_SSHD:FOR_SUDO` for each account.
#
# An account's "signature" has all that a program's rules may see of it: its name and its groups, but only those that
# occur somewhere in the text of the rules. Accounts with the same signature get the same answer.
choose_representatives() {
    read_records '
        function simplify(text) {
            gsub(/\\x20/, " ", text)
            gsub(/["\\]/, "", text)
            return tolower(text)
        }
        function is_named(program, name) {
            if (!((program, name) in mentions)) mentions[program, name] = index(rules[program], simplify(name)) > 0
            return mentions[program, name]
        }
        # Turn each pattern with wildcards into a regular expression. In those of sshd, `?` is one byte.
        function read_wildcards(text,    word, patterns, count, i) {
            while (match(text, /"[^"]*"|[^ \t"=]+/)) {
                word = substr(text, RSTART, RLENGTH)
                text = substr(text, RSTART + RLENGTH)
                count = split(word, patterns, /[,"]!?|^!/)
                for (i = 1; i <= count; i++) {
                    if (patterns[i] !~ /[*?]/) continue
                    if (patterns[i] ~ /[]^\\[]/) {
                        is_opaque["sshd"] = 1
                        continue
                    }
                    gsub(/[.+$(){}|]/, "[&]", patterns[i])
                    gsub(/[?]/, ".", patterns[i])
                    gsub(/[*]/, ".*", patterns[i])
                    wildcards[++wildcard_count] = "^" patterns[i] "$"
                }
            }
        }
        function describe_name(program, name, number,    result, i) {
            if (is_named(program, name) || is_named(program, "#" number)) return " " name
            if (program != "sshd") return ""
            for (i = 1; i <= wildcard_count; i++) if (name ~ wildcards[i]) result = result " " i
            return result
        }
        function build_signature(program, name,    result, numbers, count, i) {
            if (is_opaque[program] || (program == "sudo" && is_opaque["sss"] && is_from_sssd[name])) return name
            result = describe_name(program, name, uids[name]) ":"
            count = split(gids[name], numbers, " ")
            for (i = 1; i <= count; i++) result = result describe_name(program, group_names[numbers[i]], numbers[i])
            return result
        }
        function choose(program, name, signature) {
            if (!((program, signature) in chosen)) chosen[program, signature] = name
            return chosen[program, signature]
        }

        $1 == "opaque" { is_opaque[$2] = 1 }
        $1 == "match" {
            rules["sshd"] = rules["sshd"] "\n" simplify(rest(1))
            read_wildcards(rest(1))
        }
        # People who have a rule of their own, such as `ann ALL=(ALL) ALL`, share an answer if those rules are the same
        # and have the same place among the others.
        $1 == "sudoers" && $2 ~ /^[a-z_][-a-z0-9_.]*[ \t]+[A-Za-z]/ {
            line = rest(1)
            match(line, /[ \t]/)
            name = substr(line, 1, RSTART - 1)
            own_rules[name] = own_rules[name] "\n" rule_count substr(line, RSTART)
            next
        }
        $1 == "sudoers" || $1 == "alias" {
            rule_count++
            line = simplify(rest(1))
            rules["sudo"] = rules["sudo"] "\n" line
            if (rest(1) ~ /\\x([^2]|2[^0])/) is_opaque["sudo"] = 1
        }
        $1 == "group" && !($2 in group_names) { group_names[$2] = $3 }
        $1 == "member" { gids[$2] = gids[$2] " " $3 }
        $1 == "twin" && $3 == "sss" { is_from_sssd[$2] = 1 }
        $1 == "account" {
            names[++name_count] = $2
            uids[$2] = $3
            gids[$2] = $4 gids[$2]
            if ($5 == "sss") is_from_sssd[$2] = 1
        }
        END {
            for (n = 1; n <= name_count; n++) {
                name = names[n]
                for_sshd = choose("sshd", name, build_signature("sshd", name))
                signature = build_signature("sudo", name) own_rules[name]
                # sudo may ignore the case of a name.
                if (name != tolower(name) && own_rules[tolower(name)] != "") signature = name
                # sudo takes the name from the uid, so `sudo -l` may be wrong about a second account with that uid.
                is_first_with_uid = !seen_uids[uids[name]]++
                for_sudo = uids[name] != 0 && is_first_with_uid ? choose("sudo", name, signature) : ""
                print "representatives", name, for_sshd, for_sudo
            }
        }'
}

# ask_for_representatives FUNCTION FIELD
# Call FUNCTION for each name in that field of the records `representatives`. Stop if it hangs.
ask_for_representatives() {
    local ask="$1" name
    read_records '
        $1 == "sshd" && field == 3 { seen[$2] = 1 }
        $1 == "representatives" && $field != "" && !seen[$field]++ && count++ < limit + 0 { print $field }
    ' field="$2" limit=$MAX_QUESTIONS | while IFS= read -r name; do
        "$ask" "$name" </dev/null || break
    done
}
