# Written by the playbook ids (intrusion detection). Applies its settings, and writes the report that `gridtui check`
# reads. The playbook's tasks and two timers run it as root, with one of these commands:
#
#   report                 write /var/lib/gridtui/ids/status (world-readable)
#   compare                compare files with the baseline; the list is in /var/lib/gridtui/ids/changes (root only)
#   init [anew]            create a baseline if these rules have none; with `anew`, always
#   look                   lines NAME=VALUE that the role needs before it changes anything
#   apply CHECK BASELINE CHANGED UNIT...   start the units, and reload the CHANGED paths; CHECK 1 only prints
#   banned_in JAIL         the addresses that a jail of fail2ban has banned
#   ban CHECK ADDRESS...   ban addresses that other nodes have banned
#   stop, leave CHANGES    before the undo, and after it
#
# The "baseline" is a database of file checksums, which the program AIDE makes and compares with the files. A "jail" is
# a list of addresses that fail2ban has banned. The jail gridtui-shared has those that other nodes have banned.
#
# The role prepends a line that sets these variables:
#   BANS    1 if fail2ban is set up, or 0
#   FILES   1 if AIDE is set up, or 0
#   AUDIT   `rules` if auditd is set up, `container` if it is wanted but impossible, or `none`
#
# Relative paths are in $FOLDER:
#   aide.db.gz   the baseline            aide.sum   its checksum
#   aide.rules   the checksum of the rules from which the baseline was made
#   compared     the result of the last comparison, as lines for the report
#   changes      AIDE's output in that comparison
#   status       the report
set -u
umask 077
LC_ALL=C
PATH=/usr/sbin:/usr/bin:/sbin:/bin
export LC_ALL PATH
FOLDER=/var/lib/gridtui/ids
# A copy of AIDE's configuration for the audit tool Lynis. Of the places that it searches, no package owns this one.
PUBLISHED=/usr/local/etc/aide.conf

# Prints an error, and exits.
die() {
    echo "$*" >&2
    exit 1
}

# ---- the report

# Prints the last hour's journal of sshd, sudo, su and login. It trusts only those entries of sshd that root has logged.
read_login_journal() {
    # Conditions that follow each other must all hold, and `+` means "or". _COMM is the name of the program.
    journalctl -q --no-pager -o short --since=-1h \
        _UID=0 _COMM=sshd + _UID=0 _COMM=sshd-session + _COMM=sudo + _COMM=su + _COMM=login
}

# Prints the number of failed logins in the last hour.
# A login counts once per wrong password, or once if it failed without one.
# For sudo, su and login, the wrong passwords are counted from the messages of PAM.
count_failed_logins() {
    read_login_journal | awk '
        # An entry begins like `Jan  1 12:00:00 web1 sshd[42]: `. Each connection has its own process, here `sshd[42]`.
        !match($0, /^[A-Z][a-z][a-z] [ 0-9][0-9] [0-9:]+ [^ ]+ [a-z-]+\[[0-9]+\]: /) { next }
        {
            prefix = substr($0, 1, RLENGTH - length(": "))
            text = substr($0, RLENGTH + 1)
            word_count = split(prefix, words, " ")
            process = words[word_count]
            if (process ~ /^sshd/) {
                note_ssh_event(process, text)
            } else if (text ~ /^pam_unix\([a-z-]+:auth\): authentication failure/) {
                local_failures++
            }
        }
        # Note what has happened to an SSH connection. One that is accepted later has not failed.
        function note_ssh_event(process, text) {
            if (text ~ /^Accepted /) accepted[process] = 1
            if (text ~ /^Failed (password|keyboard-interactive)/) wrong_passwords[process]++
            if (text ~ /^(Invalid user |Failed |error: maximum authentication attempts )/) failed[process] = 1
            if (text ~ /^Connection (closed|reset) by (authenticating|invalid) user /) failed[process] = 1
            if (text ~ /^Disconnected from (authenticating|invalid) user /) failed[process] = 1
        }
        END {
            total = local_failures + 0
            for (process in wrong_passwords) total += wrong_passwords[process]
            for (process in failed) {
                if (!(process in wrong_passwords) && !(process in accepted)) total++
            }
            print total
        }'
}

# Prints the number of distinct addresses in all jails. Fails if fail2ban does not answer.
count_bans() {
    local jails
    jails=$(timeout 20 fail2ban-client banned 2>/dev/null) || return 1
    # The answer is like [{'sshd': ['192.0.2.1', '2001:db8::1']}]. grep picks the quoted IPv4 and IPv6 addresses.
    echo "$jails" | grep -oE "'[0-9a-fA-F]*[.:][0-9a-fA-F.:]*'" | sort -u | wc -l
}

# Prints the report, as lines NAME=VALUE. gridtui/monitor/probes/ids.py reads it, and explains each line.
# `schema` is the version of the format, and the last line, `end=1`, shows that the report is complete.
print_report() {
    local ban_count
    echo schema=1
    echo "time=$(date +%s)"
    if [ "$BANS" = 1 ] && ban_count=$(count_bans); then
        echo "bans=$ban_count"
    fi
    echo "failed_logins=$(count_failed_logins)"

    if [ "$FILES" = 1 ]; then
        if [ -f aide.db.gz ]; then
            cat compared 2>/dev/null
        else
            echo baseline=missing
        fi
    fi

    # Without audit rules, report the reason: `container` or `none`.
    if [ "$AUDIT" != rules ]; then
        echo "audit=$AUDIT"
    elif systemctl -q is-active auditd; then
        echo audit=running
    else
        echo audit=stopped
    fi
    echo end=1
}

# Replaces the file `status` with a new report.
write_report() {
    print_report >status.$$ || return
    chmod 644 status.$$ || return
    mv -f status.$$ status
}

# ---- the baseline

# Prints AIDE's configuration: where the baseline is, and then our rules.
print_aide_config() {
    # The option was renamed in 0.17. Versions print `Aide 0.16`, `AIDE 0.18.3` or `AIDE, version 0.15.1`.
    local option=database_in
    if aide --version 2>&1 | grep -qiE '^aide[^0-9]*0\.1[0-6]'; then
        option=database
    fi
    # AIDE compares with the first file, and writes a new baseline to the second.
    printf '%s=file:%s\ndatabase_out=file:%s\n' $option $FOLDER/aide.db.gz $FOLDER/aide.db.new || return
    cat /etc/gridtui/aide.conf
}

# Runs AIDE with --init or --check. It does not use $PUBLISHED, because an update of AIDE can outdate that copy.
run_aide() {
    local action="$1"
    print_aide_config | aide --config=- "$action"
}

# create_baseline [anew]
# Creates a baseline, unless there is one for the current rules. With `anew`, it always does. Exits if AIDE fails.
create_baseline() {
    local when="${1-}"
    local rules_checksum
    rules_checksum=$(sha256sum </etc/gridtui/aide.conf)
    if [ "$when" != anew ] && [ -f aide.db.gz ] && [ "$rules_checksum" = "$(cat aide.rules 2>/dev/null)" ]; then
        return 0
    fi
    # The role's tasks look for this line, also in a dry run.
    echo 'made a baseline'
    # A dry run ends here. Only the command `apply` sets $CHECK before this.
    [ "${CHECK-0}" = 0 ] || return 0

    rm -f aide.db.new
    if ! run_aide --init >init.log 2>&1; then
        cat init.log >&2
        die "AIDE could not create a baseline"
    fi
    # Put the new baseline in place. If that fails, AIDE's log stays.
    if sha256sum <aide.db.new >aide.sum && mv -f aide.db.new aide.db.gz; then
        rm -f init.log
    fi
    echo "$rules_checksum" >aide.rules
    # No file differs from a new baseline.
    store_result 0 ok
}

# store_result CHANGED_FILES ok|changed
# Stores the result of a comparison, and updates the report. CHANGED_FILES is a number. The second argument is
# `changed` if someone has replaced the baseline itself.
store_result() {
    local changed_files="$1"
    local baseline_state="$2"
    printf 'changed=%s\nchanged_time=%s\nbaseline=%s\n' \
        "$changed_files" "$(date +%s)" "$baseline_state" >compared.new && mv -f compared.new compared
    write_report
}

# Prints the number of added, removed and changed files, from the summary in AIDE's output.
# The summary has lines such as `Added entries: 3`.
count_changed_files() {
    awk '
        /^ *(Added|Removed|Changed) entries:[ \t]*[0-9]+$/ { total += $NF }
        END { print total + 0 }' changes
}

# Compares the files with the baseline. It prints the beginning of AIDE's output, and then `changed=NUMBER`.
# It also stores the result for the report. Exits if the baseline is missing, or if AIDE fails.
compare_files() {
    local status count
    [ -f aide.db.gz ] || die "the baseline is missing"
    run_aide --check >changes.new 2>&1
    status=$?
    mv -f changes.new changes
    head -n 300 changes

    # AIDE adds 1 to its status for new files, 2 for removed ones and 4 for changed ones. Higher numbers are errors.
    case $status in
        0) count=0 ;;
        [1-7]) count=$(count_changed_files) ;;
        *) die "AIDE exited with status $status" ;;
    esac

    if [ "$(sha256sum <aide.db.gz)" = "$(cat aide.sum)" ]; then
        store_result "$count" ok
    else
        # A replaced baseline counts as a changed file.
        count=$((count + 1))
        store_result "$count" changed
    fi
    echo "changed=$count"
}

# ---- the role's steps

# Prints the addresses of the controllers, the machines that run the playbook. They are never banned.
read_controllers() {
    if ! cat $FOLDER/controllers; then
        # Earlier releases kept them in the jail only, next to the loopback addresses.
        # sed takes the line `ignoreip = 127.0.0.0/8 ::1 ADDRESS...`, and prints only the addresses at its end.
        sed -n 's,127.0.0.0/8 ::1,,; s/^ignoreip =//p' /etc/fail2ban/jail.d/gridtui.local
    fi
} 2>/dev/null

# Prints what the role needs to know before it changes anything, as lines NAME=VALUE.
#   container     the kind of container that the node is, or `none`
#   baseline      the checksum of the baseline, to compare with the controller's copy; empty if there is none
#   addresses     the node's own addresses, separated by spaces
#   controllers   those of the controllers, likewise
print_facts() {
    [ -d /run/systemd/system ] || die 'The role ids needs systemd on the node, for its journal and its timers.'
    echo "container=$(systemd-detect-virt -c)"
    echo "baseline=$(sha256sum $FOLDER/aide.db.gz 2>/dev/null | cut -d' ' -f1)"
    # The fourth word is an address such as `192.0.2.1/24`.
    echo "addresses=$(ip -o address 2>/dev/null | awk '{ sub("/.*", "", $4); printf "%s ", $4 }')"
    echo "controllers=$(read_controllers | tr '\n' ' ')"
}

# Succeeds if one of the paths that the role has just changed contains this text. They are in $CHANGED.
has_changed() {
    local part_of_path="$1"
    case $CHANGED in
        *"$part_of_path"*) return 0 ;;
        *) return 1 ;;
    esac
}

# Runs a command silently, unless this is a dry run ($CHECK is 1). If it fails, this exits with the end of its output.
run_change() {
    local output
    if [ "$CHECK" = 1 ]; then
        return 0
    fi
    if ! output=$("$@" 2>&1); then
        die "$* failed: $(echo "$output" | tail -n 3)"
    fi
}

# write_public_file PATH
# Replaces the file with standard input, and lets everyone read it.
# `install /dev/stdin PATH` would not do: the Rust install fails if the file exists.
write_public_file() (
    umask 022
    mkdir -p "${1%/*}" || exit
    rm -f "$1" || exit
    cat >"$1"
)

# Waits until fail2ban has started our jail. Fails after about 30 seconds.
# It prints all that fail2ban answers. Call it through run_change, which shows only the end of that after a failure.
wait_for_jails() {
    for _ in $(seq 60); do
        if fail2ban-client status gridtui-shared; then
            return 0
        fi
        sleep 0.5
    done
    return 1
}

# Makes the services read their changed files. fail2ban is stopped here, and start_unit starts it again later.
reload_changed_services() {
    if has_changed /systemd/; then
        run_change systemctl daemon-reload
    fi
    if has_changed /fail2ban/; then
        # -t tests the configuration. If that is invalid, the script exits while fail2ban still runs.
        run_change fail2ban-client -t
        run_change systemctl stop fail2ban
    fi
    if has_changed /rsyslog.d/ && systemctl -q is-active rsyslog; then
        run_change systemctl restart rsyslog
    fi
    if has_changed /audit/; then
        # This loads the rules of auditd.
        run_change augenrules --load
    fi
}

# Enables and starts a unit, and prints what it has changed. If the unit's file has changed, it stops the unit first.
start_unit() {
    local unit="$1"
    if has_changed "/$unit"; then
        run_change systemctl stop "$unit"
    fi
    if ! systemctl -q is-enabled "$unit" 2>/dev/null; then
        echo "enabled $unit"
        run_change systemctl enable "$unit"
    fi
    if systemctl -q is-active "$unit"; then
        return
    fi

    echo "started $unit"
    run_change systemctl start "$unit"
    if [ "$unit" = fail2ban.service ]; then
        run_change wait_for_jails
    fi
}

# apply_settings CHECK BASELINE CHANGED UNIT...
# Puts the files that the role has written into effect: reloads services, starts the UNITs, and sets up AIDE.
#   CHECK      1 for a dry run, or 0. It becomes the global $CHECK, for run_change and create_baseline
#   BASELINE   `renew` to replace the baseline. With any other word, a baseline for the current rules stays
#   CHANGED    the paths that the role has changed, separated by spaces. It becomes $CHANGED, for has_changed
apply_settings() {
    CHECK=$1
    local baseline="$2"
    CHANGED=$3
    shift 3
    local unit

    reload_changed_services
    for unit in "$@"; do
        start_unit "$unit"
    done

    [ "$FILES" = 1 ] || return 0
    if [ "$(print_aide_config)" != "$(cat $PUBLISHED 2>/dev/null)" ]; then
        echo "wrote $PUBLISHED"
        # In a pipeline, a failing run_change exits only its own subshell.
        print_aide_config | run_change write_public_file $PUBLISHED || exit
    fi
    if [ "$baseline" = renew ]; then
        create_baseline anew
    else
        create_baseline
    fi
}

# Prints the addresses in a jail, one per line.
list_banned_addresses() {
    local jail="$1"
    # The status has a line that ends like `Banned IP list: 192.0.2.1 192.0.2.2`.
    timeout 20 fail2ban-client status "$jail" 2>/dev/null | sed -n 's/.*Banned IP list:[[:space:]]*//p' | tr ' ' '\n'
}

# ban_addresses CHECK ADDRESS...
# Adds the addresses to the jail gridtui-shared, and prints those that were not yet in it.
# CHECK is 1 for a dry run, or 0. It becomes the global $CHECK, for run_change.
ban_addresses() {
    CHECK=$1
    shift
    local already_banned new_addresses
    already_banned=$(list_banned_addresses gridtui-shared)
    # grep drops those that are banned already, and xargs joins the rest into one line.
    new_addresses=$(printf '%s\n' "$@" | grep -vxF -e "$already_banned" | xargs)
    [ -n "$new_addresses" ] || return 0

    # shellcheck disable=SC2086 # several addresses
    run_change fail2ban-client set gridtui-shared banip $new_addresses
    if [ "$CHECK" = 1 ]; then
        echo "would ban $new_addresses"
    else
        echo "banned $new_addresses"
    fi
}

# Stops our timers and services, before the undo restores the files and deletes the list of installed packages.
prepare_undo() {
    local unit
    for unit in gridtui-ids gridtui-aide; do
        systemctl disable --now $unit.timer 2>/dev/null
        systemctl stop $unit.service 2>/dev/null || :
    done
    # If the role has installed fail2ban, finish_undo must disable it, even if its package stays: without our settings
    # it fails, or bans controllers. The list of packages is gone by then, so leave a marker file.
    if grep -qs '^fail2ban' /var/lib/gridtui/record/ids/packages; then
        touch installed-fail2ban
    fi
}

# finish_undo UNDO_OUTPUT
# Makes the services that stay read the restored files, and deletes our bans and data.
# The output of the undo names the restored and removed files. It becomes $CHANGED, for has_changed.
finish_undo() {
    CHANGED=$1
    # prepare_undo has left this marker if it was the role that installed fail2ban.
    if [ -e installed-fail2ban ]; then
        systemctl disable --now fail2ban 2>/dev/null
    fi
    if systemctl -q is-active fail2ban; then
        systemctl restart fail2ban
    fi
    if has_changed /rsyslog.d/ && systemctl -q is-active rsyslog; then
        systemctl restart rsyslog
    fi
    if command -v augenrules >/dev/null; then
        augenrules --load
    fi
    nft delete table inet gridtui-bans 2>/dev/null
    rm -rf $FOLDER
}

verb=$1
shift
case $verb in
    report | compare | init | stop | leave) cd $FOLDER || exit ;;
    # These also run before the directory exists.
    look | apply | banned_in | ban) cd $FOLDER 2>/dev/null || cd / || exit ;;
    *) die "unknown command: $verb" ;;
esac
case $verb in
    report) write_report ;;
    compare) compare_files ;;
    init) create_baseline "$@" ;;
    look) print_facts ;;
    apply) apply_settings "$@" ;;
    banned_in) list_banned_addresses "$@" ;;
    ban) ban_addresses "$@" ;;
    stop) prepare_undo ;;
    leave) finish_undo "$@" ;;
esac
