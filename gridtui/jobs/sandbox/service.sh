# shellcheck shell=sh disable=SC2154 # variables are shared with the keeper and the other fragments
# box_unit OPTIONS COMMAND: start a transient service with the restrictions common to this level.
box_unit() {
    box_version=0
    if box_find version "$levels"; then box_version=${box_rest:-0}; fi
    for box_word in 242:RestrictSUIDSGID=yes 242:ProtectHostname=yes 244:ProtectKernelLogs=yes 245:ProtectClock=yes; do
        [ "$box_version" -lt "${box_word%%:*}" ] || set -- -p "${box_word#*:}" "$@"
    done
    box_name_users
    for box_word in passwd group; do set -- -p "BindReadOnlyPaths=-$box_names_in/$box_word:/etc/$box_word" "$@"; done
    systemd-run --quiet --collect --slice=grid.slice --service-type=exec \
        -p ProtectSystem=strict -p NoNewPrivileges=yes -p PrivateDevices=yes \
        -p SystemCallFilter=@system-service -p SystemCallErrorNumber=EPERM -p SystemCallArchitectures=native \
        -p RestrictRealtime=yes -p LockPersonality=yes -p 'RestrictAddressFamilies=AF_UNIX AF_INET AF_INET6 AF_NETLINK' \
        -p ProtectKernelTunables=yes -p ProtectKernelModules=yes -p ProtectControlGroups=yes \
        -p IgnoreSIGPIPE=no -p Nice=1 -p UMask=0077 -p LimitCORE=0 "$@"
}
