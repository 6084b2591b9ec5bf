# shellcheck shell=sh
# Drain a machine or open it, and wait until the collector shows that: drain.sh MACHINE true|false REASON.
machine=$1 wanted=$2
slots() { timeout 30 condor_status -constraint "Machine == \"$machine\" && $1" -af Name; }
pending() { slots "DynamicSlot =!= true && (Draining =?= true) != $wanted"; }

names=$(pending) || exit 1
[ -n "$names" ] || exit 0
if [ "$wanted" = false ]; then
    set -- -cancel
elif [ -n "$(slots 'State == "Claimed" && MaxJobRetirementTime < 86400 && GridtuiSampled =?= undefined')" ]; then
    echo 'running jobs would be evicted, because MaxJobRetirementTime is less than a day' >&2
    exit 1
else
    set -- -graceful -reason "$3"
fi
set -- condor_drain "$@" "$(echo "$names" | head -n 1)"
# Only pools of the playbook are known to have a login with sudo.
"$@" || { condor_config_val GRIDTUI_ROOT_USER && sudo -n "$@"; } 2>/dev/null || exit 1
for _ in $(seq 20); do
    [ -n "$(pending)" ] || break
    sleep 1
done
