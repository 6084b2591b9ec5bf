# Prints what the shipped playbooks could take away from this node, in sections that begin with `== NAME`.
# Changes nothing.
#
# This file only defines functions. losses.py appends calls of the `inspect_...` functions that it needs, and runs the
# result as root. Before it calls inspect_edits, it adds adopted.sh of the role `record`, for list_overwritten_files.
LC_ALL=C
PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin
export LC_ALL PATH

# Prints the line with which a section of the output begins.
begin_section() {
    local name="$1"
    printf '\n== %s\n' "$name"
}

# ---- edited files

# Prints the paths of the sudo files that people have edited, among those that the playbook `users` has written.
# The playbook writes a file gridtui-user-ACCOUNT with two lines: a comment and one rule.
list_edited_user_rules() {
    local path suffix account original_rule
    for path in /etc/sudoers.d/gridtui-user-*; do
        suffix=${path##*/gridtui-user-}
        case $suffix in
            *.* | *'~') continue ;; # sudo ignores these files
        esac
        # Because sudo ignores a name with a dot, the file's name has a + for each dot in the account's name.
        account=$(echo "$suffix" | tr + .)
        original_rule="$account ALL=(ALL:ALL) NOPASSWD: ALL"
        # Does the file have any line other than these two?
        if grep -qsvxF -e '# Written by the playbook users.' -e "$original_rule" "$path"; then
            printf '%s\n' "$path"
        fi
    done
}

# inspect_edits PLAYBOOK...
# Prints a section for each playbook, with the edited files that its next run would overwrite.
inspect_edits() {
    local playbook
    for playbook; do
        begin_section "edits_$playbook"
        if [ "$playbook" = users ]; then
            list_edited_user_rules
        else
            list_overwritten_files "$playbook"
        fi
    done
}

# ---- firewall
# A new node may lack ss, so these functions read the tables in /proc/net (proc(5)). There, column 2 is the local
# address, column 4 the state, and column 10 the inode. The state 0A is a listening TCP socket, and 07 an unconnected
# UDP socket.

# Prints `PROTOCOL ADDRESS:PORT INODE` for each listening socket. The address and the port are hexadecimal.
list_listening_sockets() {
    local table
    for table in tcp tcp6 udp udp6; do
        # ${table%6} is the name without the 6: tcp or udp.
        awk -v protocol="${table%6}" '
            BEGIN { listening = (protocol == "tcp") ? "0A" : "07" }
            $4 == listening { print protocol, $2, $10 }
        ' "/proc/net/$table"
    done
}

# Prints `INODE PROGRAM` for each process that holds a listening socket.
list_listening_programs() {
    # awk first collects the listening sockets from the tables. Those for IPv6, tcp6 and udp6, may be missing.
    # Then it reads its input, the file `-`, where find prints `/proc/PID/fd socket:[INODE]` for each open socket.
    # For a listening one, it takes the program's name from /proc/PID/comm.
    find /proc/[0-9]*/fd -lname 'socket:*' -printf '%h %l\n' | awk '
        FILENAME != "-" {
            if ($4 == "0A" || $4 == "07") listening["socket:[" $10 "]"] = 1
            next
        }
        $2 in listening {
            name_file = $1
            sub("fd$", "comm", name_file)
            program = ""
            getline program <name_file
            close(name_file)

            inode = $2
            gsub(/[^0-9]/, "", inode)
            print inode, program
        }
    ' /proc/net/tcp* /proc/net/udp* -
}

# Prints the sections about listening ports, for losses_firewall.py.
inspect_firewall() {
    begin_section sockets
    list_listening_sockets
    begin_section programs
    list_listening_programs
    # The first and the last port that the kernel gives to clients.
    begin_section ephemeral
    cat /proc/sys/net/ipv4/ip_local_port_range
    # The UDP port of the mesh, gridtui's encrypted network between the nodes.
    begin_section mesh_port
    sed -n 's/^ListenPort = //p' /etc/gridtui/mesh/peers
}

# ---- ssh

# Prints sshd's current settings as `keyword value`, with the keyword in lower case.
print_sshd_settings() {
    local settings
    # With Match blocks, some versions of sshd need an example of a connection.
    if ! settings=$(sshd -T); then
        settings=$(sshd -T -C user=root,host=localhost,addr=127.0.0.1,lport=1)
    fi
    # From OpenSSH 10.4, the keywords have mixed case.
    printf '%s\n' "$settings" | awk '{ print tolower($1) substr($0, length($1) + 1) }'
}

# Prints the sections about sshd, for losses_ssh.py. Those about the accounts come from losses_ssh.sh.
inspect_ssh() {
    # The first complaint of `sshd -t` about a file in /etc/ssh, except for harmless warnings.
    begin_section sshd_error
    sshd -t 2>&1 >/dev/null | grep -F /etc/ssh/ | grep -v -E '(Deprecated|Unsupported) option' | head -n 1

    begin_section sshd
    print_sshd_settings

    # Forwarding X11 needs this program.
    begin_section xauth
    command -v xauth
}

# ---- updates

# Prints the sections about the node's own automatic updates. A section is empty if the answer is no.
inspect_updates() {
    # Does systemd run?
    begin_section systemd
    ls -d /run/systemd/system

    # Does apt or dnf reboot the node after updates?
    begin_section reboots
    apt-config dump Unattended-Upgrade::Automatic-Reboot | grep -E '^[^ ]*Reboot "(true|1|yes)"'
    grep -E '^reboot *= *when' /etc/dnf/automatic.conf

    # Which of their timers has someone masked?
    begin_section masked
    systemctl list-unit-files --no-legend --state=masked 'apt-daily*.timer' 'dnf*-automatic.timer' | cut -d ' ' -f 1
}

# ---- users

# Prints the uids that have a process which is not a zombie.
list_busy_uids() {
    # Each process has a line such as `State: Z (zombie)`, and later a line `Uid: 1000 ...`.
    grep -hE '^(State|Uid):' /proc/[0-9]*/status | awk '
        $1 == "State:" { state = $2 }
        $1 == "Uid:" && state != "Z" { print $2 }
    ' | sort -u
}

# Prints the sections about the accounts that the playbook `users` manages, for losses_users.py.
inspect_users() {
    # The playbook's own record of the people whom it manages.
    begin_section people
    cat /var/lib/gridtui/users.json

    begin_section edited_rules
    list_edited_user_rules

    # NAME:UID of each local account.
    begin_section uids
    cut -d : -f 1,3 /etc/passwd

    begin_section busy_uids
    list_busy_uids

    # The people whose keys the playbook has revoked. Each line of the file is `KEY NAME`.
    begin_section revoked
    cut -d ' ' -f 2 /var/lib/gridtui/leavers-keys | sort -u

    # The playbook locks an account by setting its expiry date, the eighth field, to day 1.
    begin_section locked
    awk -F : '$8 == 1 { print $1 }' /etc/shadow
}
