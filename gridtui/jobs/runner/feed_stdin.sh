# shellcheck shell=sh disable=SC2154 # sessions.py sets job
# Copy standard input to a job of `gridtui run --stdin`, as soon as that job is ready (await_job.sh).
#
# A lost connection looks like the end of the input, and the job must not take a part of its input for the whole.
# So at the end, this prints lines until the controller confirms that it has sent everything. Only then does the job get
# its end of file. Without the confirmation, the job is killed.
#
# The argument is one of three roles: `feed`, `confirm`, or `abort` to kill the job. The files in the job's directory:
#   enter.stdin      The FIFO that the job reads. If it is missing, the job has got its whole input as a file.
#   enter.fed        Tells the keeper (keeper.sh) that the input has begun.
#   enter.complete   The confirmation.

# How often to ask for the confirmation. That takes at least two minutes.
MAX_QUESTIONS=1200

abort_job() {
    if [ -p "$job/enter.stdin" ] && [ ! -e "$job/enter.complete" ]; then
        echo 'end 0 exit its standard input was cut off, because gridtui or its connection has ended' 1<>"$job/ctl"
    fi
}

# Fails if the confirmation does not come.
await_confirmation() {
    questions=0
    until [ -e "$job/enter.complete" ]; do
        questions=$((questions + 1))
        # `echo` fails if the connection is closed.
        [ $questions -le $MAX_QUESTIONS ] && echo complete? || return
        sleep 0.1 2>/dev/null || sleep 1
    done
}

feed_job() {
    # A signal would close the FIFO.
    trap '' HUP PIPE TERM
    await_file began && [ -p "$job/enter.stdin" ] || return 0
    printf '' >"$job/enter.fed"
    exec 3>"$job/enter.stdin"
    # `cat` fails if the job has stopped reading, and so needs no more.
    cat >&3 2>/dev/null || return 0
    await_confirmation && return

    abort_job
    # Keep the FIFO open until the job is gone. The keeper then removes it.
    while [ -p "$job/enter.stdin" ]; do
        sleep 1
    done
}

case $1 in
    feed) feed_job ;;
    confirm) printf '' >"$job/enter.complete" ;;
    abort) await_file began && abort_job ;;
esac
