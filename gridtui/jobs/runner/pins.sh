# Let the controller fetch files of a sandboxed job while it runs.
#
# rsync reads as the login, and follows links in a path. The job could replace one of its directories with a link just
# before that, and so obtain files from outside its sandbox. Therefore we pin the files: we make hard links to them in
# the directory `pinned`, which the job cannot reach, and rsync reads those.
#
# An attempt is one run of a job. It has a directory in $spool, named by its key, and the job runs in work/ there.
# spool and remove_trees come from common.sh.

# The most names for one `ln`.
PIN_BATCH=200

# pin_files KEY
# Pin the files whose names are on standard input, one per line. Prints the path of `pinned`, and then the files in it.
# Earlier pins are removed, so an empty input only cleans up.
pin_files() {
    local key="$1" attempt folder
    # If the attempt is gone, there is nothing to pin.
    cd -P "$spool/$key" 2>/dev/null || return 0
    attempt=$PWD
    remove_trees pinned pinned.names
    cat >pinned.names || return
    if [ ! -s pinned.names ]; then
        rm pinned.names
        return
    fi

    # Find the absolute path of the job's folder. `work` may be a link to it.
    folder=$(readlink work) || folder=work
    case $folder in
        /*) ;;
        *) folder=$attempt/$folder ;;
    esac

    # Create all directories before any link. A linked file may be a symbolic link, which a later mkdir would follow.
    # sed prints the directory of each name that has one.
    mkdir pinned || return
    sed -n 's,/[^/]*$,,p' pinned.names | uniq | tr '\n' '\0' | (cd pinned && xargs -0 -r mkdir -p --) || return

    pin_by_directory "$folder" "$attempt/pinned" <pinned.names
    rm pinned.names
    echo "$attempt/pinned"
    cd pinned && find . -type f
}

# pin_by_directory FOLDER TARGET
# Link the files whose names are on standard input from FOLDER to TARGET. Adjacent files of a directory form a batch.
pin_by_directory() {
    local folder="$1" target="$2" name directory batch_directory=''
    # The arguments are now the list of the names in the current batch.
    set --
    while IFS= read -r name; do
        # With the slash in front, the directory is `/a` for a/b, and empty for b.
        name=/$name
        directory=${name%/*}
        # Link the batch so far if this name is in another directory, or if the batch is full.
        if [ "$directory" != "$batch_directory" ] || [ $# = $PIN_BATCH ]; then
            link_files "$folder$batch_directory" "$target$batch_directory" "$@"
            set --
        fi
        batch_directory=$directory
        set -- "$@" "./${name##*/}"
    done
    link_files "$folder$batch_directory" "$target$batch_directory" "$@"
}

# link_files SOURCE TARGET NAME...
# Link files from one directory to another. Does nothing if a symbolic link in SOURCE leads elsewhere.
link_files() (
    local source="$1" target="$2"
    shift 2
    [ $# != 0 ] || exit
    cd "$source" || exit
    # /proc/self/cwd is the real path of the directory that we have entered. It differs if `cd` has followed a link.
    # From now on, the job cannot redirect us by changing that path.
    [ "$(readlink /proc/self/cwd)" = "$source" ] || exit
    # On Linux, this links a symbolic link itself, and not its target (link(2)).
    ln "$@" "$target/"
) 2>/dev/null
