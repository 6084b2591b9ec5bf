# shellcheck shell=sh disable=SC3043 # dash, bash and busybox have `local`
#
# Manage the copies of job queues on a node. replicas.py runs this script there, as the login that runs jobs.
#
# The "controller" is the machine that dispatches a queue's jobs. Another machine can "adopt" the queue from a copy.
# That raises the queue's "epoch", a number, and the nodes refuse a controller with a lower one from then on.
# An "attempt" is one run of a job. Its key is QUEUE.JOB.INDEX.ATTEMPT.
#
# Files below $home:
#   replicas/QUEUE/EPOCH/   A copy. Its about.json has the number of the queue's last change. Only `gridtui clean`
#                           deletes a copy, because a superseded one may have jobs that the current one lacks.
#   controllers/QUEUE       The highest epoch and its controller, as `EPOCH USER@HOST`.
#   spool/KEY/, kept/KEY/   An attempt that has started, and one that has ended and left files. With a file `forgotten`
#                           in it, the directory is being removed.
#   backlog/QUEUE@HOST/     Attempts that wait for the node to start them. Each has a file whose name ends in `,KEY`.
#
# Usage:
#   list                          Name all copies.
#   inspect QUEUE                 Print the queue's epoch, and its attempts on this node.
#   check QUEUE EPOCH [CHANGE]    Prepare the directory for a copy.
#   claim QUEUE EPOCH CONTROLLER  Store an adoption.
#
# Each line of output begins with a word that says what it has. The node gets the script without comment lines, empty
# lines and indentation.

umask 077
home=${XDG_STATE_HOME:-$HOME/.local/state}/gridtui/jobs

# The results of read_controller.
stored_epoch=0
stored_controller=''

# Set `stored_epoch` and `stored_controller` for the queue $1. They stay 0 and empty if nobody has adopted it.
read_controller() {
    local queue="$1"
    read -r stored_epoch stored_controller 2>/dev/null <"$home/controllers/$queue"
}

# Print `adopted CONTROLLER`, to say that another machine has the queue, and end the script. Uses `stored_controller`.
report_adoption() {
    echo "adopted $stored_controller"
    exit 0
}

# Succeed if the node has added the attempt with the key $1 by itself, as a retry. No controller knows such an attempt.
# A key is QUEUE.JOB.INDEX.ATTEMPT. When the node adds attempt 3, it puts the file `continued` into attempt 2.
is_own_retry() {
    local key="$1"
    local job="${key%.*}"      # without the last part
    local attempt="${key##*.}" # the last part

    # The shell can calculate only with a plain decimal number.
    case $attempt in
        0* | *[!0-9]*) return 1 ;;
    esac
    [ -e "$home/spool/$job.$((attempt - 1))/continued" ]
}

# Print `attempt KEY` for each attempt of the queue $1 that waits in a backlog, has started, or has left files.
# It leaves out the node's own retries, and the attempts that are being removed.
list_attempts() {
    local queue="$1"
    local path key

    for path in "$home/backlog/$queue"@*/*,* "$home/spool/$queue".* "$home/kept/$queue".*; do
        key=${path##*[/,]} # what follows the last slash, or the comma in the name of a backlog's entry
        if is_own_retry "$key"; then
            continue
        fi
        if [ -e "$path" ] && [ ! -e "$path/forgotten" ]; then
            echo "attempt $key"
        fi
    done
}

# Print `home DIRECTORY`, and then `copy JSON` with the about.json of each copy that has its database, queue.db.
# The JSON is joined into one line. Superseded copies are left out, because their names do not begin with a digit.
list_copies() {
    local about directory

    echo "home $home"
    for about in "$home"/replicas/*/[0-9]*/about.json; do
        directory=${about%/*}
        if [ -f "$directory/queue.db" ]; then
            echo "copy $(tr -d '\n' <"$about")"
        fi
    done
}

# Print `epoch EPOCH CONTROLLER` and the attempts of the queue $1.
inspect_queue() {
    local queue="$1"

    read_controller "$queue"
    echo "epoch $stored_epoch $stored_controller"
    list_attempts "$queue"
}

# Rename a copy that is newer than the controller's queue, and print `aside NEW_PATH`. This happens if the queue was
# restored from a backup. Arguments: the queue, its epoch, and the number of its last change. Fails if `mv` fails.
set_newer_copy_aside() {
    local queue="$1" epoch="$2" change="$3"
    local copy="$home/replicas/$queue/$epoch"
    local copied_change aside

    # Extract N from `"change": N`. If the file is missing, there is no copy yet.
    copied_change=$(sed -n 's/.*"change": \([0-9]*\).*/\1/p' "$copy/about.json" 2>/dev/null) || return 0

    if [ "${copied_change:-0}" -gt "$change" ]; then
        aside=$home/replicas/$queue/superseded-$epoch-$copied_change-$$
        mv "$copy" "$aside" || return
        echo "aside $aside"
    fi
}

# Create the directory for a copy and print `home DIRECTORY`, unless another machine has adopted the queue.
# Arguments: the queue, its epoch, and optionally the number of its last change, to protect a newer copy.
# After an adoption, it prints `adopted CONTROLLER` instead, and ends the script.
prepare_copy() {
    local queue="$1" epoch="$2" change="${3-}"

    read_controller "$queue"
    [ "$stored_epoch" -le "$epoch" ] || report_adoption

    if [ -n "$change" ]; then
        set_newer_copy_aside "$queue" "$epoch" "$change" || return
    fi
    mkdir -p "$home/replicas/$queue/$epoch" || return
    echo "home $home"
}

# End the processes through which the previous controller of the queue $1 talks to this node, whose host name is $2.
# Each has a directory in `ears`, whose file `main` has its PID and its start time.
close_channels() {
    local queue="$1" host="$2"
    local boot file pid start_time actual_start_time

    read -r boot </proc/sys/kernel/random/boot_id
    for file in "$home/run/$host@$boot/ears/$queue".*/main; do
        read -r pid start_time <"$file" || continue
        # The PID may have been reused. In `stat`, the start time is the 20th field after the name in parentheses.
        actual_start_time=$(sed 's/.*) //' "/proc/$pid/stat" | cut -d ' ' -f 20)
        if [ "$actual_start_time" = "$start_time" ]; then
            kill "$pid"
        fi
    done 2>/dev/null
}

# Store that a machine has adopted a queue, disconnect the previous controller, and print the queue's attempts.
# Arguments: the queue, the new epoch, and the new controller. Changes nothing if another machine was faster.
# That is so if the node has a higher epoch, or has this epoch for another controller.
# It then prints `adopted CONTROLLER`.
claim_queue() {
    local queue="$1" epoch="$2" controller="$3"
    local host temporary

    read_controller "$queue"
    [ "$stored_epoch" -le "$epoch" ] || report_adoption
    if [ "$stored_epoch" = "$epoch" ] && [ "$stored_controller" != "$controller" ]; then
        report_adoption
    fi

    # Replace the file in one step. Nodes may share a home, so the temporary name has the host's.
    read -r host </proc/sys/kernel/hostname
    temporary=$home/.controller.$host.$$
    mkdir -p "$home/controllers" || return
    echo "$epoch $controller" >"$temporary" || return
    mv -f "$temporary" "$home/controllers/$queue" || return

    close_channels "$queue" "$host"
    list_attempts "$queue"
}

verb=$1
shift
case $verb in
    list) list_copies ;;
    inspect) inspect_queue "$@" ;;
    check) prepare_copy "$@" ;;
    claim) claim_queue "$@" ;;
esac
