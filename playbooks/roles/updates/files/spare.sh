# shellcheck shell=sh disable=SC2016,SC3043 # the quoted programs are for awk; dash, bash and busybox have `local`
# Keeps automatic updates from ending work, and from restarting containers. The role `updates` installs this script,
# after judge.sh, uses.sh, restarts.sh and starts.sh. restarts.sh explains the terms. It runs as root, with one of:
#
#   services   print the beginnings of the names of the services that needrestart must leave alone
#   hold       exclude the packages whose own scripts would do harm now. It runs before each automatic update, and with
#              apt also after each download of the package lists
#   release    with dnf, remove these exclusions from automatic.conf after the update
#   record     before the update, note which services and containers run
#   report     after it, fail if containers have not come back from a restart that `hold` could not foresee. The unit of
#              the automatic update then counts as failed, which `gridtui check` reports
#
# Neither exclusion affects an upgrade by hand.
PATH=$PATH:/usr/sbin:/sbin
APT_HOLD=/etc/apt/apt.conf.d/62gridtui-work
DNF_CONF=/etc/dnf/automatic.conf
# The role puts this word among the excludes of DNF_CONF. It is no package. The held ones follow it, with commas.
DNF_MARK=gridtui-holds
# Has a line `PACKAGE TEXT` for each thing for which the latest `hold` has held a package. `gridtui updates` reads it.
REASONS=/run/gridtui-held-packages
# Has the output of list_starts while an automatic update runs.
STARTS=/run/gridtui-nightly-starts
# The time for a unit or a script to start its containers again.
SETTLE_SECONDS=20

# Prints the lines of the file REASONS. Call read_services first.
list_reasons() {
    list_interruptions | sed -n 's/^work //p; s/^container \([^ ]*\) /\1 the container /p' | sort -u
}

# write_apt_hold PACKAGES
# Excludes these packages, one per line, from unattended-upgrades. Its patterns are regular expressions.
write_apt_hold() {
    local packages="$1"
    if [ -z "$packages" ]; then
        rm -f $APT_HOLD
        return
    fi
    # apt skips names that end in .bak, so it never reads half a file.
    {
        echo "// Written for the playbook updates, while an upgrade of these packages would end somebody's work."
        printf '%s\n' "$packages" | sed 's/[.+]/[&]/g; s/.*/Unattended-Upgrade::Package-Blacklist:: "&$";/'
    } >$APT_HOLD.bak && mv $APT_HOLD.bak $APT_HOLD
}

# write_dnf_hold PACKAGES
# Excludes these packages, one per line, from dnf-automatic, in place of those of the last call.
write_dnf_hold() {
    local packages="$1" list
    list=$(printf '%s\n' "$packages" | awk 'NF { printf ",%s", $1 }')
    if ! grep -q "^[^#]*$DNF_MARK" $DNF_CONF; then
        echo "cannot hold packages: $DNF_CONF lacks $DNF_MARK; fix: run the playbook updates again" >&2
        [ -z "$list" ]
        return
    fi
    grep -qE "^[^#]*$DNF_MARK$list( |\$)" $DNF_CONF || sed -i "/^#/!s/${DNF_MARK}[^ ]*/$DNF_MARK$list/" $DNF_CONF
}

# The command `hold`. If it fails, the automatic update does not start.
hold_packages() {
    local packages
    umask 022
    read_services || exit
    list_reasons >$REASONS || exit
    sed 's/^\([^ ]*\) /gridtui: automatic updates hold \1 for /' $REASONS
    packages=$(cut -d ' ' -f 1 $REASONS | uniq)
    if has_apt; then
        write_apt_hold "$packages"
    else
        write_dnf_hold "$packages"
    fi
}

# Prints the names of the containers that have not come back since `record`, with commas. Fails if systemd is silent.
name_stopped_containers() {
    read_services || return
    list_real_restarts $STARTS | awk '$1 == "stopped" { printf "%s%s", (count++ ? ", " : ""), $3 }'
}

# report_stopped_containers UNIT
# The command `report`. UNIT is the service of the automatic update.
report_stopped_containers() {
    local unit="$1" names
    # Without this file, the update has not started.
    [ -e $STARTS ] || return 0
    trap 'rm -f $STARTS' EXIT
    names=$(name_stopped_containers) || exit
    if [ -n "$names" ]; then
        sleep $SETTLE_SECONDS
        names=$(name_stopped_containers) || exit
    fi
    [ -n "$names" ] || return 0

    # The prefix <3> makes a line an error in the journal; see sd-daemon(3).
    echo "<3>gridtui: these containers were stopped during the automatic update, and have not come back: $names"
    echo "<3>gridtui: fix: start those that you need, then run: systemctl reset-failed $unit"
    return 1
}

case $1 in
    services) read_services && list_protected_services ;;
    hold) hold_packages ;;
    release) write_dnf_hold '' ;;
    record) read_services && list_starts >$STARTS ;;
    report) report_stopped_containers "$2" ;;
esac
