# Measures what fills a directory, on one file system. Arguments: a name for `ps`, the directory, and the last names of known caches.
# It prints lines that space.py reads. Sizes are in blocks of 512 bytes, and the character 1 stands for a newline in a name.
# shellcheck disable=SC2016,SC3043
LC_ALL=C
export LC_ALL
caches=$3
started=$(date +%s)
chase_seconds=10
renice -n 19 -p $$ >/dev/null 2>&1
ionice -c 3 -p $$ 2>/dev/null

fail() { printf '%s\n' "$1" >&2 && exit 1; }

list_deleted_files() {
    timeout 20 find /proc/[0-9]*/fd /proc/[0-9]*/map_files -maxdepth 1 -lname '/* (deleted)' ! -lname '/memfd:*' ! -lname '/SYSV*' -print0 |
        timeout 20 xargs -0 -r stat -L -c '%d %h %b %i %n' | awk -v device="$device" '$1 == device && !$2 && $3 && !seen[$4]++ { print $3, $5 }' |
        sort -rn | awk 'NR <= 20; NR > 20 { rest += $1 } END { if (rest) printf "%.0f\n", rest }' | while read -r blocks link; do
        process=${link%/*/*}
        [ "$link" ] || { echo "deleted $blocks 0 -" && continue; }
        printf 'deleted %s %s %s %s/%s' "$blocks" "${process#/proc/}" "$(stat -c %U "$process")" "$(tr / _ <"$process/comm")" "$(readlink "$link")" | tr '\n' '\001'
        echo
    done
} 2>/dev/null

# Prints DEPTH BLOCKS UID KIND NAME. KIND is f, d, x (unreadable), or the inode of a file with several links.
# The word `new` precedes each entry that has changed since the start.
list_entries() {
    local point
    # -xdev alone would count a bind mount twice.
    set --
    while read -r _ _ _ _ point _; do
        case $point in *\\*) point=$(printf %b "$(printf %s "$point" | sed 's/\\/\\0/g')") ;; esac
        case $point in "${root%/}"/?*) set -- "$@" -o -path "./$(printf %s "${point#"${root%/}"/}" | sed 's/[][*?\\]/\\&/g')" ;; esac
    done <<END
$(awk 'NR == FNR { if ($5 == ENVIRON["mount"]) device = $3; next } $3 == device' /proc/self/mountinfo /proc/self/mountinfo)
END
    # The upper bound is for a clock that is far behind.
    find . -xdev \( -newerct "@$started" ! -newerct "@$((started + 86400))" -printf 'new\0' -o -true \) \
        -type d \( \( -false "$@" \) -prune -o -readable -executable -printf '%d %b %U d%D %f\0' -o -printf '%d %b %U x%D %f\0' -prune \) \
        -o ! -type d \( -links 1 -printf '%d %b %U f %f\0' -o -printf '%d %b %U %i %f\0' \)
}

# Memory grows with the depth and with hard links, but not with the number of files. Only large directories are described,
# each by its largest entries: a directory's `floor` rises until few enough are above it.
add_up() {
    awk -v device="$device" -v caches="/$caches/" -v chase_seconds="$chase_seconds" '
    function get_name() { return substr($0, length($1 $2 $3 $4) + 5) }
    function settle() { # the hot path adds to these variables only
        if (run) own(depth, uid, run)
        if (count) own(depth, "f" uid, count)
        size[depth] += run; files[depth] += count; total += run; run = count = 0
    }
    function own(level, id, blocks) {
        if (!((level, id) in owned)) owners[level] = owners[level] " " id
        owned[level, id] += blocks
    }
    function keep(level, blocks, text,    at, kept, most) {
        at = ++entries[level]; sizes[level, at] = blocks; texts[level, at] = text; most = level ? 30 : 500
        if (at >= 2 * most) while (entries[level] > most) {
            floors[level] = floors[level] * 1.25 + 1; kept = 0
            for (at = 1; at <= entries[level]; at++)
                if (sizes[level, at] > floors[level]) { sizes[level, ++kept] = sizes[level, at]; texts[level, kept] = texts[level, at] }
            entries[level] = kept
        }
        floor = floors[depth]
    }
    function describe(level, blocks, count, last,    at, n, ids, id, sums, line) {
        for (at = level; at <= last; at++) for (n = split(owners[at], ids, " "); n; n--) sums[ids[n]] += owned[at, ids[n]]
        for (id in sums) line = line sprintf(",%s:%.0f", id, sums[id])
        printf "directory %.0f %.0f -%s %s\n", blocks, count, line, paths[level]
        for (at = 1; at <= entries[level]; at++) printf "entry %.0f %s\n", sizes[level, at], texts[level, at]
    }
    function name_user(id,    query, entry) {
        if ((named[id] = ++users) > 2000) return
        query = "getent passwd " id; query | getline entry; close(query)
        if (sub(/:.*/, "", entry)) print "user", id, entry
    }
    function leave(    level, n, ids, most) {
        level = depth--; floor = floors[depth]
        if (size[level] >= 2048) {
            if (size[level] >= total / (described < 3000 ? 1000 : 20) && described++ < 6000) describe(level, size[level], files[level], level)
            if (index(caches, "/" names[level] "/") && found++ < 2000) printf "cache %.0f %s\n", size[level], paths[level]
        }
        for (n = split(owners[level], ids, " "); n; n--) {
            if (ids[n] !~ /f/ && owned[level, ids[n]] >= most) { most = owned[level, ids[n]]; uids[level] = ids[n] }
            own(depth, ids[n], owned[level, ids[n]]); delete owned[level, ids[n]]
        }
        size[depth] += size[level]; files[depth] += files[level]
        if (size[level] > floor) keep(depth, size[level], sprintf("%.0f %s %s %s", files[level], kinds[level], uids[level], names[level]))
    }
    function report(    level, blocks, count) {
        settle()
        for (level = 1; level <= depth; level++) { blocks += size[level]; count += files[level] }
        describe(0, size[0] + blocks, files[0] + count, depth)
        if (depth) printf "entry %.0f %.0f d %s %s\n", blocks, count, uids[1], names[1]
        print "complete"; fflush()
    }
    # If nearly all entries are new for some time, we are following a program that creates them, and might never catch up.
    function is_chasing() {
        if (new_entries < 460 || !chase_start) chase_start = now # of at most 512 since the last call
        new_entries = 0
        return now - chase_start > chase_seconds
    }
    BEGIN { depth = -1; uid = -1 }
    NR % 1024 == 0 {
        srand(); now = srand()
        if (now != reported) { reported = now; report() }
        if (is_chasing()) { print "growing", paths[depth]; exit }
    }
    $0 == "new" { new_entries++; next }
    $4 == "f" && $1 == below && $3 == uid { run += $2; count++; if ($2 > floor) keep(depth, $2, "1 f " uid " " get_name()); next }
    {
        if (NR > 1) settle()
        while (depth >= $1) leave()
        uid = $3; below = depth + 1; kind = substr($4, 1, 1)
        if (!(uid in named)) name_user(uid)
        if (kind == "d" || kind == "x") {
            name = get_name(); paths[below] = below ? paths[depth] "/" name : "."
            if (substr($4, 2) != device) { if (others++ < 20) print "other", paths[below]; next }
            if (kind == "x" && unreadable++ < 20) print "unreadable", paths[below]
            below = ++depth + 1; names[depth] = name; kinds[depth] = kind; uids[depth] = uid; owners[depth] = ""
            size[depth] = files[depth] = entries[depth] = 0; floor = floors[depth] = -1; run = $2; count = 1
            next
        }
        if (kind != "f") { # a hundred neighbouring inodes share one key
            key = substr("00" $4, 1, length($4)); tail = substr("00" $4, length($4) + 1) ","
            if (index(linked[key], tail)) next
            linked[key] = linked[key] tail
        }
        run = $2; count = 1
        if ($2 > floor) keep(depth, $2, "1 f " uid " " get_name())
    }
    END { if (NR) { settle(); while (depth > 0) leave(); report(); print "end", unreadable + 0 } }'
}

case $2 in /*) path=$2 ;; *) path=./$2 ;; esac
if ! cd -P "$path" 2>/dev/null || [ ! -r . ]; then
    error=$(ls -d "$path/" 2>&1) && error='Permission denied'
    fail "cannot read $2: ${error##*: }"
fi
root=$PWD device=$(stat -c %d .) mount=$(stat -c %m .)
export mount
find . -maxdepth 0 -readable -printf '' 2>/dev/null || fail 'GNU find is missing; fix: install findutils'
printf 'root %s\nmount %s\n' "$(printf %s "$root" | tr '\n' '\001')" "$mount"
stat -f -c "system %S %b %f %a %c %d $(id -u) %T" .
list_deleted_files
# Files vanish while the node works. Other errors are passed on, beside the pipeline.
exec 3>&1
{ list_entries | tr '\n\000' '\001\n' | add_up >&3; } 2>&1 | grep -v 'No such file' | sed -n '1,3s/^/error /p'
