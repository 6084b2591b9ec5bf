# Read-only reports that need root. $as is the prefix for the programs that they run.
# gridtui sends these functions with its queries, and the playbook `visibility` installs them.
# Nodes keep the copy of an older release, so add reports or lines, but never change their format.
# shellcheck disable=SC2086,SC3043
as=

# limit SECONDS COMMAND...
limit() {
    if timeout -k 1 5 true 2>/dev/null; then timeout -k 1 "$@"; else timeout "$@"; fi
}

# Print `@device PATH KIND` without opening a disk. SMART is expected of the kinds `fixed` and `usb`, but not of `virtual`.
list_disks() {
    local device folder kind default=fixed
    if systemd-detect-virt -q || grep -qw hypervisor /proc/cpuinfo; then default=virtual; fi
    { ls -d /dev/sd[a-z] /dev/sd[a-z][a-z] /dev/nvme[0-9] /dev/nvme[0-9][0-9]; limit 10 smartctl --scan; } |
        grep -oE '^/dev/(sd[a-z]+|nvme[0-9]+)' | sort -u | while read -r device; do
        folder=/sys/block/${device##*/}
        [ -d "$folder" ] || folder=/sys/class/nvme/${device##*/}
        case $(readlink "$folder"):$(cat "$folder/removable"):$(cat "$folder/device/vendor" "$folder/device/model" "$folder/model") in
        */usb*:1:* | */session* | */rport-* | *QEMU* | *VBOX* | *[Vv]irtual*) kind=virtual ;; # also card readers, iSCSI and SANs
        */usb*) kind=usb ;;
        *:ATA* | ::) kind=fixed ;; # also if it is passed through to a virtual machine
        *) kind=$default ;;
        esac
        echo "@device $device $kind"
    done
} 2>/dev/null

report_disks() {
    local device type
    limit 10 $as smartctl --scan | while read -r device _ type _; do
        case $device:$type in
        [!/]* | *:/* | *:) continue ;;
        *,*) echo "@disk $device $type" && set -- -d "$type" ;; # behind a RAID controller
        *) echo "@disk $device" && set -- ;;
        esac
        limit 10 $as smartctl --json --nocheck=standby --info --health --attributes "$@" "$device" </dev/null
    done
}

# inspect_containers ENGINE. Errors and the output of health checks may hold secrets, and are left out.
inspect_containers() {
    local ids list now policy=.HostConfig.RestartPolicy
    policy="={{$policy.Name}}{{if eq (print $policy.Name) \"on-failure\"}}:{{$policy.MaximumRetryCount}}{{end}}"
    ids=$(limit 10 $as "$1" ps -aq) || { echo "@failed $1" && return; }
    list=$(
        [ -z "$ids" ] || limit 10 $as "$1" container inspect --format \
            "{{.Name}} {{.RestartCount}} {{.Config.Tty}} $policy {{json .State}}" $ids
        case $? in
        0) echo @complete ;;
        *) [ "$ids" != "$(limit 10 $as "$1" ps -aq)" ] || echo "@failed $1" ;; # unless a container was just removed
        esac
    )
    printf '%s\n' "$list" | sed -E 's/"(Output|Error)":"([^"\\]|\\.)+"/"\1":"-"/g'
    # After `docker stop`, a program may exit with any status.
    case $1:$list in docker:*'"ExitCode":'[1-9]*)
        now=$(date +%s.%N) && now=${now%.*N}
        limit 10 $as docker events --since 1h --until "${now%.}" --filter type=container --filter event=stop \
            --format '@stopped {{.Actor.Attributes.name}} {{.Time}}' ;;
    esac
}

# Asking must not start Docker's daemon, nor make podman create its directories.
has_docker() { [ -S /run/docker.sock ] && { ! systemctl -q is-active docker.socket || systemctl -q is-active docker.service; }; }
has_podman() { [ -d /run/libpod ] || [ -d /var/lib/containers/storage ]; }
report_docker() { if has_docker; then inspect_containers docker; fi; }
report_podman() { if has_podman; then inspect_containers podman; fi; }

# Print `stat -f` of the local file systems, except those below a mount that can hang.
report_space() {
    local point
    awk '{ type = $0; sub(/.* - /, "", type); sub(/ .*/, "", type) }
        type ~ /^(ext[234]|xfs|btrfs|zfs|f2fs|jfs|reiserfs|vfat|msdos|exfat|ntfs3?|hfs|hfsplus|bcachefs|nilfs2|ubifs|jffs2|ufs)$/ {
            if ($5 !~ /\\012/) points[$5]
            next
        }
        type == "autofs" { risky[$5 "/"] = 1; next }
        type !~ /^(tmpfs|devtmpfs|ramfs|overlay|squashfs)$/ { risky[$5 "/"] = 0 }
        END {
            for (point in points) {
                safe = 1
                for (other in risky) if (index(point (risky[other] ? "" : "/"), other) == 1) safe = 0
                if (safe) print point
            }
        }' /proc/self/mountinfo | sed 's/\\/\\0/g' | {
        set --
        while read -r point; do
            case $point in *\\*) point=$(printf %b "$point") ;; esac
            set -- "$@" "$point"
        done
        limit 5 $as stat -f -c '%S %b %f %a %c %d %n' -- "$@"
    }
}
