# Helpers for the command that moves a broadcast's files to their destination. install.py appends that command.
#
# A broadcast sends one archive to many nodes. It holds the "sources", the files and directories that the user pushes.
# onnode.sh runs the whole text on a node. It has set $stage, and has unpacked source number N into $stage/out/t/N.
# shellcheck disable=SC2154

# Give the unpacked files the modes that they would get from root's cp(1): only the owner may write to them, and no file
# has a set-user-ID or set-group-ID bit (6000). rsync cannot change the modes, because it only makes hard links to them.
restrict_modes() {
    chmod -R go-w "$stage/out/t" || return
    find "$stage/out/t" -type f -perm /6000 -exec chmod ug-s {} +
}

# list_top_names NUMBER/. ...: print the names at the top of these sources for rsync's --files-from, each with a NUL.
# A name looks like `0/./name`. It is relative, because rsync splits it at its first `/./`, and $stage may contain one.
list_top_names() (
    cd "$stage/out/t" || exit
    find "$@" -mindepth 1 -maxdepth 1 -print0 2>/dev/null
)

# is_missing PATH: return whether nothing is at this path, not even a broken link.
is_missing() {
    [ ! -e "$1" ] && [ ! -L "$1" ]
}

# rename_to_new SOURCE TARGET: rename SOURCE to TARGET. Fails without a message if TARGET exists, or the renaming fails.
rename_to_new() {
    local source="$1" target="$2"
    is_missing "$target" || return 1
    mv -nT -- "$source" "$target" 2>/dev/null || return 1
    # With -n, mv may also report success if it has done nothing, because the target has just appeared.
    is_missing "$source"
}

# rename_into SOURCE DIRECTORY NAME: as rename_to_new, to NAME in DIRECTORY. Also fails if that is not a directory.
rename_into() {
    local source="$1" directory="$2" name="$3"
    [ -d "$directory" ] || return 1
    rename_to_new "$source" "$directory/$name"
}
