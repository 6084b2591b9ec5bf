# shellcheck shell=sh disable=SC2154 # sessions.py sets job
# Store the files of sshd.sh in a job's directory, as soon as the job is ready (await_job.sh). Then let sshd.sh set up.
#
# The arguments are pairs: a file's name, and its text.

if ! await_file began; then
    echo 'the job has ended' >&2
    exit 1
fi
umask 077
mkdir -p "$job/enter.ssh" || exit
while [ $# -gt 0 ]; do
    # A session may be reading the old file, so replace it.
    printf %s "$2" >"$job/enter.$$" || exit
    mv "$job/enter.$$" "$job/$1" || exit
    shift 2
done
exec /bin/sh "$job/enter.sshd" set-up
