# Let the controller fetch files of a running sandboxed job.
# rsync reads as the login, and follows links in a path. A job could replace one of its directories with a link just before that.
# So rsync reads hard links in `pinned`, a directory that the job cannot reach.
PIN_BATCH=200

pin_files() { # key: links the files named on standard input, one per line. Prints the new directory and the files in it
    local attempt folder
    cd -P "$spool/$1" 2>/dev/null || return 0
    attempt=$PWD
    remove_trees pinned pinned.names
    cat >pinned.names || return
    if [ ! -s pinned.names ]; then
        rm pinned.names
        return
    fi
    folder=$(readlink work) || folder=work
    case $folder in /*) ;; *) folder=$attempt/$folder ;; esac
    # All directories come first, because a linked file may turn out to be a symbolic link.
    mkdir pinned || return
    sed -n 's,/[^/]*$,,p' pinned.names | uniq | tr '\n' '\0' | (cd pinned && xargs -0 -r mkdir -p --) || return
    pin_by_directory "$folder" "$attempt/pinned" <pinned.names
    rm pinned.names
    echo "$attempt/pinned"
    cd pinned && find . -type f
}

pin_by_directory() { # the job's folder, the target. Reads the names
    local folder="$1" target="$2" name directory previous=''
    set --
    while IFS= read -r name; do
        name=/$name
        directory=${name%/*}
        if [ "$directory" != "$previous" ] || [ $# = $PIN_BATCH ]; then
            link_files "$folder$previous" "$target$previous" "$@"
            set --
        fi
        previous=$directory
        set -- "$@" "./${name##*/}"
    done
    link_files "$folder$previous" "$target$previous" "$@"
}

link_files() ( # source directory, target directory, names. Does nothing if a symbolic link has led elsewhere
    local source="$1" target="$2"
    shift 2
    [ $# != 0 ] && cd "$source" || exit
    # The kernel knows where we are, and no later change of the path moves us.
    [ "$(readlink /proc/self/cwd)" = "$source" ] || exit
    ln "$@" "$target/" # on Linux, this links a symbolic link itself (link(2))
) 2>/dev/null
