# Keeps other controllers from provisioning this node, until our connection closes. Runs as root.
# Prints `held` once it has the lock. scripts.py sets $holder before this text: who we are, for the others' error.
# shellcheck disable=SC2154 # scripts.py sets $holder
LOCK_FILE=/run/gridtui-provision.lock
TEMPORARY_FAILURE=75
umask 077

# A node without flock is provisioned without a lock.
if command -v flock >/dev/null 2>&1; then
    # The lock lasts as long as descriptor 9 is open. Appending keeps the name of the current holder.
    exec 9>>"$LOCK_FILE" || exit 1
    if ! flock -n 9; then
        echo "another controller is provisioning this node: $(head -c 200 "$LOCK_FILE")" >&2
        exit $TEMPORARY_FAILURE
    fi
    printf '%s\n' "$holder" >"$LOCK_FILE"
fi

echo held
# Wait until the controller closes our input.
cat >/dev/null
