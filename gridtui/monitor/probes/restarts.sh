# The probe `restarts`: systemd services that keep restarting. restarts.py parses the output, and sets $RESTART_WINDOW
# (the seconds for which a start counts as recent).
# It is part of the probe loop. loop.sh has the rules, and defines begin_section, $newline, $time_limit and $now (the
# node's time). $inactive_units has lines of `systemctl list-units`, from the probe `units`.
#
# $restarts_finding is a time up to which no service had restarted, so systemd need not be asked about earlier starts.
# It lasts from one `gridtui check` to the next.
# shellcheck disable=SC2086,SC2154

# Print the number of restarts of each service that may be restarting, and then `status N` with systemctl's status.
# Without systemd the section is empty.
probe_restarts() {
    begin_section restarts
    [ -d /run/systemd/system ] || return 0

    read_service_starts
    # Collect in "$@" the services that may be restarting. Asking systemd about all services would take ten times as
    # long as the rest of a sample.
    set --
    IFS=$newline
    for line in $service_starts $inactive_units; do
        # This sets $service to the name in the line.
        if may_be_restarting "$line"; then
            set -- "$@" "$service"
        fi
    done
    IFS=' '

    properties=
    status=0
    if [ $# -gt 0 ]; then
        properties=$($time_limit systemctl show -p Id,NRestarts,ActiveState -- "$@")
        status=$?
    fi
    # Advance $restarts_finding only if no service has restarted, and systemctl has succeeded.
    case $status:$restarts_finding:$properties in
        *NRestarts=[1-9]*) restarts_finding=1 ;;
        # A restart by hand resets the count. So after any restart, report all recent starts until there are none.
        0:1:?*) ;;
        # The last two seconds are left out, because a start at that time may not have been visible yet.
        0:*) restarts_finding=$((now - 2)) ;;
    esac
    printf '%s\nstatus %s\n' "$properties" $status
}

# Set $service_starts to a line `@TIME PATH` for each service, with the time of its last start.
# Also set $recent_since: only the starts after that time need a closer look.
read_service_starts() {
    recent_since=$((now - RESTART_WINDOW))
    # An earlier run may have found that nothing had restarted up to a time inside this window. Then begin there.
    restarts_finding=${restarts_finding:-0}
    if [ $restarts_finding -gt $recent_since ] && [ $restarts_finding -lt $now ]; then
        recent_since=$restarts_finding
    fi

    # systemd creates such a link at every start of a service, so the time of the link is that of the start.
    set +f
    set -- /run/systemd/units/invocation:*.service
    set -f
    service_starts=$(stat -c '@%Y %n' "$@")
}

# may_be_restarting LINE: succeed, and set $service, if the line shows a recent start or a wait for a restart.
# LINE is from $service_starts or from $inactive_units. A start is recent if it is after $recent_since.
may_be_restarting() {
    case $1 in
        # @1790000000 /run/systemd/units/invocation:web.service
        @*)
            started=${1%% *}
            [ ${started#@} -gt $recent_since ] || return 1
            service=${1#*invocation:}
            ;;
        # web.service loaded activating auto-restart Description. Older systemd puts a mark before the name.
        *' auto-restart'*)
            service=${1%%.service *}
            service=${service##* }.service
            ;;
        *) return 1 ;;
    esac

    # These start with every login or logout.
    case $service in
        user@* | user-runtime-dir@* | *getty*) return 1 ;;
    esac
    return 0
}
