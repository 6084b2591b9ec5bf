# shellcheck shell=sh
# Tests with which engine.py looks for the access point, which is the machine with HTCondor's queue.
# It sends this text to each candidate, followed by a call of one function.

# Succeed if this machine has a queue. The daemon `schedd` keeps it.
has_queue() {
    command -v condor_submit || return
    condor_config_val DAEMON_LIST | grep -qi schedd
}

# Succeed if this machine has a queue, and no other machine of the pool has one.
# With several queues, a later search might choose another. That one would not know our jobs, so they would run twice.
has_only_queue() {
    local queues
    # This prints one line for each queue of the pool.
    queues=$(timeout 5 condor_status -schedd -af Name 2>/dev/null | wc -l)
    if ! [ "$queues" -le 1 ]; then
        echo the pool has several access points >&2
        return 1
    fi
    has_queue
}
