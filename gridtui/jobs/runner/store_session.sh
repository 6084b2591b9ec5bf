# shellcheck shell=sh disable=SC2154 # installer.py sets job
# Store standard input as the script that a terminal will run inside a job, as soon as that job is ready.
# Fails if the job has ended. `job` is its directory.
#
# The arguments are the terminal's role, `owner` or `guest` (see shell.sh), and the name for the file.

role=$1
name=$2

# Succeed if the job has ended, or has been removed.
has_ended() {
    [ ! -d "$job" ] || [ -e "$job/ended" ]
}

# Succeed if the terminal can enter the job. An owner's job is a placeholder, which then creates the FIFO `door`.
# Any other job is ready once its command has begun.
is_ready() {
    if [ "$role" = owner ]; then
        [ -p "$job/door" ]
    else
        [ -s "$job/began" ]
    fi
}

until is_ready || has_ended; do
    sleep 0.1 2>/dev/null || sleep 1
done
if has_ended; then
    exit 1
fi
umask 077
cat >"$job/$name"
