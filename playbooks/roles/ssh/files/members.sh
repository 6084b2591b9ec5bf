# Adds users to the group that may log in. The role ssh runs it as root: members GROUP RECORD USER...
# An empty USER only creates the group. Each new member is appended to the file RECORD, for the undo.
set -eu
group=$1
record=$2
shift 2

if ! getent group "$group" >/dev/null; then
    groupadd --system "$group"
fi
for user in "$@"; do
    [ -n "$user" ] || continue
    gpasswd -a "$user" "$group" >/dev/null
    echo "$user" >>"$record"
done
