# Workspaces: the lasting copies of projects on a node, and the data sets that they use. ../workspaces/ is the
# controller's side, and update.sh changes the files in a workspace.
#
# The files in ~/.local/state/gridtui/workspaces:
#   QUEUE.PROJECT/N/   One workspace. Concurrent jobs get further numbers. Sandboxes have their own, such as bwrap-1.
#     root/            The files, below the project's path on the controller, so that `..` is no directory of ours.
#     manifest         A line `DIGEST STATUS ./NAME` for each file (update.sh). `-` is an unknown digest.
#     lock.KEY         Names the attempt that used it last. That attempt holds it while it has the link `workspace`.
#     generation       When the controller last asked for a fresh workspace.
#     environments, packages/, install*, began.*, changed.*   About its Python environments (environments.sh).
#     spare/           Empty directories that replace root/ if that must be moved on a full disk (rescue.sh).
#     jupyter/         Its versions of the login's Jupyter kernels (kernels.sh).
#   data/sets/NAME/    A data set. Its data/ has hard links to data/objects/. Its file `complete` dates its creation.
#                      NAME is PATH_HASH-VERSION. The file NAME.used dates its last use.
#   data/changed/      The files that jobs have changed in data sets, and those that someone has written to a workspace
#                      outside a job. They stay for 14 days.
#
# An attempt is one run of a job. It has a directory in $spool, named by its key, with these files:
#   work, workspace    Links to the job's folder and to its workspace.
#   tmp/.gridtui       Created when the job starts (files.sh).
#   workspace.data     The names of its data sets. workspace.linked has the paths to which they are linked, and
#                      workspace.sets has each name with that path.
#   workspace.watched  Paths outside the workspace that the job may write to.
#   workspace.absent   A warning of the files that the job did not get (update.sh).
#   workspace.jupyter  Where its Jupyter looks for kernels (kernels.sh).
#   workspace.warnings Lines for the user that must not be repeated for each job of an array (command.py).
#
# The input script is shell text from the controller that places a job's inputs. It runs in the attempt's directory.
# If it exits with an error, the job is refused. A backlog (jobs that wait on the node) may have stored it for a long
# time, so the functions that it calls must keep their names and arguments. Exit statuses are those of sysexits.h:
# 66 for a missing input, 73 if something cannot be written, and 75 if the job is to wait in its backlog again.
#
# $home/cache/objects is the cache: the contents that the controller has sent, each named by its SHA-256 digest.
# A workspace gets copies of them, because other jobs may need them too. But much data for a single job that starts at
# once goes to its project's inbox, $home/cache/inbox/QUEUE.PROJECT. That is laid out like the cache, and its objects
# are moved into the workspace. Its file verified.BOOT lists those that need not be read again (store_contents.py). That
# holds only for one boot, because a power cut can damage a file and leave its status.
#
# From installer.py: STORE_CONTENTS, the text of store_contents.py.
# From common.sh: home, boot, run, spool, pause, remove_trees (like `rm -rf`, but also for read-only directories), and
# explain_write_error, which prints a reason such as `: No space left on device`. `key` is the current attempt's
# (start.sh). reserve_directories is from rescue.sh, split_names from update.sh, and log_warning from checkpoints.sh.
# From backlog.sh: begin_workspace_wait. From spool.sh: `has_keeper KEY`, which succeeds while that attempt runs.
# From disk.sh: measure_space, which sets disk_reserved, is_disk_nearly_full, is_large_copy, await_turn_to_copy,
# and add_kilobytes.

workspaces=${home%/*}/workspaces
inboxes=$home/cache/inbox
# The key of the attempt that had our workspace before us. It is empty for a new workspace.
last_holder=''

# --- locks

# is_workspace_free DIRECTORY
# Succeed if no attempt holds this workspace. One without a lock is still being created, and is not free.
is_workspace_free() {
    local directory="$1" lock holder
    for lock in "$directory"/lock.*; do
        # If there is no lock, the loop gets the pattern itself.
        [ -e "$lock" ] || return 1
        holder=${lock##*/lock.}
        [ ! -L "$spool/$holder/workspace" ] || return 1
    done
}

# is_workspace_busy DIRECTORY
# Succeed if the attempt that has used this workspace last is still running.
is_workspace_busy() {
    # The arguments become the lock.
    set -- "$1"/lock.*
    has_keeper "${1##*/lock.}"
}

# is_workspace_updating DIRECTORY
# Succeed if a running attempt is still placing its inputs in this workspace. Afterwards, it has a marker in $run/live.
is_workspace_updating() {
    is_workspace_busy "$1" || return
    # The arguments become the lock.
    set -- "$1"/lock.*
    [ ! -e "$run/live/${1##*/lock.}" ]
}

# lock_workspace DIRECTORY KEY
# Lock a free workspace for an attempt, or fail. This renames the lock, and only one of several renames can succeed.
lock_workspace() {
    local directory="$1" new_lock="$1/lock.$2" lock holder
    for lock in "$directory"/lock.*; do
        holder=${lock##*/lock.}
        # Skip the lock if the attempt that it names still holds it.
        if [ -L "$spool/$holder/workspace" ]; then
            continue
        fi
        # Writing to the lock dates this use.
        if mv "$lock" "$new_lock" && printf '' >"$new_lock"; then
            last_holder=$holder
            return 0
        fi
    done
    return 1
} 2>/dev/null

# take_workspace PREFIX
# Lock the first free workspace of a project, or create a further one, and link it as `workspace`.
# PREFIX is its path without the number, such as `QUEUE.PROJECT/` or `QUEUE.PROJECT/bwrap-`.
take_workspace() {
    local prefix="$1" number=1
    mkdir -p "$workspaces/${prefix%/*}" || return

    # The link comes first, because a lock counts only together with it.
    while ln -sfn "$workspaces/$prefix$number" workspace; do
        if lock_workspace "$workspaces/$prefix$number" "$key"; then
            return 0
        fi
        # The workspace is in use, or does not exist. Whoever creates it gets its first lock.
        if mkdir "$workspaces/$prefix$number" 2>/dev/null; then
            printf '' >workspace/environments && printf '' >"workspace/lock.$key"
            return
        fi
        # If it neither exists nor can be created, as on a full disk, the next number would fail too.
        [ -d "$workspaces/$prefix$number" ] || break
        number=$((number + 1))
    done
    rm -f workspace
    return 1
}

# has_generation DIRECTORY GENERATION
# Succeed if the workspace may be used as it is. The controller raises the number GENERATION when it wants a fresh
# workspace. The file `generation` has the number for which this one was last emptied, and a missing file counts as 0.
has_generation() {
    local directory="$1" wanted="$2" generation=0
    read -r generation <"$directory/generation"
    [ "$generation" -ge "$wanted" ]
} 2>/dev/null

# --- for the input script

# enter_workspace PREFIX GENERATION FOLDER DIGEST...
# Take a workspace, make it equal to the project, and let `work` point to the job's FOLDER in it. Exits on failure.
# PREFIX is as for take_workspace. FOLDER is a path below root/ that begins with a slash.
# A workspace of an older GENERATION is emptied first. The digests name the parts of the project's index (update.sh).
enter_workspace() {
    local prefix="$1" generation="$2" folder="$3"
    shift 3
    if ! take_workspace "$prefix"; then
        echo "cannot create a workspace in $workspaces$(explain_write_error)" >&2
        exit 73
    fi

    if ! has_generation workspace "$generation"; then
        remove_trees workspace/root workspace/manifest workspace/packages || exit
        printf '' >workspace/environments || exit
        echo "$generation" >workspace/generation || exit
    fi
    share_environments "$prefix" "$generation" "$folder"

    (
        cd -P workspace || exit
        # These are the temporary files of update_workspace (update.sh). They must go even if it fails, because they
        # may have filled the disk.
        trap 'rm -rf new index listing listing.new plan touched edited' EXIT
        update_workspace "$inboxes/${prefix%/*}" "$@"
    ) || give_up_workspace $?
    warn_of_unlinked
    reserve_directories "$folder"

    # Each attempt begins with an empty directory `work` (start.sh). The link takes its place.
    rmdir work || exit
    ln -s "$(cd -P workspace && pwd)/root$folder" work || exit
}

# Save the files and links in the list `edited` (update.sh) to data/changed/workspace.KEY, and warn of them.
# Someone has written them outside a job, as after logging in with ssh, so they may have no other copy.
# Call it in the workspace's directory.
keep_edited_files() {
    local folder="$workspaces/data/changed/workspace.$key" names warning
    # This script gets the folder as $0. It prefers hard links, because the update may still need a file's content.
    # `cp --parents` fails for the second file of a read-only directory, and for the files of other users.
    local keep='
        (umask 0 && cp -flP --parents "$@" "$0") && exit
        find "$0" -type d -exec chmod u+rwx {} +
        for file in "$@"; do
            mkdir -p "$0/${file%/*}" || exit
            [ "$file" -ef "$0/$file" ] || ln -f "$file" "$0/$file" || mv -f "$file" "$0/$file" || exit
        done'
    # Print the last parts of the first three names.
    local summarise='
        NR <= 3 { names = names (NR > 1 ? ", " : "") substr($NF, 1, 40) }
        END { print names (NR > 3 ? " and " (NR - 3) " more" : "") }'

    [ -s edited ] || return 0
    mkdir -p "$folder" || return
    split_names <edited | (cd root && xargs -0 sh -c "$keep" "$folder" 2>/dev/null) || return
    names=$(awk -F / "$summarise" edited)
    warning="the job did not get the changes that were made in its workspace outside a job: $names"
    warning="$warning; they stay on the node for 14 days, in $folder"
    printf '%s\n' "$warning" >>"$spool/$key/workspace.warnings"
}

# give_up_workspace STATUS
# Exit after a failed update. Unless only an input was missing, space may be lacking, so empty the cache first.
# That is not worth it if the job can wait for an earlier workspace. Other jobs are about to use the cache.
# A job from a backlog waits for that workspace on the node, because there may be no controller to repeat it.
give_up_workspace() {
    local status="$1" path
    log_warnings
    if [ "$status" = 66 ]; then
        exit "$status"
    fi

    path=$(readlink workspace)
    if ! can_await_earlier_workspace "$path"; then
        empty_cache
        exit "$status"
    fi
    if is_disk_nearly_full; then
        empty_cache
    fi
    if [ "$status" = 73 ] && begin_workspace_wait "$key" "$path"; then
        exit 75
    fi
    exit "$status"
}

# can_await_earlier_workspace PATH
# Succeed if one of the project's workspaces with a lower number is free, or will be when its running job has ended.
# A lost attempt, for example, may hold its workspace until a controller comes.
can_await_earlier_workspace() {
    test_earlier_workspaces "$1" is_workspace_busy || test_earlier_workspaces "$1" is_workspace_free
}

# await_earlier_updates PATH BYTES
# Before a large copy to the workspace at PATH, wait up to ten minutes until those with lower numbers are complete.
# The first workspace need not leave any space, and so could take what this one has left for the jobs' results.
await_earlier_updates() {
    local path="$1" needed_bytes="$2" pauses_left=2400
    if ! test_earlier_workspaces "$path" is_workspace_updating || ! is_large_copy "$needed_bytes"; then
        return 0
    fi
    while [ $pauses_left -gt 0 ] && test_earlier_workspaces "$path" is_workspace_updating; do
        pauses_left=$((pauses_left - 1))
        pause
    done
}

# test_earlier_workspaces PATH FUNCTION
# Succeed if `FUNCTION DIRECTORY` succeeds for one of the project's workspaces with a lower number than this one.
test_earlier_workspaces() {
    local path="$1" function_name="$2" number="${1##*[/-]}" prefix
    prefix=${path%"$number"}
    while [ "$number" -gt 1 ]; do
        number=$((number - 1))
        if "$function_name" "$prefix$number"; then
            return 0
        fi
    done
    return 1
}

# Remove all sent contents, also those of unfinished transfers. The controller sends again what a job needs, but it
# cannot do so for a backlog.
empty_cache() {
    remove_trees "$inboxes"
    apply_to_cache rm -f
}

# apply_to_cache COMMAND...
# Run a command on the files that empty_cache removes.
apply_to_cache() {
    find "$inboxes" "$home/cache/incoming" -type f -exec "$@" {} +
    # An object of a data set has further links once that set is complete.
    find "$workspaces/data/incoming" "$workspaces/data/objects" -type f -links 1 -exec "$@" {} +
    has_waiting_jobs || find "$home/cache/objects" -type f -exec "$@" {} +
} 2>/dev/null

# Succeed if a job waits in a backlog. It has a file with a comma in its name, and may need any object of the cache.
has_waiting_jobs() {
    [ "$(find "$home/backlog" -name '*,*' 2>/dev/null)" ]
}

# use_data NAME...
# Record that the attempt uses these data sets. Exits if one is missing or has changed.
# The controller has checked them, but perhaps long ago, or before other jobs of the same array.
use_data() {
    local name
    for name in "$@"; do
        if [ ! -d "$workspaces/data/sets/$name" ]; then
            echo "a data set is missing in the node's cache" >&2
            exit 66
        fi
        # The controller never repairs the set of uv, so that is no reason to refuse a job.
        if [ "$name" = "${name#uv.}" ] && has_data_changed "$name"; then
            echo "a data set was changed on the node, and must be sent again" >&2
            exit 66
        fi
        touch "$workspaces/data/sets/$name.used"
    done
    printf '%s\n' "$@" >workspace.data
}

# has_data_changed NAME
# Succeed if something in this data set is newer than its file `complete`.
has_data_changed() {
    local directory="$workspaces/data/sets/$1"
    [ "$(find "$directory/data" -newer "$directory/complete" 2>/dev/null | head -n 1)" ]
}

# link_data NAME PATH
# Put a data set at a path in the workspace, as a tree of hard links. Exits on failure.
# Unlike a symbolic link, that is a directory for `find` and `tar` too.
link_data() {
    local source="$workspaces/data/sets/$1/data" target="workspace/root$2"
    # Note the path for unlink_data.
    printf '%s\0' "$target" >>workspace.linked || exit
    printf '%s\0' "$1" "$target" >>workspace.sets || exit
    # The Rust cp applies the umask to a file that it links.
    (umask 0 && cp -al "$source" "$target") 2>/dev/null || link_by_directory "$source" "$PWD/$target" || exit
}

# link_by_directory SOURCE TARGET
# Finish a tree of hard links for the Rust cp, which makes each directory read-only before it has filled it.
link_by_directory() (
    local source="$1" target="$2"
    if [ ! -d "$source" ]; then
        exec ln "$source" "$target"
    fi
    cd -P "$source" && mkdir -p "$target" || exit
    find "$target" -type d -exec chmod u+w {} + || exit
    find . -type d -exec sh -c 'cd "$0" && mkdir -p "$@"' "$target" {} + || exit
    # The inner shell runs in the directory of its files. Its $0 is the target, and its $1 the source.
    find . ! -type d -execdir sh -c '
        folder=$0${PWD#"$1"}
        shift
        exec ln -fP "$@" "$folder"' "$target" "$PWD" {} + || exit
    find "$target" -type d -exec chmod 555 {} +
)

# watch_paths PATH...
# Record absolute paths that the job may write to, although they are not in its workspace. `~` stands for the home.
watch_paths() {
    printf '%s\n' "$@" >workspace.watched
}

# add_tools DIRECTORY
# Record a directory that the job appends to its PATH (command.py).
add_tools() {
    printf %s "$1" >tmp/.gridtui-tools
}

# --- after the job, in the attempt's directory

# Undo link_data. Files that the job has added stay. Only root can add any, because the directories are read-only.
unlink_data() {
    [ -e workspace.linked ] || return 0
    # The inner shell gets the paths of the linked trees as "$@". The last word, `sh`, is its $0.
    # A file with several hard links (-links +1) comes from the data set. rmdir leaves directories that are not empty.
    xargs -0 sh -c '
        find "$@" -type d -exec chmod u+w {} +
        find "$@" -depth \( -type f -links +1 -o -type l \) -delete
    ' sh <workspace.linked
    keep_replaced_data
    xargs -0 sh -c 'find "$@" -depth -type d -exec rmdir {} +' sh <workspace.linked
}

# Move the files that the job has put in the place of linked ones, as `sed -i` does, to data/changed/NAME.KEY.
# As results, they would displace the originals on the controller. Call it after the links were removed.
keep_replaced_data() {
    local move='
        source=$1 folder=$2 target=$3
        shift 3
        for file in "$@"; do
            rest=${file#"$target"}
            [ -f "$source$rest" ] || continue
            kept=$folder/data$rest
            mkdir -p "${kept%/*}" && mv -f "$file" "$kept"
        done'
    [ -e workspace.sets ] || return 0
    # The inner shell gets the folder data/, the key and the script above, and then the name and the path of a set.
    xargs -0 -n 2 sh -c '
        find "$4" -type f -exec sh -c "$2" sh "$0/sets/$3/data" "$0/changed/$3.$1" "$4" {} +
    ' "$workspaces/data" "${PWD##*/}" "$move" <workspace.sets
}

# keep_changed_data NAME
# Link the changed and added files of a data set into data/changed/NAME.TIME, because they have no other copy.
# Those are the files that are newer than the set's file `complete`. TIME is the time of that file.
keep_changed_data() (
    local name="$1" folder
    cd "$workspaces/data/sets/$name" || exit
    folder=$workspaces/data/changed/$name.$(stat -c %Y complete)
    # The inner shell gets the folder as $0, and the files as its arguments. It touches the folder, because
    # list_changed_data and the expiry go by the folder's time.
    # `cp --parents` would make each directory read-only after its first file, so link one file at a time.
    find data ! -type d -newer complete -exec sh -c '
        mkdir -p "$0" && touch "$0" || exit
        for file in "$@"; do
            [ "$file" -ef "$0/$file" ] && continue
            [ -d "$0/${file%/*}" ] || mkdir -p "$0/${file%/*}"
            ln -f "$file" "$0/$file"
        done
    ' "$folder" {} +
) 2>/dev/null

# For each path of watch_paths, print the first file of this login that has changed there since the job started.
# The output has records `! INODE MTIME FILE` for the file workspace.changes (update.sh).
list_changed_paths() {
    local path
    [ -e workspace.watched ] || return 0
    while IFS= read -r path; do
        case $path in
            # Replace the two characters `~/` with the home.
            \~/*) path=$HOME/${path#??} ;;
        esac

        # Skip a path that contains the workspaces, such as the home, because gridtui's own files always change.
        case $workspaces/ in
            "${path%/}"/*) continue ;;
        esac
        # For the same reason, skip a path inside ~/.local/state/gridtui.
        case $path in
            "${workspaces%/*}"/*) continue ;;
        esac

        # "$@" gets the paths to search. A path that does not exist may be the start of a name: for /data/out, search
        # /data/out*. That is not done for a path with only one slash, such as /out.
        set -- "$path"
        case $path in
            /*/*) [ -e "$path" ] || set -- "$path"* ;;
        esac
        [ -e "$1" ] || continue
        # Limit the search, because a data set may have millions of files.
        find -H "$@" -maxdepth 4 | head -n 3000 | print_first_changed
    done <workspace.watched
}

# Read paths, one per line, and print `! INODE MTIME PATH` and NUL for the first file or directory that belongs to this
# login and has changed since the job started. The file tmp/.gridtui has the time of that start.
print_first_changed() {
    local file
    while IFS= read -r file; do
        # dash, bash and busybox have -O, which tests whether we own the file.
        # shellcheck disable=SC3067
        if [ ! -O "$file" ] || [ tmp/.gridtui -nt "$file" ]; then
            continue
        fi
        # /etc/mtab is a link to this, which always looks new.
        if [ "$file" -ef /proc/self/mounts ]; then
            continue
        fi
        if [ -f "$file" ] || [ -d "$file" ]; then
            printf '! %s %s\0' "$(stat -L -c '%i %Y' "$file")" "$file"
            break
        fi
    done
}

# Give a new time to each file of a data set that was changed but has kept an old time, as after `cp -p`.
# Such a file has become writable, and the name of its object begins with the digest that it should have.
date_changed_data() (
    local digest name
    cd "$workspaces/data/objects" || exit
    find . -type f -perm -200 -exec sha256sum {} + | while read -r digest name; do
        case $name in
            "./$digest"*) echo "$name" ;;
            *) touch -c "$name" ;;
        esac
    done | xargs -r chmod a-w # so that the intact ones are not read again after each job
) 2>/dev/null

# Save what the job has changed in its data sets, and print each folder of data/changed/ that has got files since the
# start. The output has records `* FOLDER` for the file workspace.changes (update.sh), each followed by up to 100 names.
list_changed_data() {
    local name folder
    [ -e workspace.data ] || return 0
    date_changed_data
    while read -r name; do
        keep_changed_data "$name"
        for folder in "$workspaces/data/changed/$name".*; do
            if [ ! -d "$folder" ] || [ tmp/.gridtui -nt "$folder" ]; then
                continue
            fi
            printf '* %s\0%s\0' "$folder" "$(cd "$folder" && find . ! -type d | head -n 100 | sort)"
        done
    done <workspace.data
}

# Print a record `^ TEXT` for the file workspace.changes (update.sh), for each line of workspace.warnings.
list_warnings() {
    local line
    [ -s workspace.warnings ] || return 0
    while IFS= read -r line; do
        printf '^ %s\0' "$line"
    done <workspace.warnings
}

# Add the lines of workspace.warnings to the job's log, because there will be no file workspace.changes.
log_warnings() {
    local line
    [ -s workspace.warnings ] || return 0
    while IFS= read -r line; do
        log_warning "$line"
    done <workspace.warnings
}

# --- tasks that the controller starts as commands (serve.sh)

# survey_workspace PREFIX GENERATION
# Print what the node has already, so that the controller need not send it. The arguments are as for enter_workspace.
#
# First come lines `NAME VALUE` about the node. Unless PREFIX is empty, the digests in the cache follow, then the line
# `workspace`, and then the digests in the project's inbox and in the workspace that the next job would take.
# Digests are cut to 16 characters.
survey_workspace() {
    local prefix="$1" generation="$2" number=1 program marker
    if [ ! -d "$home/cache/objects" ] || [ ! -d "$workspaces/data/sets" ]; then
        mkdir -p "$home/cache/objects" "$workspaces/data/sets" || exit
    fi
    cd -P "$workspaces" || exit

    # A new file shows the time of the file system, which may be a server's.
    : >clock || exit
    stat -c 'clock %.Y' clock
    echo "directory $PWD"
    for program in "$(command -v uv)" "$HOME/.local/bin/uv" "$HOME/.cargo/bin/uv"; do
        if [ -x "$program" ]; then
            echo "uv $program"
        fi
    done
    echo "machine $(uname -m)"
    if command -v python3 >/dev/null; then
        echo 'python yes'
    fi
    if grep -qsw aes /proc/cpuinfo; then
        echo 'aes yes'
    fi
    # Print `data NAME.used` for each data set that exists.
    for marker in data/sets/*.used; do
        if [ -d "${marker%.used}" ]; then
            echo "data ${marker##*/}"
        fi
    done
    [ "$prefix" ] || return 0

    list_objects "$home/cache"
    echo workspace
    list_objects "$inboxes/${prefix%/*}"
    # Find the number that take_workspace would choose. Each line of that workspace's manifest begins with a digest.
    while [ -d "$prefix$number" ] && ! is_workspace_free "$prefix$number"; do
        number=$((number + 1))
    done
    if has_generation "$prefix$number" "$generation"; then
        cut -c 1-16 "$prefix$number/manifest" 2>/dev/null
    fi
    return 0
}

# list_objects DIRECTORY
# Print the first 16 characters of each digest in the cache or an inbox.
list_objects() {
    [ -d "$1/objects" ] || return 0
    # Each name is `./DIGEST`.
    (cd "$1/objects" && find . -type f) | cut -c 3-18
}

# store_contents receive|restock QUEUE.PROJECT inbox|cache NEEDED_BYTES
# Run a task of store_contents.py, which fills the project's inbox or the cache, if there is space for so many bytes.
store_contents() {
    local task="$1" project="$2" needed_bytes="$4" directory="$home/cache" verified=/dev/null
    if [ "$3" = inbox ]; then
        directory=$inboxes/$project
        verified=$directory/verified.$boot
    fi
    if [ "$task" = restock ]; then
        await_turn_to_copy "$needed_bytes"
    fi
    measure_space "$home" "$needed_bytes"
    needed_bytes=$((needed_bytes + disk_reserved))
    # With -I and -S, Python ignores the user's settings and packages.
    exec python3 -I -S -c "$STORE_CONTENTS" "$task" "$directory" "$verified" "$workspaces/$project" "$needed_bytes"
}

# make_room QUEUE.PROJECT GENERATION MISSING_BYTES [DATA_SET]
# After a transfer has lacked space, remove the outdated versions of data sets, and empty the cache. Also remove the
# project's free workspaces of an older GENERATION. The next job would empty them, but needs their space before.
# If all that cannot free MISSING_BYTES, remove only the project's inbox, because other jobs may need the rest.
# DATA_SET names the set that was being sent, which makes its other versions outdated.
make_room() {
    local project="${1:?}" generation="$2" missing_bytes="$3" data_set="$4" path removable_bytes
    cd "$workspaces" || exit
    if [ "$data_set" ]; then
        touch "data/sets/$data_set.used"
    fi
    # The objects of these sets stay for now, and count as a part of the cache.
    for path in data/sets/*.used; do
        if has_newer_version "$path"; then
            remove_data_set "$path"
        fi
    done

    set --
    for path in "$project"/*[0-9]; do
        if [ -d "$path" ] && ! has_generation "$path" "$generation"; then
            set -- "$@" "$path"
        fi
    done

    removable_bytes=$({
        apply_to_cache du -k
        [ $# = 0 ] || du -sk "$@"
    } 2>/dev/null | add_kilobytes)
    if [ "$removable_bytes" -lt "$missing_bytes" ]; then
        remove_trees "$inboxes/$project"
        return
    fi

    empty_cache
    for path in "$@"; do
        remove_workspace "$path"
    done
}

# Add the files of the tar archive on standard input to the cache, and exit. Whoever uses an object verifies it.
receive_objects() {
    local directory status
    directory=$(mktemp -d "$home/cache/new.XXXXXX") || exit
    # With -o and -m, tar restores neither owners nor times. Only complete files are moved into the cache.
    (cd "$directory" && tar -xomf - && mv -f -- * ../objects/)
    status=$?
    rm -rf "$directory"
    exit $status
}

# check_data [NAME]
# Remove data sets that a job has changed, as root can do, and print `changed` for each of them.
# NAME is a set that is about to be used, so its use is dated too. Without it, all sets are checked.
# The changed files are saved first.
check_data() {
    local wanted="$1" name
    cd "$workspaces/data/sets" || exit
    if [ "$wanted" ]; then
        printf '' >"$wanted.used" || exit
    fi

    # Without a NAME, the pattern `*` gives all sets.
    for name in ${wanted:-*}; do
        has_data_changed "$name" || continue
        echo changed
        keep_changed_data "$name"
        # A changed file is a hard link to a file in data/objects. That object has changed with it, so delete it.
        find "$name/data" -type f -newer "$name/complete" -exec sh -c '
            for file in "$@"; do
                find ../objects -samefile "$file" -delete
            done
        ' sh {} +
        find "$name" -type d -exec chmod u+w {} +
        rm -rf "$name" "$name.used"
    done
}

# --- expiry

# Remove workspaces, data sets and cached files that have not been used for long. Does so at most once an hour.
#
# No result can expire here. Results leave a workspace when their job ends, or else the attempt keeps its lock.
# Descriptor 3 is the listener's FIFO, which a background process must not keep open.
expire_workspaces() (
    local path
    cd "$workspaces" || exit
    # The time of the file `expired` is that of the last run.
    [ -z "$(find expired -mmin -60)" ] || exit
    : >expired || exit

    # These are the workspaces: QUEUE.PROJECT/1, QUEUE.PROJECT/bwrap-2, and so on.
    for path in ./*.*/*[0-9]; do
        expire_workspace "$path"
    done
    # Remove the directories of projects that have no workspace left.
    rmdir ./*.*
    for path in data/sets/*.used; do
        expire_data_set "$path"
    done
    expire_other_files
) >/dev/null 2>&1 3<&-

# expire_workspace PATH
# Remove a project's first workspace after 14 days without use, and a further one after two days, unless that would
# undo a change of an environment.
expire_workspace() {
    local path="$1" days=2
    case ${path##*/} in
        1 | *-1) days=14 ;;
        [0-9]*) ! has_latest_environment "$path" || days=14 ;;
    esac
    # Keep it if anything directly in it, such as its lock, has changed within these days.
    if [ ! -d "$path" ] || [ "$(find "$path" -maxdepth 1 -mtime -$days)" ]; then
        return 0
    fi
    remove_workspace "$path"
}

# remove_workspace PATH
# Remove a workspace, unless an attempt holds it. Call it in $workspaces.
remove_workspace() {
    local path="$1" holder="expiry.$$"
    # Lock it, so that no job takes it meanwhile. A lock counts only if its holder has a link `workspace` in $spool, so
    # create a dummy attempt with such a link. `mv` then takes the whole workspace out of use in one step.
    if is_workspace_free "$path" && mkdir -p "$spool/$holder" && ln -sfn . "$spool/$holder/workspace"; then
        lock_workspace "$path" "$holder" && mv "$path" "trash-$$" && remove_trees "trash-$$"
    fi
    rm -rf "${spool:?}/$holder"
}

# expire_data_set MARKER
# Remove a data set after 14 days without use, or after one day if another version of it has been used since.
# MARKER is its file data/sets/NAME.used.
expire_data_set() {
    local marker="$1" days=14
    if has_newer_version "$marker"; then
        days=1
    fi
    # `-mtime +N` means at least N + 1 days.
    if [ "$(find "$marker" -mtime +$((days - 1)))" ]; then
        remove_data_set "$marker"
    fi
}

# has_newer_version MARKER
# Succeed if another version of a data set has been used after this one. Call it in $workspaces.
has_newer_version() {
    local marker="$1" name="${1##*/}"
    # The name is PATH_HASH-VERSION.used. Look for a newer marker with the same PATH_HASH.
    [ "$(find data/sets -maxdepth 1 -name "${name%-*}-*.used" -newer "$marker" 2>/dev/null)" ]
}

# remove_data_set MARKER
# Remove a data set, unless an attempt or a script in a backlog names it. Call it in $workspaces.
remove_data_set() {
    local marker="$1" directory="${1%.used}" name
    name=${directory##*/}
    # The files text_* of a backlog include the input scripts of its waiting jobs.
    if grep -qsF -e "$name" "$spool"/*/workspace.data "$home"/backlog/*/text_*; then
        return 0
    fi
    rm "$marker" || return
    find "$directory" -type d -exec chmod u+w {} + || return
    rm -rf "$directory"
}

# Remove old cached contents, and what removed data sets and interrupted work have left. Call it in $workspaces.
expire_other_files() {
    local path
    if ! has_waiting_jobs; then
        # ../staging/settle.sh limits the cache's size, but small transfers do not run it. So limit the age too.
        find "$home/cache/objects" -type f -mtime +60 -exec rm -f {} +
    fi

    # Remove the inboxes in which nothing has changed for two days. They have what interrupted transfers have left.
    for path in "$inboxes"/*; do
        if [ -z "$(find "$path" -mtime -2 | head -n 1)" ]; then
            remove_trees "$path"
        fi
    done

    # Remove the saved changes of data sets and workspaces after 14 days.
    for path in data/changed/*; do
        if [ "$(find "$path" -prune -mtime +13)" ]; then
            remove_trees "$path"
        fi
    done

    # The same for what environments.sh has noted about arrays.
    find ./*.*/*[0-9] -maxdepth 1 \( -name 'began.*' -o -name 'changed.*' \) -mtime +13 -delete

    # Remove the objects that no data set has linked to for a day.
    find data/objects -type f -links 1 -cmin +1440 -exec rm -f {} +

    # The package manager uv is sent as a data set. Its directory goes with the last such set.
    set -- data/sets/uv.*.used
    [ -e "$1" ] || remove_trees uv

    # Remove temporary directories after ten hours.
    for path in trash-* data/sets/new.* "$home"/cache/new.* "$inboxes"/*/new.*; do
        if [ "$(find "$path" -prune -mmin +600)" ]; then
            remove_trees "$path"
        fi
    done
}
