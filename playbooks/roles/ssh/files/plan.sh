# Finds the changes that this sshd needs, for the module gridtui_ssh_plan. Read-only. Runs appended to daemon.sh, which the guard also needs.
#
#   plan present GROUP USER,USER... [close]    GROUP empty: do not set AllowGroups
#   plan absent GROUP '' [close]               close: the port of this login may be closed
#
# Standard input of `present`, one item per line:
#   must KEYWORD VALUE       overrides the existing configuration
#   may KEYWORD VALUE        only if the keyword still has sshd's default
#   root VALUE               as PermitRootLogin; without VALUE prohibit-password, or the current value if stricter
#   pick KEYWORD A,B,...     only those of the algorithms that sshd already offers
#   known KEY                the controller trusts this host key or CA
#   ecdsa auto|false         stop offering the ECDSA host key; auto: only if the controller trusts another one
#   cert TYPE KEY DAYS NAMES each standard host key needs a certificate from this CA, for these names, valid for DAYS more
#
# The result: mode `dropin` (a file in sshd_config.d), `include` (the file, and a line at the top of sshd_config, if
# other settings would take precedence) or `block` (lines at the top of sshd_config, for an sshd without Include).
# shellcheck disable=SC2154 # variables of daemon.sh
umask 077
FOLDER=/etc/ssh/sshd_config.d
NAME=00-gridtui.conf
SOCKET_NAME=zz-gridtui.conf # the last drop-in wins, and Ubuntu's is addresses.conf
SYSCONFIG=/etc/sysconfig/sshd
FIREWALL=/etc/gridtui/firewall.nft
HEADER='# Made by gridtui (playbook ssh).'
verb=$1

# report KIND VALUE...: one record for the module.
report() { printf '%s\0' $# "$@" >&3; }
exec 3>&1 >/dev/null

refuse() {
    [ "$verb" = absent ] || cat >/dev/null # Ansible hides this error if its input is not read
    report refused "$*"
    exit 0
}

note() { report notes "$*"; }
change() { differs=true && report "$@"; }

temp=$(mktemp -d 2>/dev/null || mktemp -d -p /run 2>/dev/null) || refuse 'cannot create a temporary directory'
trap 'rm -rf "$temp"' EXIT
sshd=$(command -v sshd) || refuse 'cannot find sshd'
[ -f "$MAIN" ] || refuse "cannot find $MAIN"

config_error() { "$sshd" -t -f "$1" 2>&1 | grep -v '^$' | head -n 1 | tr -d '\r' | sed -e "s#$temp/[a-z]*/d/#$FOLDER/#g" -e "s#$temp/[a-z]*/#/etc/ssh/#g"; }
is_valid() { "$sshd" -t -f "$1" >/dev/null 2>&1; }
value() { sed -n "s/^$1 //p" "$2" | head -n 1; }
lower() { printf '%s' "$1" | tr '[:upper:]' '[:lower:]'; }
has_include() { printf 'Include %s/none*.conf\n' "$temp" >"$temp/t" && is_valid "$temp/t"; }

# Build a test configuration in directory $1, with our lines from file $2 in mode $3 (none: without them).
build() {
    mkdir -p "$temp/$1/d"
    for file in "$FOLDER"/*.conf; do
        [ ! -f "$file" ] || [ "${file##*/}" = $NAME ] || cp "$file" "$temp/$1/d/"
    done
    {
        case $3 in
            include) echo "Include $temp/$1/d/$NAME" ;;
            block) cat "$2" ;;
        esac
        sed -e "/^$BEGIN\$/,/^$END\$/d" -e "/^[[:space:]]*[Ii][Nn][Cc][Ll][Uu][Dd][Ee][[:space:]]/s#\(/etc/ssh/\)\{0,1\}sshd_config\.d/#$temp/$1/d/#g" "$MAIN"
    } >"$temp/$1/sshd_config"
    case $3 in dropin | include) cp "$2" "$temp/$1/d/$NAME" ;; esac
}

# Whether all our lines take effect.
effective() {
    settings "$temp/$1/sshd_config" >"$temp/$1/all" || return
    # A file that is included twice duplicates list entries.
    settings "$temp/ours" | sort -u >"$temp/alone"
    sed -n 's/^\([A-Za-z]*\) .*/\1/p' "$temp/ours" | tr '[:upper:]' '[:lower:]' | sort -u >"$temp/keys"
    while read -r key; do
        case $key in port | listenaddress) continue ;; esac # these lines add up
        [ "$(grep "^$key " "$temp/alone")" = "$(sort -u "$temp/$1/all" | grep "^$key ")" ] || return
    done <"$temp/keys"
}

# -- files to write

# want_file PATH MODE SOURCE
want_file() {
    if cmp -s "$3" "$1" && [ "$(stat -c '%a %u %g' "$1")" = "$2 0 0" ]; then return; fi
    [ -d "${1%/*}" ] || change files "${1%/*}"
    change files "$1" "0$2" "$(cat "$3")"
}

# want_block PATH TEXT: our marked lines in a file of the distribution.
want_block() {
    [ "$(sed -n "/^$BEGIN\$/,/^$END\$/p" "$1" 2>/dev/null | sed '1d;$d')" != "$2" ] || return
    change blocks "$1" "$2"
}

# -- ports

# Ubuntu 24.04 and later generate the socket's addresses from sshd's configuration.
has_generator() {
    for prefix in /etc /usr/lib; do
        generator=$prefix/systemd/system-generators/sshd-socket-generator
        [ ! -e $generator ] || break
    done
    [ -x "$generator" ]
}

# The ports without our files.
original_ports() {
    original=$(configured_ports <"$temp/before/all")
    [ -n "$socket" ] || { echo "$original" && return; }
    has_generator || original=''
    socket_addresses "^/run/|$SOCKET_NAME" "$original" | ports
}

sets_addresses() { grep -qiE '^(Port|ListenAddress) ' "$temp/ours"; }
closes_login() { [ -n "$login" ] && [ "$close" != close ] && ! contains "$1" "$login"; }

# The ports with our lines.
planned_ports() {
    sets_addresses || { original_ports && return; }
    build ports "$temp/ours" block
    settings "$temp/ports/sshd_config" "$arguments" | tee "$temp/ports/all" | configured_ports
}

# A port is only closed by a login through another one: that proves that the other one can be reached.
want_ports() {
    planned=$(planned_ports)
    if closes_login "$planned"; then
        note "port $login stays open because this login uses it; to close it, set ansible_port: ${planned%% *} in the inventory and run ssh again"
        pending=true
        for port in $planned $login; do
            grep -qix "Port $port" "$temp/ours" || echo "Port $port" >>"$temp/ours"
        done
        planned=$(planned_ports)
        contains "$planned" "$login" || refuse "cannot keep port $login, which this login uses: ListenAddress or sshd's command line sets another port; fix: add port $login there"
    fi
    sets_addresses || return
    for port in $planned; do
        [ -z "$open" ] || contains "$open" "$port" || added="$added $port"
        if grep -qi '^Port ' "$temp/ours" && ! grep -qix "Port $port" "$temp/ours"; then
            note "port $port stays open: another line of sshd's configuration or its command line sets it"
        fi
        if [ -f $FIREWALL ] && [ "$port" != "$login" ] && ! grep 'tcp dport' $FIREWALL | grep -qw "$port"; then
            note "the firewall has no rule for port $port; fix: run the playbook firewall before you use that port"
        fi
    done
}

# A socket ignores Port and ListenAddress, so it gets a drop-in with the same addresses.
want_socket() {
    [ -n "$socket" ] || return
    if ! sets_addresses; then
        [ ! -e "$socket_file" ] || change obsolete "$socket_file"
        return
    fi
    {
        printf '%s\n' "$HEADER" '[Socket]' FreeBind=yes ListenStream=
        if [ "$(sed -n 's/^listenaddress \(.*\):.*/\1/p' "$temp/ports/all" | sort -u | xargs)" = '0.0.0.0 [::]' ]; then
            # Only the ports change: a socket that is limited to some addresses stays so.
            for port in $planned; do
                socket_addresses "^/run/|$SOCKET_NAME" | sed "/^[[0-9]/s/[0-9]*\$/$port/; s/^/ListenStream=/"
            done
        else
            echo BindIPv6Only=ipv6-only
            sed -n 's/^listenaddress \([^ ]*\).*/ListenStream=\1/p' "$temp/ports/all"
        fi | sort -u
    } >"$temp/socket"
    want_file "$socket_file" 644 "$temp/socket"
}

# -- algorithms

# EL8 passes the crypto policy on the command line. The options that our lines replace are taken out of it.
want_policy() {
    remaining='' replaced=''
    for option in $policy; do
        keyword=${option#-o}
        if grep -qi "^${keyword%%=*} " "$temp/ours"; then replaced=yes; else remaining="$remaining${remaining:+ }$option"; fi
    done
    want_block $SYSCONFIG "${replaced:+CRYPTO_POLICY=\"$remaining\"}"
    settings "$temp/$mode/sshd_config" "$(service_arguments "$remaining")" >"$temp/final"
    # shellcheck disable=SC2013 # keywords
    for key in $(grep -vxFf "$temp/$mode/all" "$temp/final" | cut -d' ' -f1 | grep -xFf "$temp/keys" | sort -u); do
        note "$key is not applied: sshd's command line sets it to $(value "$key" "$temp/final"); see systemctl cat $service"
    done
}

# The host keys (TYPE KEY) that can be used with the algorithms $1.
host_keys() {
    sed -n 's/^hostkey //p' "$temp/before/all" | while read -r file; do cat "$file.pub"; done 2>/dev/null |
        awk -v offered=",$1," 'index(offered, "," ($1 == "ssh-rsa" ? "rsa-sha2-512" : $1) ",") { print $1, $2 }'
}

# The key's files stay, so that undo restores the same key.
drop_ecdsa() {
    all=$(value HostKeyAlgorithms "$temp/ours")
    others=$(echo "$all" | tr ',' '\n' | grep -v ecdsa | paste -sd, -)
    [ -n "$ecdsa" ] && [ "$others" != "$all" ] || return
    host_keys "$others" >"$temp/others"
    [ -s "$temp/others" ] || { note 'the ECDSA host key stays: sshd has no other usable host key' && return; }
    if host_keys "$(settings "$MAIN" | sed -n 's/^hostkeyalgorithms //p')" | grep -q ecdsa; then
        if [ "$ecdsa" = auto ] && ! echo "${ca-}" | cat - "$temp/others" | grep -qFf "$temp/known"; then
            note "the ECDSA host key stays: this controller's known_hosts has no other key of the node; fix: log in once with ssh -o UpdateHostKeys=yes and run ssh again"
            pending=true
            return
        fi
        note 'this change turns off the ECDSA host key; if other clients know only that key, set ssh_ecdsa_host_key: true'
    fi
    sed -i "s/^HostKeyAlgorithms .*/HostKeyAlgorithms $others/" "$temp/ours"
}

# -- allowed users

# All users that this login may have come from. None of them must be locked out.
logins() {
    [ -z "${SUDO_USER-}" ] || echo "$SUDO_USER"
    [ -z "${DOAS_USER-}" ] || echo "$DOAS_USER"
    loginuid=$(cat /proc/self/loginuid 2>/dev/null)
    case $loginuid in '' | 4294967295) ;; *) getent passwd "$loginuid" | cut -d: -f1 ;; esac
    printf '%s\n' "$1" | tr ',' '\n' | sed '/^$/d'
}

allow() {
    group=$1
    [ -n "$group" ] || return
    if grep -qE '^(allow|deny)(users|groups) ' "$temp/before/all"; then
        note "logins are already restricted ($(sed -nE 's/^((allow|deny)(users|groups) .*)/\1/p' "$temp/before/all" | head -n 3 | tr '\n' ';' | sed 's/;$//; s/;/; /g')): AllowGroups is not set"
        return
    fi
    groups=$group
    [ "$root" = no ] || groups="$groups root"
    for other in sudo wheel admin; do
        ! getent group $other >/dev/null || groups="$groups $other"
    done
    for user in $(logins "$2" | sort -u); do
        id "$user" >/dev/null 2>&1 || continue
        id -Gn "$user" | tr ' ' '\n' | grep -qxF "$group" && continue
        # Root is allowed through its own group.
        [ "$user" = root ] || change joins "$user"
    done
    echo "AllowGroups $groups" >>"$temp/ours"
    getent group "$group" >/dev/null || change joins ''
    ! getent group "$group" >/dev/null || note_strays "$(logins "$2")"
}

# Names the people for whom the list of logins and the group disagree. Somebody may have been added by hand, so none is removed.
note_strays() {
    # shellcheck disable=SC2013
    for user in $(awk -F : -v today=$(($(date +%s) / 86400)) 'NR == FNR { if ($8 != "" && $8 <= today) expired[$1]; next }
        $3 >= 1000 && $3 < 65534 && $7 !~ /(nologin|false)$/ && !($1 in expired) { print $1 }' /etc/shadow /etc/passwd); do
        printf '%s\n' "$1" | grep -qxF "$user" && continue
        case " $(id -Gn "$user") " in
            *' sudo '* | *' wheel '* | *' admin '*) ;;
            *" $group "*) note "$user is not in ssh_users, but can still log in; fix: gpasswd -d $user $group" ;;
            *) note "$user cannot log in, because of the group $group; fix: add $user to gridtui_users or ssh_users" ;;
        esac
    done
}

# -- certificates of the host keys

want_cert() {
    file=$1 ca=$2 days=$3 names=$4
    [ -f "$file.pub" ] || return
    echo "HostCertificate $file-cert.pub" >>"$temp/ours"
    if [ -f "$file-cert.pub" ]; then
        ssh-keygen -L -f "$file-cert.pub" >"$temp/cert" 2>/dev/null
        signer=$(printf '%s\n' "$ca" | ssh-keygen -lf - | cut -d' ' -f2)
        key=$(ssh-keygen -lf "$file.pub" | cut -d' ' -f2)
        until=$(sed -n 's/^ *Valid: from .* to //p' "$temp/cert")
        has=$(sed -n '/Principals:/,/Critical Options:/p' "$temp/cert" | sed '1d;$d;s/^ *//' | sort | tr '\n' ',')
        if grep -q "Signing CA: [^ ]* $signer" "$temp/cert" && grep -q "Public key: [^ ]* $key" "$temp/cert" &&
            [ "$has" = "$(printf '%s\n' "$names" | tr ',' '\n' | sort | tr '\n' ',')" ] &&
            [ "$(date -d "$until" +%s 2>/dev/null || echo 0)" -gt $(($(date +%s) + days * 86400)) ]; then
            return
        fi
    fi
    change certs "$file" "$(cat "$file.pub")"
}

# -- the plan

# Every sshd prints these keywords. Without one, the plan would take the administrator's choice for a default.
# shellcheck disable=SC3043 # dash, bash and busybox have `local`
require_keywords() {
    local keyword
    for keyword in listenaddress hostkey pidfile permitrootlogin pubkeyauthentication passwordauthentication permitemptypasswords \
        x11forwarding logingracetime maxsessions maxstartups clientaliveinterval clientalivecountmax loglevel \
        kexalgorithms ciphers macs hostkeyalgorithms 'pubkeyaccepted(algorithms|keytypes)'; do
        grep -qE "^$keyword " "$temp/before/all" || refuse "cannot read sshd's settings, so nothing was changed: sshd -T did not print $keyword"
    done
}

want() {
    is_valid "$temp/before/sshd_config" || refuse "sshd's configuration is already invalid, so nothing was changed: $(config_error "$temp/before/sshd_config")"
    [ -s "$temp/before/all" ] || refuse "sshd rejects the arguments of its service: $arguments; see systemctl cat $service"
    require_keywords
    settings /dev/null >"$temp/default"
    root='' ecdsa=''
    : >"$temp/known"
    : >"$temp/ours"
    while read -r word keyword rest; do
        key=$(lower "$keyword")
        case $word in
            must | may)
                [ "$key" != match ] || refuse 'Match is not supported: these settings precede all others'
                echo "$keyword $rest" >"$temp/t"
                if ! is_valid "$temp/t"; then
                    config_error "$temp/t" | grep -q 'Bad configuration option' || refuse "invalid value for $keyword: $rest; see man sshd_config"
                    note "this sshd does not support $keyword"
                    continue
                fi
                # An old alias, needed only if this sshd still lists it.
                [ "$key" != challengeresponseauthentication ] || grep -q "^$key " "$temp/before/all" || continue
                if [ "$word" = may ] && [ "$(grep "^$key " "$temp/before/all")" != "$(grep "^$key " "$temp/default")" ]; then
                    continue
                fi
                ;;
            root)
                is=$(value permitrootlogin "$temp/before/all")
                case $keyword,$is in
                    ,no | ,forced-commands-only) rest=$is ;;
                    ,*) rest=prohibit-password ;;
                    *) rest=$keyword ;;
                esac
                keyword=PermitRootLogin root=$rest
                ;;
            pick)
                offered=$(value "$key" "$temp/before/all" | tr ',' '\n')
                rest=$(printf '%s\n' "$rest" | tr ',' '\n' | while read -r name; do
                    printf '%s\n' "$offered" | grep -xF -e "$name"
                done | tr '\n' ',' | sed 's/,$//')
                [ -n "$rest" ] || continue
                ;;
            known) echo "$keyword" >>"$temp/known" && continue ;;
            ecdsa) ecdsa=$key && continue ;;
            cert)
                # shellcheck disable=SC2086
                set -- $rest
                for kind in ed25519 ecdsa rsa; do
                    file=/etc/ssh/ssh_host_${kind}_key
                    ! grep -qxF "hostkey $file" "$temp/before/all" || want_cert "$file" "$keyword $1" "$2" "$3"
                done
                continue
                ;;
            *) continue ;;
        esac
        echo "$keyword $rest" >>"$temp/ours"
    done
}

plan_present() {
    want
    drop_ecdsa
    want_ports
    allow "$1" "$2"
    is_valid "$temp/ours" || refuse "invalid settings: $(config_error "$temp/ours")"
    mode=''
    if has_include; then tries='dropin include'; else tries=block; fi
    for try in $tries; do
        build "$try" "$temp/ours" "$try"
        is_valid "$temp/$try/sshd_config" || refuse "with these lines sshd would not start: $(config_error "$temp/$try/sshd_config")"
        if effective "$try"; then
            mode=$try
            break
        fi
    done
    [ -n "$mode" ] || refuse "cannot override sshd's existing configuration; see sshd -T"
    if [ "$mode" = include ] && [ "$(ls "$temp/include/d")" != $NAME ]; then
        note "other settings took precedence, so $MAIN now includes $NAME first"
    fi
    if [ "$root" = no ] && [ "$(value permitrootlogin "$temp/before/all")" != no ] && ! logins '' | grep -qvx root; then
        refuse 'PermitRootLogin no would lock out this login; fix: log in as another user with sudo rights'
    fi
    case $mode in
        dropin) block='' ;;
        include) block="Include $FOLDER/$NAME" ;;
        block) block=$(cat "$temp/ours") ;;
    esac
    { echo "$HEADER" && cat "$temp/ours"; } >"$temp/file"
    [ "$mode" = block ] || want_file $FOLDER/$NAME 600 "$temp/file"
    want_block "$MAIN" "$block"
    want_socket
    want_policy
    report mode "$mode"
}

# Reports the group's members, because a rollback must recreate the group.
plan_absent() {
    report members "$(getent group "$1" | cut -d: -f4 | tr ',' ' ')"
    want_block "$MAIN" ''
    want_block $SYSCONFIG ''
    planned=$(original_ports)
    [ -e $FOLDER/$NAME ] || [ -e "$socket_file" ] || [ $differs = true ] || return
    differs=true
    is_valid "$temp/before/sshd_config" || refuse "cannot undo: sshd would not start: $(config_error "$temp/before/sshd_config")"
    if closes_login "$planned"; then
        refuse "cannot undo: that closes port $login, which this login uses; fix: run ssh without Port in ssh_settings, set ansible_port: ${planned%% *}, then undo"
    fi
}

added='' policy='' listener='' differs=false pending=false close=${4-}
find_units
for unit in $service $socket; do ! is_active "$unit" || listener=$unit; done
socket_file=${socket:+/etc/systemd/system/$socket.d/$SOCKET_NAME}
case $command_line in *CRYPTO_POLICY*) policy=$(service_variable CRYPTO_POLICY) ;; esac
arguments=$(service_arguments "$policy")
open=$(open_ports)
login=$(login_port)
contains "$open" "$login" || login=''
build before - none
settings "$temp/before/sshd_config" "$arguments" >"$temp/before/all"
"plan_$verb" "${2-}" "${3-}"
problem=${login:+$(boot_problem)}
if [ -n "$problem" ]; then
    [ $differs = false ] || refuse "$problem"
    note "$problem"
fi
report end "$differs" "$pending" "$listener" "$socket_file" "$open" "$planned" "$added"
