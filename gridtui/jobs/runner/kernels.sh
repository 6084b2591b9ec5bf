# Let a Jupyter kernel that is registered for the login use the workspace of the job that starts it.
#
# `.venv/bin/python -m ipykernel install --user` writes that Python's absolute path into the home directory. A job in
# another workspace (workspace.sh) would then run the code of the first one. So it gets a copy of the kernel that names
# its own workspace. command.py puts the workspace's directory jupyter/ first in JUPYTER_PATH.
#
# The job makes the copies before its command (other_checkout.sh), because only it knows the login's variables.
# The runner then keeps them up to date. Because both use this file, it must not call other parts of the runner.
#
# KERNEL is a directory such as ~/.local/share/jupyter/kernels/NAME. The files:
#   ATTEMPT/workspace.jupyter          The directories in which the job's Jupyter looks for kernels/, one per line.
#   KERNEL/.gridtui-PROJECT-NUMBER/    The copy for one workspace. It is here so that it cannot outlive the original:
#                                      registering a kernel again replaces the whole directory.
#   WORKSPACE/jupyter/kernels/NAME     A link to that copy. Jupyter ignores a link that leads nowhere.
#   WORKSPACE/jupyter/NAME.linked      Says that we have made this link.
#   WORKSPACE/jupyter/NAME.removed     A kernel that a job has removed through this link.

# The path of the attempt's workspace, which ends with /PROJECT/NUMBER. update_kernels sets it when it is needed.
own_workspace=''

# Print the directories in which Jupyter looks for kernels/, in its order, except for those of environments.
list_jupyter_directories() {
    local rest="${JUPYTER_PATH-}:" directory
    while [ "$rest" ]; do
        directory=${rest%%:*}
        rest=${rest#*:}
        case $directory in
            */workspace/jupyter) ;;
            /*) printf '%s\n' "$directory" ;;
        esac
    done
    directory=${JUPYTER_DATA_DIR:-${XDG_DATA_HOME:-$HOME/.local/share}/jupyter}
    [ "$directory" = "$HOME/.local/share/jupyter" ] || printf '%s\n' "$directory"
    printf '%s\n' "$HOME/.local/share/jupyter" /usr/local/share/jupyter
}

# update_kernels ATTEMPT
# Bring the kernels of an attempt's workspace up to date, or fail. ATTEMPT is the attempt's directory.
# The keeper repeats this every five seconds, so it normally starts no process.
update_kernels() {
    local attempt="$1" directory kernel seen=/ status=0
    [ -e "$attempt/workspace.jupyter" ] || return 0
    while IFS= read -r directory; do
        for kernel in "$directory"/kernels/*; do
            [ -r "$kernel/kernel.json" ] || continue
            # Of two kernels with one name, Jupyter takes the first.
            case $seen in
                */"${kernel##*/}"/*) continue ;;
            esac
            seen=$seen${kernel##*/}/
            : "${own_workspace:=$(readlink "$attempt/workspace")}"
            update_kernel "$kernel" || status=1
        done
    done <"$attempt/workspace.jupyter"
    return $status
} 2>/dev/null

# update_kernel KERNEL
# Give the workspace a current copy of a kernel, or none if the original is right for it. Fails if it cannot write.
update_kernel() {
    local kernel="$1" number="${own_workspace##*/}" project="${own_workspace%/*}" copy link marker
    [ "$own_workspace" ] || return
    project=${project##*/}
    copy=$kernel/.gridtui-$project-$number
    link=$own_workspace/jupyter/kernels/${kernel##*/}
    marker=$own_workspace/jupyter/${kernel##*/}.linked

    if ! names_other_workspace "$kernel/kernel.json" "$project" "$number"; then
        [ ! -e "$marker" ] || rm -f "$marker" "$link"
    elif [ -e "$marker" ] && [ -d "$copy" ] && [ ! -L "$link" ]; then
        # The user has run `jupyter kernelspec remove`, which has found only our link. Finish that.
        rm -rf "$marker" "${marker%.linked}.removed" && mv "$kernel" "${marker%.linked}.removed"
    else
        [ "$copy/kernel.json" -nt "$kernel/kernel.json" ] || copy_kernel "$kernel" "$project" "$number" || return
        [ ! "$link" -ef "$copy" ] || return 0
        rm -f "$marker" && mkdir -p "${link%/*}" && ln -sfn "$copy" "$link" && printf '' >"$marker"
    fi
}

# names_other_workspace FILE PROJECT NUMBER
# Succeed if the file has a path into one of the project's workspaces, other than the one with this number.
names_other_workspace() {
    local project="$2" number="$3" line
    while IFS= read -r line || [ "$line" ]; do
        case $line in
            */"$project/$number"/root/*) ;;
            */"$project"/[0-9]*/root/*) return 0 ;;
        esac
    done <"$1"
    return 1
}

# copy_kernel KERNEL PROJECT NUMBER
# Make the copy for the workspace with this number: a changed kernel.json, and links to other files, such as logos.
copy_kernel() {
    local kernel="$1" project="$2" number="$3" copy="$1/.gridtui-$2-$3" file
    [ -d "$copy" ] || mkdir "$copy" || return
    for file in "$kernel"/*; do
        [ "$file" = "$kernel/kernel.json" ] || ln -sfn "../${file##*/}" "$copy/${file##*/}"
    done
    # Jupyter may be reading the old file.
    sed "s,/$project/[0-9]*/root/,/$project/$number/root/,g" "$kernel/kernel.json" >"$copy/new.$$" || return
    mv -f "$copy/new.$$" "$copy/kernel.json"
}

# warn_of_foreign_kernels PREFIX PROJECT
# Print a warning about the kernels that use the workspaces of other projects, which we do not update for this job.
# Say nothing if the job's own PROJECT has a kernel too. PROJECT is `none` for a job without a workspace.
warn_of_foreign_kernels() {
    local prefix="$1" project="$2" directory kernel names=''
    while IFS= read -r directory; do
        for kernel in "$directory"/kernels/*; do
            [ -r "$kernel/kernel.json" ] || continue
            case $(cat "$kernel/kernel.json") in
                */gridtui/workspaces/"$project"/*) return 0 ;;
                */gridtui/workspaces/*/root/*) names="${names:+$names, }${kernel##*/}" ;;
            esac
        done
    done <<END
$(list_jupyter_directories)
END
    [ "$names" ] || return 0
    echo "${prefix}these Jupyter kernels have the code and packages that an earlier job has left: $names;" \
        "fix: to use one, start your job with gridtui run, in the folder of that kernel's project"
}
