# shellcheck shell=sh disable=SC2154 # sessions.py sets job
# Store the files of sshd.sh in a job's directory, as soon as the job is ready (await_job.sh). Then let sshd.sh set up.
#
# The arguments are pairs: a file's name, and its text.

if ! await_file began; then
    echo 'the job has ended' >&2
    exit 1
fi

fail_to_write() {
    echo "cannot write to the job's directory; is the disk full?" >&2
    exit 1
}

umask 077
mkdir -p "$job/enter.ssh" || fail_to_write
while [ $# -gt 0 ]; do
    # A session may be reading the old file, so replace it.
    printf %s "$2" >"$job/enter.$$" || fail_to_write
    mv "$job/enter.$$" "$job/$1" || exit
    shift 2
done
exec /bin/sh "$job/enter.sshd" set-up
