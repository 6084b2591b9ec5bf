# shellcheck shell=sh disable=SC2034,SC2154 # variables are shared with the keeper and the other fragments
# Check the directories that a job wants mounted. This is a part of the launcher of a job with mounts (script.py).
#
# The keeper sets `job`, the job's directory. box_root is 1 if our login is root. box_refuse REASON exits (common.sh).

# box_check_access PATH
# Refuse a mount that contains the job's directory, if the job's user could not enter it. An example is /root.
box_check_access() {
    local path="$1"
    # Only the jobs of root run as another user than the login.
    [ "$box_root" = 1 ] || return 0
    case $job in
        "${path%/}"/*) ;;
        *) return 0 ;;
    esac
    # The job's user is not the owner, so it needs the permission of `chmod o+x`. find prints the path if that is set.
    [ "$(find "$path" -maxdepth 0 -perm -001)" ] ||
        box_refuse "cannot mount $path: root's jobs run as another user; fix: --sandbox plain, or mount a subdirectory"
}
