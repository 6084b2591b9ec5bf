# shellcheck shell=sh disable=SC2154 # sessions.py sets job
# Attach this terminal to a kept shell, as soon as that is ready (await_job.sh). The argument is the bottom line.

# As in keep.sh.
ENDED=75

await_file enter.ready || exit $ENDED
exec /bin/sh "$job/enter.keep" attach "$1"
