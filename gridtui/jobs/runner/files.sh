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

# Print a line `files=N bytes=N disk=N` about work/, and then the names of the first 20 files.
# `disk` is the space that everything takes. The rest leaves out unchanged inputs.
count_files() {
    local program mark
    for program in find stat awk; do
        command -v $program >/dev/null || return
    done

    # What cannot be listed would count as nothing, and be deleted. So make everything readable.
    find work -type d ! -perm -500 -exec chmod u+rx {} \; \
        -o -type f ! -perm -400 -exec chmod u+r {} + 2>/dev/null

    # Names can contain newlines, so each record starts with a random mark: MARK CTIME SIZE BLOCKS BLOCK_SIZE PATH.
    IFS= read -r mark </proc/sys/kernel/random/uuid
    find tmp/.gridtui work ! -type d -exec stat -c "$mark %.Z %s %b %B %n" {} + 2>/dev/null | awk -v mark="$mark" '
        # This line continues a name. The byte 1 stands for its line break.
        $1 != mark {
            if (is_named) names[files] = names[files] "\001" $0
            next
        }
        {
            is_named = 0
            ctime = $2 + 0
            path = substr($0, length($1 $2 $3 $4 $5) + 6)
        }
        path == "tmp/.gridtui" {
            start = ctime
            next
        }
        { disk += $4 * $5 }
        ctime >= start + 0 {
            files++
            bytes += $3
            if (files <= 20) {
                is_named = 1
                names[files] = substr(path, length("work/") + 1)
            }
        }
        END {
            printf "files=%.0f bytes=%.0f disk=%.0f\n", files, bytes, disk
            for (i = 1; i <= 20 && i <= files; i++) {
                # The names must fit in the report, for which 4000 bytes were allocated.
                printed += length(names[i]) + 1
                if (printed >= 3500) break
                print names[i]
            }
        }'
}

# nest_work PROJECT
# Give work/ the same parents as the project has on the controller, so that `..` is not the attempt's directory.
# For the project /home/ann/p, work/ moves to root/home/ann/p, and `work` becomes a link to it.
nest_work() {
    local project="$1"
    if [ -L work ] || [ "$project" = / ]; then
        return 0
    fi
    mkdir -p "root${project%/*}" || return
    mv work "root$project" || return
    ln -s "root$project" work
}

# Undo nest_work. What the job has written to `..` moves into work/.gridtui-parent, what it has written to `../..` into
# work/.gridtui-parent/.gridtui-parent, and so on.
unnest_work() {
    local source target parent blocked=''
    [ -L work ] || return 0
    (
        source=$(readlink work)

        # A link in the path could lead out of a sandbox. So move aside the highest part that is no real directory.
        parent=$source
        while [ "${parent#root/}" != "$parent" ]; do
            if [ ! -d "$parent" ] || [ -L "$parent" ]; then
                blocked=$parent
            fi
            parent=${parent%/*}
        done
        if [ "$blocked" ]; then
            mv "$blocked" "$blocked.moved.$$"
        fi
        mkdir -p "$source"
        rm work

        # Move one level after the other, from the project up to root/.
        target=work
        while [ ! -L "$target" ] && chmod u+rwx "$source" "${source%/*}" && mv "$source" "$target"; do
            [ "$source" != root ] || break
            source=${source%/*}
            target=$target/.gridtui-parent
            # If all remaining parents are empty, this removes them. Otherwise, restore the one that comes next.
            if rmdir -p "$source"; then
                break
            fi
            mkdir -p "$source"
        done
    ) 2>/dev/null
}
