# shellcheck disable=SC2010,SC2012,SC2016 # the names are digests; the inner shell and awk expand their own scripts
# Verify the files that rsync has brought to a node, move them into its cache, and evict old objects from that.
#
# node_cache.py runs this on the node. Each file is named by the SHA-256 that its content should have. A dot and a
# suffix may follow. The arguments are:
#   $1   the directory of the received files, CACHE/incoming/LANE. The objects are in CACHE/objects
#   $2   the size of the cache, in bytes
#   $3   `full` if the disk is full, so that everything possible must go; otherwise empty
# It prints `ok DIGEST` (stored), `wrong DIGEST` (another content) and `gone DIGEST` (evicted). It uses no temporary
# files, since the disk may be full. The exit status is 73 if a directory is missing.
incoming=$1
cache_bytes=$2
disk_state=$3
umask 077
LC_ALL=C
export LC_ALL

# Print the names of the received files whose content is right, which means that its digest equals the name.
# `sums` has a line `DIGEST  NAME` for each file, from sha256sum. If there are no files, the loop gets one empty line.
list_intact() {
    printf '%s\n' "$sums" | while read -r sum name; do
        if [ -n "$name" ] && [ "$sum" = "${name%.*}" ]; then
            echo "$name"
        fi
    done
}

# Print `ok NAME` or `wrong NAME` for each line `DIGEST  NAME` in `sums`, and remove the wrong files.
# Call it after the intact files were moved to the objects. One that has not arrived there gets no line.
report_files() {
    printf '%s\n' "$sums" | while read -r sum name; do
        [ -n "$name" ] || continue
        if [ "$sum" != "${name%.*}" ]; then
            rm -f "./$name"
            echo "wrong $name"
        elif [ -r "../../objects/$name" ]; then
            echo "ok $name"
        fi
    done
}

# Succeed if jobs wait in a backlog, a queue on the node that runs without a controller.
# Nobody could send their objects again. The name of a job's entry has a comma (../runner/backlog.sh).
has_backlog() {
    local entry backlogs="$incoming/../../../backlog"
    for entry in "$backlogs"/*/*,* "$backlogs"/*/started/*,*; do
        if [ -e "$entry" ]; then
            return 0
        fi
    done
    return 1
}

# Remove the least recently used objects beyond cache_bytes, but none that was used in the last ten minutes.
# place.sh touches an object when a job uses it. Call this in CACHE/objects.
evict_objects() {
    # ls lists the newest first. Its fifth column is the size, and the last one the name.
    # awk skips the heading `total N`, adds up the sizes, and prints each name once the sum exceeds the limit.
    ls -ltn | awk -v limit="$cache_bytes" '
        $5 ~ /^[0-9]+$/ {
            total += $5
            if (total > limit) print $NF
        }' | while read -r name; do
        if [ -n "$(find "./$name" -mmin +10 2>/dev/null)" ]; then
            rm -f "./$name" && echo "gone $name"
        fi
    done
}

cd "$incoming" || exit 73
if [ "$disk_state" = full ] && has_backlog; then
    # The jobs of the backlog need their objects, and space to start. So this transfer gives way.
    find . -type f -exec rm -f {} +
    exit 0
fi

# Only complete files have their final name, because rsync renames them.
sums=$(ls | grep -xE '[0-9a-f]{64}([.][0-9a-f-]+)?' | xargs -r sha256sum)
list_intact | xargs -r chmod 400
# Without new times, a long transfer would evict its own beginning. -c keeps touch from creating an empty file in place
# of one that another controller has just moved.
list_intact | xargs -r touch -c
list_intact | xargs -r sh -c 'exec mv -f -- "$@" ../../objects/' sh
report_files

# Remove abandoned partial files.
find . -type f -mtime +2 -exec rm -f {} +
if [ "$disk_state" = full ]; then
    # rsync keeps its interrupted transfers here.
    rm -rf .gridtui-partial
fi

cd ../../objects || exit 73
if ! has_backlog; then
    evict_objects
fi
exit 0
