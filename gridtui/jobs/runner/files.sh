# Collect and count the files that a job has written.
#
# This is a part of the runner. The wrapper for schedulers (../engines/wrapper.py) includes it too, so it needs nothing
# from other parts. Its functions run in the directory of an attempt, which is one run of a job. The job runs in work/.

# MARK_START is shell text that goes before the job's command, on one line. It creates tmp/.gridtui, whose ctime
# separates the inputs from the files that the job writes. The job itself creates it, because a sandbox may chown the
# inputs just before the start.
#
# It must be newer than all inputs. So the text writes `.gridtui-`, and then rewrites `.gridtui` until the file clock
# has ticked: after a few milliseconds, or a second with busybox. It sleeps only after 5000 tries, and gives up after
# 25 more, or if the shell has no `-nt`.
MARK_START='(cd "${0%/*}/tmp" || cd /tmp; n=0; : >.gridtui-; '
MARK_START=$MARK_START'until [ .gridtui -nt .gridtui- ] || [ $? != 1 ] || [ $n = 5025 ]; do '
MARK_START=$MARK_START'n=$((n + 1)); [ $n -lt 5000 ] || sleep 0.05 || sleep 1; : >.gridtui; '
MARK_START=$MARK_START'done) 2>/dev/null; '

# sh -c "$PRINT_STATUS" STAT_FORMAT FIND_FORMAT PATH...
# Print a line about each path. The two formats say the same, for `stat -c` and for `find -printf`.
#
# GNU find is preferred, because the Rust stat (uutils) is not exact. It replaces the bytes of a name that are not
# UTF-8. Until August 2026 it also rounded times to a float (its pull request 13976), and at first it printed a ctime in
# whole seconds. busybox has no -printf. The times of find have ten decimals, of which the last is always 0.
PRINT_STATUS='
    stat_format=$0
    find_format=$1
    shift
    if find /dev/null -printf "" 2>/dev/null; then
        exec find "$@" -maxdepth 0 -printf "$find_format\n"
    fi
    exec stat -c "$stat_format" "$@"'

# restore_read_access DIRECTORY
# Let the owner read everything below a directory.
restore_read_access() {
    # `! -perm -500` selects what its owner cannot both read and enter, and `! -perm -400` what the owner cannot read.
    find "$1" -type d ! -perm -500 -exec chmod u+rx {} \; \
        -o -type f ! -perm -400 -exec chmod u+r {} + 2>/dev/null
}

# Print a line `files=N bytes=N disk=N` about work/, and then the names of the first 20 files.
# `disk` is the space that all files take, including the unchanged inputs.
# `files` and `bytes` count what the job has written: the files whose ctime is not before that of tmp/.gridtui (see
# MARK_START). If that file does not exist, all files count.
# Fails, and prints nothing, if a needed program is missing or its output cannot be parsed.
count_files() {
    local program mark
    for program in find stat awk; do
        command -v $program >/dev/null || return
    done

    # What cannot be listed would count as nothing, and be deleted.
    restore_read_access work

    # Names can contain newlines, so each record starts with a random mark: MARK CTIME SIZE BLOCKS BLOCK_SIZE PATH.
    IFS= read -r mark </proc/sys/kernel/random/uuid
    # In awk, `+ 0` makes a value a number, so that times are not compared as text. An unset `start` becomes 0.
    find tmp/.gridtui work ! -type d \
        -exec sh -c "$PRINT_STATUS" "$mark %.Z %s %b %B %n" "$mark %C@ %s %b 512 %p" {} + 2>/dev/null |
        awk -v mark="$mark" '
        # A line without the mark continues the previous name. The byte 1 stands for its line break.
        # That matters only if the name was saved in `names`.
        $1 != mark {
            if (NR == 1) is_invalid = 1
            if (is_name_saved) names[files] = names[files] "\001" $0
            next
        }
        $0 !~ /^[^ ]+ [0-9.]+ [0-9]+ [0-9]+ [0-9]+ ./ { is_invalid = 1 }
        {
            is_name_saved = 0
            ctime = $2 + 0
            size = $3
            blocks = $4
            block_size = $5
            # The path follows five fields and their five spaces.
            path = substr($0, length($1 $2 $3 $4 $5) + 6)

            # find lists this file first, so `start` is known for all others.
            if (path == "tmp/.gridtui") {
                start = ctime
                next
            }
            disk += blocks * block_size
            if (ctime >= start + 0) {
                files++
                bytes += size
                if (files <= 20) {
                    names[files] = substr(path, length("work/") + 1)
                    is_name_saved = 1
                }
            }
        }
        END {
            if (is_invalid) exit 1
            printf "files=%.0f bytes=%.0f disk=%.0f\n", files, bytes, disk
            for (i = 1; i <= 20 && i <= files; i++) {
                # The names must fit in the report, for which 4000 bytes were allocated.
                name_bytes += length(names[i]) + 1
                if (name_bytes >= 3500) break
                print names[i]
            }
        }'
}

# nest_work PROJECT
# Give work/ the same parents as the project has on the controller, so that `..` is not the attempt's directory.
# For the project /home/ann/p, work/ moves to root/home/ann/p, and `work` becomes a link to it.
nest_work() {
    local project="$1"
    # If `work` is a link, it has been moved already. And / has no parents.
    if [ -L work ] || [ "$project" = / ]; then
        return 0
    fi
    mkdir -p "root${project%/*}" || return
    mv work "root$project" || return
    ln -s "root$project" work
}

# unnest_work [PATH]
# Undo nest_work. What the job has written to `..` moves into work/.gridtui-parent, what it has written to `../..` into
# work/.gridtui-parent/.gridtui-parent, and so on.
# The job's files are at a PATH such as root/home/ann/p. Without one, this does nothing unless `work` is a link to that.
unnest_work() {
    local source="${1-}" target
    [ "$source" ] || [ -L work ] || return 0
    (
        [ "$source" ] || source=$(readlink work)
        restore_real_directory "$source"
        rm -f work

        # Move one level after the other, from the project up to root/.
        # root/home/ann/p becomes work, root/home/ann becomes work/.gridtui-parent, and so on.
        target=work
        while move_level "$source" "$target"; do
            [ "$source" != root ] || break
            source=${source%/*}
            target=$target/.gridtui-parent
            # If `rmdir -p` can remove all remaining parents, the job has written nothing there, and we are done.
            if rmdir -p "$source"; then
                break
            fi
            # Before it failed, `rmdir -p` may have removed the next source.
            mkdir -p "$source"
        done
    ) 2>/dev/null
}

# restore_real_directory PATH
# Make a path such as root/home/ann/p a directory with no link on the way, because a link could lead out of a sandbox.
# If the job has replaced parts of the path with links or files, the highest of these parts is moved aside.
restore_real_directory() {
    local path="$1" part="$1" blocked=''
    # The loop visits root/home/ann/p, root/home/ann and root/home: every path that begins with root/.
    while [ "${part#root/}" != "$part" ]; do
        if [ ! -d "$part" ] || [ -L "$part" ]; then
            blocked=$part
        fi
        part=${part%/*}
    done
    if [ "$blocked" ]; then
        mv "$blocked" "$blocked.moved.$$"
    fi
    mkdir -p "$path"
}

# move_level SOURCE TARGET
# Rename a directory of the job. Fails if the job has put a link in the place of TARGET, because `mv` would follow it.
move_level() {
    local source="$1" target="$2"
    [ ! -L "$target" ] || return
    # The job may have made the directory or its parent read-only.
    chmod u+rwx "$source" "${source%/*}" || return
    mv "$source" "$target"
}
