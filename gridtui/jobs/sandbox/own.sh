# shellcheck shell=sh disable=SC2034,SC2154 # variables are shared with the keeper and the other fragments
# Choose the user of a job that root starts at the levels bwrap and container. This is a part of a launcher (script.py).
#
# The keeper sets `job` and `work`, the job's directories, and `unit`, its unique name. The functions are in common.sh.

# Set box_uid to the id of the job's user, and give the job's directories to that user. Exits if that fails.
# The id is derived from the job's name, so that concurrent jobs rarely have the same one.
box_choose_user() {
    local checksum
    # cksum prints the checksum and the length. 61184 to 65519 are the 4336 ids that systemd has for dynamic users.
    checksum=$(printf %s "$unit" | cksum)
    box_uid=$((61184 + ${checksum%% *} % 4336))
    # Let that user read the job's command and script.
    box_share_command
    chown -R -h "$box_uid:$box_uid" "$work" "$job/tmp" || box_fail "cannot change the owner of $work"
}
