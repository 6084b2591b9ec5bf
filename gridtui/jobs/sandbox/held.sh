# shellcheck shell=sh disable=SC2034,SC2154,SC3013 # variables are shared with the keeper and the other fragments
# Start a job through the holder (holder.sh). Only for jobs without devices, mounts or network.
box_nested=1
box_jobs=${job%/*/*}
box_hall=${levels%/*}/holder-$box_mark
launch() {
    box_reset
    box_begin
    box_hire
    read -r box_pid box_rest </proc/self/stat
    box_uid=$((61184 + box_pid % 4336))
    set -- "$work" "$job/tmp" "$job/cmd"
    [ ! -e "$job/script" ] || set -- "$@" "$job/script"
    chown -R -h "$box_uid:$box_uid" "$@" || box_fail "cannot change the owner of $work"
    box_enter
    box_order
    box_round=0
    while [ $box_round -lt 3 ]; do
        box_round=$((box_round + 1))
        # Suppress the shell's message that box_ask was killed.
        { box_said=$(box_ask 2>&7); } 7>&2 2>/dev/null
        case $box_said in
            '') box_hire ;;
            *here) if began; then exit 137; else exit 70; fi ;;
            *) exit "${box_said##*[!0-9]}" ;;
        esac
    done
    box_fail 'the sandbox service does not accept the job'
}
# box_ask: prints `here` and the job's exit status. The holder takes over this process's output and kills it, so the caller reads until
# the job ends. Only the holder keeps `alive` open, so this returns if the holder dies.
box_ask() {
    cd "$work" || exit
    # Use fd 9, because the shell redirects fd 1 during the printf below.
    # shellcheck disable=SC2094
    exec 7>&- 9>&1 5<>"$box_hall/alive.$box_last" 6<"$box_hall/alive.$box_last" 5<&-
    read -r box_pid box_rest </proc/self/stat
    printf '%s %s\n' "$box_pid" "${job#"$box_jobs/"}" 1<>"$box_hall/door.$box_last"
    read -r box_rest <&6
}
# box_order: write the job's parameters and mounts. Source names are unique, because `mount -a` skips entries that look mounted.
box_order() {
    set -- "/run/gridtui/${job#"$box_jobs/"}"
    printf '%s\n' "groups='$box_v2 $box_v1' uid=$box_uid place='$job' bounds='$box_bounds'" \
        "export TMPDIR=/tmp HOME='$work' USER='$unit' LOGNAME='$unit' SHELL=/bin/sh GRIDTUI_UNIT='$unit'" \
        "export CUDA_DEVICE_ORDER=PCI_BUS_ID CUDA_VISIBLE_DEVICES=-1" >"$job/box.order"
    {
        printf "$unit %s 0 0\n" '/proc proc nosuid,nodev,noexec' '/dev/shm tmpfs mode=1777,nosuid,nodev' \
            '/dev/mqueue mqueue nosuid,nodev,noexec' '/run/sys sysfs nosuid,nodev,noexec' "$box_jobs tmpfs mode=755,size=64k,nosuid,nodev"
        printf '%s 0 0\n' "/run/empty $job none bind,ro,X-mount.mkdir=0755" "$1/work $work none bind" "$1/cmd $job/cmd none bind,ro" \
            "$1/tmp /tmp none bind" "$1/tmp /var/tmp none bind"
        [ ! -e "$job/script" ] || echo "$1/script $job/script none bind,ro 0 0"
        echo "$unit /run/gridtui tmpfs ro,mode=700,size=4k 0 0"
    } >"$job/box.mounts"
}
# box_hire: ensure that a holder runs, and set box_last to its PID. Of concurrent callers, systemd lets only one create the unit.
box_hire() {
    box_wait=0
    until box_held; do
        [ $box_wait != 0 ] || {
            mkdir -p "$box_hall"
            read -r box_pid box_rest </proc/self/stat
            printf '%s' "$box_holder" >"$box_hall/main.$box_pid"
            # The first caller chooses a unique name for this directory.
            ln -s "$(cat /proc/sys/kernel/random/uuid)" "$box_hall/name"
            set -- --unit="gridtui-holder-$(readlink "$box_hall/name")-${box_last:-0}" --description='gridtui job sandbox' \
                -p KillMode=process -p 'SystemCallFilter=mount umount2' -p 'SystemCallFilter=~@keyring' \
                -p 'RestrictNamespaces=ipc mnt net pid' -p TemporaryFileSystem=/run:mode=755 -p "TemporaryFileSystem=$box_jobs:ro" -p "BindPaths=$box_jobs:/run/gridtui"
            for box_path in /home /root; do [ ! -d $box_path ] || set -- "$@" -p "TemporaryFileSystem=$box_path:ro"; done
            box_unit "$@" /bin/sh "/run/gridtui/${box_hall#"$box_jobs/"}/main.$box_pid" "${box_hall#"$box_jobs/"}" </dev/null
        } >"$job/box.hire" 2>&1
        box_wait=$((box_wait + 1))
        [ $box_wait -lt 250 ] || box_fail "cannot start the sandbox service: $(tail -n 1 "$job/box.hire")"
        box_nap
    done
}
box_held() {
    box_last=''
    read -r box_last <"$box_hall/holder"
    [ -n "$box_last" ] && [ "/proc/$box_last/cwd" -ef "$box_hall" ]
} 2>/dev/null
