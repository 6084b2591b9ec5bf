# Build a read-only data set from hard links to its verified objects. Run in the data directory. $1: its name; $2: the digest of its index.
umask 077
if [ "$(sha256sum <"objects/$2")" != "$2  -" ]; then
    rm -f "objects/$2"
    echo "its index was damaged in the node's cache" >&2
    exit 66
fi
new=$PWD/$(mktemp -d sets/new.XXXXXX) && ln -s ../../objects "$new/o" || exit
trap 'find "$new" -type d -exec chmod u+w {} +; rm -rf "$new"' EXIT
{ gzip -dc <"objects/$2" 2>/dev/null || cat "objects/$2"; } | tar -xopmf - -C "$new" || exit
cd "$new/tree" || exit
[ ! -e ../times ] || set_times "$new/times" || exit
for list in ../modes/*; do [ ! -f "$list" ] || xargs -0 chmod "${list##*/}" <"$list" || exit; done
find . -mindepth 1 -type d -exec chmod 555 {} + && cd ../.. || exit
for stamp in */complete; do [ ! -e "$stamp" ] || touch "$stamp"; done # other sets share files whose times were just set
# Another controller of this login may have been faster.
[ -d "$1" ] || { : >"$new/tree/complete" && mv "$new/tree" "$1"; } && : >"$1.used"
