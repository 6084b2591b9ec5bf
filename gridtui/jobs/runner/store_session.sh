# shellcheck shell=sh disable=SC2154 # sessions.py sets job
# Store standard input as the script that a terminal will run inside a job, as soon as that job is ready (await_job.sh).
# Exits with 1 if the job has ended, and with 73 (EX_CANTCREAT) on a full disk. `job` is the job's directory.
#
# The arguments are the terminal's role, `owner` or `guest` (see shell.sh), and the name for the file.

role=$1
name=$2

# An owner's job is a placeholder, which creates the FIFO `door`. Any other job is ready once its command has begun.
if [ "$role" = owner ]; then
    await_file door || exit
else
    await_file began || exit
fi
umask 077
cat >"$job/$name" || exit 73
