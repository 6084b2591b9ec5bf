# shellcheck shell=sh disable=SC2016,SC2164 # awk programs; callers check `enter_attempt`
# Requests to the access point, which is the machine with HTCondor's queue.
# engine.py runs this with the arguments QUEUE FUNCTION [ARGUMENT...]. QUEUE is the id of a queue of gridtui.
# Most functions run in that queue's directory, which has these entries:
#
#   KEY/       an attempt (one run of a job), named by its key. HTCondor writes `events` (its "user log") and `live`
#              (the streamed output) there. At the end, it transfers `log`, `result` and `work.tar`.
#   kept/KEY/  an attempt that is over, and whose files can still be fetched
#   BATCH/     the files for one call of condor_submit, while it runs. The name is `batch.` and a random part.
#   lock       see lock_queue
#
# submit.py gives each job the attributes GridtuiQueue, GridtuiKey (the attempt's key) and GridtuiExcluded (the machines
# that it may not use, with commas). `-af NAME...` makes HTCondor's programs print these attributes, one line per job or
# slot. A slot is a share of a machine. In ClassAd expressions, `=!=` is "is not", and also works for undefined values.
set -u
umask 077
export LC_ALL=C

# Exit statuses that engine.py knows: the submit file is invalid, or HTCondor has not accepted a request.
EXIT_INVALID=65
EXIT_REJECTED=66

# The values of a job's attribute JobStatus.
IDLE=1
RUNNING=2
COMPLETED=4
HELD=5
TRANSFERRING=6
SUSPENDED=7

queue=$1
request=$2
directory=$HOME/.local/state/gridtui/htcondor/$queue
# ClassAd expressions for the jobs of this user, and for those of them that belong to the queue.
user_jobs="Owner == \"$(id -un)\""
queue_jobs="GridtuiQueue == \"$queue\" && $user_jobs"

# die MESSAGE
# Print an error and exit.
die() {
    echo "$*" >&2
    exit 1
}

# Take the queue's lock, on file descriptor 9, until this script ends. Exits if that takes more than 45 seconds.
# condor_submit inherits the lock. So no request sees half a submission, even if the gridtui that began it was killed.
lock_queue() {
    exec 9>>lock
    flock -w 45 9 || die 'an earlier request is still running'
}

# run_limited COMMAND...
# Run a command, and kill it after 40 seconds.
run_limited() {
    timeout -s KILL 40 "$@"
}

# query_jobs OPTION...
# Run condor_q for the jobs of this queue.
query_jobs() {
    run_limited condor_q -constraint "$queue_jobs" "$@"
}

# list_machines OPTION...
# Run condor_status for all slots except the dynamic ones, which are only parts of another slot.
list_machines() {
    run_limited condor_status -constraint 'DynamicSlot =!= true' "$@"
}

# Print USER@HOST of this login.
print_login() {
    printf %s@ "$(id -un)" && condor_config_val FULL_HOSTNAME
}

# enter_attempt KEY
# Change into an attempt's directory, wherever it is. Fails if it has none.
enter_attempt() {
    local key="$1"
    cd "$key" 2>/dev/null || cd "kept/$key" 2>/dev/null
}

# Print the paths of the attempts' files `events` and `result`, except for empty ones.
list_status_files() {
    local file
    for file in */events */result; do
        if [ -s "$file" ]; then
            echo "$file"
        fi
    done
}

# print_status ATTRIBUTES
# Print these attributes of the queue's jobs as JSON, and a zero byte. Then print `KEY/FILE LINE` for the first line of
# each result, and for the events that change a job's state. status.py parses this.
print_status() {
    local attributes="$1"
    lock_queue
    # Ask HTCondor before reading the files. Then, if a job is no longer listed, `events` already has its last event.
    query_jobs -json -attributes "$attributes" || exit 1
    printf '\0'
    # The first line of an event matches both of the last two rules: one sets lines_left, and the next prints the line.
    list_status_files | xargs -r awk '
        FILENAME ~ /result$/ {
            if (FNR == 1) print FILENAME, substr($0, 1, 1000)
            next
        }
        # An event begins with its code and its job: 005 (41.002.000). Decide how many of its lines to print.
        /^[0-9][0-9][0-9] [(]/ {
            lines_left = 0
            # Submitted, evicted, suspended, continued, disconnected, reconnected, and failed to reconnect.
            if ($0 ~ /^0(00|04|10|11|22|23|24) /) lines_left = 1
            # Executing, terminated, an error, and aborted. The second line has details.
            if ($0 ~ /^0(01|05|07|09) /) lines_left = 2
        }
        lines_left > 0 {
            print FILENAME, substr($0, 1, 1000)
            lines_left--
        }'
}

# nest_job_in_slots SLOTS_FILE
# Read a job's ad from standard input. Print the slots' ads from the file, and add the job to each of them.
# An ad describes a job or a slot, in lines `NAME = VALUE`. For a job with the lines `A = 1` and `B = 2`, each slot gets
#   TARGET = [TARGET = parent;A = 1;B = 2]
# The brackets make a nested ad, in which `parent` is the slot. So the slot's expressions find the job under the name
# TARGET, and the job's expressions find the slot under that name, as when HTCondor matches the two.
# `condor_status -target` should do this, but has no effect in HTCondor 23.9.
nest_job_in_slots() {
    local slots_file="$1"
    awk '
        # Join the lines of the first input, which is the job.
        NR == FNR {
            job = job ";" $0
            next
        }
        # Each slot has exactly one line `Machine = ...`. Add the job before it.
        /^Machine =/ { print "TARGET = [TARGET = parent" job "]" }
        { print }' - "$slots_file"
}

# explain_jobs EXPRESSION JOB_ID...
# Evaluate a ClassAd expression for each job on each machine. The expression says why the job does not run there.
# For each job that is in the queue, print a line with its id, and then `JOB_ID VALUE` for each machine.
explain_jobs() {
    local expression="$1" job_id job_ad
    shift
    # The file batch.PID gets the ads of all slots. With this name, keep_jobs removes it later if this script is killed.
    trap 'rm -f batch.$$' EXIT
    list_machines -long >batch.$$ || exit 1

    for job_id; do
        job_ad=$(run_limited condor_q -long "$job_id") || exit 1
        [ -n "$job_ad" ] || continue
        echo "$job_id"
        # With `-ads -`, condor_status reads the slots from standard input, and prints `MACHINE VALUE` for each.
        # sort merges equal lines from the slots of one machine. sed replaces the machine's name with the job's id.
        printf '%s\n' "$job_ad" |
            nest_job_in_slots batch.$$ |
            condor_status -ads - -af Machine "$expression" |
            sort -u |
            sed "s/^[^ ]*/$job_id/"
    done
}

# receive_inputs BATCH SIZE
# Write standard input to BATCH/inputs.tar. Fails unless it has SIZE bytes, because then the connection has broken.
receive_inputs() {
    local batch="$1" size="$2"
    if mkdir "$batch" && cat >"$batch/inputs.tar" && [ "$(wc -c <"$batch/inputs.tar")" -eq "$size" ]; then
        return 0
    fi
    rm -rf "$batch"
    exit 1
}

# check_batch BATCH
# Unpack a tar file from standard input into the directory BATCH, and test its submit file. Exits if that is invalid.
# The directory is removed when this script ends.
# The archive has the submit file `submit`, the job's scripts, and `keys`, with a line `POSITION KEY` for each attempt.
check_batch() {
    local batch="$1" reply status
    # This is global, because the trap needs it after this function has returned.
    batch_path=$PWD/$batch
    trap 'rm -rf "$batch_path"' EXIT
    mkdir -p "$batch_path" || exit 1
    tar -xmf - -C "$batch_path" || exit 1
    command -v condor_submit >/dev/null || die 'condor_submit is not installed'

    # The submit file makes a job for each line `POSITION KEY` of `items`, in the directory KEY, which must exist.
    # The attempts may have no directories yet. So test it with one made-up attempt, whose key is the batch's directory.
    echo "0 $batch" >"$batch_path/items"
    reply=$(run_limited condor_submit -dry-run /dev/null "$batch/submit" 2>&1)
    status=$?
    # These statuses mean that `timeout` has ended the command.
    if [ $status = 124 ] || [ $status = 137 ]; then
        die 'condor_submit does not respond'
    fi
    case $reply in
        # For an unknown setting in the submit file, condor_submit only warns that it was unused. Treat that as invalid.
        *'was unused'*) status=1 ;;
    esac
    if [ $status != 0 ]; then
        printf '%s\n' "$reply" >&2
        exit $EXIT_INVALID
    fi
}

# list_new_attempts BATCH
# Print those lines `POSITION KEY` of BATCH/keys whose attempt is not in BATCH/queued, and has not run before.
# BATCH/queued has the keys that are in HTCondor's queue now.
# An attempt has run if it has events, a result, or is in kept/.
list_new_attempts() {
    local batch="$1" position key
    # grep drops the lines that have one of the queued keys as a whole word.
    grep -vwFf "$batch/queued" "$batch/keys" | while read -r position key; do
        if [ -s "$key/events" ] || [ -e "$key/result" ] || [ -e "kept/$key" ]; then
            continue
        fi
        echo "$position $key"
    done
}

# submit_batch BATCH
# Read a batch like check_batch, and submit those of its attempts that HTCondor has never had.
# So a repeated request submits nothing twice. Exits with EXIT_REJECTED if condor_submit fails.
submit_batch() {
    local batch="$1" key
    check_batch "$batch"
    lock_queue
    query_jobs -af GridtuiKey >"$batch/queued" || exit 1
    # The submit file makes one job for each line `POSITION KEY` of `items`.
    list_new_attempts "$batch" >"$batch/items"
    [ -s "$batch/items" ] || return 0

    # Give each attempt a directory with the files that have a dot in their name: the scripts and the inputs.
    # With hard links, these shared files disappear with the last attempt.
    cut -d ' ' -f 2 "$batch/items" | xargs mkdir -p || exit 1
    while read -r _ key; do
        if ! ln -f "$batch"/*.* "$key" 2>/dev/null; then
            cp -f "$batch"/*.* "$key" || exit 1
        fi
    done <"$batch/items"

    if ! timeout -s KILL 300 condor_submit -terse "$batch/submit" >/dev/null 2>"$batch/errors"; then
        cat "$batch/errors" >&2
        exit $EXIT_REJECTED
    fi
}

# Read keys from standard input into chosen_keys, and lock the queue.
# Set chosen_jobs to a line `KEY STATUS JOB_ID` for each of them that HTCondor has.
choose_jobs() {
    local all_jobs
    chosen_keys=$(cat)
    lock_queue
    all_jobs=$(query_jobs -af GridtuiKey JobStatus 'strcat(ClusterId, ".", ProcId)') || exit 1
    chosen_jobs=$(printf '%s\n' "$chosen_keys" "$all_jobs" | awk '
        # The keys come first, and have one field. The jobs have three.
        NF == 1 { wanted[$1] = 1 }
        NF == 3 && $1 in wanted { print }')
}

# apply_to_jobs STATUSES COMMAND...
# Run a command with the ids of those chosen_jobs that have one of these statuses. STATUSES is a string of digits.
# For example, `apply_to_jobs "$IDLE$HELD" condor_rm`. Runs nothing if no job has such a status.
apply_to_jobs() {
    local statuses="$1"
    shift
    # From the lines with such a status, sed prints the id.
    echo "$chosen_jobs" | sed -n "s/.* [$statuses] //p" | xargs -r timeout -s KILL 40 "$@" >/dev/null
}

# Read keys from standard input, and remove their jobs from HTCondor's queue. Running jobs get their grace period.
cancel_jobs() {
    choose_jobs || return
    apply_to_jobs "$IDLE$RUNNING$HELD$TRANSFERRING$SUSPENDED" condor_rm
}

# Read keys from standard input. Hold their jobs if they wait, and suspend them if they run.
hold_jobs() {
    choose_jobs || exit $EXIT_REJECTED
    apply_to_jobs $IDLE condor_hold || exit $EXIT_REJECTED
    apply_to_jobs $RUNNING condor_suspend || exit $EXIT_REJECTED
}

# Read keys from standard input, and undo hold_jobs.
release_jobs() {
    choose_jobs || exit $EXIT_REJECTED
    apply_to_jobs $HELD condor_release || exit $EXIT_REJECTED
    apply_to_jobs $SUSPENDED condor_continue || exit $EXIT_REJECTED
}

# Read keys from standard input. Kill their jobs without a grace period, and remove their directories.
forget_jobs() {
    choose_jobs
    apply_to_jobs "$RUNNING$TRANSFERRING$SUSPENDED" condor_vacate_job -fast
    apply_to_jobs "$IDLE$RUNNING$COMPLETED$HELD$TRANSFERRING$SUSPENDED" condor_rm || exit 1
    # sed prints both KEY and kept/KEY.
    echo "$chosen_keys" | sed 'p; s,^,kept/,' | xargs rm -rf
}

# Read the keys of ended attempts from standard input, and move their directories to kept/, without the inputs.
# Also remove the kept attempts and the leftover batches that are a week old.
keep_jobs() {
    local key
    choose_jobs
    # HTCondor's queue may still list an ended attempt as completed or held. Remove it there.
    apply_to_jobs "$COMPLETED$HELD" condor_rm
    for key in $chosen_keys; do
        if [ -d "$key" ]; then
            rm -f "$key/inputs.tar" "$key/job.sh" && mv "$key" kept/
        fi
    done
    # With -prune, find does not look inside the directories. `-mtime +6` means an age of at least seven days.
    find kept/* batch.* -prune -mtime +6 -exec rm -rf {} + 2>/dev/null
    return 0
}

# Print `CLUSTER MACHINE,MACHINE...` for this user's submissions ("clusters"), with the machines that they may not use.
list_exclusions() {
    run_limited condor_q -constraint "$user_jobs && GridtuiExcluded =!= undefined" -af ClusterId GridtuiExcluded |
        sort -u
}

# edit_exclusions REMOVED ADDED
# In all queued jobs of this user, take the machine REMOVED out of the excluded machines, and add ADDED.
# To exclude a machine, give its name twice. To allow it again, leave ADDED empty.
edit_exclusions() {
    local removed="$1" added="$2" cluster machines others
    list_exclusions | while read -r cluster machines; do
        # Drop REMOVED and empty names from the list. Each other name keeps a comma: without b, `a,b,c` becomes `a,c,`.
        others=$(echo "$machines" | tr , '\n' | grep -vxF -e "$removed" -e '' | tr '\n' ,)
        run_limited condor_qedit "$cluster" GridtuiExcluded "\"$others$added\""
    done
}

# read_log KEY OFFSET LIMIT
# Print at most LIMIT bytes of an attempt's output, after OFFSET bytes. Until `log` arrives, use the streamed copy.
read_log() {
    local key="$1" offset="$2" limit="$3" file
    enter_attempt "$key" || return 0
    for file in log live; do
        if [ -s $file ]; then
            tail -c "+$((offset + 1))" $file | head -c "$limit"
            return
        fi
    done
}

# read_result KEY
# Print an attempt's result, which lists the files that the job has written. Prints nothing if there is none.
read_result() {
    local key="$1"
    enter_attempt "$key" || return 0
    if [ -e result ]; then
        head -c 4096 result
    fi
}

# pack_outputs KEY SCRIPT
# Unpack an attempt's files into work/, if that has not been done. There, run SCRIPT, which prints the wanted ones.
pack_outputs() {
    local key="$1" script="$2"
    enter_attempt "$key" || die 'they are no longer on the access point'
    # This lock is the attempt's own. It keeps two requests from unpacking at the same time.
    exec 9>>lock
    flock 9

    if [ -s work.tar ]; then
        mkdir -p work || exit 1
        # -i reads a series of tar files.
        tar -xif work.tar -C work || exit 1
        chmod -R u+rwX work || exit 1
        rm work.tar || exit 1
    fi
    if [ -d work ]; then
        # SCRIPT comes from engine.py, and prints the files as a series of tar files.
        cd work && eval "$script"
    fi
}

case $request in
    list_machines | edit_exclusions) ;;
    # Read-only mode uses these, so they create nothing.
    read_log | read_result) cd "$directory" 2>/dev/null || exit 0 ;;
    *)
        mkdir -p "$directory/kept" || exit 1
        cd "$directory" || exit 1
        ;;
esac
shift 2
"$request" "$@"
