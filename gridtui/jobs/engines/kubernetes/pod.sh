# shellcheck shell=sh
# Everything that runs in a pod. The current directory is the attempt's volume; ../order is the batch's ConfigMap.

run_job() { # 1 if the job declares outputs
    [ ! -e "../order/stop.$JOB_COMPLETION_INDEX" ] || exit 143
    [ ! -e ../order/inputs.tar ] || ln -s ../order/inputs.tar inputs.tar
    for tool in dd mkfifo sleep tail tee wc; do
        command -v $tool >/dev/null || { echo "the image has no $tool" >../message && exit 125; }
    done
    mkfifo output || exit 125
    tee log <output &
    HOME=$PWD/work /bin/sh ../order/wrapper "$JOB_COMPLETION_INDEX" "$GRIDTUI_NODE" >output &
    pid=$!
    trap 'kill $pid; wait $pid' TERM
    echo $pid >pid
    [ ! -e stop ] || kill $pid
    wait $pid
    status=$?
    [ -e report ] || exit $status
    [ -p pipe ] || wait
    read -r line <report
    # A pod reserves its resources until all containers have ended, so the helper stays only for files or a long log.
    case "$1 $line" in
        "0 exit=$status cause=exit "*" files=0 "*) [ "$(wc -c <log)" -gt 1048576 ] || { line="released $line" && : >release; } ;;
    esac
    printf '%s\n' "$line" >../message
    exit $status
}

stop_job() { # grace period
    : >stop
    pid=$(cat pid) && kill "$pid" || exit 0
    {
        sleep "$1"
        # Spare the wrapper, which lists the job's files. The job is its child with a session of its own, if the image has setsid.
        for process in /proc/[0-9]*; do
            read -r line <"$process/stat"
            case ${line##*) } in ?" $pid ${process##*/} "*) kill -9 "${process##*/}" ;; esac
        done
        sleep 60
        kill -9 "$pid"
    } </dev/null >/dev/null 2>&1 &
}

await_file() {
    trap 'exit 143' TERM
    count=0
    until [ -e "$1" ]; do
        if [ $((count += 1)) -lt 50 ]; then sleep 0.1; else sleep 1; fi
    done
}

serve_files() {
    await_file release
    base64 <log && echo . # container logs change line endings
}

receive_inputs() { # size
    trap 'rm -f "part.$$"' EXIT
    head -c "$1" >"part.$$" && [ "$(wc -c <"part.$$")" -eq "$1" ] && mv "part.$$" inputs.tar
}

read_file() { # name, offset, size
    [ ! -e "$1" ] || tail -c "+$(($2 + 1))" "$1" | head -c "$3"
}

pack_written() { # all files except unchanged inputs, as in runner/files.sh
    since=$(stat -c %Z tmp/.gridtui 2>/dev/null)
    cd work && find . ! -type d ! -type s -exec sh -c '
        [ "$0" = 0 ] || for name; do shift; [ "$(stat -c %Z "$name")" -lt "$0" ] || set -- "$@" "$name"; done
        [ $# = 0 ] || tar -cf - "$@"' "${since:-0}" {} +
}

"$@"
