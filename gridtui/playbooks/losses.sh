# Prints what the shipped playbooks could take away from this node, in sections that begin with `== NAME`. Changes nothing.
# Runs as root.
LC_ALL=C
PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin
export LC_ALL PATH

section() { printf '\n== %s\n' "$1"; }

# Prints the sudo rules of the playbook `users` in which people have added or changed a line.
list_edited_user_rules() {
    for rule in /etc/sudoers.d/gridtui-user-*; do
        name=${rule##*/gridtui-user-}
        case $name in
            *.* | *'~') continue ;; # sudo ignores these files
        esac
        ours="$(echo "$name" | tr + .) ALL=(ALL:ALL) NOPASSWD: ALL"
        if grep -qsvxF -e '# Written by the playbook users.' -e "$ours" "$rule"; then
            printf '%s\n' "$rule"
        fi
    done
}

# Needs adopted.sh of the role `record`.
inspect_edits() { # playbooks
    for playbook; do
        section "edits_$playbook"
        if [ "$playbook" = users ]; then
            list_edited_user_rules
        else
            list_overwritten_files "$playbook"
        fi
    done
}

inspect_firewall() {
    # Not ss: a new node may lack it.
    section sockets
    for protocol in tcp tcp6 udp udp6; do
        awk -v protocol="${protocol%6}" '$4 == (protocol == "tcp" ? "0A" : "07") { print protocol, $2, $10 }' "/proc/net/$protocol"
    done
    section programs
    find /proc/[0-9]*/fd -lname 'socket:*' -printf '%h %l\n' | awk '
        FILENAME != "-" { if ($4 == "0A" || $4 == "07") wanted["socket:[" $10 "]"]; next }
        $2 in wanted { sub("fd$", "comm", $1); name = ""; getline name <$1; close($1); gsub(/[^0-9]/, "", $2); print $2, name }
    ' /proc/net/tcp* /proc/net/udp /proc/net/udp[6] -
    section ephemeral
    cat /proc/sys/net/ipv4/ip_local_port_range
    section mesh_port
    sed -n 's/^ListenPort = //p' /etc/gridtui/mesh/peers
}

inspect_ssh() {
    section sshd_error
    sshd -t 2>&1 >/dev/null | grep -F /etc/ssh/ | grep -v -i -e deprecated -e 'unsupported option' | head -n 1
    section sshd
    settings=$(sshd -T) || settings=$(sshd -T -C user=root,host=localhost,addr=127.0.0.1)
    # From OpenSSH 10.4, the keys have mixed case.
    settings=$(printf '%s\n' "$settings" | awk '{ print tolower($1) substr($0, length($1) + 1) }')
    echo "$settings"
    section xauth
    command -v xauth
    section directory
    sed -n 's/#.*//; s/^passwd://p' /etc/nsswitch.conf | grep -oE 'sss|ldap|winbind|nis'
    section accounts
    # NAME, UID, SHELL, whether it has a password (yes, no or locked), its groups, and its keys as BITS-TYPE.
    { cat /etc/passwd && timeout 10 stat -c %u /home/*/ | xargs -r timeout 10 getent passwd; } | sort -u | while IFS=: read -r name _ uid _ _ home shell; do
        case $(getent shadow "$name" | cut -d: -f2) in
            '!'*) password=locked ;;
            '' | '*'*) password=no ;;
            *) password=yes ;;
        esac
        keys=$(echo "$settings" | sed -n 's/^authorizedkeysfile //p' | tr ' ' '\n' | sed "s|%h|$home|g; s|%u|$name|g; s|%U|$uid|g" | while read -r file; do
            case $file in /*) ;; *) file=$home/$file ;; esac
            [ ! -f "$file" ] || timeout 5 ssh-keygen -lf "$file" | awk '{ printf "%s%s ", $1, $NF }'
        done)
        [ "$password" = yes ] || [ -n "$keys" ] || continue
        [ "$(getent shadow "$name" | cut -d: -f8)" = 1 ] || echo "$name:$uid:$shell:$password:$(id -Gn "$name"):$keys"
    done
}

inspect_updates() {
    section systemd
    ls -d /run/systemd/system
    section reboots
    apt-config dump Unattended-Upgrade::Automatic-Reboot | grep -E '^[^ ]*Reboot "(true|1|yes)"'
    grep -E '^reboot *= *when' /etc/dnf/automatic.conf
    section masked
    systemctl list-unit-files --no-legend --state=masked 'apt-daily*.timer' 'dnf*-automatic.timer' | cut -d ' ' -f 1
}

inspect_users() {
    section people
    cat /var/lib/gridtui/users.json
    section edited_rules
    list_edited_user_rules
    section uids
    cut -d : -f 1,3 /etc/passwd
    section busy_uids
    grep -hE '^(State|Uid):' /proc/[0-9]*/status | awk '$1 == "State:" { state = $2 } $1 == "Uid:" && state != "Z" { print $2 }' | sort -u
    section revoked
    cut -d ' ' -f 2 /var/lib/gridtui/leavers-keys | sort -u
    section locked
    awk -F : '$8 == 1 { print $1 }' /etc/shadow
}
