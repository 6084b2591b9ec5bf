# The backlog: the attempts of one queue that this node starts and repeats by itself. Its directory has
#   POSITION,KIND,RETRIES,KEY    the entry of a waiting attempt. Attempts of one kind fit alike
#   started/                     the entries of running attempts; with the prefix `held-`, they are not continued
#   text_NAME                    their scripts
#   checkpoint_KEY, due_KEY      what a further attempt resumes from, and when it may start
#   losses_JOB                   one line for each lost attempt
#   feeder, login, attended      see feeder.sh
# Starting, continuing and withdrawing each rename or remove the entry, so that only one of them can succeed.
MAX_LOSSES=20
backlog='' entry=''

select_backlog() { backlog=$home/backlog/${1%%.*}@$host; } # queue or key

find_entry() { # key, optional prefix: sets entry, or fails
    select_backlog "$1"
    [ -d "$backlog" ] || return
    for entry in "$backlog/${2-}"[0-9]*,"$1"; do [ ! -e "$entry" ] || return 0; done
    return 1
}

# The feeder may be removing the empty backlog. Each side announces itself first, and then looks for the other.
write_entry() { # relative path, hours, the arguments of `start`
    local status
    select_backlog "$queue"
    printf 1 >"$run/ears/$channel/storing"
    while find_process "$run/closing-$queue"; do sleep 0.02 || sleep 1; done
    write_entry_files "$@" && check_cleaning && ensure_feeder
    status=$?
    [ $status = 0 ] || rm -f "$backlog/$1"
    printf '' >"$run/ears/$channel/storing"
    return $status
} 2>/dev/null

write_entry_files() {
    local path="$backlog/$1" hours="$2" name
    shift 2
    [ -s "$backlog/login" ] || { mkdir -p "$backlog/started" && printf '%s\n' "$person" "$login_environment" >"$backlog/login"; } || return
    for name in "$2" "$3" "$4" "$5"; do
        [ "$name" = 0 ] || [ -s "$backlog/text_$name" ] ||
            { eval "printf %s \"\$text_$name\"" >"$backlog/new" && mv "$backlog/new" "$backlog/text_$name"; } || return
    done
    read_clock
    [ "$hours" = - ] || hours="${hours%,*} ${hours#*,} $boot $now $(date +%s)"
    printf '%s\n' "$hours" "$*" "$next_resources" "$next_description" "$next_variables" >"$backlog/new" && mv "$backlog/new" "$path"
}

has_entries() { # in the order in which an entry can move while no listener is storing
    local path
    for path in "$backlog"/started/*,*; do [ ! -e "$path" ] || return 0; done
    for path in "$backlog"/*,*; do [ ! -e "$path" ] || return 0; done
    return 1
}

close_backlog() { # removes it if it is empty, or fails
    local path status=0
    ! has_entries || return
    read_process self
    printf '%s %s\n' "$process_id" "$process_start" >"$run/closing-$queue"
    for path in "$run/ears/$queue".*; do [ ! -s "$path/storing" ] || ! find_process "$path/main" || status=1; done
    ! has_entries || status=1
    [ $status != 0 ] || { remove_unit; remove_trees "$backlog"; }
    rm -f "$run/closing-$queue"
    return $status
}

# shellcheck disable=SC2086
load_entry() { # path: calls parse_request
    local own_key="${1##*,}" hours request resources summary exports name text seconds
    { read -r hours && read -r _ request && read -r resources && read -r summary && IFS= read -r exports; } <"$1" || return
    if [ "$hours" != - ]; then
        set -- $hours # seconds since they began, their length; boot id, uptime and date at that moment
        read_clock
        if [ "$3" = "$boot" ]; then seconds=$(((now - $4) / 100)); else seconds=$(($(date +%s) - $5)); fi
        seconds=$(($2 - (($1 + seconds) % 86400 + 86400) % 86400))
        request=${request%,*},$((seconds > 0 ? seconds * 100 : 0))
    fi
    set -- $request
    for name in "$1" "$2" "$3" "$4"; do
        [ "$name" != 0 ] || continue
        [ -s "$backlog/text_$name" ] || return
        eval "[ \"\${text_$name-}\" ]" || { text=$(cat "$backlog/text_$name" && echo .) && eval "text_$name=\${text%.}"; } || return
    done
    parse_request "$own_key $request" "$resources" "$summary" "$exports${nl}export GRIDTUI_ATTEMPT=${own_key##*.}"
}

# The report of the attempt then says `continued=1`, and the controller expects the next one on this node.
continue_job() { # key; failed, lost or displaced: lets the job's next attempt wait in the backlog, or fails
    local number="${1##*.}" next name retries
    find_entry "$1" started/ || return
    next=${1%.*}.$((number + 1)) name=${entry##*/} name=${name%,*} retries=${name##*,}
    case $2 in
        lost) echo >>"$backlog/losses_${1%.*}" && [ "$(wc -l <"$backlog/losses_${1%.*}")" -lt $MAX_LOSSES ] || return ;;
        failed)
            [ "$retries" -gt 0 ] || return
            retries=$((retries - 1))
            echo "$boot $((now + (number > 9 ? 30000 : 50 << number)))" >"$backlog/due_$next"
            ;;
    esac
    pass_checkpoint "$1" "$backlog/checkpoint_$next" && printf '' >"$spool/$1/continued" || return
    mv "$entry" "$backlog/${name%,*},$retries,$next"
    return 0
} 2>/dev/null

pass_checkpoint() { # key, directory. The controller may remove the attempt before the next one starts
    local number source="$backlog/checkpoint_$1" part
    ! read -r number <"$spool/$1/checkpoint" || source=$spool/$1/checkpoint.$number
    if [ -d "$2" ] || [ ! -d "$source" ]; then return 0; fi
    part=$(mktemp -d "$backlog/part.XXXXXX") || return
    { cp -al "$source/." "$part/${2##*/}" || cp -a "$source/." "$part/${2##*/}"; } && mv "$part/${2##*/}" "$backlog"
    remove_trees "$part"
    [ -d "$2" ] && remove_trees "$backlog/checkpoint_$1"
}

restore_checkpoint() { # for the script that places the inputs. Fails if the previous attempt has left none here
    select_backlog "$key"
    [ -d "$backlog/checkpoint_$key" ] || return
    cp -af --remove-destination "$backlog/checkpoint_$key/." work || exit
}

drop_entries() { # empty or `started/`, keys
    local prefix="$1" key path
    shift
    select_backlog "${1-}"
    [ -d "$backlog" ] || return 0
    for key; do
        shift
        for path in "$backlog/$prefix"*,"$key"; do [ ! -e "$path" ] || set -- "$@" "$path"; done
    done
    [ $# = 0 ] || rm -f "$@"
    [ "$prefix" ] || for path; do [ -e "$spool/${path##*,}/keeper" ] || drop_checkpoint "${path##*,}"; done
}

drop_checkpoint() { [ ! -d "$backlog/checkpoint_$1" ] || remove_trees "$backlog/checkpoint_$1"; } # key

# The controller may not know yet that a job has reached a further attempt.
control_jobs() { # event, keys: sends it to these attempts and the following ones. Except after `thaw`, none of them starts any more
    local event="$1" key
    shift
    while [ $# != 0 ]; do
        [ "$event" = thaw ] || drop_entries '' "$@"
        case $event in
            freeze) for key; do ! find_entry "$key" started/ || mv "$entry" "${entry%/*}/held-${entry##*/}"; done ;;
            thaw) for key; do ! find_entry "$key" started/held- || mv "$entry" "${entry%/*}/${entry##*/held-}"; done ;;
            *) drop_entries started/ "$@" ;;
        esac
        [ "$event" = recall ] || send_event "$event" "$@"
        for key; do
            shift
            [ ! -e "$spool/$key/continued" ] || set -- "$@" "${key%.*}.$((${key##*.} + 1))"
        done
    done
}

# The backlog of release 2752dd2 has no started/, and its feeder never pauses. The dispatcher hands those jobs over again.
reopen_backlog() {
    select_backlog "$queue"
    if [ -d "$backlog/started" ]; then
        # An earlier version could not run the scripts that this one stores.
        while has_feeder && ! grep -qF "$0" "/proc/$process_id/cmdline"; do kill "$process_id" && pause; done
        ensure_feeder
    elif [ -d "$backlog" ]; then
        while has_feeder; do kill "$process_id" && pause; done
        rm -rf "$backlog"
    fi
} 2>/dev/null
