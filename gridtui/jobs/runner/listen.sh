# The listener: reads the controller's requests (see wire.py) and the keepers' reports from one FIFO, on descriptor 3.
nonce='' request_number=0 runner_shell=''
next_resources='0 0 -' next_description='' next_variables='' next_entry='' # lines that precede a start
pruned_at=0 prune_interval=0

send_line() { printf '@%s %s\n' "$nonce" "$1"; }
reply() { printf '@%s %s %s\n' "$nonce" "$request_number" "$1"; }

is_channel_active() { # directory: whether its controller made a request in the last 45 s
    local beat
    read_clock
    for _ in 1 2; do # the file may be in the middle of a write
        IFS= read -r beat 2>/dev/null <"$1/beat" || continue
        beat=${beat##*[!0-9]} beat=${beat#"${beat%%[!0]*}"}
        [ $((now - ${beat:-0})) -ge 4500 ] || return 0
    done
    return 1
}

has_dispatcher() { # queue
    local directory
    for directory in "$run/ears/$1".*; do ! is_channel_active "$directory" || ! find_process "$directory/main" || return 0; done
    return 1
}

listen() { # channel, why jobs end with the login, the login's PATH, shell, the channel's directory
    local name="$1" logout_problem="$2" path="$3" directory="$5" line beat_at=0
    runner_shell=$4
    read_process self && printf '%s %s\n' "$process_id" "$process_start" 1<>"$directory/main"
    while IFS= read -r line <&3; do
        case $line in
            '! '*) send_line "$line"; continue ;;
            'x '*) next_variables=${line#x }; continue ;;
            'n '*) next_resources=${line#n }; continue ;;
            'd '*) next_description=${line#d }; continue ;;
            'e '*) next_entry=${line#e }; continue ;;
            bye) break ;;
        esac
        set -f
        # shellcheck disable=SC2086
        set -- $line
        set +f
        request_number=${1-}
        if [ "${2-}" = hello ]; then
            nonce=$3
            prepare_starts "$name" "${4:--}" "$(print_environment "$path")"
            reopen_backlog
            [ ! -d "$workspaces" ] || (expire_workspaces &)
            send_greeting "$logout_problem"
        elif [ $# -ge 2 ]; then
            handle_request "$@"
        fi
        read_clock
        if [ $((now - beat_at)) -ge 500 ]; then
            beat_at=$now
            printf '%012d\n' "$now" 1<>"$directory/beat"
        fi
        case $request_number in *[!0-9]* | '' | 0) ;; *) reply . ;; esac
    done
    rm -rf "$run/pool.$name".* "$run/ears/$name" "$directory" ${advance_claim:+"$advance_claim"}
    select_backlog "$queue"
    [ "$line" != bye ] || [ ! -e "$backlog/attended" ] || rm -f "$backlog/attended"
    stop_idle_units
}

handle_request() { # number, verb, arguments
    local verb="$2" word
    shift 2
    case $verb in
        beat) handle_heartbeat ;;
        reserve) reserve_ahead "$@"; report_claims ;;
        text) receive_text "$@" ;;
        drop) for word; do unset "text_$word"; done ;;
        start) handle_start "$@"; next_description='' next_entry=''; unset text_secrets ;;
        go) eval "printf %s \"\$text_$2\"" 2>/dev/null >"$spool/$1/go" && send_event go "$1" ;;
        store) handle_store "$@"; next_description='' next_entry='' ;;
        poll) report_attempts "$@" ;;
        list) list_attempts ;;
        end) word=$1; shift; control_jobs "end $word cancelled" "$@" ;;
        freeze | thaw | interrupt | recall) control_jobs "$verb" "$@" ;;
        forget) forget_attempts "$@" ;;
        keep) prune_interval=6000; keep_files "$@" ;;
        checkpoint) ! IFS= read -r word 2>/dev/null <"$spool/$1/checkpoint" || reply "$word" ;;
        files) report_files "$1" ;;
        read) send_log "$@" ;;
    esac
}

send_greeting() { # why jobs end with the login
    local line
    reply "boot $boot"
    reply "home $home"
    [ -z "$1" ] || reply "fleeting $1"
    ! can_have_unit || reply lasting
    while IFS= read -r line; do reply "level $line"; done <"$levels"
    report_node
}

handle_heartbeat() {
    report_node
    if [ $((now - pruned_at)) -ge $prune_interval ]; then
        pruned_at=$now prune_interval=360000
        (prune_kept &) >/dev/null 2>&1 3<&-
        [ ! -d "$workspaces" ] || (expire_workspaces &)
    fi
    ! has_keepers || find_process "$run/pulse" || start_pulse
}

report_node() { # free space, opt-outs and claims
    local free reclaimable=0
    free=$(print_free_space)
    IFS= read -r reclaimable 2>/dev/null <"$home/yielding"
    [ "$free" = - ] || free=$((free + ${reclaimable:-0}))
    reply "free $free"
    if check_admission; then check_opt_out idle-jobs || reply "idle_closed $refusal"; else reply "closed $refusal"; fi
    [ "$policy_role" != guest ] || reply "policy $policy_cpus $policy_memory $policy_wall $policy_hours"
    [ "$policy_sandbox" != 1 ] || reply 'sandbox required'
    report_claims
}

receive_text() { # name, number of lines: reads a script into the variable text_NAME
    local text='' lines_left="$2" line
    while [ "$lines_left" -gt 0 ] && IFS= read -r line <&3; do
        case $line in
            =*) text=$text${line#=}$nl ;;         # a whole line
            -*) text=$text${line#-} ;;            # part of a line
            '! '*) send_line "$line"; continue ;; # an interleaved report
            *) continue ;;
        esac
        lines_left=$((lines_left - 1))
    done
    eval "text_$1=\$text"
}

# shellcheck disable=SC2086
handle_store() { # the arguments of `start`
    if [ -e "$spool/$1/keeper" ]; then
        report_attempts "$1"
    elif write_entry $next_entry "$@"; then
        reply "$1 waiting"
    elif ! check_cleaning; then
        reply "$1 unknown $refusal"
    else
        reply "$1 unknown cannot write to $home$(explain_write_error)"
    fi
}

handle_start() { # its arguments
    parse_request "$*" "$next_resources" "$next_description" "$next_variables"
    if [ -e "$spool/$key/keeper" ]; then
        report_attempts "$key"
        return
    fi
    if [ "$next_entry" ]; then set -- take_entry "$@"; else set --; fi
    if check_request && { [ "${next_entry##* }" != stored ] || check_room living; } && create_directory && { start_keeper "$@" || refuse "cannot write to $home"; }; then
        reply "$key running took=0 level=$level"
    elif [ "${next_entry##* }" = stored ]; then
        report_attempts "$key" # it goes on waiting, or was withdrawn
    else
        reply "$key ended exit=- cause=refused level=$level took=0 cpu=- memory=- wrote=0 why=$refusal"
    fi
}

# shellcheck disable=SC2086
take_entry() { # the arguments of `start`. The new entry replaces a waiting one, which may name other GPUs
    write_entry started/${next_entry% stored} "$@" || return
    [ "${next_entry##* }" != stored ] || { find_entry "$key" && rm "$entry"; }
}

report_attempts() { # keys
    local key
    for key; do
        describe_attempt "$key"
        reply "$key $attempt_status"
    done
}

list_attempts() { # except those whose keepers only another node can see
    local path key number
    select_backlog "$queue"
    for path in "$backlog"/*,* "$spool"/*.*.*.*; do
        key=${path##*[/,]} number=${key##*.}
        [ -e "$path" ] || continue
        # The controller asks for a further attempt once it has recorded the previous one.
        case $number in 0* | *[!0-9]*) ;; *) [ ! -e "$spool/${key%.*}.$((number - 1))/continued" ] || continue ;; esac
        if [ "$path" != "$spool/$key" ] && [ ! -e "$spool/$key/keeper" ]; then
            reply "$key waiting"
        else
            find_other_host "$key" || reply "$key unknown"
        fi
    done
}

report_files() { # key: where its directory is, and the remaining files
    local place line
    for place in spool kept; do
        if [ -e "$home/$place/$1/report" ] && [ ! -e "$home/$place/$1/forgotten" ]; then
            reply "at $place"
            while IFS= read -r line && [ "$line" != . ]; do reply "left $line"; done <"$home/$place/$1/report"
            return
        fi
    done
}

send_log() { # key, offset (from the end if negative), bytes
    local from="${2#-}"
    [ "$2" -lt 0 ] || from=+$(($2 + 1))
    reply data
    tail -c "$from" "$spool/$1/out" 2>/dev/null | head -c "$3" | if command -v base64 >/dev/null; then base64; else od -An -v -tx1; fi
}
