# Prints the state of the systemd unit $1, an empty line, and the end of the unit's journal.
#
# journal.py parses the output, and sets $LINE_COUNT and $AS_ROOT (`sudo -n`, or empty). It knows the exit statuses 77
# (systemd is not running) and 78 (journalctl is not installed). Any other status is that of journalctl.
# The script is sent as one line between single quotes: shell.py says what that requires.
# shellcheck disable=SC2086,SC2154
unit=$1
export LC_ALL=C SYSTEMD_COLORS=0 SYSTEMD_PAGER=
exec </dev/null

[ -d /run/systemd/system ] || exit 77
command -v journalctl >/dev/null || exit 78

time_limit=
# Use `timeout` only if it is installed and knows this syntax.
if timeout 5 true 2>/dev/null; then
    time_limit="timeout 10"
fi

properties=ActiveState,SubState,Result,ExecMainCode,ExecMainStatus,NRestarts,StateChangeTimestamp
$time_limit systemctl show -p $properties -- "$unit" 2>/dev/null
echo
exec $time_limit $AS_ROOT journalctl --no-pager -a -n $LINE_COUNT -o short-iso -u "$unit"
