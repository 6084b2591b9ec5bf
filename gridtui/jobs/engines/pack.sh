# shellcheck shell=sh disable=SC2016 # the inner shell expands its own variables
# Pack a job's outputs. archives.py puts this before a call of gt_pack, and htcondor/submit.py before run.sh.

# gt_pack FIND_ARGUMENT...
# Print the files in the current directory that these arguments of `find` select, except for sockets.
# The output is a series of tar files, because `find` calls tar several times if there are many files.
gt_pack() {
    # Without --no-unquote, GNU tar interprets backslashes in names. Other tars do not have this option.
    # So the inner shell, which gets the names as its arguments, first tests whether tar accepts it.
    # With --no-recursion, tar packs a directory without its content, of which `find` names the wanted part.
    LC_ALL=C find . "$@" ! -type s -exec sh -c '
        gt_option=$(tar --no-unquote --version >/dev/null 2>&1 && echo --no-unquote)
        exec tar -cf - $gt_option --no-recursion "$@"' sh {} +
}
