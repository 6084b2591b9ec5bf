# The feeder: a process that starts the attempts of one backlog while no dispatcher is connected. It ends with the last of them.
DISPATCHER_GRACE=60 # seconds after a boot
gpu_uses='' gpu_uses_expiry=0

ensure_feeder() {
    ! has_feeder || return 0
    (
        restore_login
        # shellcheck disable=SC2086
        $runner_shell "$0" feed "$queue" &
        read_process $! && printf '%s %s %s\n' "$process_id" "$process_start" "$boot" >"$backlog/feeder"
    ) </dev/null >/dev/null 2>&1 3<&- 8>&-
}

has_feeder() { # sets process_id
    local id start feeder_boot
    IFS=' ' read -r id start feeder_boot 2>/dev/null <"$backlog/feeder" && [ "$feeder_boot" = "$boot" ] && is_alive "$id" "$start"
}

resume_backlog() { # queue: the unit runs this at boot
    local seconds=0
    select_backlog "$1"
    create_directories
    is_probe_current || await_probe /bin/sh
    # A dispatcher that has seen this node go down may have given its jobs to others.
    while [ -e "$backlog/attended" ] && ! has_feeder && [ $seconds -lt $DISPATCHER_GRACE ]; do
        seconds=$((seconds + 1))
        sleep 1
    done
    ! has_feeder || return 0
    read_process self
    printf '%s %s %s\n' "$process_id" "$process_start" "$boot" >"$backlog/feeder"
    run_feeder "$1"
}

run_feeder() { # queue
    local user='' environment='' rounds=0 quiet_rounds=0 attended_at=0 has_unit=''
    select_backlog "$1"
    { IFS= read -r user && IFS= read -r environment; } <"$backlog/login"
    read_process self
    prepare_starts "$1.$process_id.$process_start" "${user:--}" "$environment"
    until close_backlog || { has_feeder && [ "$process_id" != $$ ]; }; do
        [ $((rounds % 1000)) != 0 ] || touch -c "$0" # another version removes scripts that are a week old
        [ "$has_unit" ] || ! install_unit || has_unit=1 # the login may begin to linger at any time
        rounds=$((rounds + 1)) quiet_rounds=$((quiet_rounds + 1))
        review_started || quiet_rounds=0
        read_clock
        if has_dispatcher "$queue"; then
            attended_at=$now quiet_rounds=0
            [ -e "$backlog/attended" ] || printf '' >"$backlog/attended"
        elif [ $quiet_rounds -lt 20 ] || [ $((quiet_rounds % 3)) = 0 ]; then
            [ $((now - attended_at)) -lt 500 ] || [ ! -e "$backlog/attended" ] || rm -f "$backlog/attended"
            start_waiting
        fi
        if [ $quiet_rounds -lt 20 ] && [ "$attended_at" != "$now" ]; then pause; else sleep 1; fi
    done
    rm -rf "$run/pool.$channel".*
}

review_started() { # removes the entries of finished attempts, and continues those that are lost. Fails if there were any
    local path
    set --
    for path in "$backlog"/started/*,*; do
        if [ ! -e "$path" ] || { [ -s "$spool/${path##*,}/keeper" ] && has_keeper "${path##*,}"; }; then continue; fi
        describe_attempt "${path##*,}"
        case $attempt_status in ended* | lost* | unknown) set -- "$@" "$path" ;; esac
    done
    ! has_keepers || find_process "$run/pulse" || start_pulse
    [ $# != 0 ] || return 0
    rm -f "$@"
    for path; do drop_checkpoint "${path##*,}"; done
    return 1
}

start_waiting() {
    local path kind blocked_kinds='' due
    for path in "$backlog"/*,*; do
        kind=${path%,*,*} kind=${kind##*,}
        case $blocked_kinds in *" $kind "*) continue ;; esac
        [ -e "$path" ] || continue
        ! has_dispatcher "$queue" || break
        ! IFS= read -r due <"$backlog/due_${path##*,}" || [ "${due% *}" != "$boot" ] || [ "$now" -ge "${due#* }" ] || continue
        if ! load_entry "$path"; then
            rm -f "$path" # a power cut has damaged it. The next dispatcher sends it again
        elif [ -e "$spool/$key/keeper" ]; then
            inspect_attempt "$key"
            has_keeper "$key" || mv "$path" "$backlog/started" # its start was interrupted
        elif check_request && check_backlog_room && ! is_shutting_down && create_directory; then
            start_keeper mv "$path" "$backlog/started" && await_reservation
        else
            blocked_kinds="$blocked_kinds $kind "
        fi
    done
}

await_reservation() { # so that the next attempt sees it
    until [ -e "$run/live/$key" ]; do
        inspect_attempt "$key"
        case $attempt_status in running*) sleep 0.02 || sleep 1 ;; *) return ;; esac
    done
}

check_backlog_room() { # whether the attempt fits now. These tests are otherwise the dispatcher's
    local shares_gpu='' count=0 marker
    for marker in "$run"/live/*; do
        has_keeper "${marker##*/}" || continue
        count=$((count + 1))
        # logind removes claims at logout, and each keeper takes a few seconds to renew its own.
        set -- "$claims/$uid,${marker##*/},"*
        [ -e "$1" ] || return
    done
    [ $count -lt 16 ] || [ $((count * 125)) -lt "$slots" ] || return
    check_room living || return
    if [ -z "$has_fixed_slots" ]; then
        read_activity
        [ $((reserved_cpus + need_cpus)) -le $((slots - slots * other_load / 1000 + 500 + slots / 20)) ] || return
    fi
    [ "$need_memory" = 0 ] || [ "$need_memory" -le $(($(awk '$1 == "MemAvailable:" { print $2 }' /proc/meminfo) * 1024)) ] || return
    [ -z "$need_gpus" ] || are_gpus_free
}

are_gpus_free() { # nvidia-smi is expensive, so a refusal holds for ten seconds
    if [ "$now" -lt "$gpu_uses_expiry" ] && ! lists_free_gpus; then return 1; fi
    gpu_uses=" $(list_gpu_uses | tr '\n ' ' :')"
    read_clock
    gpu_uses_expiry=$((now + 1000))
    lists_free_gpus
}

lists_free_gpus() {
    local gpu
    for gpu in $need_gpus; do case $gpu_uses in *" $gpu:free "*) ;; *) return 1 ;; esac; done
}

# --- the unit that resumes a backlog at boot

can_have_unit() {
    local directory="$HOME/.config/systemd/user/default.target.wants"
    case $home$host in /tmp/* | *[!A-Za-z0-9/._@+-]*) return 1 ;; esac
    [ -d /run/systemd/system ] || return
    if [ "$uid" = 0 ]; then directory=/etc/systemd/system; else [ -e "/var/lib/systemd/linger/$login" ] || return; fi
    while [ ! -e "$directory" ] && [ "$directory" != "$HOME" ]; do directory=${directory%/*}; done
    [ -d "$directory" ] && [ -w "$directory" ]
}

print_unit_link() { # the unit itself is one directory above
    if [ "$uid" = 0 ]; then printf /etc/systemd/system/multi-user; else printf %s "$HOME/.config/systemd/user/default"; fi
    printf '.target.wants/gridtui-backlog-%s-%s.service' "$queue" "$host"
}

install_unit() { # systemd reads it only at the next boot
    local link user=''
    can_have_unit || return
    link=$(print_unit_link)
    [ "$uid" != 0 ] || user=User=root # sets HOME and SHELL
    (
        umask 022
        mkdir -p "${link%/*}" && printf '%s\n' '[Unit]' 'Description=gridtui jobs that were handed over' "ConditionHost=$host" \
            'After=network-online.target remote-fs.target systemd-user-sessions.service docker.service' \
            '[Service]' "Environment=XDG_STATE_HOME=${home%/*/*}" "ExecStart=-/bin/sh $0 resume $queue" \
            KillMode=process OOMPolicy=continue IgnoreSIGPIPE=no StandardOutput=null Nice=1 "$user" >"${link%/*/*}/${link##*/}" &&
            ln -sf "../${link##*/}" "$link"
    )
}

remove_unit() {
    local link
    link=$(print_unit_link)
    [ -L "$link" ] || return 0
    rm -f "$link" "${link%/*/*}/${link##*/}"
    [ "$uid" = 0 ] || (cd "$HOME" && rmdir -p .config/systemd/user/default.target.wants)
}
