# shellcheck shell=sh
# The copies of queues on a node: replicas/QUEUE/EPOCH/. The file controllers/QUEUE has the highest epoch, and who has it.
# Arguments: `list`, `check QUEUE EPOCH`, or `claim QUEUE EPOCH WHO`.
umask 077
home=${XDG_STATE_HOME:-$HOME/.local/state}/gridtui/jobs
if [ "$1" = list ]; then
    echo "home $home"
    for file in "$home"/replicas/*/*/about.json; do [ ! -f "${file%/*}/queue.db" ] || echo "copy $(tr -d '\n' <"$file")"; done
    cat "$home"/controllers/* 2>/dev/null | sed 's/^/epoch /'
    exit 0
fi
epoch=0
read -r epoch who 2>/dev/null <"$home/controllers/$2"
[ "$epoch" -le "$3" ] || { echo "adopted $who" && exit 0; }
if [ "$1" = check ]; then
    mkdir -p "$home/replicas/$2/$3" || exit
    for other in "$home/replicas/$2"/*; do
        [ ! -e "$home/replicas/$2/$3/queue.db" ] || [ "${other##*/}" -ge "$3" ] || rm -rf "$other"
    done
    echo "home $home"
    exit 0
fi
mkdir -p "$home/controllers" && echo "$3 $4" >"$home/.controller.$$" && mv -f "$home/.controller.$$" "$home/controllers/$2" || exit
read -r boot </proc/sys/kernel/random/boot_id
for file in "$home/run/$(cat /proc/sys/kernel/hostname)@$boot/ears/$2".*/main; do # the channels of the previous controller
    read -r pid born <"$file" && [ "$(sed 's/.*) //' "/proc/$pid/stat" | cut -d ' ' -f 20)" = "$born" ] && kill "$pid"
done 2>/dev/null
for attempt in "$home/spool/$2".* "$home/kept/$2".*; do [ ! -e "$attempt" ] || echo "attempt ${attempt##*/}"; done
