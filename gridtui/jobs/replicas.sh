# shellcheck shell=sh disable=SC3043 # dash, bash and busybox have `local`
# The copies of queues on a node: replicas/QUEUE/EPOCH/. The file controllers/QUEUE has the highest epoch, and who has it.
# Arguments: `list`, `inspect QUEUE`, `check QUEUE EPOCH [CHANGE]`, or `claim QUEUE EPOCH WHO`.
# Only `gridtui clean` deletes a copy, because a superseded one may have jobs that the current one lacks.
umask 077
home=${XDG_STATE_HOME:-$HOME/.local/state}/gridtui/jobs

list_attempts() { # queue
    local path key number
    for path in "$home/backlog/$1"@*/*,* "$home/spool/$1".* "$home/kept/$1".*; do
        key=${path##*[/,]} number=${key##*.}
        # No controller knows the attempts that the node has added by itself.
        case $number in 0* | *[!0-9]*) ;; *) [ ! -e "$home/spool/${key%.*}.$((number - 1))/continued" ] || continue ;; esac
        [ ! -e "$path" ] || [ -e "$path/forgotten" ] || echo "attempt $key"
    done
}

if [ "$1" = list ]; then
    echo "home $home"
    for file in "$home"/replicas/*/[0-9]*/about.json; do [ ! -f "${file%/*}/queue.db" ] || echo "copy $(tr -d '\n' <"$file")"; done
    exit 0
fi
epoch=0
read -r epoch who 2>/dev/null <"$home/controllers/$2"
[ "$1" != inspect ] || { echo "epoch $epoch $who" && list_attempts "$2" && exit 0; }
[ "$epoch" -le "$3" ] || { echo "adopted $who" && exit 0; }
if [ "$1" = check ]; then
    copy=$home/replicas/$2/$3
    # A queue that was restored from a backup is older than its copy.
    if [ "$4" ] && change=$(sed -n 's/.*"change": \([0-9]*\).*/\1/p' "$copy/about.json" 2>/dev/null) && [ "${change:-0}" -gt "$4" ]; then
        aside=${copy%/*}/superseded-$3-$change-$$
        mv "$copy" "$aside" && echo "aside $aside" || exit
    fi
    mkdir -p "$copy" && echo "home $home"
    exit
fi
[ "$epoch" != "$3" ] || [ "$who" = "$4" ] || { echo "adopted $who" && exit 0; }
read -r host </proc/sys/kernel/hostname
part=$home/.controller.$host.$$
mkdir -p "$home/controllers" && echo "$3 $4" >"$part" && mv -f "$part" "$home/controllers/$2" || exit
read -r boot </proc/sys/kernel/random/boot_id
for file in "$home/run/$host@$boot/ears/$2".*/main; do # the channels of the previous controller
    read -r pid born <"$file" && [ "$(sed 's/.*) //' "/proc/$pid/stat" | cut -d ' ' -f 20)" = "$born" ] && kill "$pid"
done 2>/dev/null
list_attempts "$2"
