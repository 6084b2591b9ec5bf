# Usage: gridtui-files open|stat|hash PATH OFFSET LIMIT MAX_ENTRIES SEPARATOR
# The reply is a word and its fields, each ended by NUL, and then the data: see model.py.
verb=$2 path=$3 offset=$4 limit=$5 left=$6 separator=$7
export LC_ALL=C QUOTING_STYLE=literal
fail() { printf 'error\0%s\0' "$1"; exit 0; }
case $path in
    /*) ;;
    \~ | \~/*) path=$HOME${path#?} ;;
    *) path=$HOME/$path ;;
esac

# A shell that waits for a dead file server would occupy one of sshd's sessions forever.
{ timeout -s KILL 8 stat -f "$path"; } >/dev/null 2>&1
case $? in 124 | 137) fail hung ;; esac
problem=$(stat -L -c '' "$path" 2>&1) || case $problem in
    *'No such file or directory' | *'Not a directory') fail missing ;;
    *'Permission denied') fail denied ;;
    *) fail "${problem##*: }" ;;
esac
[ -r "$path" ] || fail denied

names() {
    for name in .* *; do
        case $skipped in *"/$name/"*) continue ;; esac
        case $name in '*' | '.*') [ -e "$name" ] || [ -L "$name" ] || continue ;; esac
        [ $((left -= 1)) -ge 0 ] || break
        "$@" "$name" && printf './%s\0' "$name"
    done
}

# stat would look up the names again for every entry, which takes most of its time.
accounts() {
    { printf %s "$records" | cut -s -d/ -f"$1" | sort -u | xargs -r getent "$2" || cat "/etc/$2"; } | cut -d: -f1,3
}

if [ -d "$path" ]; then
    [ "$verb" = hash ] && fail directory
    cd -P "$path" || fail denied
    # Mount points that may hang are listed without touching them.
    skipped=/./../
    mounts=$(grep -E '^[^ ]+ [^ ]+ (nfs4?|cifs|smb3|fuse[^ ]*|autofs|ceph|lustre|gpfs|beegfs|afs|9p) ' /proc/mounts |
        sed 's/\\/\\0/g' | while read -r _ point _; do printf '%b\n' "$point"; done |
        while IFS= read -r point; do [ "${point%/*}" = "${PWD%/}" ] && printf %s/ "${point##*/}"; done)
    skipped=$skipped$mounts
    printf '%s\0' directory "$PWD" "$mounts"
    [ "$verb" = stat ] && exit 0
    records=$(names : | xargs -0 -r stat -c %f/%s/%Y/%h/%u/%g/%n//)
    printf '%s\n\0%s\0' "$records" $?
    printf '%s\0' "$(accounts 5 passwd)" "$(accounts 6 group)"
    names test -L | xargs -0 -r stat -c "%n/%N$separator"
    exit 0
fi

[ -f "$path" ] || fail special
# Name, attributes and content all come from one descriptor, so they belong to the same file.
exec 3<"$path"
file=/proc/self/fd/3
real=$(readlink $file && echo .) || fail '/proc is not mounted'
real=${real%??}
# Reading these blocks, and takes the data away from its real reader.
case $real in /proc/kmsg | /sys/*/trace_pipe*) fail special ;; esac
writable=
[ -w $file ] && writable=yes
if [ "$verb" = hash ] && [ "$(stat -L -c %s $file)" -gt "$limit" ]; then fail large; fi
printf '%s\0' file "$real" "$(stat -L -c %f/%s/%Y/%h/%U/%G/ $file)" "$writable"
case $verb in
    hash) sha256sum <&3 ;;
    open)
        [ "$offset" = 0 ] || dd bs="$limit" skip=$((offset / limit)) count=0 <&3 || exit
        head -c $((limit + 1)) <&3
        ;;
esac
