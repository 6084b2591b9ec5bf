# shellcheck shell=sh
# Drain a machine or open it, and wait until HTCondor's collector shows that. engine.py runs this on the access point.
# The arguments are the machine, `true` to drain it or `false` to open it, and the reason.

machine=$1
should_drain=$2
reason=$3

# list_slots CONDITION
# Print the names of the machine's slots for which a ClassAd expression is true.
list_slots() {
    local condition="$1"
    timeout 30 condor_status -constraint "Machine == \"$machine\" && $condition" -af Name
}

# Print the names of the machine's slots that are not yet in the state that should_drain asks for.
# Dynamic slots are left out, because they are only parts of another slot.
list_pending_slots() {
    list_slots "DynamicSlot =!= true && (Draining =?= true) != $should_drain"
}

# Succeed if the machine runs a job that a drain would give less than a day to finish.
# This does not apply to slots with GridtuiSampled, which have the policy of gridtui's playbook.
would_evict_jobs() {
    [ -n "$(list_slots 'State == "Claimed" && MaxJobRetirementTime < 86400 && GridtuiSampled =?= undefined')" ]
}

# run_drain ARGUMENT...
# Run condor_drain. If that fails, try it with sudo, and hide the errors of this second try.
run_drain() {
    if condor_drain "$@"; then
        return 0
    fi
    # Only pools of the playbook are known to have a login with sudo. They have this setting.
    condor_config_val GRIDTUI_ROOT_USER 2>/dev/null || return
    sudo -n condor_drain "$@" 2>/dev/null
}

pending_slots=$(list_pending_slots) || exit 1
[ -n "$pending_slots" ] || exit 0
first_slot=$(echo "$pending_slots" | head -n 1)

if [ "$should_drain" = false ]; then
    run_drain -cancel "$first_slot" || exit 1
elif would_evict_jobs; then
    echo 'running jobs would be evicted, because MaxJobRetirementTime is less than a day' >&2
    exit 1
else
    run_drain -graceful -reason "$reason" "$first_slot" || exit 1
fi

for _ in $(seq 20); do
    [ -n "$(list_pending_slots)" ] || break
    sleep 1
done
