# shellcheck shell=sh disable=SC2034,SC2154 # variables are shared with the other parts and the launcher
# The backlog: attempts that the node starts by itself, after `job handover`. The directory $backlog has
#   POSITION,KIND,KEY    an attempt: the arguments of `start`, its resources, description and variables. Attempts of one kind fit alike
#   text_NAME            their scripts
#   feeder               the process that starts them

store() { # file name, hours, then the arguments of `start`
    [ -d "$backlog" ] || mkdir -p "$backlog"
    for each in "$4" "$5" "$6" "$7"; do
        [ -e "$backlog/text_$each" ] || eval "printf %s \"\$text_$each\"" >"$backlog/text_$each" || { rm -f "$backlog/text_$each" && return; }
    done
    printf '%s\n' "$*" "$needs" "$about" "$extra" >"$backlog/$1" || rm -f "$backlog/$1"
} 2>/dev/null

begin_feeding() { # number of attempts: fails unless all are stored
    set -- "$1" "$backlog"/*,*
    [ -e "$2" ] && [ $# = $(($1 + 1)) ] || return
    ( (
        exec </dev/null >/dev/null 2>&1 3<&-
        feed
    ) &)
}

# A dispatcher calls this before it asks for any state. An attempt that is unknown afterwards has never started.
recall() {
    mv "$backlog" "$backlog.recalled" 2>/dev/null
    who='' born=''
    IFS=' ' read -r who born where 2>/dev/null <"$backlog.recalled/feeder"
    while alive "$who" "$born" && [ "$where" = "$boot" ]; do kill "$who" && pause; done 2>/dev/null
    rm -rf "$backlog.recalled" "$backlog"
}

feed() {
    recalled='' feeding=1 fed_rounds=0 made=0 ready=0 ahead_since=''
    trap '' HUP INT PIPE
    trap 'recalled=1' TERM
    process self && printf '%s %s %s\n' "$proc_id" "$proc_born" "$boot" >"$backlog/feeder" || exit
    me=${me%%.*}.$proc_id.$proc_born
    uptime
    handed_at=$now
    while [ -z "$recalled" ]; do
        blocked_kinds=''
        for entry in "$backlog"/*,*; do
            if [ ! -e "$entry" ] || [ "$recalled" ]; then break; fi
            entry_kind=${entry%,*} entry_kind=${entry_kind##*,}
            case $blocked_kinds in *" $entry_kind "*) continue ;; esac
            if start_entry; then fed_rounds=0; else blocked_kinds="$blocked_kinds $entry_kind "; fi
        done
        [ "$blocked_kinds" ] || break
        fed_rounds=$((fed_rounds + 1))
        if [ $fed_rounds -lt 20 ]; then pause; else
            sleep 3 &
            wait $!
        fi
    done
    rm -rf "$run/pool.$me".*
    [ "$recalled" ] || rm -rf "$backlog"
}

start_entry() { # fails if the attempt has to wait
    { IFS= read -r line && IFS= read -r needs && IFS= read -r about && IFS= read -r extra; } <"$entry" || return
    # shellcheck disable=SC2086
    set -- $line
    idle_rule=${13}
    if [ "$2" != - ]; then # seconds since the hours began, at the handover, and their length
        uptime
        value=$((${2#*,} - (${2%,*} + (now - handed_at) / 100) % 86400))
        idle_rule=${idle_rule%,*},$((value > 0 ? value * 100 : 0))
    fi
    shift 2
    for each in "$2" "$3" "$4" "$5"; do
        eval "[ \"\${text_$each+1}\" ]" || { value=$(cat "$backlog/text_$each" && echo .) && eval "text_$each=\${value%.}"; } || return
    done
    start "$1" "$2" "$3" "$4" "$5" "$6" "$7" "$8" "$9" "${10}" "$idle_rule"
    [ -e "$spool/$key/keeper" ] || return
    while [ -z "$recalled" ] && [ ! -e "$run/live/$key" ] && is_kept "$key"; do sleep 0.02 || sleep 1; done
    if [ -e "$spool/$key/ended" ] && IFS= read -r line <"$spool/$key/report"; then
        case $line in 'exit=75 cause=refused '*) rm_tree "$spool/$key" && return 1 ;; esac # another user was faster
    fi
    rm -f "$entry"
    unset "text_$2" "text_$3" "text_$4" "text_$5"
}

is_kept() { # key: whether its keeper is starting or alive
    who=''
    [ ! -e "$spool/$1/ended" ] && [ -e "$spool/$1/keeper" ] || return
    IFS=' ' read -r who born _ <"$spool/$1/keeper"
    [ -z "$who" ] || alive "$who" "$born"
}

check_backlog_room() { # sets closed unless the attempt fits now. These tests are otherwise the dispatcher's
    live_count=0 mine='' shares_with=''
    for mark in "$run"/live/*; do
        is_kept "${mark##*/}" || continue
        live_count=$((live_count + 1))
        # logind removes claims at logout, and each keeper takes a few seconds to renew its own.
        set -- "$claims/$uid,${mark##*/},"*
        [ -e "$1" ] || closed='a claim is missing'
    done
    [ $live_count -lt 16 ] || [ $((live_count * 125)) -lt "$slots" ] || closed='too many jobs'
    [ "$closed" ] || check_room living
    [ -z "$closed" ] || return
    case $needs in *' -' | *' - '*)
        owner
        [ $((cpus_held + need_cpus)) -le $((slots - slots * busy / 1000 + 500 + slots / 20)) ] || closed='background load'
        ;;
    esac
    [ "$need_memory" = 0 ] || [ "$need_memory" -le $(($(awk '$1 == "MemAvailable:" { print $2 }' /proc/meminfo) * 1024)) ] || closed='no memory'
    for gpu in $gpu_list; do
        ! timeout 10 nvidia-smi -i "$gpu" --query-compute-apps=pid --format=csv,noheader | grep -q '^[0-9]' || closed='a GPU is in use'
    done
}
