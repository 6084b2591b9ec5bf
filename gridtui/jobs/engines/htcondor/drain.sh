# shellcheck shell=sh
# Drain a machine or open it, and wait until HTCondor's collector shows that. engine.py runs this on the access point.
# The arguments are the machine, `true` to drain it or `false` to open it, and the reason.
# A drained machine starts no further jobs.
# A slot is a share of a machine, and the collector knows the state of all slots.
# In ClassAd expressions, `=?=` is "is" and `=!=` is "is not". Unlike `==` and `!=`, they also work for undefined
# values.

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
# A slot with a job is "Claimed". MaxJobRetirementTime is the seconds for which its job may go on after a drain.
# Slots with the attribute GridtuiSampled do not count, because they have the policy of gridtui's playbook.
would_evict_jobs() {
    [ -n "$(list_slots 'State == "Claimed" && MaxJobRetirementTime < 86400 && GridtuiSampled =?= undefined')" ]
}

# run_drain ARGUMENT...
# Run condor_drain. If that fails, try it with sudo, and hide the errors of this second try.
run_drain() {
    if condor_drain "$@"; then
        return 0
    fi
    # Try sudo only in a pool that gridtui's playbook has set up, where the login is known to have it.
    # Such a pool has this setting. condor_config_val fails if it does not exist.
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
