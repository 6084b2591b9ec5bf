# Usage: gridtui-files write REAL_PATH OLD_SHA256 OLD_ATTRIBUTES NEW_SHA256 <content
# Other users may be able to rename things in the file's directory. So the file is opened once and used through its descriptor, and
# all work happens inside a private directory. That is hidden, so `conf.d/*` does not match it.
real=$3 old=$4 attributes=$5 new=$6
name=${real##*/} parent=${real%/*} file=/proc/self/fd/3
export LC_ALL=C
umask 077
fail() { printf 'error\0%s\0' "$1"; exit 0; }
saved() { printf 'saved\0%s\0' "$1"; exit 0; }
has_hash() { [ "$(sha256sum <"$1")" = "$2  -" ]; }
describe() { stat -L -c %f/%h/%U/%G "$1"; }
is_unchanged() {
    has_hash $file "$old" && [ "$(describe $file)" = "$attributes" ] && [ "$(readlink $file && echo .)" = "$real
." ]
}
overwrite() { cat "$1" 1<>$file && dd if=/dev/null of=$file bs=1 seek="$(stat -c %s "$1")" 2>/dev/null; }
flush() { dd if=/dev/null of="$1" conv=notrunc,fsync 2>/dev/null; }

command -v sha256sum >/dev/null || fail 'sha256sum is not installed'
[ -e "$real" ] || fail missing
[ -f "$real" ] || fail special
{ [ -r "$real" ] && [ -w "$real" ]; } || fail denied
exec 3<"$real"
is_unchanged || fail changed

base=$parent
[ -w "$parent/" ] || base=$(cd -P "${TMPDIR:-/tmp}" && pwd)
{ cd -P "$base/" && [ "${PWD%/}" = "$base" ]; } || fail changed
work=$(mktemp -d .gridtui-XXXXXXXX 2>&1) || fail "${work##*: }"
{ cd -P "./$work" && [ "$PWD" = "$base/$work" ] && [ -z "$(ls -A)" ]; } || fail changed
case $(stat -c %u/%a .) in
    "$(id -u)"/*00) ;;
    *) rmdir "../$work"; fail 'this file system has no private directories' ;;
esac
trap 'rm -rf new old ready; rmdir "../$work"' EXIT
trap 'exit 1' HUP INT TERM PIPE
trap '' XFSZ
problem=$(cat 2>&1 >new) || fail "${problem##*: }"
{ flush new && has_hash new "$new"; } || fail 'the content did not arrive completely'

# Two writers take turns. Services may lock their files for good, so the wait is limited.
if command -v flock >/dev/null; then
    for _ in 1 2 3; do flock -n 3 && break; sleep 1; done
fi
trap '' HUP INT TERM PIPE

# Naming xattr makes cp fail if it cannot copy them. The copy has one link, so hard links fail the comparison.
problem=$({ mkdir ready && cp new "ready/$name"; } 2>&1) || fail "${problem##*: }"
if [ "$base" = "$parent" ] && cp -L --attributes-only --preserve=all --preserve=xattr $file "ready/$name" &&
    [ "$(stat -c %f/%h/%u/%g "ready/$name")" = "$(stat -L -c %f/%h/%u/%g $file)" ] &&
    touch "ready/$name" && flush "ready/$name" && has_hash "ready/$name" "$new"; then
    is_unchanged || fail changed
    # With a directory as its target, mv cannot be diverted by a symbolic link that has taken the file's name.
    if mv -f "ready/$name" ../; then
        sync ..
        saved atomic
    fi
fi

# Only writing in place preserves this file: it has hard links, is a mount point, or its attributes cannot be copied.
rm -rf ready
problem=$(cat $file 2>&1 >old) || fail "${problem##*: }"
flush old || fail 'cannot store the old content'
is_unchanged || fail changed
mode=$(stat -L -c %a $file)
# Grow first, so that a full disk shows before any old byte is replaced.
problem=$({ tail -c +$(($(stat -c %s old) + 1)) new >>$file && overwrite new && flush $file; } 2>&1) &&
    has_hash $file "$new"
status=$?
[ $status = 0 ] || overwrite old
# Writing clears the set-user-ID bit.
[ "$(stat -L -c %a $file)" = "$mode" ] || chmod "$mode" $file
[ $status = 0 ] && saved in-place
has_hash $file "$old" && fail "${problem##*: }"
trap - EXIT
fail "the file is damaged; its old content is in $PWD/old"
