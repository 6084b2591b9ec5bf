# Workspaces: the lasting copies of projects (see ../workspaces). Files in ~/.local/state/gridtui/workspaces:
#   QUEUE.PROJECT/N/   one workspace; sandboxes have their own, such as bwrap-1. Further ones exist for concurrent jobs
#     root/            the files, below the project's path on the controller, so that `..` is no directory of ours
#     manifest         a line `DIGEST STATUS ./NAME` for each, where STATUS is that of list_workspace. `-` is an unknown digest
#     lock.KEY         the last attempt. It holds the workspace while its directory has the link `workspace`
#     generation       when the controller last asked for a fresh one
#   data/sets/NAME/    a data set, of hard links to data/objects/. NAME.used dates its last use
#   data/changed/      for 14 days, the files that jobs have changed in data sets
workspaces=${home%/*}/workspaces

is_workspace_free() { # directory
    local lock
    for lock in "$1"/lock.*; do [ -e "$lock" ] && [ ! -L "$spool/${lock##*/lock.}/workspace" ] || return; done
}

lock_workspace() { # directory, key. Only one of several renames can succeed
    local lock
    for lock in "$1"/lock.*; do
        [ ! -L "$spool/${lock##*/lock.}/workspace" ] && mv "$lock" "$1/lock.$2" && printf '' >"$1/lock.$2" && return
    done
    return 1
} 2>/dev/null

take_workspace() { # path without the number: links the first free one as `workspace`, or creates one
    local number=1
    mkdir -p "$workspaces/${1%/*}" || return
    while ln -sfn "$workspaces/$1$number" workspace; do
        ! lock_workspace "$workspaces/$1$number" "$key" || return 0
        if mkdir "$workspaces/$1$number" 2>/dev/null; then printf '' >"workspace/lock.$key"; return; fi
        [ -d workspace ] || break
        number=$((number + 1))
    done
    rm -f workspace
    return 1
}

has_generation() { # directory, generation
    local found=0
    read -r found <"$1/generation"
    [ "$found" -ge "$2" ]
} 2>/dev/null

enter_workspace() { # for the script that places the inputs. Arguments: those of take_workspace and has_generation, the job's folder, the parts of the index
    take_workspace "$1" || { echo "cannot create a workspace in $workspaces$(explain_write_error)" >&2; exit 73; }
    (
        cd -P workspace || exit
        has_generation . "$2" || { remove_trees root manifest && echo "$2" >generation; } || exit
        shift 3
        trap 'rm -rf new index listing listing.new plan touched' EXIT # they may have filled the disk
        update_workspace "$@"
    ) || exit
    rmdir work && ln -s "$(cd -P workspace && pwd)/root$3" work || exit
}

use_data() { # names of data sets
    local name
    for name; do
        [ -d "$workspaces/data/sets/$name" ] || { echo "a data set is missing in the node's cache" >&2; exit 66; }
        touch "$workspaces/data/sets/$name.used"
    done
    printf '%s\n' "$@" >workspace.data
}

link_data() { # name of a set, its path in the workspace. Unlike a symbolic link, this is a directory for `find` and `tar` too
    printf '%s\0' "workspace/root$2" >>workspace.linked && cp -al "$workspaces/data/sets/$1/data" "workspace/root$2" || exit
}

unlink_data() { # keeps what the job has added, as root can
    [ ! -e workspace.linked ] || xargs -0 sh -c 'find "$@" -type d -exec chmod u+w {} +
        find "$@" -depth \( -type f -links +1 -o -type l \) -delete; find "$@" -depth -type d -exec rmdir {} +' sh <workspace.linked
}

keep_changed_data() ( # the name of a set: links its changed and added files into data/changed/, because they have no other copy
    local folder
    cd "$workspaces/data/sets/$1" || exit
    folder=$workspaces/data/changed/$1.$(stat -c %Y complete)
    find data ! -type d -newer complete -exec sh -c 'mkdir -p "$0" && touch "$0" && cp -lPf --parents "$@" "$0"' "$folder" {} +
) 2>/dev/null

check_data() { # the name of a set that is about to be used, or nothing for all: removes those that were changed, as root can do
    local name
    cd "$workspaces/data/sets" && { [ -z "$1" ] || printf '' >"$1.used"; } || exit
    for name in ${1:-*}; do
        [ "$(find "$name/data" -newer "$name/complete" 2>/dev/null | head -n 1)" ] || continue
        echo changed
        keep_changed_data "$name"
        find "$name/data" -type f -newer "$name/complete" -exec sh -c 'for file; do find ../objects -samefile "$file" -delete; done' sh {} +
        find "$name" -type d -exec chmod u+w {} +
        rm -rf "$name" "$name.used"
    done
}

watch_paths() { # absolute paths that the job may write to, although they are not in its workspace. `~` is the home
    printf '%s\n' "$@" >workspace.watched
}

# These two print records for `workspace.changes` (update.sh). Call them in the attempt's directory, after the job.
list_changed_paths() { # for each path of watch_paths, the first file of this login that has changed since the start
    local path file
    [ -e workspace.watched ] || return 0
    while IFS= read -r path; do
        case $path in \~/*) path=$HOME/${path#??} ;; esac
        # Our own files always change.
        case $workspaces/ in "${path%/}"/*) continue ;; esac
        case $path in "${workspaces%/*}"/*) continue ;; esac
        set -- "$path"
        case $path in /*/*) [ -e "$path" ] || set -- "$path"* ;; esac # it may be the start of a name
        [ -e "$1" ] || continue
        # A data set may have millions of files.
        find -H "$@" -maxdepth 4 | head -n 3000 | while IFS= read -r file; do
            # shellcheck disable=SC3067 # dash, bash and busybox have -O
            if [ ! -O "$file" ] || [ tmp/.gridtui -nt "$file" ]; then continue; fi
            [ -f "$file" ] || [ -d "$file" ] || continue
            printf '! %s %s\0' "$(stat -L -c '%i %Y' "$file")" "$file"
            break
        done
    done <workspace.watched
}

list_changed_data() { # each folder of data/changed/ that has got files since the start, and their first names
    local name folder
    [ -e workspace.data ] || return 0
    while read -r name; do
        keep_changed_data "$name"
        for folder in "$workspaces/data/changed/$name".*; do
            if [ ! -d "$folder" ] || [ tmp/.gridtui -nt "$folder" ]; then continue; fi
            printf '* %s\0%s\0' "$folder" "$(cd "$folder" && find . ! -type d | head -n 100 | sort)"
        done
    done <workspace.data
}

add_tools() { printf %s "$1" >tmp/.gridtui-tools; } # a directory for the end of the job's PATH (project.sh)

survey_workspace() { # arguments of enter_workspace: prints what the controller need not send
    local number=1 program
    mkdir -p "$home/cache/objects" "$workspaces/data/sets" && cd -P "$workspaces" && : >clock || exit
    stat -c 'clock %.Y' clock
    echo "directory $PWD"
    for program in "$(command -v uv)" "$HOME/.local/bin/uv" "$HOME/.cargo/bin/uv"; do [ ! -x "$program" ] || echo "uv $program"; done
    echo "machine $(uname -m)"
    for program in data/sets/*.used; do [ ! -d "${program%.used}" ] || echo "data ${program##*/}"; done
    [ "$1" ] || return 0
    (cd "$home/cache/objects" && find . -type f) | cut -c 3-18
    echo workspace
    while [ -d "$1$number" ] && ! is_workspace_free "$1$number"; do number=$((number + 1)); done
    ! has_generation "$1$number" "$2" || cut -c 1-16 "$1$number/manifest" 2>/dev/null
    return 0
}

receive_objects() { # adds the tar file on standard input to the cache. Whoever uses an object verifies it
    local directory status
    directory=$(mktemp -d "$home/cache/new.XXXXXX") || exit
    (cd "$directory" && tar -xomf - && mv -f -- * ../objects/)
    status=$?
    rm -rf "$directory"
    exit $status
}

# Results leave a workspace when their job ends, or else the attempt keeps its lock. So none can expire here.
expire_workspaces() ( # at most once an hour
    local path days name
    cd "$workspaces" && [ -z "$(find expired -mmin -60)" ] && : >expired || exit
    for path in ./*.*/*[0-9]; do
        case $path in */1 | *-1) days=13 ;; *) days=1 ;; esac
        if [ ! -d "$path" ] || [ "$(find "$path" -maxdepth 1 -mtime -$((days + 1)))" ]; then continue; fi
        # The directory is gone before anyone can lock it again.
        is_workspace_free "$path" && mkdir -p "$spool/expiry.$$" && ln -sfn . "$spool/expiry.$$/workspace" &&
            lock_workspace "$path" "expiry.$$" && mv "$path" "trash-$$" && remove_trees "trash-$$"
        rm -rf "$spool/expiry.$$"
    done
    rmdir ./*.*
    for path in data/sets/*.used; do
        name=${path##*/} name=${name%.used} days=13
        [ -z "$(find data/sets -maxdepth 1 -name "${name%-*}-*.used" -newer "$path")" ] || days=0 # it has a successor
        if [ -z "$(find "$path" -mtime +$days)" ] || grep -qsF -e "$name" "$spool"/*/workspace.data "$home"/backlog/*/text_*; then continue; fi
        rm "$path" && find "${path%.used}" -type d -exec chmod u+w {} + && rm -rf "${path%.used}"
    done
    # staging/settle.sh enforces the cache's size, but does not run for small transfers.
    [ "$(find "$home/backlog" -name '*,*')" ] || find "$home/cache/objects" -type f -mtime +60 -exec rm -f {} +
    for path in data/changed/*; do [ -z "$(find "$path" -prune -mtime +13)" ] || remove_trees "$path"; done
    find data/objects -type f -links 1 -cmin +1440 -exec rm -f {} +
    set -- data/sets/uv.*.used
    [ -e "$1" ] || remove_trees uv
    for path in trash-* data/sets/new.* "$home"/cache/new.*; do [ -z "$(find "$path" -prune -mmin +600)" ] || remove_trees "$path"; done
) >/dev/null 2>&1 3<&-
