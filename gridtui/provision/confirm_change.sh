# Confirms a playbook's change, so that the node's guard does not roll it back. Runs as root.
# It succeeds without doing anything if the playbook has armed no such change.
# scripts.py sets these variables before this text:
#
#   guard_path   the path of the guard (playbooks/roles/guard)
#   change       the id of the change
# shellcheck disable=SC2154 # scripts.py sets the variables

if [ ! -x "$guard_path" ]; then
    exit 0
fi
# Each line of the status begins with the id of a change, and a space.
if ! "$guard_path" status | grep -qF "$change "; then
    exit 0
fi
exec "$guard_path" confirm "$change"
