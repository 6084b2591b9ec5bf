# Measure what fills a directory, within one file system. space.py runs this on a node for `gridtui du`.
#
# Usage: gridtui-du DIRECTORY CACHE_NAMES
# The first argument is only a name for `ps`. CACHE_NAMES are the last names of known caches, joined by slashes.
#
# It prints the lines below. A block has 512 bytes, and the byte 1 stands for a newline in a name.
#   root PATH, mount PATH                     the directory's real path, and its mount point
#   system BLOCK_SIZE TOTAL FREE AVAILABLE INODES FREE_INODES OUR_UID TYPE
#   deleted BLOCKS PID USER PROGRAM/PATH      a deleted file that is still open
#   directory BLOCKS FILES -OWNERS PATH       OWNERS has `,UID:BLOCKS` and `,fUID:FILES` for each user
#   entry BLOCKS FILES KIND UID NAME          one of the largest entries of the directory above
#   complete                                  the figures of the top directory so far are complete
#   cache BLOCKS PATH, user UID NAME
#   docker-images PATH, docker-logs PATH      where the running Docker keeps these
#   unreadable PATH, other PATH               a directory that was not entered; `other` is on another file system
#   growing PATH, error TEXT                  why the result is partial
#   links COUNT                               further names of files with several hard links, which are left out
#   end UNREADABLE_COUNT
# shellcheck disable=SC2016,SC3043
export LC_ALL=C
directory=$2
cache_names=$3
started=$(date +%s)
DAY_SECONDS=86400
# For how long the count may follow a program that creates files, before it gives up.
chase_seconds=10

# Use only the CPU and disk time that nobody else wants.
renice -n 19 -p $$ >/dev/null 2>&1
ionice -c 3 -p $$ 2>/dev/null

# fail MESSAGE
# Print an error, and exit.
fail() {
    printf '%s\n' "$1" >&2
    exit 1
}

# Print `BLOCKS LINK` once for each deleted file that a process has open or mapped. LINK is like /proc/812/fd/3.
# Only files on the file system with the number `device` count.
find_deleted_files() {
    # The kernel shows such a link's target as `PATH (deleted)`. memfd and SYSV are shared memory, and not on a disk.
    # stat prints `DEVICE HARD_LINKS BLOCKS INODE LINK`. A file that still has a hard link is counted under that name.
    timeout 20 find /proc/[0-9]*/fd /proc/[0-9]*/map_files -maxdepth 1 \
        -lname '/* (deleted)' ! -lname '/memfd:*' ! -lname '/SYSV*' -print0 |
        timeout 20 xargs -0 -r stat -L -c '%d %h %b %i %n' |
        awk -v device="$device" '
            $1 == device {
                hard_links = $2
                blocks = $3
                inode = $4
                link = $5
                if (!hard_links && blocks && !(inode in seen)) {
                    seen[inode] = 1
                    print blocks, link
                }
            }'
}

# Read lines that begin with a number. Print the 20 largest, and then the sum of all others as a line of its own.
select_largest() {
    sort -rn | awk '
        NR <= 20 { print }
        NR > 20 { rest += $1 }
        END { if (rest) printf "%.0f\n", rest }'
}

# Print the lines `deleted`: one for each of the largest files, and one without a process for all others.
list_deleted_files() {
    local blocks link process pid user program
    find_deleted_files | select_largest | while read -r blocks link; do
        if [ -z "$link" ]; then
            echo "deleted $blocks 0 -"
            continue
        fi
        # For the link /proc/812/fd/3, these are /proc/812 and 812.
        process=${link%/*/*}
        pid=${process#/proc/}
        # A tab stands for each space in a name such as `jane doe`.
        user=$(stat -c %U "$process" | tr ' ' '\t')
        # In our line, the first slash ends the program's name. So the name itself must have none.
        program=$(tr / _ <"$process/comm")
        # The byte 1 replaces newlines in the path, so the line's own newline is printed separately.
        printf 'deleted %s %s %s %s/%s' "$blocks" "$pid" "$user" "$program" "$(readlink "$link")" | tr '\n' '\001'
        echo
    done
} 2>/dev/null

# Print the lines of /proc/self/mountinfo that have the same device as the mount point in the exported `mount`.
list_mounts_of_device() {
    # awk reads the file twice. The first pass (NR == FNR) finds the device (field 3) of the mount point (field 5).
    awk '
        NR == FNR {
            if ($5 == ENVIRON["mount"]) device = $3
            next
        }
        $3 == device' /proc/self/mountinfo /proc/self/mountinfo
}

# Print everything below the current directory, whose path is `root`, but skip the mount points. See find_entries.
list_entries() {
    local point relative pattern
    # -xdev keeps find out of other file systems, but not out of bind mounts of this one, whose files would count twice.
    # So collect `-o -path ./POINT` in "$@" for each mount point below `root`. That is the fifth field of mountinfo.
    set --
    while read -r _ _ _ _ point _; do
        # mountinfo writes a space as \040, which `printf %b` needs as \0040.
        case $point in
            *\\*) point=$(printf %b "$(printf %s "$point" | sed 's/\\/\\0/g')") ;;
        esac
        case $point in
            "${root%/}"/?*)
                relative=${point#"${root%/}"/}
                # Escape the wildcards of find.
                pattern=$(printf %s "$relative" | sed 's/[][*?\\]/\\&/g')
                set -- "$@" -o -path "./$pattern"
                ;;
        esac
    done <<END
$(list_mounts_of_device)
END
    find_entries "$@"
}

# find_entries [-o -path SKIPPED_DIRECTORY]...
# Print `DEPTH BLOCKS UID KIND NAME` and a NUL for everything below the current directory. KIND is one of these:
#   dDEVICE   a directory, with the number of its device
#   xDEVICE   an unreadable directory, which is not entered
#   f         anything else, if it has one hard link
#   INODE     anything else, if it has several
# The word `new` precedes each entry that has changed since `started`.
find_entries() {
    # A new entry's time has an upper bound, because all files would look new to a clock that is far behind.
    # `-o -true` lets find go on with the other entries too. `-false` gives the first `-o` in "$@" its left side.
    find . -xdev \
        \( -newerct "@$started" ! -newerct "@$((started + DAY_SECONDS))" -printf 'new\0' -o -true \) \
        -type d \( \
        \( -false "$@" \) -prune \
        -o -readable -executable -printf '%d %b %U d%D %f\0' \
        -o -printf '%d %b %U x%D %f\0' -prune \
        \) \
        -o ! -type d \( \
        -links 1 -printf '%d %b %U f %f\0' \
        -o -printf '%d %b %U %i %f\0' \
        \)
}

# Read the entries of list_entries, one per line, and print the lines from `directory` to `end` that the head of this
# file lists. Reads `device`, `cache_names` and `chase_seconds`.
#
# Memory grows with the depth and with hard links, but not with the number of files. Only large directories are
# described, each by its largest entries.
#
# The entries arrive depth first. So only the directories from the top (level 0) down to the current one (level `depth`)
# are open, and these arrays have their state by level:
#   names, paths, kinds, uids                  what the directory is
#   blocks_in, files_in                        its sums so far
#   owner_keys, owned[level, key]              its sums by owner; the key is UID for blocks, and fUID for files
#   entry_count, entry_blocks, entry_texts     its largest entries
#   floors                                     the size that an entry must exceed to be among them
#
# The input's fields are DEPTH ($1), BLOCKS ($2), UID ($3), KIND ($4) and NAME. awk has no local variables, so a
# function declares them as further parameters, after a wide gap. `%.0f` prints large numbers in full in any awk.
add_up() {
    awk -v device="$device" -v cache_names="/$cache_names/" -v chase_seconds="$chase_seconds" '
    BEGIN {
        LARGE_BLOCKS = 2048 # 1 MiB
        MAX_TOP_ENTRIES = 500
        MAX_ENTRIES = 30
        MAX_DIRECTORIES = 6000
        MAX_CACHES = 2000
        MAX_USERS = 2000
        MAX_EXAMPLES = 20
        depth = -1
        uid = -1
    }

    # Return the name in the current line. It follows four fields and four spaces, and may contain spaces itself.
    function get_name() {
        return substr($0, length($1 $2 $3 $4) + 5)
    }

    # Add an amount to the sum of one owner in the directory at a level.
    function add_to_owner(level, key, amount) {
        if (!((level, key) in owned)) owner_keys[level] = owner_keys[level] " " key
        owned[level, key] += amount
    }

    # Add the pending sums, which all belong to the owner `uid`, to the current directory.
    # Most lines change only these two variables, because that is faster than changing the arrays.
    function settle_pending() {
        if (pending_blocks) add_to_owner(depth, uid, pending_blocks)
        if (pending_files) add_to_owner(depth, "f" uid, pending_files)
        blocks_in[depth] += pending_blocks
        files_in[depth] += pending_files
        total_blocks += pending_blocks
        pending_blocks = 0
        pending_files = 0
    }

    # Raise the floor of the directory at a level by a quarter, and drop the entries that no longer exceed it.
    # The floor is the size that an entry must exceed to be kept. The kept entries move to the front of the arrays.
    function raise_floor(level,    at, kept) {
        floors[level] = floors[level] * 1.25 + 1
        kept = 0
        for (at = 1; at <= entry_count[level]; at++) {
            if (entry_blocks[level, at] > floors[level]) {
                kept++
                entry_blocks[level, kept] = entry_blocks[level, at]
                entry_texts[level, kept] = entry_texts[level, at]
            }
        }
        entry_count[level] = kept
    }

    # Remember an entry of the directory at a level. The text is `FILES KIND UID NAME`. Once the directory has twice
    # as many entries as it may, drop the smaller ones. current_floor is a copy of floors[depth] that is faster to read.
    function keep_entry(level, blocks, text,    at, limit) {
        at = ++entry_count[level]
        entry_blocks[level, at] = blocks
        entry_texts[level, at] = text
        limit = level ? MAX_ENTRIES : MAX_TOP_ENTRIES
        if (at >= 2 * limit) {
            while (entry_count[level] > limit) raise_floor(level)
        }
        current_floor = floors[depth]
    }

    # Print the directory at a level with its entries. Its owners include those of the open levels down to last_level.
    # The list of owners begins with a dash, so that it is never empty.
    function print_directory(level, blocks, files, last_level,    at, key_count, n, keys, key, sums, owners) {
        for (at = level; at <= last_level; at++) {
            key_count = split(owner_keys[at], keys, " ")
            for (n = key_count; n >= 1; n--) sums[keys[n]] += owned[at, keys[n]]
        }
        owners = "-"
        for (key in sums) owners = owners sprintf(",%s:%.0f", key, sums[key])
        printf "directory %.0f %.0f %s %s\n", blocks, files, owners, paths[level]
        for (at = 1; at <= entry_count[level]; at++) {
            printf "entry %.0f %s\n", entry_blocks[level, at], entry_texts[level, at]
        }
    }

    # Print the line `user` for a uid, if it has a name.
    function print_user(id,    query, passwd_entry) {
        known_users[id] = 1
        if (++user_count > MAX_USERS) return
        query = "getent passwd " id
        query | getline passwd_entry
        close(query)
        if (sub(/:.*/, "", passwd_entry)) print "user", id, passwd_entry
    }

    # Print a finished directory if it has a notable share of all blocks so far, and say if it may be a cache.
    # That share is a thousandth at first, and a twentieth once half of the allowed directories are printed.
    function print_if_notable(level,    divisor, is_notable, has_cache_name) {
        divisor = printed_count < MAX_DIRECTORIES / 2 ? 1000 : 20
        is_notable = blocks_in[level] >= total_blocks / divisor
        if (is_notable && printed_count < MAX_DIRECTORIES) {
            printed_count++
            print_directory(level, blocks_in[level], files_in[level], level)
        }
        has_cache_name = index(cache_names, "/" names[level] "/") > 0
        if (has_cache_name && cache_count < MAX_CACHES) {
            cache_count++
            printf "cache %.0f %s\n", blocks_in[level], paths[level]
        }
    }

    # Move the sums by owner from a finished directory to its parent. The user with the most blocks counts as its owner.
    function move_owners_up(level,    n, keys, key, most_blocks) {
        for (n = split(owner_keys[level], keys, " "); n; n--) {
            key = keys[n]
            # A key with an f counts files. The others count blocks.
            if (key !~ /f/ && owned[level, key] >= most_blocks) {
                most_blocks = owned[level, key]
                uids[level] = key
            }
            add_to_owner(level - 1, key, owned[level, key])
            delete owned[level, key]
        }
    }

    # Make the directory in the input line the current one. Its own blocks, and itself as one file, become pending.
    function enter_directory(name, kind) {
        depth++
        child_depth = depth + 1
        names[depth] = name
        kinds[depth] = kind
        uids[depth] = uid
        owner_keys[depth] = ""
        blocks_in[depth] = 0
        files_in[depth] = 0
        entry_count[depth] = 0
        floors[depth] = -1
        current_floor = -1
        pending_blocks = $2
        pending_files = 1
    }

    # Finish the current directory, and add it to its parent, which becomes the current one.
    function leave_directory(    level, text) {
        level = depth
        depth--
        current_floor = floors[depth]
        if (blocks_in[level] >= LARGE_BLOCKS) print_if_notable(level)

        move_owners_up(level)
        blocks_in[depth] += blocks_in[level]
        files_in[depth] += files_in[level]
        if (blocks_in[level] > current_floor) {
            text = sprintf("%.0f %s %s %s", files_in[level], kinds[level], uids[level], names[level])
            keep_entry(depth, blocks_in[level], text)
        }
    }

    # Print the top directory with what is known so far. The directories that are still open form one more entry.
    function print_progress(    level, open_blocks, open_files) {
        settle_pending()
        for (level = 1; level <= depth; level++) {
            open_blocks += blocks_in[level]
            open_files += files_in[level]
        }
        print_directory(0, blocks_in[0] + open_blocks, files_in[0] + open_files, depth)
        if (depth) printf "entry %.0f %.0f d %s %s\n", open_blocks, open_files, uids[1], names[1]
        print "complete"
        fflush()
    }

    # Return whether nearly all entries have been new for chase_seconds. We are then following a program that creates
    # them, and might never catch up. new_entries counts them since the last call, which was 1024 lines ago.
    function is_chasing(    are_nearly_all_new, is_first_call) {
        # A new entry takes two lines, so 512 would be all of them, and 460 are 90 percent.
        are_nearly_all_new = new_entries >= 460
        is_first_call = !chase_start
        if (is_first_call || !are_nearly_all_new) chase_start = now
        new_entries = 0
        return now - chase_start > chase_seconds
    }

    # Return whether the inode in field 4 was seen before, and remember it.
    # To save memory, a hundred neighbouring inodes share one key, whose value lists their last two digits.
    function is_repeated_link(    key, last_digits) {
        # For the inode 12345, the key is 00123 and the last digits are 45. The zeros are for inodes below 100.
        key = substr("00" $4, 1, length($4))
        last_digits = substr("00" $4, length($4) + 1) ","
        if (index(seen_inodes[key], last_digits)) return 1
        seen_inodes[key] = seen_inodes[key] last_digits
        return 0
    }

    # Every 1024 lines: print the progress, at most once a second, and give up if the directory keeps growing.
    NR % 1024 == 0 {
        # This reads the clock in any awk: srand() takes the time as its seed, and returns the previous seed.
        srand()
        now = srand()
        if (now != printed_at) {
            printed_at = now
            print_progress()
        }
        if (is_chasing()) {
            print "growing", paths[depth]
            exit
        }
    }

    $0 == "new" {
        new_entries++
        next
    }

    # The most common line: a file with one link, in the current directory, with the same owner as the line before.
    $4 == "f" && $1 == child_depth && $3 == uid {
        pending_blocks += $2
        pending_files++
        if ($2 > current_floor) keep_entry(depth, $2, "1 f " uid " " get_name())
        next
    }

    # Any other line. First return to the directory that contains it.
    {
        if (NR > 1) settle_pending()
        while (depth >= $1) leave_directory()
        child_depth = depth + 1
        uid = $3
        if (!(uid in known_users)) print_user(uid)
        kind = substr($4, 1, 1)
    }

    # A directory. Its device number follows the letter in field 4.
    kind == "d" || kind == "x" {
        name = get_name()
        paths[child_depth] = child_depth ? paths[depth] "/" name : "."
        if (substr($4, 2) != device) {
            if (other_count++ < MAX_EXAMPLES) print "other", paths[child_depth]
            next
        }
        if (kind == "x" && unreadable_count++ < MAX_EXAMPLES) print "unreadable", paths[child_depth]
        enter_directory(name, kind)
        next
    }

    # A file with several hard links counts only the first time.
    kind != "f" && is_repeated_link() {
        repeated_links++
        next
    }

    # Any other file.
    {
        pending_blocks = $2
        pending_files = 1
        if ($2 > current_floor) keep_entry(depth, $2, "1 f " uid " " get_name())
    }

    END {
        if (NR) {
            settle_pending()
            while (depth > 0) leave_directory()
            print_progress()
            printf "links %.0f\n", repeated_links
            print "end", unreadable_count + 0
        }
    }'
}

# Print the lines `docker-images` and `docker-logs`, if the system's Docker runs and we may ask it.
locate_docker() {
    local answer driver data_root images
    # Without this file the daemon is stopped, and a question might start it through systemd's socket.
    [ -e /run/docker.pid ] || return 0
    answer=$(timeout 10 docker -H unix:///run/docker.sock info --format '{{.Driver}} {{.DockerRootDir}}') || return 0
    driver=${answer%% *}
    data_root=${answer#* }
    [ -n "$driver" ] || return 0

    images=$data_root/$driver
    # This is the driver of containerd's image store, which is the default from Docker 29 on. It is not moved by
    # data-root, but by `root` in containerd's settings (Docker's manual, "Daemon data directory").
    if [ "$driver" = overlayfs ]; then
        images=$(sed -n "s/^root *= *[\"']\(.*\)[\"'].*/\1/p" /etc/containerd/config.toml)
        images=${images:-/var/lib/containerd}
    fi
    printf 'docker-images %s\n' "$(readlink -m "$images")"
    printf 'docker-logs %s\n' "$(readlink -m "$data_root/containers")"
} 2>/dev/null

# Make `directory` the current directory, or exit with the reason why it cannot be read.
enter_directory() {
    local path error
    case $directory in
        /*) path=$directory ;;
        *) path=./$directory ;;
    esac
    if cd -P "$path" 2>/dev/null && [ -r . ]; then
        return 0
    fi

    # ls gives the reason at the end of its message. If ls works, only the permission to read is missing.
    if error=$(ls -d "$path/" 2>&1); then
        error='Permission denied'
    fi
    fail "cannot read $directory: ${error##*: }"
}

enter_directory
root=$PWD
device=$(stat -c %d .)
mount=$(stat -c %m .)
export mount
find . -maxdepth 0 -readable -printf '' 2>/dev/null || fail 'GNU find is missing; fix: install findutils'

printf 'root %s\nmount %s\n' "$(printf %s "$root" | tr '\n' '\001')" "$mount"
stat -f -c "system %S %b %f %a %c %d $(id -u) %T" .
list_deleted_files
locate_docker

# The results go to descriptor 3, our standard output, and only the errors go through the last pipe.
# The first three errors are reported, apart from those about files that vanish while the node works.
exec 3>&1
{
    list_entries | tr '\n\000' '\001\n' | add_up >&3
} 2>&1 | grep -v 'No such file' | sed -n '1,3s/^/error /p'
