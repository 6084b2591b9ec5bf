# shellcheck shell=sh disable=SC2016,SC2164 # awk programs; callers check `enter`
# Requests to the access point: access.sh QUEUE FUNCTION [ARGUMENT...]. Lists of keys arrive on standard input.
#
# An attempt's directory is named by its key, and moves to kept/ when the attempt is over. HTCondor writes `events` (the user log) and `live`
# (the streamed output) there, and at the end transfers `log`, `result` and `work.tar`.
set -u
umask 077
export LC_ALL=C
INVALID=65 REJECTED=66

die() {
    echo "$*" >&2
    exit 1
}

# condor_submit inherits the lock, so nothing sees half a submission, even if its dispatcher was killed.
lock() {
    exec 9>>lock
    flock -w 45 9 || die 'an earlier request is still running'
}

limited() { timeout -s KILL 40 "$@"; }
query() { limited condor_q -constraint "$mine" "$@"; }
machines() { limited condor_status -constraint 'DynamicSlot =!= true' "$@"; }
identify() { printf %s@ "$(id -un)" && condor_config_val FULL_HOSTNAME; }
enter() { cd "$1" 2>/dev/null || cd "kept/$1" 2>/dev/null; }

# The queue comes first: a job that has left it has its last event in the user log.
status() { # attributes
    lock
    query -json -attributes "$1" || exit 1
    printf '\0'
    for file in */events */result; do [ ! -s "$file" ] || echo "$file"; done | xargs -r awk '
        FILENAME ~ /result$/ { if (FNR == 1) print FILENAME, substr($0, 1, 1000); next }
        /^[0-9][0-9][0-9] [(]/ { lines = /^0(01|05|07|09) / ? 2 : /^0(00|04|10|11|22|23|24) / }
        lines-- > 0 { print FILENAME, substr($0, 1, 1000) }'
}

explain() { # expression, job ids: prints the expression's values on all machines
    expression=$1
    shift
    trap 'rm -f batch.$$' EXIT
    machines -long >batch.$$ || exit 1
    for id; do
        job=$(limited condor_q -long "$id") || exit 1
        [ -n "$job" ] || continue
        echo "$id"
        # The job is nested in each slot, because `condor_status -target` has no effect in 23.9.
        printf '%s\n' "$job" | awk 'NR == FNR { job = job ";" $0; next } /^Machine =/ { print "TARGET = [TARGET = parent" job "]" } 1' - batch.$$ |
            condor_status -ads - -af Machine "$expression" | sort -u | sed "s/^[^ ]*/$id/"
    done
}

upload() { # batch, size
    mkdir "$1" && cat >"$1/inputs.tar" && [ "$(wc -c <"$1/inputs.tar")" -eq "$2" ] && return
    rm -rf "$1"
    exit 1
}

check() { # batch: unpacks and tests the submit file
    batch=$PWD/$1
    trap 'rm -rf "$batch"' EXIT
    mkdir -p "$batch" && tar -xmf - -C "$batch" || exit 1
    command -v condor_submit >/dev/null || die 'condor_submit is not installed'
    echo "0 $1" >"$batch/items"
    reply=$(limited condor_submit -dry-run /dev/null "$1/submit" 2>&1)
    case $?$reply in
        124* | 137*) die 'condor_submit does not respond' ;;
        [!0]* | *'was unused'*) printf '%s\n' "$reply" >&2 && exit $INVALID ;;
    esac
}

submit() { # batch
    check "$1"
    lock
    query -af GridtuiKey >"$1/queued" || exit 1
    grep -vwFf "$1/queued" "$1/keys" | while read -r position key; do
        [ -s "$key/events" ] || [ -e "$key/result" ] || [ -e "kept/$key" ] || echo "$position $key"
    done >"$1/items"
    [ -s "$1/items" ] || return 0
    cut -d ' ' -f 2 "$1/items" | xargs mkdir -p || exit 1
    # With hard links, the shared files disappear with the last attempt.
    while read -r _ key; do ln -f "$1"/*.* "$key" 2>/dev/null || cp -f "$1"/*.* "$key" || exit 1; done <"$1/items"
    timeout -s KILL 300 condor_submit -terse "$1/submit" >/dev/null 2>"$1/errors" || { cat "$1/errors" >&2; exit $REJECTED; }
}

choose() { # reads keys, and sets jobs to lines `KEY STATUS ID`
    keys=$(cat)
    lock
    jobs=$(query -af GridtuiKey JobStatus 'strcat(ClusterId, ".", ProcId)') || exit 1
    jobs=$(printf '%s\n' "$keys" "$jobs" | awk 'NF == 1 { wanted[$1] } NF == 3 && $1 in wanted')
}

act() { # values of JobStatus, command
    states=$1
    shift
    echo "$jobs" | sed -n "s/.* [$states] //p" | xargs -r timeout -s KILL 40 "$@" >/dev/null
}

cancel() { choose && act 12567 condor_rm; }
hold() { choose && act 1 condor_hold && act 2 condor_suspend || exit $REJECTED; }
release() { choose && act 5 condor_release && act 7 condor_continue || exit $REJECTED; }

forget() {
    choose
    act 267 condor_vacate_job -fast
    act 124567 condor_rm || exit 1
    echo "$keys" | sed 'p; s,^,kept/,' | xargs rm -rf
}

keep() {
    choose
    act 45 condor_rm
    for key in $keys; do [ ! -d "$key" ] || { rm -f "$key/inputs.tar" "$key/job.sh" && mv "$key" kept/; }; done
    find kept/* batch.* -prune -mtime +6 -exec rm -rf {} + 2>/dev/null || :
}

exclude() { # machine, the same again or nothing: adds it to the excluded machines of queued jobs, or removes it
    limited condor_q -constraint "$owner && GridtuiExcluded =!= undefined" -af ClusterId GridtuiExcluded | sort -u | while read -r cluster names; do
        limited condor_qedit "$cluster" GridtuiExcluded "\"$(echo "$names" | tr , '\n' | grep -vxF -e "$1" -e '' | tr '\n' ,)$2\""
    done
}

log() { # key, offset, limit
    enter "$1" || return 0
    for file in log live; do [ ! -s $file ] || { tail -c "+$(($2 + 1))" $file | head -c "$3"; return; }; done
}

result() { ! enter "$1" || [ ! -e result ] || head -c 4096 result; }

outputs() { # key, script that packs them
    enter "$1" || die 'they are no longer on the access point'
    exec 9>>lock
    flock 9
    if [ -s work.tar ]; then
        mkdir -p work && tar -xif work.tar -C work && chmod -R u+rwX work && rm work.tar || exit 1
    fi
    [ ! -d work ] || { cd work && eval "$2"; }
}

owner="Owner == \"$(id -un)\""
mine="GridtuiQueue == \"$1\" && $owner"
directory=$HOME/.local/state/gridtui/htcondor/$1
case $2 in
    machines | exclude) ;;
    log | result) cd "$directory" 2>/dev/null || exit 0 ;; # read-only mode uses these, so they create nothing
    *) mkdir -p "$directory/kept" && cd "$directory" || exit 1 ;;
esac
shift
"$@"
