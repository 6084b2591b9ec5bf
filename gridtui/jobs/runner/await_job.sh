# shellcheck shell=sh disable=SC2154 # sessions.py sets job
# The beginning of the scripts with which the controller enters a job. `job` is the job's directory.

# await_file NAME
# Wait until the job has a FIFO of this name, or a file with content. Fails if the job has ended, or has been removed.
# A job is reported as running just before its files and its cgroup exist.
await_file() {
    until [ ! -d "$job" ] || [ -e "$job/ended" ]; do
        if [ -p "$job/$1" ] || [ -s "$job/$1" ]; then
            return 0
        fi
        sleep 0.1 2>/dev/null || sleep 1
    done
    return 1
}
