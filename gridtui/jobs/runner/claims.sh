# shellcheck shell=sh disable=SC2034,SC2154 # variables are shared with the other parts and the launcher
# Claims: the resources that jobs of all queues and logins have reserved on this node. A claim is an empty file named
#   UID,KEY,USER,PID,START,CPUS,MEMORY,GPUS     (the keeper's PID and start time; millicores, bytes, `0+2` or `-`)
# It is valid while the keeper is alive and the file is empty. Files of other users are never opened.
#   UID,QUEUE,USER,PID,START,CPUS,MEMORY,GPUS,SINCE,UNTIL
# is an advance reservation for waiting jobs. It blocks new jobs of other queues while its channel is alive,
# up to UNTIL (centiseconds since boot). The oldest one takes precedence.

claims=${GRIDTUI_CLAIMS:-/dev/shm/gridtui}
[ "${GRIDTUI_CLAIMS-}" ] || [ -w /dev/shm ] || claims=/tmp/gridtui

capacity() { # sets node_cpus (millicores) and node_memory (bytes)
    # Count as placement does. Other methods omit CPUs outside this process's affinity.
    node_cpus=$(grep -c '^processor' /proc/cpuinfo) || node_cpus=$(getconf _NPROCESSORS_ONLN)
    node_cpus=$((${node_cpus:-0} * 1000))
    IFS=' ' read -r _ node_memory _ </proc/meminfo
    node_memory=$((node_memory * 1024))
}

each_claim() { # command: runs it for each claim with claim_queue, claim_user, ... set
    uptime
    for claim in "$claims"/*; do
        if [ -s "$claim" ] || [ -L "$claim" ]; then continue; fi
        usual=$IFS IFS=,
        set -f
        # shellcheck disable=SC2086
        set -- "$1" ${claim##*/}
        set +f
        IFS=$usual
        # Any user can create files here, so validate the name.
        case $# in 9) set -- "$@" 0 0 ;; 11) ;; *) continue ;; esac
        case $3$4$9 in *[!A-Za-z0-9._+-]*) continue ;; esac
        case ,$5,$6,$7,$8,${10},${11}, in *[!0-9,]* | *,,* | *,0[0-9]*) continue ;; esac
        claim_uid=$2 claim_queue=${3%%.*} claim_user=$4 claim_id=$5 claim_born=$6 claim_cpus=$7 claim_memory=$8 claim_gpus=$9 claim_ahead=${10}
        if [ "$claim_ahead" != 0 ] && { [ "$claim_queue" = "${me%%.*}" ] || [ "$now" -ge "${11}" ] || [ "$claim_ahead" -ge "${ahead_since:-$((claim_ahead + 1))}" ]; }; then
            continue
        fi
        "$1"
    done
}

claim_holds() { # whether the claim's keeper is alive, also with hidepid (proc(5))
    alive "$claim_id" "$claim_born" && return
    [ ! -r /proc/1/stat ] && case $(kill -0 "$claim_id" 2>&1) in *permitted*) ;; *) return 1 ;; esac
}

claim() { # creates our claim, or fails
    [ -d "$claims" ] || mkdir -m 1777 "$claims"
    [ ! -L "$claims" ] || return
    set -C
    printf '' >"$mine"
    set -- $?
    set +C
    return "$1"
} 2>/dev/null

# Claim first and check afterwards, so that at least one of two concurrent keepers sees the other.
# The later keeper backs off, and the earlier one waits up to a second for that.
reserve() { # reserves the job's resources, or sets closed to the reason
    closed=''
    mine=$claims/$uid,$key,$person,$keeper_id,$keeper_born,$need_cpus,$need_memory,$need_gpus
    claim || return 0
    tries=0
    while check_room all && [ "$closed" ] && check_room living && [ "$closed" ]; do
        reason=$closed
        check_room earlier
        if [ "$closed" ] || [ $tries = 4 ]; then
            release
            closed=$reason
            return
        fi
        tries=$((tries + 1))
        pause
    done
}

release() { printf . >"$mine"; } 2>/dev/null

reserve_ahead() { # millicores, bytes, GPUs: replaces our advance reservation for ten seconds; `0 0 -` cancels it
    uptime
    set -- "$1,$2,$3" "${me#*.}" "$ahead"
    case $ahead in *",$1,$ahead_since,"*) [ $((${ahead##*,} - now)) -lt 500 ] || return 0 ;; esac
    ahead=''
    if [ "$1" = 0,0,- ]; then
        ahead_since=''
    else
        ahead_since=${ahead_since:-$now}
        mine=$claims/$uid,${me%%.*},$person,${2%.*},${2#*.},$1,$ahead_since,$((now + 1000))
        claim && ahead=$mine
    fi
    [ -z "$3" ] || rm -f "$3"
}

check_room() { # which claims count (all, living, earlier): sets closed if the job does not fit
    which=$1 closed='' cpus_held=0 memory_held=0 cpus_by='' memory_by='' gpu_held='' gpu_by='' own_cpus=$need_cpus own_memory=$need_memory
    each_claim count_claim
    if [ "$gpu_held" ]; then
        closed="its GPU $gpu_held is reserved by $gpu_by"
    elif [ "$need_cpus" != 0 ] && [ $((cpus_held + need_cpus)) -gt "$slots" ]; then
        closed="its CPUs are reserved: $(decimal $cpus_held) of $(decimal "$slots") by $cpus_by"
    elif [ "$need_memory" != 0 ] && [ $((memory_held + need_memory)) -gt "$node_memory" ]; then
        closed="its memory is reserved: $(((memory_held + 536870912) >> 30)) of $(((node_memory + 536870912) >> 30)) GB by $memory_by"
    elif [ "$policy_cpus" != 0 ] && [ "$own_cpus" -gt "$policy_cpus" ]; then
        closed="its owner allows only $(decimal "$policy_cpus") cpus"
    elif [ "$policy_memory" != 0 ] && [ "$own_memory" -gt "$policy_memory" ]; then
        closed="its owner allows only $((policy_memory >> 20)) MB of memory"
    fi
    return 0
}

count_claim() {
    [ "$claim" != "$mine" ] || return
    case $which in
        living) claim_holds || return ;;
        earlier)
            [ "$claim_born" -lt "$keeper_born" ] || { [ "$claim_born" = "$keeper_born" ] && [ "$claim_id" -lt "$keeper_id" ]; } || return
            claim_holds || return
            ;;
    esac
    cpus_held=$((cpus_held + claim_cpus)) memory_held=$((memory_held + claim_memory))
    [ "$claim_uid,$claim_ahead" != "$uid,0" ] || own_cpus=$((own_cpus + claim_cpus)) own_memory=$((own_memory + claim_memory))
    case ", $cpus_by," in *", $claim_user,"*) ;; *) [ "$claim_cpus" = 0 ] || cpus_by=$cpus_by${cpus_by:+, }$claim_user ;; esac
    case ", $memory_by," in *", $claim_user,"*) ;; *) [ "$claim_memory" = 0 ] || memory_by=$memory_by${memory_by:+, }$claim_user ;; esac
    [ "$claim_queue" != "${shares_with-}" ] || return 0 # a queue accounts for the parts of a card itself
    for gpu in $gpu_list; do case +$claim_gpus+ in *"+$gpu+"*) gpu_held=$gpu gpu_by=$claim_user ;; esac done
}

decimal() { # formats thousandths: `3`, `0.25`
    set -- $(($1 / 1000)) $((1000 + $1 % 1000))
    set -- "$1" "${2#1}"
    while case $2 in *0) ;; *) false ;; esac do set -- "$1" "${2%0}"; done
    echo "$1${2:+.$2}"
}

report_claims() { # reports valid claims, one line per queue
    told_queue='' told_cpus=0 told_memory=0 told_gpus=''
    each_claim report_claim
    [ -z "$told_queue" ] || say "$number reserved $told_queue $told_cpus $told_memory ${told_gpus:--}"
}

report_claim() { # names are sorted, so the claims of a queue are adjacent
    claim_holds || return
    if [ "$claim_ahead" != 0 ]; then
        say "$number reserved $claim_queue $claim_user $claim_cpus $claim_memory $claim_gpus ahead"
        return
    fi
    if [ "$claim_queue $claim_user" != "$told_queue" ]; then
        [ -z "$told_queue" ] || say "$number reserved $told_queue $told_cpus $told_memory ${told_gpus:--}"
        told_queue="$claim_queue $claim_user" told_cpus=0 told_memory=0 told_gpus=''
    fi
    told_cpus=$((told_cpus + claim_cpus)) told_memory=$((told_memory + claim_memory))
    [ "$claim_gpus" = - ] || told_gpus=$told_gpus${told_gpus:++}$claim_gpus
}
