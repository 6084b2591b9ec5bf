# shellcheck shell=sh disable=SC2034,SC2154 # variables are shared with the keeper and the other fragments
# Start a sandboxed systemd service, for one job (systemd.sh) or for the holder (held.sh). This is a part of a launcher.
#
# `levels` is the file with the output of probe.sh. These come from the other parts:
#   box_find WORD FILE   sets box_rest to the rest of the line that starts with WORD, or fails
#   box_name_users       writes `passwd` and `group` with the users of jobs to the directory box_users

# box_has_systemd VERSION
# Succeed if the node's systemd is at least this new. Older ones reject properties that they do not know.
box_has_systemd() {
    [ "$box_version" -ge "$1" ]
}

# Set box_version to that of systemd, or to 0 if it is unknown.
box_read_version() {
    box_find version "$levels"
    box_version=${box_rest:-0}
}

# box_start_service OPTION... COMMAND...
# Run systemd-run with these arguments, and with the restrictions that all services of this level share.
box_start_service() {
    local file
    box_read_version
    # Options are put in front, because the arguments end with the command.
    box_has_systemd 242 && set -- -p ProtectHostname=yes -p RestrictSUIDSGID=yes "$@"
    box_has_systemd 244 && set -- -p ProtectKernelLogs=yes "$@"
    box_has_systemd 245 && set -- -p ProtectClock=yes "$@"

    box_name_users
    # Show these copies in place of the files in /etc, so that the job's user has a name.
    for file in passwd group; do
        # With the minus, a missing file is no error.
        set -- -p "BindReadOnlyPaths=-$box_users/$file:/etc/$file" "$@"
    done
    systemd-run --quiet --collect --slice=grid.slice --service-type=exec \
        -p ProtectSystem=strict -p NoNewPrivileges=yes -p PrivateDevices=yes \
        -p SystemCallFilter=@system-service -p SystemCallErrorNumber=EPERM -p SystemCallArchitectures=native \
        -p RestrictRealtime=yes -p LockPersonality=yes \
        -p 'RestrictAddressFamilies=AF_UNIX AF_INET AF_INET6 AF_NETLINK' \
        -p ProtectKernelTunables=yes -p ProtectKernelModules=yes -p ProtectControlGroups=yes \
        -p IgnoreSIGPIPE=no -p Nice=1 -p UMask=0077 -p LimitCORE=0 "$@"
}
