# Installs the guard unless the node has this version, and then runs it. tasks/arm.yml runs this as root:
#
#   install SCRIPT ARGUMENT...
#
# SCRIPT is the text of the file `guard`. The guard gets the arguments and the standard input.
set -u
umask 077
STATE_DIR=/var/lib/gridtui
GUARD=$STATE_DIR/guard
NEW_GUARD=$GUARD.$$

# Writes the text of the script to $GUARD. Fails at the first step that fails.
# The file is renamed into place, because a timer may be running the old one. It is synced, because it must survive a
# power cut.
write_guard() {
    local script="$1"
    mkdir -p $STATE_DIR &&
        printf '%s\n' "$script" >$NEW_GUARD &&
        chmod 700 $NEW_GUARD &&
        sync $NEW_GUARD &&
        mv -f $NEW_GUARD $GUARD
}

# $1 is SCRIPT.
if [ ! -x $GUARD ] || [ "$(cat $GUARD)" != "$1" ]; then
    if ! write_guard "$1" 2>/dev/null; then
        rm -f $NEW_GUARD
        cat >/dev/null # Ansible hides this error if its input is not read
        echo "cannot install $GUARD (is the disk full or read-only?): nothing was changed" >&2
        exit 1
    fi
fi
shift
exec $GUARD "$@"
