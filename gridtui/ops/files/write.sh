# Replace the content of a file that was edited in the dashboard, unless the file has changed since it was read.
# access.py sends this without its comments.
#
# Usage: gridtui-files write REAL_PATH OLD_SHA256 OLD_ATTRIBUTES NEW_SHA256 <CONTENT
# The reply is `saved` and the method, or `error` and the reason. Each is ended by NUL.
#
# Other users may be able to rename things in the file's directory. So the file is opened once and used through its
# descriptor, and all work happens inside a private directory. That is hidden, so `conf.d/*` does not match it. It has:
#   new          the new content
#   ready/NAME   the new content with the file's attributes, to be renamed
#   old          the old content, while the file is written in place
#
# The simulated nodes (sim/file_tree.py) recognise this script by its first assignment.
real=$3
old_hash=$4
old_attributes=$5
new_hash=$6
name=${real##*/}
parent=${real%/*}
export LC_ALL=C
umask 077

# Descriptor 3 holds the open file.
OPEN_FILE=/proc/self/fd/3
NEWLINE='
'

# fail REASON
# Reply with an error, and exit. REASON is a key of _REASONS in model.py, or a message.
fail() {
    printf 'error\0%s\0' "$1"
    exit 0
}

# fail_with_output OUTPUT
# Fail with the reason in a program's error, which follows the last colon: `cat: write error: Disk quota exceeded`.
fail_with_output() {
    fail "${1##*: }"
}

# report_saved atomic|in-place
# Reply that the file is saved, and exit.
report_saved() {
    printf 'saved\0%s\0' "$1"
    exit 0
}

# has_hash PATH SHA256
# Succeed if the file's content has this hash.
has_hash() {
    local path="$1" hash="$2"
    # For its standard input, sha256sum prints `HASH  -`.
    [ "$(sha256sum <"$path")" = "$hash  -" ]
}

# Succeed if the open file still has the content, the attributes (MODE/LINKS/OWNER/GROUP) and the path that were read.
is_unchanged() {
    has_hash $OPEN_FILE "$old_hash" || return 1
    [ "$(stat -L -c %f/%h/%U/%G $OPEN_FILE)" = "$old_attributes" ] || return 1
    # readlink prints the file's current path and a newline. A name may itself end in newlines, which $(...) would
    # remove. So a dot is printed after it.
    [ "$(readlink $OPEN_FILE && echo .)" = "$real$NEWLINE." ]
}

# overwrite_with SOURCE
# Copy SOURCE over the open file without emptying that first, and then cut off what remains of its old content.
overwrite_with() {
    local source="$1"
    # Unlike `>`, `1<>` does not empty the file. dd copies nothing, and only cuts the file at the position `seek`.
    cat "$source" 1<>$OPEN_FILE || return
    dd if=/dev/null of=$OPEN_FILE bs=1 seek="$(stat -c %s "$source")" 2>/dev/null
}

# flush_file PATH
# Wait until the file's content is on the disk. dd copies nothing here, and only calls fsync.
flush_file() {
    # It gets a descriptor, because the Rust dd refuses a name that is not UTF-8.
    dd if=/dev/null of=/proc/self/fd/4 conv=notrunc,fsync 2>/dev/null 4<"$1"
}

# Open the file `real` on descriptor 3. Exit with an error if it cannot be written, or has changed.
open_file() {
    [ -e "$real" ] || fail missing
    [ -f "$real" ] || fail special
    [ -r "$real" ] || fail denied
    [ -w "$real" ] || fail denied
    exec 3<"$real"
    is_unchanged || fail changed
}

# Create the private directory, enter it, and have it removed at the end. Exit with an error if that is not safe.
# Set `work` to its name, and `base` to where it is: the file's `parent` if we may write there, and otherwise /tmp.
enter_private_directory() {
    base=$parent
    if [ ! -w "$parent/" ]; then
        base=$(cd -P "${TMPDIR:-/tmp}" && pwd)
    fi
    # After each cd, check that no symbolic link has led us elsewhere. For the directory /, `base` may be empty.
    cd -P "$base/" || fail changed
    [ "${PWD%/}" = "$base" ] || fail changed

    work=$(mktemp -d .gridtui-XXXXXXXX 2>&1) || fail_with_output "$work"
    cd -P "./$work" || fail changed
    [ "$PWD" = "$base/$work" ] || fail changed
    # If it is not empty, somebody has put another directory in its place.
    [ -z "$(ls -A)" ] || fail changed

    # It must be ours, with no permissions for the group and for others. stat prints UID/MODE, such as 1000/700.
    case $(stat -c %u/%a .) in
        "$(id -u)"/*00) ;;
        *)
            rmdir "../$work"
            fail 'this file system has no private directories'
            ;;
    esac
    trap 'rm -rf new old ready; rmdir "../$work"' EXIT
}

# Store standard input in the file `new`. Exit with an error unless it has `new_hash`.
receive_content() {
    local output
    output=$(cat 2>&1 >new) || fail_with_output "$output"
    if ! flush_file new || ! has_hash new "$new_hash"; then
        fail 'the content did not arrive completely'
    fi
}

# Lock the open file, so that two writers take turns. Services may lock their files for good, so give up after 3 s.
try_lock() {
    command -v flock >/dev/null || return 0
    for _ in 1 2 3; do
        if flock -n 3; then
            return 0
        fi
        sleep 1
    done
}

# copy_attributes COPY
# Give COPY, which has the new content, the attributes of the open file.
copy_attributes() {
    local copy="$1"
    # Naming xattr makes cp fail if it cannot copy them.
    if cp -L --attributes-only --preserve=all --preserve=xattr $OPEN_FILE "$copy"; then
        return 0
    fi

    # The Rust cp refuses --attributes-only for a descriptor. So copy the old file, and write the new content again.
    # That cp also keeps an ACL that the copy has inherited. If there can be one, ls shows a `+` after the mode.
    case $(ls -ld ready) in
        ??????????+*) return 1 ;;
    esac
    cp -L --preserve=all --preserve=xattr $OPEN_FILE "$copy" || return
    cat new >"$copy"
}

# Give ready/NAME the attributes of the open file. Succeed if it can then take that file's place without any loss.
prepare_replacement() {
    local copy="ready/$name"
    copy_attributes "$copy" || return
    # Compare MODE/LINKS/UID/GID. The copy has one link, so a file with hard links differs.
    [ "$(stat -c %f/%h/%u/%g "$copy")" = "$(stat -L -c %f/%h/%u/%g $OPEN_FILE)" ] || return 1
    # cp has also copied the old time of modification.
    touch "$copy" || return
    flush_file "$copy" || return
    has_hash "$copy" "$new_hash"
}

# Save the file by renaming a copy of `new` over it, and exit. Return if a rename is not possible.
# If not even the copy can be made, as on a full disk, exit with an error, so that nothing is written in place.
try_atomic_save() {
    local output
    output=$({ mkdir ready && cp new "ready/$name"; } 2>&1) || fail_with_output "$output"
    # A rename is atomic only if our private directory is beside the file.
    [ "$base" = "$parent" ] || return 1
    prepare_replacement || return 1

    is_unchanged || fail changed
    # With a directory as its target, mv cannot be diverted by a symbolic link that has taken the file's name.
    mv -f "ready/$name" ../ || return 1
    sync ..
    report_saved atomic
}

# Write `new` into the open file, whose content so far is in `old`.
write_new_content() {
    # First append the bytes of `new` that lie beyond the old size, so that a full disk shows before any old byte is
    # replaced.
    tail -c +$(($(stat -c %s old) + 1)) new >>$OPEN_FILE || return
    overwrite_with new || return
    flush_file $OPEN_FILE
}

# Save the file by writing into it, reply, and exit. If that fails, put the old content back.
# Only this preserves a file that has hard links, is a mount point, or whose attributes cannot be copied.
save_in_place() {
    local output mode is_saved=''
    # Free the space of the copy that try_atomic_save has made.
    rm -rf ready
    output=$(cat $OPEN_FILE 2>&1 >old) || fail_with_output "$output"
    flush_file old || fail 'cannot store the old content'
    is_unchanged || fail changed

    mode=$(stat -L -c %a $OPEN_FILE)
    if output=$(write_new_content 2>&1) && has_hash $OPEN_FILE "$new_hash"; then
        is_saved=1
    else
        overwrite_with old
    fi
    # Writing clears the set-user-ID bit.
    if [ "$(stat -L -c %a $OPEN_FILE)" != "$mode" ]; then
        chmod "$mode" $OPEN_FILE
    fi

    if [ -n "$is_saved" ]; then
        report_saved in-place
    fi
    # Saving has failed. If the old content is back, only report why. fail_with_output and report_saved both exit.
    if has_hash $OPEN_FILE "$old_hash"; then
        fail_with_output "$output"
    fi
    # Keep the private directory: it has the only copy of the old content.
    trap - EXIT
    fail "the file is damaged; its old content is in $PWD/old"
}

command -v sha256sum >/dev/null || fail 'sha256sum is not installed'
open_file
enter_private_directory

# A signal may still end the script, which then cleans up. A limit on the file size becomes an ordinary write error.
trap 'exit 1' HUP INT TERM PIPE
trap '' XFSZ
receive_content
try_lock

# From here on, no signal may interrupt the change.
trap '' HUP INT TERM PIPE
try_atomic_save
save_in_place
