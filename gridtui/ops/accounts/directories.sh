# A part of the script of `gridtui users`: the accounts and groups of each service. records.sh explains the terms.
#
# Each service is asked by itself, with `getent -s`. That shows where an account comes from, and keeps a directory that
# hangs from delaying the others. It also spares a search of /etc/passwd for each name.
#
# These records stay on the node:
#   entry:SERVICE:HOW:LINE     LINE is as in /etc/passwd. HOW is `listed`, or `found` by its name or uid
#   shadow_entry:SERVICE:LINE  LINE is as in /etc/shadow
#   only_for_pam:SERVICE       of those lines, only the expiry counts, and only in PAM
#   candidate:NAME             a name or uid that may belong to an account of a directory
#   wanted_group:NAME          a group that a rule names
#   alias:NAME                 another name by which a rule may mean an account or a group
# shellcheck disable=SC2016,SC2154,SC3043

LOOKUP_SECONDS=15 # nslcd needs 10 to give up on a server
MAX_LISTED=10000

# list_configured_services DATABASE
# Print the services of a line of nsswitch.conf(5), such as `passwd`, without actions such as [NOTFOUND=return].
list_configured_services() {
    sed -n "s/#.*//; s/\[[^]]*\]/ /g; s/^[[:space:]]*$1[[:space:]]*://p" /etc/nsswitch.conf | tr '\t\n' '  '
}

# is_configured SERVICE DATABASE
is_configured() {
    case " $(list_configured_services "$2") " in
        *" $1 "*) return 0 ;;
    esac
    return 1
}

# is_in_use SERVICE
# Succeed if SERVICE may have further accounts than /etc/passwd. Ubuntu and Red Hat name `sss` on nodes without sssd.
is_in_use() {
    case $1 in
        files) return 1 ;;
        compat) grep -q '^+' /etc/passwd ;;
        sss) is_sssd_configured ;;
        ldap) command -v nslcd >/dev/null || [ -e /etc/libnss-ldap.conf ] || [ -e /etc/ldap.conf ] ;;
        winbind) command -v winbindd >/dev/null ;;
        nis) command -v ypbind >/dev/null ;;
    esac
}

is_sssd_configured() {
    local file
    for file in /etc/sssd/sssd.conf /etc/sssd/conf.d/*.conf; do
        [ ! -e "$file" ] || return 0
    done
    # Without root, the configuration may be out of sight.
    [ -z "$is_root" ] && [ -S /var/lib/sss/pipes/nss ]
}

list_services() {
    local service
    for service in $(list_configured_services passwd); do
        if is_in_use "$service"; then
            echo "$service"
        fi
    done
}

# is_directory SERVICE
is_directory() {
    case $1 in
        systemd | mymachines | altfiles | usrfiles | extrausers | db) return 1 ;;
    esac
}

# is_answering SERVICE
is_answering() {
    ! has_record "directory:$1:hangs" && ! has_record "directory:$1:down"
}

# Print `sssd:KEY:VALUE` for the settings of sssd.conf(5) that decide who may log in, and `sssd:domain:NAME` for each
# domain. The file may also have passwords.
list_sssd_settings() {
    cat /etc/sssd/sssd.conf /etc/sssd/conf.d/*.conf | sed -n -E '
        s/[[:space:]]+$//
        s/^[[:space:]]*\[domain\/([^]]*)\].*/sssd:domain:\1/p
        s/^[[:space:]]*(use_fully_qualified_names)[[:space:]]*=[[:space:]]*/sssd:\1:/p
        s/^[[:space:]]*((access|id)_provider|simple_(allow|deny)_(users|groups))[[:space:]]*=[[:space:]]*/sssd:\1:/p'
}

# Print `nslcd_filter` if nslcd asks the directory who may log in, and `nslcd_exact` if it takes a name only in its own
# case, as it does by default. See nslcd.conf(5).
describe_nslcd() {
    [ -r /etc/nslcd.conf ] || return 0
    if grep -q '^[[:space:]]*pam_authz_search' /etc/nslcd.conf; then
        echo nslcd_filter
    fi
    if ! grep -qiE '^[[:space:]]*ignorecase[[:space:]]+(yes|on|true|1)' /etc/nslcd.conf; then
        echo nslcd_exact
    fi
}

# Succeed if sssd cannot reach the server of a domain. It then answers from its cache, as if nothing else existed.
# Only its log tells, so ask for a name that is in no cache, and read what the log gains.
is_sssd_offline() {
    local domain log size
    for domain in $(read_records '$1 == "sssd" && $2 == "domain" { print $3 }'); do
        log=/var/log/sssd/sssd_$domain.log
        size=$(wc -c <"$log") || continue
        timeout $LOOKUP_SECONDS getent -s sss passwd "gridtui-$$@$domain" >/dev/null
        if tail -c "+$((size + 1))" "$log" | grep -q 'SSSD is offline'; then
            return 0
        fi
    done
    return 1
}

# check_directory SERVICE
# Print `directory:SERVICE:STATE` if it is `down` or `offline`, or if it `hangs`.
check_directory() {
    local service="$1" source="$1" answer
    # `compat` adds the accounts of another service to /etc/passwd, and hides its failures.
    if [ "$service" = compat ]; then
        source=$(list_configured_services passwd_compat | tr -d ' ')
        : "${source:=nis}"
    fi
    case $source in
        sss | ldap | winbind | nis) ;;
        *) return 0 ;;
    esac

    # getent does not tell "no such account" from "no server". But here, only the second goes on to /etc/passwd.
    answer=$(timeout $LOOKUP_SECONDS getent -s "$source [NOTFOUND=return] files" passwd root)
    if [ $? = "$TIMED_OUT" ]; then
        echo "directory:$service:hangs"
    elif [ -n "$answer" ] && ! timeout $LOOKUP_SECONDS getent -s "$source" passwd root >/dev/null; then
        echo "directory:$service:down"
    elif [ "$source" != sss ] || [ -z "$is_root" ]; then
        return 0
    elif ! grep -qsx sssd /proc/[0-9]*/comm; then
        echo "directory:$service:down"
    elif is_sssd_offline; then
        echo "directory:$service:offline"
    fi
}

list_local_entries() {
    sed -n 's/^[^-+#]/entry:files:listed:&/p' /etc/passwd
}

# list_entries SERVICE
# Print the entries that SERVICE lists. For a directory, also print whether it has `listed` them, has left them
# `unlisted`, or has so many that the list is `cut`.
list_entries() {
    local service="$1" is_remote=''
    case $service in
        systemd | mymachines) return 0 ;; # they list the users of services and containers
    esac
    is_answering "$service" || return 0
    if is_directory "$service"; then
        is_remote=1
    fi
    {
        timeout $LOOKUP_SECONDS getent -s "$service" passwd
        echo "${NEWLINE}status $?"
    } | awk -v service="$service" -v is_remote="$is_remote" -v limit=$MAX_LISTED -v timed_out="$TIMED_OUT" '
        /^status [0-9]+$/ { is_late = $2 == timed_out; next }
        NF && count == limit { is_cut = 1; exit }
        NF { lines[++count] = $0 }
        END {
            state = count ? "listed" : "unlisted"
            if (is_late) state = count ? "cut" : "hangs"
            # A server cuts the list at its size limit without a word. That of OpenLDAP is 500, and that of AD 1000.
            if (is_cut || (count && count % 500 == 0)) state = "cut"
            if (is_remote) print "directory:" service ":" state
            # A timeout may have cut the last line.
            for (i = 1; i <= count - is_late; i++) print "entry:" service ":listed:" lines[i]
        }'
}

# look_up SERVICE DATABASE PREFIX
# Read a key from each line of the input, and print the answers of SERVICE, each after PREFIX.
look_up() {
    local service="$1" database="$2" prefix="$3"
    if is_answering "$service"; then
        run_in_batches look_up_batch
    fi
}

# look_up_batch KEY...
# Reads the variables of look_up.
look_up_batch() {
    local answers
    answers=$(timeout $LOOKUP_SECONDS getent -s "$service" "$database" -- "$@")
    if [ $? = "$TIMED_OUT" ]; then
        echo "directory:$service:hangs"
        return 1
    fi
    [ -n "$answers" ] || return 0
    if [ "$database" = initgroups ]; then
        printf '%s\n' "$answers" | name_memberships "$@"
    else
        printf '%s\n' "$answers" | sed "s/^/$prefix:/"
    fi
}

# name_memberships NAME...
# Turn each line `NAME GID GID...` of the input into `member:NAME:GID GID...`. A name may have spaces and digits, so
# this relies on getent to answer with one line for each name, in their order.
name_memberships() {
    local name line
    for name in "$@"; do
        IFS= read -r line
        printf 'member:%s:%s\n' "$name" "${line#"$name"}"
    done
}

# Print `home:UID:NAME` for each directory in /home, and for those in a domain's directory, such as /home/EXAMPLE/ann.
list_homes() {
    # To look into a directory of the automounter would mount it.
    if grep -q '^[^ ]* /home autofs .*indirect' /proc/self/mounts; then
        timeout 5 ls /home | sed 's/^/home:0:/'
    else
        timeout 5 find /home/ -xdev -mindepth 1 -maxdepth 2 ! -name "*$NEWLINE*" \( -type d -o -type l \) \
            -printf 'home:%U:%f\n' ! -uid 0 -prune
    fi
}

# Print `group:GID:NAME:MEMBERS` for the lines `local_group:LINE` or `found_group:LINE` of the input. Two members are
# enough to tell whether a group is private.
describe_groups() {
    awk -F : -v OFS=: '
        $1 !~ /_group$/ { print; next }
        {
            count = split($5, members, ",")
            print "group", $4, $2, members[1] (count > 1 ? "," members[2] : "")
            if ($1 != "local_group") next
            for (i = 1; i <= count; i++) print "member", members[i], $4
        }'
}

list_local_groups() {
    sed -n 's/^[^-+#]/local_group:&/p' /etc/group | describe_groups
}

# list_wanted_members SERVICE
# Print the members of the groups that rules name as candidates, and the directory's own names for those groups.
list_wanted_members() {
    read_records '$1 == "wanted_group" && !seen[$2]++ { print $2 }' | look_up "$1" group found_group | awk -F : '
        $1 != "found_group" { print; next }
        {
            print "alias:" $2
            count = split($5, members, ",")
            for (i = 1; i <= count; i++) print "candidate:" members[i]
        }'
}

# is_person(UID, SHELL) is true for root, for ordinary users, and for all others that have a real shell.
AWK_IS_PERSON='
    function is_person(uid, shell,    NOBODY) {
        NOBODY = 65534
        if (uid + 0 == 0 || (uid + 0 >= first_uid + 0 && uid + 0 != NOBODY)) return 1
        return shell !~ /(nologin|false|sync|halt|shutdown)$/
    }'

# find_entries SERVICE
# Look up the accounts that have left a trace on this node, unless SERVICE has listed them. A directory is also asked
# for the names of local people, because its password may open such an account. sssd may know them only as NAME@DOMAIN.
find_entries() {
    local service="$1" asks_for_local=''
    if [ -n "$is_root" ] && is_directory "$service"; then
        asks_for_local=1
    fi
    read_records "$AWK_IS_PERSON"'
        function want(key,    may_need_domain, domain) {
            if (key == "") return
            keys[++count] = key
            # Behind `compat`, a local account hides the short name.
            may_need_domain = (service == "sss" && needs_domain) || service == "compat"
            if (!may_need_domain || key ~ /@|^[0-9]+$/) return
            for (domain in domains) keys[++count] = key "@" domain
        }
        $1 == "sssd" && $2 == "domain" { domains[$3] = 1 }
        $1 == "sssd" && $2 == "use_fully_qualified_names" && tolower($3) == "true" { needs_domain = 1 }
        $1 == "entry" && $2 == service { known[$4] = known[$6] = 1 }
        $1 == "entry" && $2 == "files" {
            known[$6] = 1
            if (asks_for_local && is_person($6, $10)) want($4)
            else known[$4] = 1
        }
        # The owner says more than the name, unless it is root or nobody.
        $1 == "home" { want($2 == 0 || $2 == 65534 ? $3 : $2) }
        $1 == "candidate" || $1 == "login" || $1 == "member" { want($2) }
        END { for (i = 1; i <= count; i++) if (!known[keys[i]]++) print keys[i] }
    ' service="$service" asks_for_local="$asks_for_local" first_uid="$first_uid" |
        look_up "$service" passwd "entry:$service:found"
}

# Print the record `account` for each person, from the first service that has the name. Print `twin` for each further
# service that has it, also if that is only as NAME@DOMAIN or DOMAIN\NAME.
choose_accounts() {
    read_records "$AWK_IS_PERSON"'
        function find_rank(service) { return index(" " order " ", " " service " ") }
        function describe_entry() { return $4 OFS $6 OFS $7 OFS $2 OFS $3 OFS $9 OFS $10 }
        $1 != "entry" { next }
        # These two may repeat /etc/passwd.
        ($2 == "sss" || $2 == "compat") && $4 in local_lines && local_lines[$4] == rest(3) { next }
        seen[$2, $4]++ { next }
        $2 == "files" { local_lines[$4] = rest(3) }
        !($4 in sources) { names[++count] = $4 }
        $4 in sources {
            comes_first = find_rank($2) < find_rank(sources[$4])
            print "twin", $4, (comes_first ? sources[$4] : $2)
            if (!comes_first) next
        }
        {
            sources[$4] = $2
            accounts[$4] = is_person($6, $10) ? describe_entry() : ""
        }
        END {
            for (i = 1; i <= count; i++) {
                name = names[i]
                if (accounts[name] != "") print "account", accounts[name]
                short_name = name
                has_domain = sub(/^.*\\|@.*/, "", short_name) && sources[name] ~ /^(sss|winbind|compat)$/
                if (has_domain && short_name in local_lines) print "twin", short_name, sources[name]
            }
        }
    ' order="$(list_configured_services passwd)" first_uid="$first_uid"
}

# Succeed if a login that is in a local group gets none of a directory's. Unlike the line `group` of nsswitch.conf(5),
# a line `initgroups` ends the search at the first service that has an answer.
do_local_groups_hide_others() {
    sed 's/#.*//' /etc/nsswitch.conf | tr -d ' \t' | grep -E '^initgroups:files.' |
        grep -qviE 'SUCCESS=(continue|merge)'
}

# list_memberships SERVICE
# Print the groups that SERVICE has for the accounts. LDAP and NIS can also have local accounts in their groups.
list_memberships() {
    local service="$1" skips_members=''
    is_configured "$service" group || return 0
    if do_local_groups_hide_others; then
        skips_members=1
    fi
    read_records '
        $1 == "member" && skips_members { is_skipped[$2] = 1 }
        $1 == "account" && $2 in is_skipped { next }
        $1 == "twin" && $3 == service { is_twin[$2] = 1 }
        $1 == "account" && ($5 == service || is_twin[$2] || service ~ /^(ldap|nis|compat)$/) { print $2 }
    ' service="$service" skips_members="$skips_members" | look_up "$service" initgroups member
}

# find_groups SERVICE
# Look up the groups of the accounts that have no name yet.
find_groups() {
    read_records '
        function want(gid) { if (!known[gid]++) print gid }
        $1 == "group" { known[$2] = 1 }
        $1 == "account" { gids[$4] = 1 }
        $1 == "member" {
            count = split($3, numbers, " ")
            for (i = 1; i <= count; i++) gids[numbers[i]] = 1
        }
        END { for (gid in gids) want(gid) }
    ' | look_up "$1" group found_group | describe_groups
}

list_local_shadow_entries() {
    sed 's/^/shadow_entry:files:/' /etc/shadow
}

# find_shadow_entries SERVICE
# pam_ldap checks an account's expiry even if nsswitch.conf does not name `ldap` for the database `shadow`.
find_shadow_entries() {
    local service="$1"
    if ! is_configured "$service" shadow; then
        has_record "pam:account:pam_$service:" || return 0
        echo "only_for_pam:$service"
    fi
    read_records '$1 == "account" && $5 == service { print $2 }' service="$service" |
        look_up "$service" shadow "shadow_entry:$service"
}

# Print the record `shadow` for each account whose password is known. No hash leaves the node. See shadow(5).
describe_passwords() {
    read_records '
        function judge_hash(hash) {
            if (hash ~ /^!/) return "locked"
            if (hash == "") return "empty"
            # The shortest hash of crypt(5) has 13 characters. Texts such as `*` and `x` match no password.
            return (hash ~ /^[*]/ || length(hash) < 13) ? "none" : "set"
        }
        # pam_unix reads /etc/shadow only if /etc/passwd says `x`, or `##NAME`.
        $1 == "entry" && $2 == "files" && $5 != "x" && $5 !~ /^##/ { own_hashes[$4] = judge_hash($5) }
        $1 == "account" {
            if ($5 == "files" && $2 in own_hashes) print "shadow", $2, own_hashes[$2], "", 0
            else sources[$2] = $5
        }
        $1 == "only_for_pam" { is_only_for_pam[$2] = 1 }
        $1 == "shadow_entry" && sources[$3] == $2 && !seen[$3]++ {
            changed = $5
            maximum_age = $7
            inactivity = $9
            expiry_day = $10
            can_lapse = changed > 0 && maximum_age != "" && inactivity != ""
            is_inactive = can_lapse && today > changed + maximum_age + inactivity
            if (is_only_for_pam[$2]) print "shadow", $3, "unused", expiry_day, 0
            else print "shadow", $3, judge_hash($4), expiry_day, is_inactive
        }' today="$((now / 86400))"
}

list_missing_shells() {
    local shell
    # An empty shell means /bin/sh.
    read_records '$1 == "account" && $8 != "" && !seen[$8]++ { print $8 }' | while IFS= read -r shell; do
        [ -e "$shell" ] || printf 'no_shell:%s\n' "$shell"
    done
}
