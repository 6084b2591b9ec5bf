# Claims: the CPUs, memory and GPUs that the jobs of all queues and logins have reserved on this node.
#
# A claim is an empty file in a directory that all logins share. Everything is in its name, so the files of other users
# are never opened. There are two kinds:
#
#   UID,KEY,USER,PID,START,CPUS,MEMORY,GPUS
#       The claim of an attempt, which is one run of a job. Its KEY begins with `QUEUE.`. PID and START identify its
#       keeper, the process that supervises it. The amounts are millicores, bytes, and GPUs as in `0+2` or `-`.
#       The claim is valid while the keeper is alive and the file is empty.
#
#   UID,QUEUE,USER,PID,START,CPUS,MEMORY,GPUS,SINCE,UNTIL
#       An advance reservation for a queue's waiting jobs. It blocks new jobs of other queues up to the time UNTIL,
#       while the process of the queue's channel (its connection) is alive. The oldest reservation takes precedence.
#
# The directory also has the notes of detached shells (keep.sh), whose names have six fields.
#
# Times are centiseconds since boot. From other parts of the runner:
#   common.sh   now, read_clock (sets it), `is_alive PID START`, pause (a quarter second), create_exclusively (fails if
#               the file exists), and `refuse REASON`, which sets `refusal` and fails. "To refuse" means to call it
#   start.sh    this process: queue, channel (QUEUE.PID.START), uid, person (the USER above), node_memory;
#               the attempt to start: key, need_cpus, need_memory, need_gpus (numbers, as in `0 2`), shares_gpu (it
#               needs only a part of a GPU), slots (the millicores that the node has for all jobs)
#   keeper.sh   keeper_id, keeper_start: the PID and start time of this keeper
#   policy.sh   policy_cpus, policy_memory: the owner's limits for this login, or 0
#   listen.sh   reply, which sends a line to the controller

claims=${GRIDTUI_CLAIMS:-/dev/shm/gridtui}
if [ -z "${GRIDTUI_CLAIMS-}" ] && [ ! -w /dev/shm ]; then
    claims=/tmp/gridtui
fi

# How long an advance reservation lasts.
ADVANCE_CLAIM_TIME=1000

# The path of this keeper's claim.
own_claim=''
# The path of this channel's advance reservation, and its SINCE.
advance_claim=''
advance_since=''

# The results of parse_claim. claim_since is 0 for the claim of an attempt.
claim_uid=''
claim_queue=''
claim_user=''
claim_id=''
claim_start=''
claim_cpus=''
claim_memory=''
claim_gpus=''
claim_since=''

# The results of count_claims. First, what others have reserved, and who they are, as in `ann, bob`.
reserved_cpus=0
reserved_memory=0
cpu_users=''
memory_users=''
# What the attempts of this login would have, together with the new one.
login_cpus=0
login_memory=0
# A message, if a GPU of the new attempt is reserved.
gpu_obstacle=''

# parse_claim PATH
# Set the variables claim_* from a claim's name. Fails if the claim is released or invalid, or does not affect us.
parse_claim() {
    local IFS=, expires_at our_since
    # A file with content is released (see release_claim), and a link is no claim.
    if [ -s "$1" ] || [ -L "$1" ]; then
        return 1
    fi

    # Split the name at its commas. With -f, a `*` in it stays as it is.
    set -f
    # shellcheck disable=SC2086
    set -- ${1##*/}
    set +f
    # The claim of an attempt has 8 fields, and an advance reservation has 10.
    [ $# = 8 ] || [ $# = 10 ] || return 1
    claim_uid=$1
    claim_queue=${2%%.*}
    claim_user=$3
    claim_id=$4
    claim_start=$5
    claim_cpus=$6
    claim_memory=$7
    claim_gpus=$8
    claim_since=${9-0}
    expires_at=${10-0}

    # Any user can create files here. So KEY ($2), USER and GPUS may have only harmless characters.
    case $2$claim_user$claim_gpus in
        *[!A-Za-z0-9._+-]*) return 1 ;;
    esac
    # A number must have only digits, must not be empty, and must not begin with 0, which would make it octal.
    case ,$claim_id,$claim_start,$claim_cpus,$claim_memory,$claim_since,$expires_at, in
        *[!0-9,]* | *,,* | *,0[0-9]*) return 1 ;;
    esac
    # The claim of an attempt needs no further test.
    [ "$claim_since" != 0 ] || return 0

    # An advance reservation counts if it is another queue's, has not expired, and is older than ours, if we have one.
    [ "$claim_queue" != "$queue" ] || return 1
    [ "$now" -lt "$expires_at" ] || return 1
    # If we have no reservation, act as if ours had been made just after this one.
    our_since=${advance_since:-$((claim_since + 1))}
    [ "$claim_since" -lt "$our_since" ]
}

# Succeed if the process behind the claim that parse_claim has read is alive.
is_claim_alive() {
    is_alive "$claim_id" "$claim_start" && return

    # With the mount option hidepid (proc(5)), we see no processes of other users, not even PID 1.
    # `kill` then still tells "not permitted" from "no such process".
    [ ! -r /proc/1/stat ] || return 1
    case $(kill -0 "$claim_id" 2>&1) in
        *permitted*) return 0 ;;
        *) return 1 ;;
    esac
}

# Succeed if the process behind the claim that parse_claim has read started before this keeper.
# In a tie, the PID decides.
is_claim_earlier() {
    if [ "$claim_start" = "$keeper_start" ]; then
        [ "$claim_id" -lt "$keeper_id" ]
    else
        [ "$claim_start" -lt "$keeper_start" ]
    fi
}

# create_claim PATH
# Create a claim, and the shared directory if needed. Fails if someone has put a link in the place of that directory.
create_claim() {
    local path="$1"
    # As in /tmp, every user may create files there, and remove only their own.
    [ -d "$claims" ] || mkdir -m 1777 "$claims" 2>/dev/null
    [ ! -L "$claims" ] || return 1
    create_exclusively "$path"
}

# Make this keeper's claim invalid by writing to it. Unlike `rm`, this needs no process.
release_claim() {
    printf . >"$own_claim"
} 2>/dev/null

# Claim the resources of this keeper's attempt, or refuse if they are taken.
# If no claim can be created, the job may run.
#
# It claims first and checks afterwards, so that at least one of two concurrent keepers sees the other.
# The later keeper backs off, and the earlier one waits up to a second (four pauses) for that.
reserve_resources() {
    local pauses=0 obstacle gpu gpus=''
    # Join the GPUs with `+`.
    for gpu in $need_gpus; do
        gpus=${gpus:+$gpus+}$gpu
    done
    own_claim=$claims/$uid,$key,$person,$keeper_id,$keeper_start,$need_cpus,$need_memory,${gpus:--}
    create_claim "$own_claim" || return 0

    # `all` is the cheap check, because it looks at no processes. `living` leaves out the claims of dead processes.
    until check_room all || check_room living; do
        # Keep the reason, because the next check_room may overwrite it.
        obstacle=$refusal
        # Give up if the earlier keepers alone leave no room. Otherwise later ones are in the way, and should back off.
        if ! check_room earlier || [ $pauses = 4 ]; then
            release_claim
            refuse "$obstacle"
            return 1
        fi
        pauses=$((pauses + 1))
        pause
    done
}

# reserve_ahead MILLICORES BYTES GPUS
# Replace this channel's advance reservation by one that lasts ten seconds. `0 0 -` cancels it.
reserve_ahead() {
    local resources="$1,$2,$3" previous="$advance_claim" process channel_id channel_start expires_at
    read_clock

    # Keep an equal reservation until half of its time is over. Its name ends with UNTIL.
    case $previous in
        *",$resources,$advance_since,"*)
            expires_at=${previous##*,}
            [ $((expires_at - now)) -lt $((ADVANCE_CLAIM_TIME / 2)) ] || return 0
            ;;
    esac

    if [ "$resources" = 0,0,- ]; then
        advance_claim=''
        advance_since=''
    else
        # Take PID and START from QUEUE.PID.START.
        process=${channel#*.}
        channel_id=${process%.*}
        channel_start=${process#*.}
        # A renewed reservation keeps its SINCE, and so its precedence.
        advance_since=${advance_since:-$now}
        expires_at=$((now + ADVANCE_CLAIM_TIME))
        advance_claim=$claims/$uid,$queue,$person,$channel_id,$channel_start,$resources,$advance_since,$expires_at
        create_claim "$advance_claim" || advance_claim=''
    fi

    if [ "$previous" ]; then
        rm -f "$previous"
    fi
}

# check_room WHICH
# Refuse unless the attempt fits beside the other claims, and within the owner's limits. WHICH is as for count_claims.
check_room() {
    local reserved total half_gigabyte=536870912
    count_claims "$1"

    if [ "$gpu_obstacle" ]; then
        refuse "$gpu_obstacle"
    elif [ "$need_cpus" != 0 ] && [ $((reserved_cpus + need_cpus)) -gt "$slots" ]; then
        reserved=$(format_thousandths $reserved_cpus)
        total=$(format_thousandths "$slots")
        refuse "its CPUs are reserved: $reserved of $total by $cpu_users"
    elif [ "$need_memory" != 0 ] && [ $((reserved_memory + need_memory)) -gt "$node_memory" ]; then
        # Round to whole gigabytes: `>> 30` divides by the bytes of one. Below, `>> 20` gives megabytes.
        reserved=$(((reserved_memory + half_gigabyte) >> 30))
        total=$(((node_memory + half_gigabyte) >> 30))
        refuse "its memory is reserved: $reserved of $total GB by $memory_users"
    elif [ "$policy_cpus" != 0 ] && [ "$login_cpus" -gt "$policy_cpus" ]; then
        refuse "its owner allows only $(format_thousandths "$policy_cpus") cpus"
    elif [ "$policy_memory" != 0 ] && [ "$login_memory" -gt "$policy_memory" ]; then
        refuse "its owner allows only $((policy_memory >> 20)) MB of memory"
    fi
}

# count_claims WHICH
# Add up the claims other than our own, into the variables that are listed at the top. WHICH says which claims count:
# `all`, `living` (their process is alive), or `earlier` (it is alive, and started before this keeper).
count_claims() {
    local which="$1" claim
    reserved_cpus=0
    reserved_memory=0
    cpu_users=''
    memory_users=''
    login_cpus=$need_cpus
    login_memory=$need_memory
    gpu_obstacle=''

    read_clock
    for claim in "$claims"/*; do
        [ "$claim" != "$own_claim" ] || continue
        parse_claim "$claim" || continue
        case $which in
            living) is_claim_alive || continue ;;
            earlier)
                is_claim_earlier || continue
                is_claim_alive || continue
                ;;
        esac
        count_claim
    done
}

# Add the claim that parse_claim has read to the results of count_claims.
count_claim() {
    local gpu
    reserved_cpus=$((reserved_cpus + claim_cpus))
    reserved_memory=$((reserved_memory + claim_memory))
    # The owner's limits count only the attempts of this login, and no advance reservations.
    if [ "$claim_uid" = "$uid" ] && [ "$claim_since" = 0 ]; then
        login_cpus=$((login_cpus + claim_cpus))
        login_memory=$((login_memory + claim_memory))
    fi

    # Append the user to each list that does not have that name yet.
    case ", $cpu_users," in
        *", $claim_user,"*) ;;
        *) [ "$claim_cpus" = 0 ] || cpu_users=${cpu_users:+$cpu_users, }$claim_user ;;
    esac
    case ", $memory_users," in
        *", $claim_user,"*) ;;
        *) [ "$claim_memory" = 0 ] || memory_users=${memory_users:+$memory_users, }$claim_user ;;
    esac

    # If the new attempt needs only a part of a GPU, the claims of its own queue do not block that GPU.
    # The queue's controller accounts for the parts itself.
    if [ "$shares_gpu" ] && [ "$claim_queue" = "${key%%.*}" ]; then
        return 0
    fi
    for gpu in $need_gpus; do
        # With a `+` at both ends, as in `+0+2+`, the pattern matches only whole numbers.
        case +$claim_gpus+ in
            *"+$gpu+"*) gpu_obstacle="its GPU $gpu is reserved by $claim_user" ;;
        esac
    done
}

# format_thousandths NUMBER
# Print `3` for 3000, and `0.25` for 250.
format_thousandths() {
    local number="$1" fraction
    # Get three digits with their leading zeros: add 1000, and remove the 1 again.
    fraction=$((1000 + number % 1000))
    fraction=${fraction#1}
    # Remove trailing zeros.
    for _ in 1 2 3; do
        fraction=${fraction%0}
    done
    echo "$((number / 1000))${fraction:+.$fraction}"
}

# Tell the controller what is reserved, in lines `reserved QUEUE USER CPUS MEMORY GPUS`.
# The attempts of a queue are added up in one line. An advance reservation has its own, which ends with `ahead`.
# GPUS is as in `0+2`, or `-` for none. For example: `reserved 0123abcd ann 2000 1073741824 0+2`.
report_claims() {
    local claim holder='' cpus=0 memory=0 gpus=''
    read_clock
    for claim in "$claims"/*; do
        parse_claim "$claim" || continue
        is_claim_alive || continue
        if [ "$claim_since" != 0 ]; then
            reply "reserved $claim_queue $claim_user $claim_cpus $claim_memory $claim_gpus ahead"
            continue
        fi

        # The names are sorted, so the claims of a queue are adjacent. A new holder completes the previous one's line.
        if [ "$claim_queue $claim_user" != "$holder" ]; then
            if [ "$holder" ]; then
                reply "reserved $holder $cpus $memory ${gpus:--}"
            fi
            holder="$claim_queue $claim_user"
            cpus=0
            memory=0
            gpus=''
        fi
        cpus=$((cpus + claim_cpus))
        memory=$((memory + claim_memory))
        if [ "$claim_gpus" != - ]; then
            gpus=${gpus:+$gpus+}$claim_gpus
        fi
    done

    if [ "$holder" ]; then
        reply "reserved $holder $cpus $memory ${gpus:--}"
    fi
}
