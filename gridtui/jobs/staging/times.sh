# shellcheck disable=SC2016 # the inner shell expands its own script
# This goes before place.sh and data.sh. It is sent as it is, because Python needs its indentation.

# set_times LIST
# Set the modification times of files, because programs like make compare them. LIST is the absolute path of a file with
# `SECONDS.NANOSECONDS ./NAME` and NUL for each. Python, if the node has it, saves a process per file.
set_times() {
    local list="$1"
    # Nothing follows the last NUL, so [:-1] drops an empty piece. A time has nine decimals, so without its point it is
    # in nanoseconds. With -I and -S, Python ignores the user's settings and packages.
    python3 -I -S -c 'import os
for line in open(0, "rb").read().split(b"\0")[:-1]:
    time, name = line.split(b" ", 1)
    nanoseconds = int(time.replace(b".", b""))
    os.utime(name, ns=(nanoseconds, nanoseconds))' <"$list" && return

    # Python is missing or has failed, so use touch. That of busybox takes only whole seconds.
    xargs -0 sh -c 'for line; do
        time=${line%% *}
        name=${line#* }
        touch -d "@$time" "$name" || touch -d "@${time%.*}" "$name" || exit
    done' sh <"$list"
} 2>/dev/null
