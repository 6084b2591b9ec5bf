# shellcheck disable=SC2016 # the inner shells expand their own scripts
# Fill a job's empty directory work/ with its inputs, from the node's cache.
#
# The keeper, the process that watches the job, runs this in a subshell in the parent of work/. The cache has each
# content as an object, named by its SHA-256. $1 is the digest of the index, and $2 is `z` if that is compressed. The
# index (index.py) is a tar archive, which is unpacked to the temporary directory in/:
#   in/o       a link to the cache's objects, which this script creates first
#   in/need    a line `DIGEST  DIGEST` for each object that the job needs
#   in/tree    the inputs, as hard links to o/DIGEST
#   in/twins   exists if two inputs have the same content
#   in/times   the files' times, if they matter. set_times (times.sh) reads it
#   in/modes   for each mode, a list of the files that have it
#
# If this fails, the last line of standard error is the reason. Each process adds a millisecond to every start with
# inputs.
set -u +f
unset IFS
umask 0
LC_ALL=C
export LC_ALL

index_digest=$1
compression=$2
objects=../../cache/objects
index=$objects/$index_digest

# The exit statuses, as in sysexits.h. After EXIT_MISSING, the controller sends the inputs again.
EXIT_MISSING=66
EXIT_NO_PROGRAM=69
EXIT_UNWRITABLE=73

# The shell's `read` is slow, because it reads one byte at a time. So find_objects stops after this many objects.
MAX_READ_OBJECTS=100

# abort_placing STATUS REASON
# Remove in/, and exit.
abort_placing() {
    local status="$1" reason="$2"
    echo "$reason" >&2
    chmod -R u+rwx in 2>/dev/null
    rm -rf in
    exit "$status"
}

# Exit unless the cache has the index, undamaged. A damaged one is removed.
verify_index() {
    local sum
    [ -r "$index" ] || abort_placing $EXIT_MISSING "an input is missing in the node's cache"
    sum=$(sha256sum <"$index") || abort_placing $EXIT_MISSING "cannot read the index of the inputs in the node's cache"
    # sha256sum prints the digest, and then a name.
    if [ "${sum%% *}" != "$index_digest" ]; then
        rm -f "$index"
        abort_placing $EXIT_MISSING "the index of the inputs was damaged in the node's cache"
    fi
}

# Unpack the index to a new in/. Sets link_status, which is not 0 if tar could not create all hard links.
# That is not an error yet: an object may be missing, or unpack_from_copies may help. Exits if even in/need is missing.
unpack_index() {
    [ ! -e in ] || rm -rf in
    if ! mkdir -m 700 in || ! ln -s "../$objects" in/o; then
        abort_placing $EXIT_UNWRITABLE "cannot write to the job directory"
    fi
    # With these options, tar keeps the modes (-p), but not the owners (-o) and times (-m).
    tar "-x$compression" -opmf "$index" -C in 2>/dev/null
    link_status=$?
    [ -e in/need ] || abort_placing $EXIT_UNWRITABLE "cannot unpack the inputs"
}

# Check that the cache has the first objects of in/need, or exit. verify_objects notices if a later one is missing.
# Sets two variables for touch_objects:
#   object_count   the number of objects, or MAX_READ_OBJECTS + 1 if there are more than MAX_READ_OBJECTS
#   used_objects   the digests of the index and of the first MAX_READ_OBJECTS objects
find_objects() {
    local digest
    object_count=0
    used_objects=$index_digest
    while read -r digest _; do
        [ -r "in/o/$digest" ] || abort_placing $EXIT_MISSING "an input is missing in the node's cache"
        object_count=$((object_count + 1))
        if [ $object_count -gt $MAX_READ_OBJECTS ]; then
            # The rest would take the shell too long to read.
            break
        fi
        used_objects="$used_objects $digest"
    done <in/need
}

# Verify the objects again, because the cache may have been damaged since the transfer. If some are damaged or missing,
# remove them from the cache and exit. object_count is 0 if the job needs no objects.
verify_objects() {
    local digest verdict
    [ "$object_count" -gt 0 ] || return 0
    if (cd in/o && exec sha256sum -c -) <in/need >in/sums 2>/dev/null; then
        return 0
    fi

    # sha256sum has failed. If it has written nothing, the cause is not a damaged object.
    [ -s in/sums ] || abort_placing $EXIT_UNWRITABLE "cannot verify the inputs"
    # The lines are `DIGEST: OK` or `DIGEST: FAILED`.
    while read -r digest verdict; do
        [ "$verdict" = OK ] || rm -f "in/o/${digest%:}"
    done <in/sums
    abort_placing $EXIT_MISSING "an input was damaged in the node's cache"
}

# Replace the link in/o with copies of the needed objects, and unpack the index again.
# That is for a cache on another file system, or on one without hard links.
unpack_from_copies() {
    local copies="$PWD/in/o"
    chmod -R u+rwx in/tree 2>/dev/null
    rm -rf in/tree in/o
    mkdir in/o
    # cut prints the digest, 64 digits, from each line of in/need. xargs can only append these names to a command, but
    # cp needs the destination last. So an inner shell runs `cp DIGEST... COPIES`.
    (
        cd "$objects" || exit
        cut -c1-64 | xargs -r sh -c 'to=$1; shift; exec cp -- "$@" "$to"' sh "$copies"
    ) <in/need || abort_placing $EXIT_UNWRITABLE "cannot copy the inputs"
    tar "-x$compression" -opmf "$index" -C in || abort_placing $EXIT_UNWRITABLE "cannot unpack the inputs"
}

# Copy in/tree to work/. Links would not do, because the job may modify its inputs.
copy_to_work() {
    # Not every cp has --reflink. in/said gets the error message.
    if ! cp -RP --reflink=auto in/tree/. work/ 2>in/said && ! cp -RP in/tree/. work/ 2>in/said; then
        abort_placing $EXIT_UNWRITABLE "cannot copy the inputs: $(tail -n 1 in/said)"
    fi

    # busybox cp preserves hard links, so files with the same content would be one file. Replace each with a copy.
    [ -e in/twins ] || return 0
    # find selects the files that have more than one link. in/one is the temporary name of each copy.
    find work -type f -links +1 -exec sh -c '
        for file; do
            cp "$file" in/one && rm -f "$file" && mv in/one "$file" || exit 1
        done' sh {} + || abort_placing $EXIT_UNWRITABLE "cannot copy the inputs"
}

# Give the files in work/ their times and modes.
set_attributes() {
    local times="$PWD/in/times" list
    if [ -e in/times ]; then
        (cd work && set_times "$times") || abort_placing $EXIT_UNWRITABLE "cannot set the times of the inputs"
    fi
    # Each list is named after the mode of its files.
    for list in in/modes/*; do
        [ -f "$list" ] || continue
        (cd work && exec xargs -0 chmod "${list##*/}") <"$list" ||
            abort_placing $EXIT_UNWRITABLE "cannot set the modes of the inputs"
    done
}

# Mark the index and the objects as recently used, so that the cache evicts others first.
# If find_objects has read all their digests, they are in used_objects. Otherwise cut takes them from in/need.
# With -c, touch does not create an object that has been evicted meanwhile.
touch_objects() {
    if [ "$object_count" -le $MAX_READ_OBJECTS ]; then
        # shellcheck disable=SC2086 # the list is split on purpose
        (cd "$objects" && exec touch -c $used_objects) 2>/dev/null
    else
        (cd "$objects" && cut -c1-64 | xargs touch -c "$index_digest") <in/need 2>/dev/null
    fi
}

for tool in tar sha256sum xargs; do
    if ! command -v "$tool" >/dev/null 2>&1; then
        abort_placing $EXIT_NO_PROGRAM "cannot unpack the inputs: $tool is not installed"
    fi
done
verify_index
unpack_index
find_objects
verify_objects
if [ "$link_status" -ne 0 ]; then
    unpack_from_copies
fi
copy_to_work
set_attributes
touch_objects
rm -rf in
