# Print the node's time as `Now=SECONDS`, and then a paragraph of properties for each service that systemd has loaded.
# Without systemd, print nothing. boot_services.py reads the output. This changes nothing.
# shellcheck shell=sh
export LC_ALL=C TZ=UTC
PROPERTIES=Id,UnitFileState,Type,TriggeredBy,BusName,ActiveState,SubState,NRestarts,ActiveEnterTimestamp
PROPERTIES=$PROPERTIES,ConditionResult,ConditionTimestampMonotonic,AssertResult,AssertTimestampMonotonic

[ -d /run/systemd/system ] || exit 0
listing=$(systemctl list-units --type=service --state=loaded --all --full --plain --no-legend --no-pager) || exit
printf 'Now=%s\n\n' "$(date +%s)"
# Older releases of systemd put a mark before some names. A name may have a backslash, which xargs must not interpret.
printf '%s\n' "$listing" |
    sed 's/^[^A-Za-z0-9]* *//; s/ .*//' |
    tr '\n' '\0' |
    xargs -0 systemctl show -p "$PROPERTIES" --
