# Build a read-only data set on a node, from hard links to the verified objects in the cache of data sets.
#
# ../workspaces/sender.py runs this in that cache's directory, which has `objects/` and `sets/`. $1 is the set's name,
# and $2 the digest of its index, the archive that lays out the files (index.py). set_times comes from times.sh. The
# result is sets/NAME, with the file `complete` in it. The time of sets/NAME.used says when a job last needed it.
name=$1
index_digest=$2
index=objects/$index_digest
umask 077

# Print the index as a plain tar archive. Only a large one is compressed.
print_index() {
    gzip -dc <"$index" 2>/dev/null || cat "$index"
}

# Give the files of the new set their times and modes, and make its directories read-only. Exits if that fails.
# $new is the unpacked index. Call this in $new/tree, because the names in the index's lists are relative to that.
set_attributes() {
    local list
    # The index has this list only if the times matter.
    if [ -e "$new/times" ]; then
        set_times "$new/times" || exit
    fi
    # Each list is named after a mode: modes/0755 has the names of the files that get the mode 0755.
    for list in "$new"/modes/*; do
        [ -f "$list" ] || continue
        xargs -0 chmod "${list##*/}" <"$list" || exit
    done
    find . -mindepth 1 -type d -exec chmod 555 {} + || exit
}

if [ "$(sha256sum <"$index")" != "$index_digest  -" ]; then
    rm -f "$index"
    echo "its index was damaged in the node's cache" >&2
    # This is EX_NOINPUT (sysexits.h).
    exit 66
fi

# Each file in the index is a hard link to its object in o/.
new=$PWD/$(mktemp -d sets/new.XXXXXX) || exit
ln -s ../../objects "$new/o" || exit
trap 'find "$new" -type d -exec chmod u+w {} +; rm -rf "$new"' EXIT
# With these options, tar keeps the modes (-p), but not the owners (-o) and times (-m).
print_index | tar -xopmf - -C "$new" || exit
cd "$new/tree" || exit
set_attributes

# Go to sets/. A file that is newer than `complete` in its set counts as changed by a job. But other versions of this
# set may share the files whose times were just set, so renew each `complete`.
cd ../.. || exit
for stamp in */complete; do
    [ ! -e "$stamp" ] || touch "$stamp"
done

# Another controller of this login may have been faster.
if [ ! -d "$name" ]; then
    : >"$new/tree/complete" || exit
    mv "$new/tree" "$name" || exit
fi
: >"$name.used"
