# The backlog: attempts that the node starts by itself, after `job handover`. The directory $backlog has
#   POSITION,KIND,KEY    an attempt: the arguments of `start`, its resources, description and variables. Attempts of one kind fit alike
#   text_NAME            their scripts
#   feeder               the process that starts them
backlog='' is_recalled='' handed_at=0

store_entry() { # file name, hours, then the arguments of `start`
    local name
    backlog=$home/backlog/$queue@$host
    [ -d "$backlog" ] || mkdir -p "$backlog"
    for name in "$4" "$5" "$6" "$7"; do
        [ -e "$backlog/text_$name" ] || eval "printf %s \"\$text_$name\"" >"$backlog/text_$name" || { rm -f "$backlog/text_$name" && return; }
    done
    printf '%s\n' "$*" "$next_resources" "$next_description" "$next_variables" >"$backlog/$1" || rm -f "$backlog/$1"
} 2>/dev/null

start_feeder() { # number of attempts: fails unless all are stored
    set -- "$1" "$backlog"/*,*
    [ -e "$2" ] && [ $# = $(($1 + 1)) ] || return
    ( (
        exec </dev/null >/dev/null 2>&1 3<&-
        run_feeder
    ) &)
}

# A dispatcher calls this before it asks for any state. An attempt that is unknown afterwards has never started.
recall_backlog() { # queue
    local id='' start='' feeder_boot
    backlog=$home/backlog/$1@$host
    [ -e "$backlog" ] || [ -e "$backlog.recalled" ] || return 0
    mv "$backlog" "$backlog.recalled"
    IFS=' ' read -r id start feeder_boot <"$backlog.recalled/feeder"
    while is_alive "$id" "$start" && [ "$feeder_boot" = "$boot" ]; do kill "$id" && pause; done
    rm -rf "$backlog.recalled" "$backlog"
} 2>/dev/null

run_feeder() {
    local channel pool_size=0 advance_since='' rounds=0 entry kind blocked_kinds
    trap '' HUP INT PIPE
    trap 'is_recalled=1' TERM
    read_process self && printf '%s %s %s\n' "$process_id" "$process_start" "$boot" >"$backlog/feeder" || exit
    read_clock
    channel=$queue.$process_id.$process_start handed_at=$now
    while [ -z "$is_recalled" ]; do
        blocked_kinds=''
        for entry in "$backlog"/*,*; do
            if [ ! -e "$entry" ] || [ "$is_recalled" ]; then break; fi
            kind=${entry%,*} kind=${kind##*,}
            case $blocked_kinds in *" $kind "*) continue ;; esac
            if start_entry "$entry"; then rounds=0; else blocked_kinds="$blocked_kinds $kind "; fi
        done
        [ "$blocked_kinds" ] || break
        rounds=$((rounds + 1))
        if [ $rounds -lt 20 ]; then pause; else
            sleep 3 &
            wait $!
        fi
    done
    rm -rf "$run/pool.$channel".*
    [ "$is_recalled" ] || rm -rf "$backlog"
}

start_entry() { # path: fails if the attempt has to wait
    local entry="$1" hours request resources summary exports name value
    { IFS=' ' read -r _ hours request && IFS= read -r resources && IFS= read -r summary && IFS= read -r exports; } <"$entry" || return
    if [ "$hours" != - ]; then # seconds since the hours began, at the handover, and their length
        read_clock
        value=$((${hours#*,} - (${hours%,*} + (now - handed_at) / 100) % 86400))
        request=${request%,*},$((value > 0 ? value * 100 : 0))
    fi
    # shellcheck disable=SC2086
    set -- $request
    for name in "$2" "$3" "$4" "$5"; do
        eval "[ \"\${text_$name+1}\" ]" || { value=$(cat "$backlog/text_$name" && echo .) && eval "text_$name=\${value%.}"; } || return
    done
    parse_request "$request" "$resources" "$summary" "$exports"
    [ -e "$spool/$key/keeper" ] || { check_request && check_backlog_room && create_directory && start_keeper; } || return
    while [ -z "$is_recalled" ] && [ ! -e "$run/live/$key" ] && has_keeper "$key"; do sleep 0.02 || sleep 1; done
    if [ -e "$spool/$key/ended" ] && IFS= read -r value <"$spool/$key/report"; then
        case $value in 'exit=75 cause=refused '*) remove_trees "$spool/$key" && return 1 ;; esac # another user was faster
    fi
    rm -f "$entry"
    unset "text_$2" "text_$3" "text_$4" "text_$5"
}

check_backlog_room() { # whether the attempt fits now. These tests are otherwise the dispatcher's
    local shares_gpu='' count=0 marker gpu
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
    for gpu in $need_gpus; do
        ! timeout 10 nvidia-smi -i "$gpu" --query-compute-apps=pid --format=csv,noheader | grep -q '^[0-9]' || return
    done
}
