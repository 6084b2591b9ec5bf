# Attempts as seen from outside their keepers: their state, and the removal of their files.
attempt_status='' # as in a reply: unknown, or a phase with its details

inspect_attempt() { # key: sets attempt_status. Kills the job if its keeper has died
    local attempt="$spool/$1" id='' start since keeper_boot='' its_level line='' age=''
    attempt_status=unknown
    if [ -e "$attempt/forgotten" ] || [ ! -e "$attempt/keeper" ]; then return; fi
    IFS=' ' read -r id start since keeper_boot its_level <"$attempt/keeper"
    read_clock
    attempt_status='lost its supervisor process died'
    if [ -e "$attempt/ended" ]; then
        [ "$keeper_boot" != "$boot" ] || age="age=$((now - since)) "
        attempt_status='lost cannot read the exit report'
        ! IFS= read -r line <"$attempt/report" || attempt_status="ended $age$line"
    elif [ -e "$attempt/buried" ]; then
        :
    elif [ -z "$id" ]; then
        # The keeper is starting or was killed at its start. If it is only slow, it can no longer start the job afterwards.
        if [ "$(find "$attempt/keeper" -mmin +1)" ]; then kill_orphaned_job "$1"; else attempt_status='running took=0 level=plain'; fi
    elif [ "$keeper_boot" != "$boot" ]; then
        attempt_status='lost the node rebooted'
    elif is_alive "$id" "$start"; then
        IFS= read -r line <"$attempt/state"
        attempt_status="${line:-running} took=$((now - since)) level=$its_level"
    elif [ -e "$attempt/ended" ]; then
        inspect_attempt "$1"
    else
        kill_orphaned_job "$1"
    fi
} 2>/dev/null

describe_attempt() { # key: like inspect_attempt, but knows the backlog
    # An entry leaves the backlog only after the file `keeper` exists.
    if [ ! -e "$spool/$1/keeper" ] && find_entry "$1"; then
        attempt_status=waiting
        return
    fi
    inspect_attempt "$1"
    case $attempt_status in lost*)
        [ -e "$spool/$1/ended" ] || continue_job "$1" lost
        [ ! -e "$spool/$1/continued" ] || attempt_status="lost continued=1${attempt_status#lost}"
        ;;
    esac
}

has_keeper() { # key: whether it is alive, or still starting
    local id='' start keeper_boot
    [ ! -e "$spool/$1/ended" ] && [ ! -e "$spool/$1/buried" ] && [ -e "$spool/$1/keeper" ] || return
    IFS=' ' read -r id start _ keeper_boot _ 2>/dev/null <"$spool/$1/keeper"
    [ -z "$id" ] || { [ "$keeper_boot" = "$boot" ] && is_alive "$id" "$start"; }
}

kill_orphaned_job() ( # key
    local pid='' start
    enter_attempt "$1"
    # The job may be about to start. Either this prevents it, or the job has written its PID.
    create_exclusively pid || for _ in 1 2 3 4 5; do [ -s pid ] || sleep 0.1 || sleep 1; done
    IFS=' ' read -r pid start <"$job/pid"
    # The PID may have been reused, though not while its session still has a process.
    read_process "$pid" && [ "$process_start" != "$start" ] && pid=''
    # shellcheck disable=SC1091
    [ -s launcher ] && . ./launcher && sweep
    printf '' >buried
) >/dev/null 2>&1 3<&-

send_event() { # text, keys: to those keepers that still run
    local text="$1" key
    shift
    for key; do
        if [ -p "$spool/$key/ctl" ] && [ ! -e "$spool/$key/ended" ]; then write_fifo "$spool/$key/ctl" "$text"; fi
    done
}

forget_attempts() { # keys
    local key path has_kept=''
    drop_entries '' "$@"
    for key; do
        shift
        [ ! -d "$kept/$key" ] || has_kept=1
        if has_keeper "$key"; then
            write_fifo "$spool/$key/ctl" forget
        else
            [ -e "$spool/$key/ended" ] || [ ! -s "$spool/$key/launcher" ] || kill_orphaned_job "$key"
            for path in "$kept/$key" "$spool/$key"; do [ ! -d "$path" ] || printf '' >"$path/forgotten"; done
            set -- "$@" "$spool/$key" "$kept/$key"
        fi
    done
    [ $# = 0 ] || ({ remove_trees "$@"; [ -z "$has_kept" ] || prune_kept; } &) >/dev/null 2>&1 3<&-
}

list_lost_files() ( # key: writes the report that a dead keeper could not. Fails unless that leaves files to keep
    local keeper_boot files
    cd "$spool/$1" && IFS=' ' read -r _ _ _ keeper_boot _ <keeper || exit
    [ -e buried ] || [ "$keeper_boot" != "$boot" ] || exit
    [ ! -L workspace ] || leave_workspace 1
    unnest_work
    remove_unchanged
    files=$(count_files)
    case $files in 'files=0 '*) forget_attempts "$1"; exit 1 ;; esac
    printf 'exit=- %s\n.\n' "$files" 1<>report
) 2>/dev/null

keep_files() { # keys: removes ended and lost attempts except for their files. The rename out of the spool is atomic
    local key attempt path
    drop_entries '' "$@"
    for key; do
        shift
        if [ -e "$spool/$key/ended" ] || list_lost_files "$key"; then set -- "$@" "$spool/$key"; fi
    done
    [ $# != 0 ] && mv "$@" "$kept" 2>/dev/null
    for attempt; do
        shift
        for path in "$kept/${attempt##*/}"/*; do case $path in */work | */report) ;; *) set -- "$@" "$path" ;; esac; done
    done
    [ $# = 0 ] || (remove_trees "$@" &) >/dev/null 2>&1 3<&-
}

# Remove files after seven days, beyond 10 GiB, or when a job needs the space: oldest first, and never the newest on its first day.
prune_kept() { # bytes to free: fails if that is impossible. Run it in a subshell
    local reclaimable is_short path
    cd "$kept" || return
    set -- "${1:-0}" *
    [ -e "$2" ] || { echo 0 >"$home/yielding" && return 1; }
    find . -mindepth 2 -maxdepth 2 ! -name work ! -name report -exec rm -rf {} + # left by an interrupted `keep_files`
    {
        find . -mindepth 2 -maxdepth 2 -name report -exec awk 'FNR == 1 && match($0, / disk=[0-9]+/) { print "takes", FILENAME, substr($0, RSTART + 6, RLENGTH - 6) }' {} +
        find . -mindepth 1 -maxdepth 1 -mtime +6 -exec echo old {} +
        find . -mindepth 1 -maxdepth 1 -mtime -1 -exec echo new {} +
        ls -tr
    } | awk -v missing="$1" '
        $1 == "takes" { sub("/report$", "", $2); takes[$2] = $3 + 16384; next }
        $1 == "old" || $1 == "new" { for (i = 2; i <= NF; i++) age[$i] = $1; next }
        { name[++count] = "./" $1; all += takes["./" $1] }
        END {
            if (age[name[count]] == "new") spared = takes[name[count--]]
            if (missing > all - spared) { missing = 0; short = 1 }
            for (i = 1; i <= count; i++) if (age[name[i]] == "old" || all > 10737418240 || missing > 0) {
                gone = gone name[i] "\n"; all -= takes[name[i]]; missing -= takes[name[i]]
            }
            printf "%.0f %d\n%s", all - spared, short, gone
        }' | {
        IFS=' ' read -r reclaimable is_short
        while IFS= read -r path; do remove_trees "$path"; done
        echo "$reclaimable" >"$home/yielding" # these bytes are reported as free
        [ "$is_short" = 0 ]
    }
} 2>/dev/null

print_free_space() { # bytes, or `-`
    set -- "$(df -Pk "$spool" 2>/dev/null)"
    # shellcheck disable=SC2086
    set -- ${1##*"$nl"}
    case ${4-} in '' | *[!0-9]*) echo - ;; *) echo $(($4 * 1024)) ;; esac
}
