# Verify received files, move them into the cache, and evict old objects. $1: the incoming directory; $2: the cache size in bytes;
# $3: `full` to remove partial files too. Prints `ok DIGEST`, `wrong DIGEST` and `gone DIGEST`. Uses no temporary files,
# since the disk may be full.
umask 077
LC_ALL=C
export LC_ALL
cd "$1" || exit 73
# Only complete files have their final name, because rsync renames them.
sums=$(ls | grep -x '[0-9a-f]\{64\}' | xargs -r sha256sum)
told() { printf '%s\n' "$sums" | while read -r sum name; do [ -n "$name" ] && "$1"; done; }
good() { [ "$sum" != "$name" ] || echo "$name"; }
tell() {
  if [ "$sum" != "$name" ]; then rm -f "./$name"; echo "wrong $name"
  elif [ -r "../../objects/$name" ]; then echo "ok $name"; fi
}
told good | xargs -r chmod 400
told good | xargs -r touch # or a long transfer would evict its own beginning
told good | xargs -r sh -c 'exec mv -f -- "$@" ../../objects/' sh
told tell
# Remove abandoned partial files.
find . -type f -mtime +2 -exec rm -f {} +
[ "$3" != full ] || rm -rf .gridtui-partial
# Evict the least recently used objects (place.sh touches them), but none used in the last ten minutes.
cd ../../objects || exit 73
# Nobody could send them again for the jobs of a backlog.
for entry in ../../backlog/*/*,* ../../backlog/*/started/*,*; do [ ! -e "$entry" ] || [ "$3" = full ] || exit 0; done
ls -ltn | awk -v most="$2" '$5 ~ /^[0-9]+$/ { all += $5; if (all > most) print $NF }' | while read -r name; do
  [ -n "$(find "./$name" -mmin +10 2>/dev/null)" ] && rm -f "./$name" && echo "gone $name"
done
exit 0
