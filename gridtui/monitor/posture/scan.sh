# shellcheck shell=sh disable=SC2086,SC2154
# Collect the facts about a node's security, for `gridtui posture`. The scan changes nothing on the node.
#
# It runs on the node in /bin/sh (dash, bash or busybox). protocol.py builds it and parses its output.
# Comment lines and indentation are removed before it is sent. These variables are set before it starts:
#   NONCE            a random word that marks the beginning of each section of the output
#   MAY_SUDO         1 if the scan may try to become root with sudo
#   CACHED_CHECKSUM  the checksum of the services that the controller remembers from the last scan, or empty
#   q                the text of this whole script, including the three variables above (see protocol.COMMAND)
# These are set only under sudo, which hides who logged in:
#   U                the login user
#   C                the login's SSH_CONNECTION
#   IS_RERUN         1 if the script has started itself again with sudo
# `main` sets these for all functions:
#   uid              the user id under which the scan runs
#   with_timeout     `timeout 30`, to put before a command that may hang; empty if the node has no working `timeout`
#
# The output is a series of sections. The line `@NONCE name` begins one, and `@NONCE name ?reason` says that one is
# unavailable. Each section is cut to a fixed size, so that the whole output stays below protocol.LIMIT.
LC_ALL=C
PATH=/usr/sbin:/usr/bin:/sbin:/bin:/usr/local/sbin:/usr/local/bin:$PATH
export LC_ALL PATH
# Patterns such as * are expanded only between `set +f` and `set -f`.
set -f
# Error messages are dropped, and no command may wait for input.
exec 2>/dev/null </dev/null

# ---- output ----

# have PROGRAM: succeed if the program is installed.
have() {
    command -v "$1" >/dev/null
}

# begin_section NAME: print the line that begins a section.
begin_section() {
    local name="$1"
    echo # the previous output may lack its last newline
    echo "@$NONCE $name"
}

# report_unavailable NAME REASON: print the line that says why a section cannot be collected.
report_unavailable() {
    local name="$1"
    local reason="$2"
    echo # the previous output may lack its last newline
    echo "@$NONCE $name ?$reason"
}

# limit_output LINES [BYTES]: copy the first lines of the input, and of each line at most BYTES (default: 400).
limit_output() {
    local max_lines="$1"
    local max_bytes="${2:-400}"
    head -n "$max_lines" | cut -b "1-$max_bytes"
}

# ---- the login ----

# Set login_user and ssh_connection ("CLIENT_ADDRESS CLIENT_PORT LOCAL_ADDRESS LOCAL_PORT"). They decide which of
# sshd's Match blocks apply. A root shell will evaluate them, so a value with unexpected characters is replaced.
# Under sudo, U and C have the values of the original login.
identify_login() {
    login_user=${U:-$(id -un)}
    case $login_user in
        *[\',[:cntrl:]]* | '') login_user=root ;; # a directory's names may have spaces, `@` or a backslash
    esac

    ssh_connection=${C:-${SSH_CONNECTION:-}}
    case $ssh_connection in
        *[!0-9A-Fa-f:.\ ]* | '') ssh_connection='127.0.0.1 0 127.0.0.1 22' ;;
    esac
}

# Succeed if the scan runs as root. `main` sets uid.
is_root() {
    [ "$uid" = 0 ]
}

# Succeed if the scan should try to become root. It tries only once, because sudo logs each refusal.
should_try_sudo() {
    ! is_root && [ "$MAY_SUDO" = 1 ] && [ -z "${IS_RERUN:-}" ] && have sudo
}

# Run this whole script again as root, for the same login. Fail if sudo refuses or needs a password.
# The script goes through a pipe, because sudo logs its whole command line.
# $q is the text of this script. The new shell reads the variables and that text into its own q, and runs it.
rerun_as_root() {
    local variables="IS_RERUN=1 U='$login_user' C='$ssh_connection'"
    # shellcheck disable=SC2016
    printf '%s\n' "$variables" "$q" | sudo -n -u root /bin/sh -c 'q=$(cat); eval "$q"'
}

# ---- the node ----

# Section `who`: the uid of the scan, the login user, and the node's time in seconds since the epoch.
scan_who() {
    begin_section who
    echo "$uid"
    printf '%s\n' "$login_user"
    date +%s
}

# Section `os`: the file os-release, which names the distribution.
scan_os() {
    begin_section os
    {
        cat /etc/os-release || cat /usr/lib/os-release
    } | limit_output 40
}

# Section `container`: `yes` if the node is a container, otherwise `no`.
scan_container() {
    begin_section container
    if [ -e /.dockerenv ] || [ -e /run/.containerenv ] || [ -e /run/systemd/container ]; then
        echo yes
    else
        echo no
    fi
}

# ---- listening ports ----

# Sections `ports.ss` and `ports.units`, or without ss `ports.proc`: the listening TCP and UDP sockets.
# `ports.units` tells which systemd unit each socket belongs to. If nothing works, report `ports` as unavailable.
scan_ports() {
    local sockets=''
    # The options mean: no header, numeric, listening, TCP, UDP, with the processes.
    if have ss && sockets=$(ss -H -n -l -t -u -p) && [ -n "$sockets" ]; then
        begin_section ports.ss
        echo "$sockets" | limit_output 600
        begin_section ports.units
        print_cgroups_of_listeners "$sockets"
    elif [ -r /proc/net/tcp ]; then
        begin_section ports.proc
        print_sockets_from_proc
    else
        report_unavailable ports 'cannot read /proc/net'
    fi
}

# print_cgroups_of_listeners SOCKETS: print the cgroup, and so the systemd unit, of each process in the output of ss.
# A line looks like `/proc/812/cgroup:0::/system.slice/ssh.service`.
print_cgroups_of_listeners() {
    local sockets="$1"
    local pid_field pid

    # Collect the files in "$@", so that one grep reads them all.
    set --
    for pid_field in $(echo "$sockets" | grep -o 'pid=[0-9]*' | sort -u | head -n 200); do
        pid=${pid_field#pid=}
        set -- "$@" "/proc/$pid/cgroup"
    done

    if [ $# -gt 0 ]; then
        # systemd's line begins with `0::` under cgroup v2, and with `1:name=systemd:` or similar under v1.
        grep -HE '^(0::|[0-9]+:name=systemd:)' "$@" | limit_output 600
    fi
}

# Print the listening sockets from the tables in /proc/net. Each line begins with the name of its table.
print_sockets_from_proc() {
    # A row begins with its number, the local and the remote ADDRESS:PORT in hexadecimal, and the state.
    # The state 0A is a listening TCP socket, and 07 is a UDP socket without a peer.
    local listening='^ *[0-9]+: [0-9A-F]+:[0-9A-F]{4} [0-9A-F]+:[0-9A-F]{4} (0A|07) '
    local table
    for table in tcp tcp6 udp udp6; do
        if [ -r "/proc/net/$table" ]; then
            grep -E "$listening" "/proc/net/$table" | sed "s/^/$table /" | cut -b 1-120 | head -n 300
        fi
    done
}

# Section `ports.sshd`: the ports on which systemd listens for sshd, as in `ssh.socket Listen=[::]:22 (Stream)`.
# With socket activation systemd holds sshd's ports, whatever sshd_config says.
scan_sshd_sockets() {
    local unit
    begin_section ports.sshd
    for unit in ssh.socket sshd.socket; do
        if $with_timeout systemctl -q is-active "$unit"; then
            $with_timeout systemctl show -p Listen "$unit" | sed "s/^/$unit /"
        fi
    done | limit_output 32
}

# ---- sshd ----

# Sections `sshd.*`: the settings of sshd, both as sshd itself reports them and as its files have them.
#   sshd.none        sshd is not installed
#   sshd.effective   the settings for our login, from `sshd -T`, which needs root
#   sshd.error       otherwise, the first line of its configuration that it rejects, if there is one
#   sshd.options     the settings on the command line of the running sshd
#   sshd.files       its configuration files, if the main one is readable
scan_sshd() {
    local sshd options settings config_file
    sshd=$(command -v sshd) || sshd=''
    if [ -z "$sshd" ]; then
        begin_section sshd.none
        return
    fi

    options=$(print_running_sshd_options)
    # Put the options into "$@", one for each line. An option may contain spaces.
    local usual_ifs="$IFS"
    IFS='
'
    set -- $options
    IFS=$usual_ifs

    read_effective_sshd_settings "$sshd" "$@" # sets `settings`
    if [ -n "$settings" ]; then
        begin_section sshd.effective
        echo "$settings" | limit_output 200 2000
    else
        begin_section sshd.error
        # sshd only warns of options that it no longer has.
        "$sshd" "$@" -t 2>&1 | grep -E ' line [0-9]+: ' | grep -vE '(Deprecated|Unsupported) option' | limit_output 1
    fi

    # Only the files show the Match blocks for other logins.
    find_sshd_config_file "$@" # sets `config_file`
    if [ -r "$config_file" ]; then
        begin_section sshd.options
        # Write the options as lines of sshd_config: `-oCiphers=x` as `Ciphers=x`, and `-p22` as `Port 22`.
        echo "$options" | sed -n -e 's/^-o//p' -e 's/^-p/Port /p' | limit_output 30 2000
        begin_section sshd.files
        print_sshd_files "$config_file"
    elif [ -z "$settings" ]; then
        report_unavailable sshd 'needs root'
    fi
}

# Print the options -o, -f and -p of the running sshd, one per line. Print nothing if no sshd is found.
# They override its files: Enterprise Linux 8 passes its algorithms this way.
print_running_sshd_options() {
    local candidate pid
    # systemctl prints `MainPID=812`, and the file has only the number.
    for candidate in $($with_timeout systemctl show -p MainPID sshd.service ssh.service) $(cat /run/sshd.pid); do
        pid=${candidate#MainPID=}
        # The process must really be an sshd that runs as root. Its status then has `Uid:`, a tab and 0.
        if grep -qx sshd "/proc/$pid/comm" && grep -q '^Uid:.0' "/proc/$pid/status"; then
            tr '\0' ' ' <"/proc/$pid/cmdline" | extract_sshd_options
            return
        fi
    done
}

# Read sshd's command line from the input, and print its options -o, -f and -p, one per line.
# For `sshd: /usr/sbin/sshd -D -p 22 -oCiphers=x [listener] 0 of 10-100 startups` that is `-p22` and `-oCiphers=x`.
extract_sshd_options() {
    # Since OpenSSH 8.2 the command line is one string, so it is split before each option.
    local drop_status='s/ \[listener\].*//'
    local drop_trailing_spaces='s/ *$//'
    local split_before_options='s/ -/\n-/g'
    # Flags without a value may stand before the letter: `-Df FILE` is printed as `-fFILE`.
    local print_wanted_options='s/^-[46Deq]*\([ofp]\) */-\1/p'
    sed -e "$drop_status" -e "$drop_trailing_spaces" -e "$split_before_options" | sed -n "$print_wanted_options"
}

# read_effective_sshd_settings SSHD [OPTION...]: ask sshd which settings apply to login_user and ssh_connection.
# Set `settings` to the output of `sshd -T`. It is empty if sshd fails, as it does without root.
read_effective_sshd_settings() {
    local sshd="$1"
    shift

    # ssh_connection is "CLIENT_ADDRESS CLIENT_PORT LOCAL_ADDRESS LOCAL_PORT".
    local client_address="${ssh_connection%% *}" # the first word
    local local_port="${ssh_connection##* }"     # the last word
    local without_port="${ssh_connection% *}"    # all but the last word
    local local_address="${without_port##* }"
    local login="user=$login_user,host=$client_address,addr=$client_address"

    if settings=$("$sshd" "$@" -T -C "$login,laddr=$local_address,lport=$local_port"); then
        return
    fi
    # sshd may have refused the local address or port, so try again without them.
    settings=$("$sshd" "$@" -T -C "$login") || settings=''
}

# find_sshd_config_file [OPTION...]: set `config_file` to the main file of an sshd with these options.
find_sshd_config_file() {
    local option
    config_file=/etc/ssh/sshd_config
    if [ ! -e "$config_file" ]; then
        config_file=/usr/etc/ssh/sshd_config
    fi
    for option in "$@"; do
        case $option in
            -f*) config_file=${option#-f} ;; # the option is `-fFILE`
        esac
    done
}

# print_sshd_files MAIN_FILE: print sshd's main file, and then all those that it includes, directly or not.
# This is a subshell, so that IFS does not stay changed.
print_sshd_files() (
    newline='
'
    IFS=$newline
    next_files=$1
    printed_files=$newline
    # Each round prints the files that the round before has included. No file is printed twice, so the loop ends.
    while [ -n "$next_files" ]; do
        files=$next_files
        next_files=''
        for file in $files; do
            case $printed_files in
                *"$newline$file$newline"*) continue ;;
            esac
            printed_files=$printed_files$file$newline
            print_sshd_file "$file"
            next_files=$next_files$(list_included_files "$file")$newline
        done
    done
)

# print_sshd_file FILE: print the line `file PATH`, and then `unreadable` or the lines that are not comments or empty.
print_sshd_file() {
    local file="$1"
    echo "file $file"
    if [ -r "$file" ]; then
        # Each line gets a leading space, so that it cannot be mistaken for `file` or `unreadable`.
        sed 's/^/ /' "$file" | grep -vE '^ [[:space:]]*(#|$)' | limit_output 2000
    else
        echo unreadable
    fi
}

# list_included_files FILE: print the files that the `Include` lines of one of sshd's files name, one per line.
# IFS must be a line break, because a path may have spaces.
list_included_files() {
    local file="$1"
    local keyword='^[[:space:]]*[Ii][Nn][Cc][Ll][Uu][Dd][Ee][[:space:]=]'
    local patterns included
    # A line may have several patterns, each with or without quotes. Relative ones are in /etc/ssh.
    patterns=$(
        sed -n "s/${keyword}[[:space:]=]*//p" "$file" |
            grep -oE '"[^"]+"|[^[:space:]"]+' |
            sed -e 's/"//g' -e 's,^[^/],/etc/ssh/&,'
    )
    set +f
    for included in $patterns; do
        if [ -f "$included" ]; then
            printf '%s\n' "$included"
        fi
    done
    set -f
}

# ---- the firewall ----

# Sections `firewall.*`: how the input chains end, and which ports of containers are published (`firewall.dnat.*`).
# Container engines publish a port with a DNAT rule, and such packets bypass the input chains.
# It asks nft, iptables and ip6tables. If none answers, it reports `firewall` as unavailable if nft is installed, and
# otherwise prints the section `firewall.none`.
scan_firewall() {
    if ! is_root; then
        report_unavailable firewall 'needs root'
        return
    fi

    local ruleset program
    local nft_answered=no
    local iptables_answered=no

    # This empty section says that the scan has looked for published ports.
    begin_section firewall.dnat
    if have nft && ruleset=$(nft list ruleset); then
        nft_answered=yes
        begin_section firewall.nft
        echo "$ruleset" | summarise_nft_input_chains | limit_output 60 600
        begin_section firewall.dnat.nft
        echo "$ruleset" | select_nft_container_rules | limit_output 210 200
    fi

    for program in iptables ip6tables; do
        have "$program" || continue
        if scan_iptables_input "$program" "$nft_answered"; then
            iptables_answered=yes
        fi
        # This is needed even if nft has answered: not every nft can show the rules of iptables.
        scan_iptables_container_rules "$program"
    done

    if [ "$nft_answered" = yes ] || [ "$iptables_answered" = yes ]; then
        return
    fi
    if have nft; then
        report_unavailable firewall 'nft could not list its rules'
    else
        begin_section firewall.none
    fi
}

# Read the output of `nft list ruleset`, and print one line for each input chain:
# `FAMILY TABLE|CHAIN|the line with its policy|its last rule`.
summarise_nft_input_chains() {
    awk '
        /^table / {
            table = $2 " " $3
        }
        /^[ \t]+chain / {
            chain = $2
            in_input_chain = 0
        }
        /^[ \t]+type filter hook input / {
            in_input_chain = 1
            policy_line = $0
            last_rule = ""
            next
        }
        # A closing brace ends the chain.
        in_input_chain && /^[ \t]+}$/ {
            print table "|" chain "|" policy_line "|" last_rule
            in_input_chain = 0
            next
        }
        in_input_chain && NF > 0 {
            last_rule = $0
        }'
}

# Read the output of `nft list ruleset`, and print the first 200 rules by which Docker or podman publish a port
# to the network, as `FAMILY TABLE/CHAIN RULE`. The engines' rules are known by the names of their tables or chains.
# Print `covered` for the rule with which gridtui's playbook `firewall` protects such ports. It is known by its comment.
select_nft_container_rules() {
    awk '
        /^table / {
            family = $2
            table = $3
        }
        /^[ \t]+chain / {
            chain = $2
        }
        / drop comment "gridtui: published ports"/ {
            print "covered"
        }
        # A rule for 127.x.x.x publishes the port only on the node itself.
        / dnat / && !/daddr 127\./ {
            is_container_table = (table ~ /^(netavark|docker-bridges|cni_hostport)$/)
            is_container_chain = (chain ~ /^(DOCKER$|DOCKER-INGRESS|NETAVARK-DN-|CNI-DN-)/)
            if ((is_container_table || is_container_chain) && printed < 200) {
                printed++
                # Assigning a field makes awk drop the indentation and repeated spaces.
                $1 = $1
                print family, table "/" chain, $0
            }
        }'
}

# uses_nftables PROGRAM: succeed if this iptables or ip6tables keeps its rules in nftables. The other kind is "legacy".
uses_nftables() {
    local program="$1"
    "$program" -V | grep -q nf_tables
}

# has_legacy_table PROGRAM TABLE: succeed if the kernel has loaded this table of legacy iptables or ip6tables.
# The scan queries a legacy table only then, because the query would load its kernel modules.
has_legacy_table() {
    local program="$1"
    local table="$2"
    local loaded_tables=/proc/net/ip_tables_names
    if [ "$program" = ip6tables ]; then
        loaded_tables=/proc/net/ip6_tables_names
    fi
    grep -q "^$table\$" "$loaded_tables"
}

# scan_iptables_input PROGRAM NFT_ANSWERED: print the section `firewall.PROGRAM`, with the policy and the last rule
# of the chain INPUT. NFT_ANSWERED is `yes` or `no`. Fail if there is no such section.
scan_iptables_input() {
    local program="$1"
    local nft_answered="$2"
    local rules

    # If nft has answered, it has listed the rules in nftables already, so only legacy rules could be new.
    # A legacy program has no other rules either. In both cases, there is nothing to print without the legacy table.
    if [ "$nft_answered" = yes ] || ! uses_nftables "$program"; then
        has_legacy_table "$program" filter || return 1
    fi
    # -w 3 waits up to three seconds for the lock of iptables.
    rules=$("$program" -w 3 -S INPUT) || return 1

    begin_section "firewall.$program"
    echo "$rules" | sed -n '1p;$p' | limit_output 2 # the first and the last line
    return 0
}

# scan_iptables_container_rules PROGRAM: print the section `firewall.dnat.PROGRAM`, if containers publish ports.
# It has the rules that publish them, and then the chain DOCKER-USER, in which administrators restrict them.
scan_iptables_container_rules() {
    local program="$1"
    local publishes_port='^-A (DOCKER |DOCKER-INGRESS|NETAVARK-DN-|CNI-DN-).*-j DNAT'
    local only_on_loopback='[^!] -d 127\.' # `! -d` would mean the opposite
    local rules

    # A legacy table that is not loaded has no rules.
    if ! uses_nftables "$program" && ! has_legacy_table "$program" nat; then
        return
    fi
    # The last grep fails if no rule is left.
    rules=$("$program" -w 3 -t nat -S | grep -E "$publishes_port" | grep -v "$only_on_loopback") || return

    begin_section "firewall.dnat.$program"
    echo "$rules" | limit_output 200 200
    "$program" -w 3 -S DOCKER-USER | limit_output 100 200
}

# ---- updates ----

# Section `updates.apt` or `updates.dnf`: the pending updates, according to the package lists that the node has.
scan_updates() {
    if have apt-get; then
        scan_apt_updates
    elif ! have dnf && ! have yum; then
        report_unavailable updates 'neither apt nor dnf'
    elif is_root; then
        scan_dnf_updates
    else
        report_unavailable updates 'needs root'
    fi
}

# print_listed_time PATH: print `listed` and the time of the file's last change, in seconds since the epoch.
# The latest of these times tells when the package lists were fetched.
print_listed_time() {
    local path="$1"
    echo "listed $(stat -L -c %Y "$path")"
}

# Section `updates.apt`: when the lists were fetched, `list NAME` for each of them, and `Inst ...` for each update.
# The last line is `complete`, unless apt has failed or timed out.
scan_apt_updates() {
    local apt=/var/lib/apt
    local path plan
    begin_section updates.apt

    # `apt update` changes these directories, and the periodic updates touch the stamps.
    for path in $apt/lists $apt/lists/partial $apt/periodic/update-success-stamp $apt/periodic/update-stamp; do
        if [ -e "$path" ]; then
            print_listed_time "$path"
        fi
    done
    # shellcheck disable=SC2010
    ls $apt/lists | grep -E '_(Packages|InRelease|Release)' | sed 's/^/list /' | limit_output 100

    # -s only simulates the upgrade. Updates that are held back count too.
    if plan=$(nice -n 10 $with_timeout apt-get -s -q -o Debug::NoLocking=1 --ignore-hold dist-upgrade); then
        # A line is like `Inst openssl [3.0.2-1] (3.0.2-2 Ubuntu:22.04/jammy-security [amd64])`.
        echo "$plan" | grep '^Inst ' | limit_output 500 && echo complete
    fi
}

# Section `updates.dnf`: when the lists were fetched, and the security advisories that are not installed yet.
# The last line is `complete`, unless dnf or yum has failed or timed out.
scan_dnf_updates() {
    local manager=dnf
    local newest_list include_held advisories
    if ! have dnf; then
        manager=yum
    fi
    begin_section updates.dnf

    set +f
    # Each repository has a repomd.xml in the cache of dnf 4, dnf 5 or yum. `ls -t` lists the newest first.
    set -- /var/cache/dnf/*/repodata/repomd.xml \
        /var/cache/libdnf5/*/repodata/repomd.xml \
        /var/cache/yum/*/*/*/repomd.xml
    set -f
    # shellcheck disable=SC2012
    newest_list=$(ls -dt "$@" | head -n 1)
    if [ -n "$newest_list" ]; then
        print_listed_time "$newest_list"
    fi

    # Updates that are held back count too. dnf 5, to which `dnf` may be a link, has another option for that.
    case $(readlink -f "$(command -v "$manager")") in
        */dnf5) include_held='--setopt=disable_excludes=*' ;;
        *) include_held='--disableexcludes=all --disableplugin=versionlock' ;;
    esac
    # -C uses only the cached lists.
    if advisories=$(nice -n 10 $with_timeout "$manager" -q -C $include_held updateinfo list --security); then
        echo "$advisories" | limit_output 500 && echo complete
    fi
}

# Section `automatic.apt` or `automatic.dnf`: whether updates are installed automatically.
scan_automatic_updates() {
    if have apt-config; then
        scan_unattended_upgrades
    elif have dnf || have yum; then
        scan_dnf_automatic
    else
        report_unavailable automatic 'neither apt nor dnf'
    fi
}

# Section `automatic.apt`: apt's periodic settings, `program` if unattended-upgrades is installed, and `timer STATE`.
scan_unattended_upgrades() {
    begin_section automatic.apt
    apt-config dump | grep -E '^APT::Periodic::(Enable|Unattended-Upgrade|Update-Package-Lists) ' | limit_output 8
    if have unattended-upgrade; then
        echo program
    fi
    if is_systemd_running; then
        echo "timer $(systemctl is-enabled apt-daily-upgrade.timer)"
    fi
}

# Section `automatic.dnf`: `TIMER STATE` for each timer of dnf-automatic, and its setting apply_updates.
scan_dnf_automatic() {
    local timer
    begin_section automatic.dnf
    for timer in dnf-automatic.timer dnf-automatic-install.timer dnf5-automatic.timer; do
        echo "$timer $(systemctl is-enabled "$timer")"
    done
    grep -hE '^[[:space:]]*apply_updates[[:space:]]*=' /etc/dnf/automatic.conf /etc/dnf/dnf5-plugins/automatic.conf |
        limit_output 4
}

# Section `reboot`: the lines of print_reboot_signs in next_boot.sh, which is put in front of this script.
scan_reboot() {
    begin_section reboot
    set +f
    print_reboot_signs
    set -f
    echo complete
}

# ---- accounts and files ----

# Section `accounts`: `uid0 NAME` for each account with uid 0, and `empty NAME` for each one without a password.
# The last line is `shadow` if /etc/shadow was readable.
scan_accounts() {
    # Skip comments, and lines that begin with + or -. They refer to NIS, where an empty field means "as in NIS".
    local skip_other_lines='NF < 2 || /^[ \t]*[-+#]/ { next }'
    # The fields of a line are NAME:PASSWORD:UID in /etc/passwd, and NAME:PASSWORD in /etc/shadow.
    # shellcheck disable=SC2016
    local print_uid0='$3 == 0 { print "uid0 " $1 }'
    # shellcheck disable=SC2016
    local print_empty='$2 == "" { print "empty " $1 }'

    begin_section accounts
    awk -F: "$skip_other_lines $print_uid0 $print_empty" /etc/passwd | limit_output 50
    if [ -r /etc/shadow ]; then
        awk -F: "$skip_other_lines $print_empty" /etc/shadow | limit_output 50
        echo shadow
    fi
}

# Section `accounts.directories`: `NAME (from SERVICE)` for each account with uid 0 in a directory such as LDAP.
# This uses directories.sh of `gridtui users`, which is put in front of this script.
scan_directories() {
    local TIMED_OUT=124 # the exit status of `timeout`
    local service roots=''
    for service in $(list_services); do
        # sssd ignores the uid 0; see min_id in sssd.conf(5).
        if [ "$service" = sss ] || ! is_directory "$service"; then
            continue
        fi
        if [ -n "$(check_directory "$service")" ] || ! roots=$roots$(list_directory_roots "$service"); then
            report_unavailable accounts.directories "the directory $service does not answer"
            return
        fi
    done
    begin_section accounts.directories
    printf '%s\n' "$roots" | limit_output 50
}

# list_directory_roots SERVICE: print a line break and `NAME (from SERVICE)` for each account. Fail if it hangs.
list_directory_roots() {
    local service="$1"
    local first
    first=$($with_timeout getent -s "$service" passwd 0)
    [ $? != "$TIMED_OUT" ] || return 1
    [ -n "$first" ] || return 0

    # A lookup finds only one account, and a directory need not list any. `compat` repeats /etc/passwd.
    {
        printf '%s\n' "$first"
        timeout "$LOOKUP_SECONDS" getent -s "$service" passwd
    } | awk -F: -v service="$service" '
        FILENAME != "-" { is_local[$0] = 1; next }
        $3 == 0 && !($0 in is_local) && !seen[$1]++ { printf "\n%s (from %s)", $1, service }
    ' /etc/passwd -
}

# Section `sudo`: the lines of the sudoers files that allow something without a password.
scan_sudoers() {
    local file name
    if ! is_root; then
        report_unavailable sudo 'needs root'
        return
    fi

    begin_section sudo
    # Without sudo, the section stays empty.
    have sudo || return
    set +f
    for file in /etc/sudoers /etc/sudoers.d/*; do
        name=${file#/etc/sudoers.d/}
        # sudo ignores names that contain a dot or end with a tilde (sudoers(5)).
        case $name in
            *.* | *~) continue ;;
        esac
        if [ -f "$file" ]; then
            print_passwordless_rules "$file"
        fi
    done
    set -f
}

# print_passwordless_rules FILE: print the lines of a sudoers file that switch the password off, except comments.
print_passwordless_rules() {
    local file="$1"
    # While a line ends with a backslash, sed appends the next line, and removes the backslash and the line break.
    sed -e ':join' -e '/\\$/N' -e 's/\\\n//' -e 't join' "$file" |
        grep -E 'NOPASSWD|!authenticate' |
        grep -vE '^[[:space:]]*#' |
        limit_output 50
}

# Section `writable`: the system directories, and the files directly in them, that every user may change.
scan_writable_files() {
    local program_folders='/usr/local/sbin /usr/local/bin /usr/sbin /usr/bin /sbin /bin'
    local config_folders='/etc /etc/cron.d /etc/sudoers.d /etc/pam.d /etc/ssh /etc/ssh/sshd_config.d'
    local unit_folders='/etc/systemd/system /usr/lib/systemd/system'
    local folder
    begin_section writable
    for folder in $program_folders $config_folders $unit_folders; do
        # Links are skipped: their own mode always allows everything.
        if [ -d "$folder" ] && [ ! -L "$folder" ]; then
            $with_timeout find "$folder" -maxdepth 1 ! -type l -perm -0002 # 0002: others may write
        fi
    done | limit_output 20
}

# ---- the kernel ----

# Section `mac` (mandatory access control): the active security modules, and the state of AppArmor and SELinux.
scan_access_control() {
    begin_section mac
    print_first_line lsm /sys/kernel/security/lsm
    print_first_line apparmor /sys/module/apparmor/parameters/enabled
    print_first_line selinux /sys/fs/selinux/enforce
}

# print_first_line LABEL FILE: print the label and the file's first line. Print nothing if the file is unreadable.
print_first_line() {
    local label="$1"
    local file="$2"
    local line=''
    # Some of the kernel's files have no final newline. Then `read` fails, but it still sets the variable.
    read -r line <"$file"
    if [ -n "$line" ]; then
        echo "$label $line"
    fi
}

# Section `sysctls`: kernel settings that matter for security, as in `/proc/sys/kernel/sysrq:176`.
scan_sysctls() {
    local names='
        kernel/randomize_va_space kernel/kptr_restrict kernel/dmesg_restrict kernel/unprivileged_bpf_disabled
        kernel/yama/ptrace_scope kernel/sysrq
        fs/protected_hardlinks fs/protected_symlinks fs/protected_fifos fs/protected_regular fs/suid_dumpable
        net/ipv4/tcp_syncookies net/ipv4/ip_forward net/ipv4/conf/all/rp_filter net/ipv4/conf/all/accept_redirects
        net/ipv4/conf/all/accept_source_route net/ipv4/conf/all/send_redirects net/ipv4/icmp_echo_ignore_broadcasts
        net/ipv6/conf/all/accept_redirects net/ipv6/conf/all/accept_source_route net/ipv6/conf/all/forwarding'
    local name
    begin_section sysctls

    # Collect the files in "$@", so that one grep prints them all, each with its name.
    set --
    for name in $names; do
        set -- "$@" "/proc/sys/$name"
    done
    # The shell's `read` would not work: it reads byte by byte, and these files allow only one read.
    grep -sH '' "$@" | limit_output 60
}

# Section `sysctls.redirects`: the settings by which single interfaces accept ICMP redirects.
# A line looks like `net/ipv4/conf/eth0/accept_redirects`. An interface that does not forward follows its own setting,
# even where `all` is 0 (the kernel's ip-sysctl.rst).
scan_redirects() {
    local file accepts forwards
    begin_section sysctls.redirects

    set +f
    set -- /proc/sys/net/ipv[46]/conf/*/accept_redirects
    set -f
    for file in "$@"; do
        case $file in
            */conf/all/* | */conf/lo/*) continue ;;
        esac
        accepts=''
        forwards=''
        read -r accepts <"$file"
        read -r forwards <"${file%/*}/forwarding" # in the same directory
        if [ "$accepts" = 1 ] && [ "$forwards" = 0 ]; then
            echo "${file#/proc/sys/}"
        fi
    done | limit_output 60
}

# ---- services and security tools ----

# Succeed if the node was booted with systemd.
is_systemd_running() {
    [ -d /run/systemd/system ]
}

# Section `clock`: whether systemd considers the clock synchronised, and the names of the running time daemons.
scan_clock() {
    # The kernel cuts the name of a process to 15 characters.
    local daemons='chronyd|ntpd|openntpd|ntpsec|systemd-timesyn|systemd-timesyncd'
    begin_section clock
    if have timedatectl && is_systemd_running; then
        $with_timeout timedatectl show -p NTP -p NTPSynchronized | limit_output 4
    fi
    set +f
    cat /proc/[0-9]*/comm | grep -xE "$daemons" | sort -u | limit_output 8
    set -f
}

# Section `ids`: the status file of the intrusion detection that the playbook `ids` sets up.
scan_intrusion_detection() {
    begin_section ids
    # Print the first 33 lines. That is one more than a valid status may have (see probes/ids.py).
    sed 33q /var/lib/gridtui/ids/status
}

# Section `lynis`: the result of the last run of the audit tool Lynis, or `lynis.none`.
scan_lynis() {
    local report=/var/log/lynis-report.dat
    if [ -r "$report" ]; then
        begin_section lynis
        grep -E '^(hardening_index|report_datetime_end|lynis_version)=' "$report" | limit_output 8
    elif is_root; then
        begin_section lynis.none
    else
        report_unavailable lynis 'needs root'
    fi
}

# Section `services`: a checksum of the units, and then how well `systemd-analyze security` finds each one sandboxed.
# That is slow. So if the checksum equals CACHED_CHECKSUM, print only the checksum, as the section `services.same`.
# Without systemd or systemd-analyze, print the empty section `services.none`.
scan_services() {
    local checksum exposures
    if ! is_systemd_running || ! have systemd-analyze; then
        begin_section services.none
        return
    fi

    checksum=$(list_units_and_their_files | cksum | tr -cd '0-9')
    if [ "$checksum" = "$CACHED_CHECKSUM" ]; then
        begin_section services.same
        echo "$checksum"
    elif exposures=$(nice -n 10 $with_timeout systemd-analyze security --no-pager) && [ -n "$exposures" ]; then
        begin_section services
        echo "$checksum"
        echo "$exposures" | limit_output 400 160
    else
        report_unavailable services 'systemd-analyze security returned no output'
    fi
}

# Print the names of all services, and a listing of the unit files. It changes when a unit is added or edited.
list_units_and_their_files() {
    systemctl list-units --type=service --all --plain --no-legend --no-pager | cut -d ' ' -f 1
    ls -lLR /etc/systemd/system /usr/lib/systemd/system
}

# ---- the whole scan ----

# Print all sections, as root if possible, and exit. Sets uid and with_timeout for the other functions.
main() {
    identify_login
    uid=$(id -u)
    # If this succeeds, the run as root has printed everything.
    if should_try_sudo && rerun_as_root; then
        exit 0
    fi

    with_timeout=''
    if timeout 5 true; then
        with_timeout='timeout 30'
    fi

    scan_who
    scan_os
    scan_container
    scan_ports
    scan_sshd_sockets
    scan_sshd
    scan_firewall
    scan_updates
    scan_automatic_updates
    scan_clock
    scan_accounts
    scan_sudoers
    scan_writable_files
    scan_access_control
    scan_sysctls
    scan_redirects
    scan_intrusion_detection
    scan_reboot
    scan_lynis
    # These come last, because they can be slow. If the scan times out, only their sections are lost.
    scan_directories
    scan_services

    # The CPU time that the scan has used.
    begin_section cost
    times
    begin_section end
    exit 0
}

main
