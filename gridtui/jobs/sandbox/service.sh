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
# Run systemd-run with these arguments, and with the restrictions that a job's service and the holder's both have.
box_start_service() {
    local file
    box_read_version
    # Each `set --` adds options to our arguments. They go in front, because the arguments end with the command.
    box_has_systemd 242 && set -- -p ProtectHostname=yes -p RestrictSUIDSGID=yes "$@"
    box_has_systemd 244 && set -- -p ProtectKernelLogs=yes "$@"
    box_has_systemd 245 && set -- -p ProtectClock=yes "$@"

    # The job's user needs a name. So write a `passwd` and a `group` that have it, and show them in place of /etc's.
    box_name_users
    for file in passwd group; do
        # With the `-` before the path, a missing file is no error.
        set -- -p "BindReadOnlyPaths=-$box_users/$file:/etc/$file" "$@"
    done
    # After an upgrade of a library, needrestart restarts each service that does not refuse a stop; see its
    # systemd_refuse_restart. Ubuntu does that every night.
    systemd-run --quiet --collect --slice=grid.slice --service-type=exec -p RefuseManualStop=yes \
        -p ProtectSystem=strict -p NoNewPrivileges=yes -p PrivateDevices=yes \
        -p SystemCallFilter=@system-service -p SystemCallErrorNumber=EPERM -p SystemCallArchitectures=native \
        -p RestrictRealtime=yes -p LockPersonality=yes \
        -p 'RestrictAddressFamilies=AF_UNIX AF_INET AF_INET6 AF_NETLINK' \
        -p ProtectKernelTunables=yes -p ProtectKernelModules=yes -p ProtectControlGroups=yes \
        -p IgnoreSIGPIPE=no -p Nice=1 -p UMask=0077 -p LimitCORE=0 "$@"
}
