# shellcheck shell=sh disable=SC2034,SC2154 # variables are shared with the other parts and the launcher
# The listener: handles the controller's requests.

say() { printf '@%s %s\n' "$nonce" "$1"; }

admit() { # sets closed if the owner allows no jobs now, and the policy's limits
    read_policy "$login"
    no jobs
    closed=${closed:-$policy_closed}
}

look() { # request number, key: reports the attempt's state
    at=$spool/$2
    if [ -e "$at/forgotten" ] || [ ! -e "$at/keeper" ]; then
        say "$1 $2 unknown"
        return
    fi
    if [ -e "$at/ended" ]; then
        IFS=' ' read -r _ _ since where _ 2>/dev/null <"$at/keeper"
        uptime
        if [ "$where" = "$boot" ]; then age="age=$((now - since)) "; else age=''; fi
        if IFS= read -r report 2>/dev/null <"$at/report"; then say "$1 $2 ended $age$report"; else say "$1 $2 lost cannot read the exit report"; fi
        return
    fi
    IFS=' ' read -r who born since where level 2>/dev/null <"$at/keeper"
    uptime
    if [ -e "$at/buried" ]; then
        say "$1 $2 lost its supervisor process died"
    elif [ -z "$who" ]; then
        # The keeper is starting or was killed at its start. If it is only slow, `bury` stops it from starting the job.
        if [ "$(find "$at/keeper" -mmin +1 2>/dev/null)" ]; then
            bury "$2"
            say "$1 $2 lost its supervisor process died"
        else
            say "$1 $2 running took=0 level=plain"
        fi
    elif [ "$where" != "$boot" ]; then
        say "$1 $2 lost the node rebooted"
    elif alive "$who" "$born"; then
        state=''
        IFS= read -r state 2>/dev/null <"$at/state"
        say "$1 $2 ${state:-running} took=$((now - since)) level=$level"
    elif [ -e "$at/ended" ]; then
        look "$1" "$2"
    else
        bury "$2"
        say "$1 $2 lost its supervisor process died"
    fi
}

bury() { # kills the job of a dead keeper
    (
        job=$spool/$1 work=$spool/$1/work unit=gridtui-$1 pid=''
        cd "$job" || exit
        # The job may be about to start. Either this prevents it, or the job has written its PID.
        set -C
        printf '' >pid || {
            tries=0
            until [ -s pid ] || [ $tries -ge 5 ]; do
                tries=$((tries + 1))
                sleep 0.1 || sleep 1
            done
        }
        set +C
        # shellcheck disable=SC2094
        IFS=' ' read -r pid born <"$job/pid"
        # The PID may have been reused, though not while its session still has a process.
        process "$pid" && [ "$proc_born" != "$born" ] && pid=''
        # shellcheck disable=SC1091
        [ -s launcher ] && . ./launcher && sweep
        printf '' >buried
    ) >/dev/null 2>&1 3<&-
}

# Create attempt directories in batches, so that a start needs only one `mv`.
stock() {
    pool=$run/pool.$me
    made=$((made + 1))
    rm -rf "$pool.$made"
    # shellcheck disable=SC2086
    set -- 0 1 2 3 4 5 6 7 8 9
    for each; do set -- "$@" "$pool.$made/$each/work" "$pool.$made/$each/tmp"; done
    shift 10
    mkdir -p "$@" 2>/dev/null || return 1
    set -- 0 1 2 3 4 5 6 7 8 9
    for each; do set -- "$@" "$pool.$made/$each/ctl"; done
    shift 10
    mkfifo "$@" 2>/dev/null || return 1
    ready=10
}

start() { # key, texts: launcher, command, script, inputs; wall, grace, output limit, disk, level, idle; `gated` to wait for `go`
    key=$1
    eval "launcher=\${text_$2} command=\${text_$3} scripted=\${text_$4} inputs=\${text_$5}"
    shift 5
    wall=$1 grace=$2 limit=$3 disk=$4 level=$5 yields=$6 gated=${7-}
    # shellcheck disable=SC2086
    set -- $needs
    need_cpus=$1 need_memory=$2 slots=$3
    [ "$slots" != - ] || slots=$node_cpus
    shift 3
    shares_with=''
    if [ "${1-}" = shared ]; then
        shares_with=${key%%.*}
        shift
    fi
    gpu_list=$* usual=$IFS
    IFS=+
    need_gpus=$*
    IFS=$usual need_gpus=${need_gpus:--}
    [ "$yields" = - ] || manners
    if [ -e "$spool/$key/keeper" ]; then
        look "$number" "$key"
    else
        admit
        [ "$closed" ] || [ "$policy_sandbox$level" != 1plain ] || closed='its owner requires a sandbox'
        [ "$closed" ] || [ "$yields" = - ] || disturbed
        if [ -z "$closed" ] && [ "$policy_wall" != 0 ]; then
            [ "$wall" != - ] || wall=$((policy_wall * 100))
            [ "$wall" -le $((policy_wall * 100)) ] || closed="its owner allows only $policy_wall s per job"
        fi
        [ -z "$closed" ] && [ "$yields" != - ] && [ "$idle_until" = 0 ] && closed='outside the allowed hours'
        if [ -z "$closed" ] && [ "$disk" != 0 ]; then
            value=$(free)
            [ "$value" = - ] || [ "$value" -ge "$disk" ] || { (prune $((disk - value))) && value=$(free); }
            [ "$value" = - ] || [ "$value" -ge "$disk" ] || closed='not enough disk space'
        fi
        [ "$closed" ] || [ -z "$feeding" ] || check_backlog_room
        [ -z "$closed" ] || {
            refuse "$closed"
            return
        }
        if [ ! -d "$spool/$key" ]; then
            [ "$ready" -gt 0 ] || stock || { (prune "$limit") && stock; } || {
                refuse "cannot create the job directory in $home$(why_unwritable)"
                return
            }
            ready=$((ready - 1))
            mv "$pool.$made/$ready" "$spool/$key" 2>/dev/null
        fi
        if [ ! -d "$spool/$key" ]; then
            refuse "cannot create the job directory in $home$(why_unwritable)"
            return
        fi
        # The exclusive creation guarantees a single keeper. From here on the attempt is visible and its FIFO is open,
        # so requests that arrive before the keeper reads are not lost.
        set -C
        { printf '' >"$spool/$key/keeper"; } 2>/dev/null
        set -- $?
        set +C
        # Use exec: with redirections on the function, the shell would keep a copy of the channel open.
        [ "$1" != 0 ] || ( (
            exec </dev/null >/dev/null 2>&1 3<&-
            keep
        ) &) 8<>"$spool/$key/ctl"
        say "$number $key running took=0 level=$level"
    fi
}

refuse() { say "$number $key ended exit=- cause=refused level=$level took=0 cpu=- memory=- wrote=0 why=$1"; }

ground() { # reports free space, opt-outs and claims
    value=$(free) yielding=0
    IFS= read -r yielding 2>/dev/null <"$home/yielding"
    [ "$value" = - ] || value=$((value + ${yielding:-0}))
    say "$number free $value"
    admit
    [ "$policy_role" != guest ] || say "$number policy $policy_cpus $policy_memory $policy_wall $policy_hours"
    [ "$policy_sandbox" != 1 ] || say "$number sandbox required"
    if [ "$closed" ]; then
        say "$number closed $closed"
    else
        no idle-jobs
        [ -z "$closed" ] || say "$number idle_closed $closed"
    fi
    report_claims
}

attempts() { # lists the keys, except those whose keepers only another node can see
    for each in "$spool"/*; do
        each=${each##*/}
        case $each in *.*.*.*) find_other_host "$each" || say "$1 $each unknown" ;; esac
    done
}

wish() { # key, text: sends a request to a running keeper
    if [ -p "$spool/$1/ctl" ] && [ ! -e "$spool/$1/ended" ]; then put "$spool/$1/ctl" "$2"; fi
}

forget() { # keys
    stale=''
    for each; do
        [ ! -d "$kept/$each" ] || stale=1
        at=$spool/$each
        who=''
        IFS=' ' read -r who born _ where _ 2>/dev/null <"$at/keeper"
        # A keeper without a PID is still starting and will read the request.
        if [ -e "$at/ended" ] || [ -e "$at/buried" ] || [ ! -e "$at/keeper" ] ||
            { [ "$who" ] && { [ "$where" != "$boot" ] || ! alive "$who" "$born"; }; }; then
            [ -e "$at/ended" ] || [ ! -s "$at/launcher" ] || bury "$each"
            for at in "$kept/$each" "$spool/$each"; do [ ! -d "$at" ] || printf '' >"$at/forgotten"; done
            set -- "$@" "$at" "$kept/$each"
        else
            put "$at/ctl" forget
        fi
        shift
    done
    [ $# = 0 ] || ({ rm_tree "$@"; [ -z "$stale" ] || prune; } &) >/dev/null 2>&1 3<&-
}

list_lost_files() ( # key: writes the report that a dead keeper could not. Fails unless that leaves files to keep
    cd "$spool/$1" && IFS=' ' read -r _ _ _ where _ <keeper || exit
    [ -e buried ] || [ "$where" != "$boot" ] || exit
    unnest_work
    remove_unchanged
    files=$(count_files)
    case $files in 'files=0 '*) forget "$1"; exit 1 ;; esac
    printf 'exit=- %s\n.\n' "$files" 1<>report
) 2>/dev/null

keep_files() { # keys: removes ended and lost attempts except for their files. The rename out of the spool is atomic
    for each; do
        if [ -e "$spool/$each/ended" ] || list_lost_files "$each"; then set -- "$@" "$spool/$each"; fi
        shift
    done
    [ $# != 0 ] && mv "$@" "$kept" 2>/dev/null
    prune_after=6000
    (
        for each; do
            for at in "$kept/${each##*/}"/*; do case $at in */work | */report) ;; *) set -- "$@" "$at" ;; esac; done
            shift
        done
        [ $# = 0 ] || rm_tree "$@" &
    ) >/dev/null 2>&1 3<&-
}

# Remove files after seven days, beyond 10 GiB, or when a job needs the space: oldest first, and never the newest on its first day.
prune() { # bytes to free: fails if that is impossible. Run it in a subshell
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
        IFS=' ' read -r yielding short
        while IFS= read -r each; do rm_tree "$each"; done
        # Reclaimable bytes, which are reported as free.
        echo "$yielding" >"$home/yielding"
        [ "$short" = 0 ]
    }
} 2>/dev/null

files() { # request number, key: reports the job directory's location and remaining files
    for at in spool kept; do
        if [ -e "$home/$at/$2/report" ] && [ ! -e "$home/$at/$2/forgotten" ]; then
            say "$1 at $at"
            while IFS= read -r line && [ "$line" != . ]; do say "$1 left $line"; done <"$home/$at/$2/report"
            return
        fi
    done
}

text() { # name, number of lines: reads a script into memory
    value=''
    left=$2
    while [ "$left" -gt 0 ] && IFS= read -r line <&3; do
        case $line in
            =*) value=$value${line#=}$nl ;; # a whole line
            -*) value=$value${line#-} ;;    # part of a line
            '! '*) say "$line" && continue ;; # an interleaved event
            *) continue ;;
        esac
        left=$((left - 1))
    done
    eval "text_$1=\$value"
}

encoded() { if command -v base64 >/dev/null; then base64; else od -An -v -tx1; fi; }

send() { # request number, key, offset, bytes: sends part of the log
    say "$1 data"
    if [ "$3" -ge 0 ]; then
        tail -c "+$(($3 + 1))" "$spool/$2/out" 2>/dev/null | head -c "$4" | encoded
    else
        tail -c "${3#-}" "$spool/$2/out" 2>/dev/null | head -c "$4" | encoded
    fi
    say "$1 ."
}

free() { # bytes
    set -- "$(df -Pk "$spool" 2>/dev/null)"
    # shellcheck disable=SC2086
    set -- ${1##*"$nl"}
    case ${4-} in '' | *[!0-9]*) echo - ;; *) echo $(($4 * 1024)) ;; esac
}

describe_login() { # PATH: sets the commands that give a job the environment of an SSH command, which systemd does not pass on
    environment="umask $own_mask; "
    for each in PATH LC_ALL LANG LANGUAGE LC_CTYPE LC_COLLATE LC_NUMERIC LC_TIME LC_MESSAGES LC_MONETARY TZ; do
        case $each in PATH) value=$1 ;; LC_ALL) value=$own_lc ;; *) eval "value=\${$each-}" ;; esac
        case $value in '' | *"'"* | *"$nl"*) ;; *) environment="${environment}export $each='$value'; " ;; esac
    done
}

listen() { # reads requests and keeper events from one FIFO, in its own session
    me=$2 fleeting=$3 made=0 ready=0 beaten=0 pruned=0 prune_after=0 needs='0 0 -' nonce='' text_0='' extra='' ahead='' ahead_since=''
    backlog=$home/backlog/$1@$host feeding=''
    uid=$(id -u) login=$(id -un) about=''
    capacity
    describe_login "$4"
    process self && printf '%s %s\n' "$proc_id" "$proc_born" >"$run/ears/$me/main"
    while IFS= read -r line <&3; do
        case $line in
            '! '*)
                say "$line"
                continue
                ;;
            'x '*)
                extra=${line#x }
                continue
                ;;
            'n '*)
                needs=${line#n }
                continue
                ;;
            'd '*)
                about=${line#d }
                continue
                ;;
            bye) break ;;
        esac
        set -f
        # shellcheck disable=SC2086
        set -- $line
        set +f
        number=$1
        case $2 in
            hello)
                nonce=$3 person=${4:--}
                say "$number boot $boot"
                say "$number home $home"
                [ -z "$fleeting" ] || say "$number fleeting $fleeting"
                while IFS= read -r line; do say "$number level $line"; done <"$levels"
                ground
                ;;
            beat)
                ground
                [ $((now - pruned)) -lt $prune_after ] || { pruned=$now prune_after=360000 && (prune &) >/dev/null 2>&1 3<&-; }
                for each in "$run"/live/*; do
                    [ ! -e "$each" ] || pulse_on alive
                    break
                done
                ;;
            reserve)
                reserve_ahead "$3" "$4" "$5"
                report_claims
                ;;
            text) text "$3" "$4" ;;
            drop) shift 2 && for each; do unset "text_$each"; done ;;
            start)
                shift 2
                start "$@"
                about=''
                ;;
            go) eval "printf %s \"\$text_$4\"" 2>/dev/null >"$spool/$3/go" && wish "$3" go ;;
            store) shift 2 && store "$@" ;;
            feed) ! begin_feeding "$3" || say "$number feeding" ;;
            poll) shift 2 && for each; do look "$number" "$each"; done ;;
            list) attempts "$number" ;;
            end)
                shift 2
                grace=$1
                shift
                for each; do wish "$each" "end $grace cancelled"; done
                ;;
            freeze | thaw | interrupt)
                verb=$2
                shift 2
                for each; do wish "$each" "$verb"; done
                ;;
            forget) shift 2 && forget "$@" ;;
            keep) shift 2 && keep_files "$@" ;;
            checkpoint) ! IFS= read -r line 2>/dev/null <"$spool/$3/checkpoint" || say "$number $line" ;;
            files) files "$number" "$3" ;;
            read)
                send "$number" "$3" "$4" "$5"
                continue
                ;;
        esac
        uptime
        if [ $((now - beaten)) -ge 500 ]; then
            beaten=$now
            printf '%012d\n' "$now" 1<>"$run/ears/$me/beat"
        fi
        case $number in *[!0-9]* | '' | 0) ;; *) say "$number ." ;; esac
    done
    rm -rf "$run/pool.$me".* "$run/ears/$me" ${ahead:+"$ahead"}
    retire
}
