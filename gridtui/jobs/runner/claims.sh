# Claims: the resources that jobs of all queues and logins have reserved on this node. A claim is an empty file named
#   UID,KEY,USER,PID,START,CPUS,MEMORY,GPUS     (the keeper's PID and start time; millicores, bytes, `0+2` or `-`)
# It is valid while the keeper is alive and the file is empty. Files of other users are never opened.
#   UID,QUEUE,USER,PID,START,CPUS,MEMORY,GPUS,SINCE,UNTIL
# is an advance reservation for waiting jobs. It blocks new jobs of other queues while its channel is alive,
# up to UNTIL (centiseconds since boot). The oldest one takes precedence.
claims=${GRIDTUI_CLAIMS:-/dev/shm/gridtui}
[ "${GRIDTUI_CLAIMS-}" ] || [ -w /dev/shm ] || claims=/tmp/gridtui
own_claim='' advance_claim='' advance_since=''
claim_uid='' claim_queue='' claim_user='' claim_id='' claim_start='' claim_cpus='' claim_memory='' claim_gpus='' claim_since=''
reserved_cpus=0 # by others, as check_room has counted them

parse_claim() { # path: sets claim_*, or fails if the file does not count
    local IFS=,
    if [ -s "$1" ] || [ -L "$1" ]; then return 1; fi
    set -f
    # shellcheck disable=SC2086
    set -- ${1##*/}
    set +f
    # Any user can create files here, so validate the name.
    case $# in 8) set -- "$@" 0 0 ;; 10) ;; *) return 1 ;; esac
    case $2$3$8 in *[!A-Za-z0-9._+-]*) return 1 ;; esac
    case ,$4,$5,$6,$7,$9,${10}, in *[!0-9,]* | *,,* | *,0[0-9]*) return 1 ;; esac
    claim_uid=$1 claim_queue=${2%%.*} claim_user=$3 claim_id=$4 claim_start=$5 claim_cpus=$6 claim_memory=$7 claim_gpus=$8 claim_since=$9
    [ "$claim_since" != 0 ] || return 0
    [ "$claim_queue" != "$queue" ] && [ "$now" -lt "${10}" ] && [ "$claim_since" -lt "${advance_since:-$((claim_since + 1))}" ]
}

is_claim_alive() { # also with hidepid (proc(5))
    is_alive "$claim_id" "$claim_start" && return
    [ ! -r /proc/1/stat ] && case $(kill -0 "$claim_id" 2>&1) in *permitted*) ;; *) return 1 ;; esac
}

is_claim_earlier() {
    [ "$claim_start" -lt "$keeper_start" ] || { [ "$claim_start" = "$keeper_start" ] && [ "$claim_id" -lt "$keeper_id" ]; }
}

create_claim() { # path
    [ -d "$claims" ] || mkdir -m 1777 "$claims" 2>/dev/null
    [ ! -L "$claims" ] && create_exclusively "$1"
}

release_claim() { printf . >"$own_claim"; } 2>/dev/null

# Claim first and check afterwards, so that at least one of two concurrent keepers sees the other.
# The later keeper backs off, and the earlier one waits up to a second for that.
reserve_resources() { # or refuses
    local tries=0 obstacle gpu gpus=''
    for gpu in $need_gpus; do gpus=$gpus${gpus:++}$gpu; done
    own_claim=$claims/$uid,$key,$person,$keeper_id,$keeper_start,$need_cpus,$need_memory,${gpus:--}
    create_claim "$own_claim" || return 0
    until check_room all || check_room living; do
        obstacle=$refusal
        if ! check_room earlier || [ $tries = 4 ]; then
            release_claim
            refuse "$obstacle"
            return
        fi
        tries=$((tries + 1))
        pause
    done
}

reserve_ahead() { # millicores, bytes, GPUs: replaces our advance reservation for ten seconds; `0 0 -` cancels it
    local resources="$1,$2,$3" process="${channel#*.}" previous="$advance_claim"
    read_clock
    case $previous in *",$resources,$advance_since,"*) [ $((${previous##*,} - now)) -lt 500 ] || return 0 ;; esac
    if [ "$resources" = 0,0,- ]; then
        advance_claim='' advance_since=''
    else
        advance_since=${advance_since:-$now}
        advance_claim=$claims/$uid,$queue,$person,${process%.*},${process#*.},$resources,$advance_since,$((now + 1000))
        create_claim "$advance_claim" || advance_claim=''
    fi
    [ -z "$previous" ] || rm -f "$previous"
}

check_room() { # which claims count: all, living or earlier
    local claim gpu reserved_memory=0 cpu_users='' memory_users='' gpu_obstacle='' own_cpus="$need_cpus" own_memory="$need_memory"
    reserved_cpus=0
    read_clock
    for claim in "$claims"/*; do
        if [ "$claim" = "$own_claim" ] || ! parse_claim "$claim"; then continue; fi
        [ "$1" != earlier ] || is_claim_earlier || continue
        [ "$1" = all ] || is_claim_alive || continue
        reserved_cpus=$((reserved_cpus + claim_cpus)) reserved_memory=$((reserved_memory + claim_memory))
        [ "$claim_uid,$claim_since" != "$uid,0" ] || own_cpus=$((own_cpus + claim_cpus)) own_memory=$((own_memory + claim_memory))
        case ", $cpu_users," in *", $claim_user,"*) ;; *) [ "$claim_cpus" = 0 ] || cpu_users=$cpu_users${cpu_users:+, }$claim_user ;; esac
        case ", $memory_users," in *", $claim_user,"*) ;; *) [ "$claim_memory" = 0 ] || memory_users=$memory_users${memory_users:+, }$claim_user ;; esac
        [ -z "$shares_gpu" ] || [ "$claim_queue" != "${key%%.*}" ] || continue # a queue accounts for the parts of a card itself
        for gpu in $need_gpus; do case +$claim_gpus+ in *"+$gpu+"*) gpu_obstacle="its GPU $gpu is reserved by $claim_user" ;; esac done
    done
    if [ "$gpu_obstacle" ]; then
        refuse "$gpu_obstacle"
    elif [ "$need_cpus" != 0 ] && [ $((reserved_cpus + need_cpus)) -gt "$slots" ]; then
        refuse "its CPUs are reserved: $(format_thousandths $reserved_cpus) of $(format_thousandths "$slots") by $cpu_users"
    elif [ "$need_memory" != 0 ] && [ $((reserved_memory + need_memory)) -gt "$node_memory" ]; then
        refuse "its memory is reserved: $(((reserved_memory + 536870912) >> 30)) of $(((node_memory + 536870912) >> 30)) GB by $memory_users"
    elif [ "$policy_cpus" != 0 ] && [ "$own_cpus" -gt "$policy_cpus" ]; then
        refuse "its owner allows only $(format_thousandths "$policy_cpus") cpus"
    elif [ "$policy_memory" != 0 ] && [ "$own_memory" -gt "$policy_memory" ]; then
        refuse "its owner allows only $((policy_memory >> 20)) MB of memory"
    fi
}

format_thousandths() { # prints `3` or `0.25`
    local fraction=$((1000 + $1 % 1000))
    fraction=${fraction#1} fraction=${fraction%0} fraction=${fraction%0} fraction=${fraction%0}
    echo "$(($1 / 1000))${fraction:+.$fraction}"
}

report_claims() { # one line per queue. Names are sorted, so the claims of a queue are adjacent
    local claim holder='' cpus=0 memory=0 gpus=''
    read_clock
    for claim in "$claims"/*; do
        if ! parse_claim "$claim" || ! is_claim_alive; then continue; fi
        if [ "$claim_since" != 0 ]; then
            reply "reserved $claim_queue $claim_user $claim_cpus $claim_memory $claim_gpus ahead"
            continue
        fi
        if [ "$claim_queue $claim_user" != "$holder" ]; then
            [ -z "$holder" ] || reply "reserved $holder $cpus $memory ${gpus:--}"
            holder="$claim_queue $claim_user" cpus=0 memory=0 gpus=''
        fi
        cpus=$((cpus + claim_cpus)) memory=$((memory + claim_memory))
        [ "$claim_gpus" = - ] || gpus=$gpus${gpus:++}$claim_gpus
    done
    [ -z "$holder" ] || reply "reserved $holder $cpus $memory ${gpus:--}"
}
