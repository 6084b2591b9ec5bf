# Let a Jupyter kernel that is registered for the login use the workspace of the job that starts it.
#
# `.venv/bin/python -m ipykernel install --user` writes that Python's absolute path into the home directory. A job in
# another workspace (workspace.sh) would then run the code of the first one. So it gets a copy of the kernel that names
# its own workspace. command.py adds the workspace's directory jupyter/ to JUPYTER_PATH, where Jupyter looks first.
#
# KERNEL is a directory such as ~/.local/share/jupyter/kernels/NAME. The files:
#   KERNEL/kernel.json                 What the user has registered. It is never changed.
#   KERNEL/.gridtui-PROJECT-NUMBER     The copy for one workspace. It is here so that it cannot outlive the original:
#                                      registering a kernel again replaces the whole directory.
#   WORKSPACE/jupyter/kernels/NAME/    Links to that copy, and to the kernel's other files. Jupyter ignores a directory
#                                      whose kernel.json leads nowhere.

# The path of the attempt's workspace, which ends with /PROJECT/NUMBER. update_kernels sets it when it is needed.
own_workspace=''

# Bring the kernels of the attempt's workspace up to date, or fail. Call it in the attempt's directory.
# The keeper repeats this every five seconds, so it normally starts no process.
update_kernels() {
    local file status=0
    for file in "${XDG_DATA_HOME:-$HOME/.local/share}"/jupyter/kernels/*/kernel.json; do
        [ -r "$file" ] || continue
        : "${own_workspace:=$(readlink workspace)}"
        update_kernel "${file%/*}" || status=1
    done
    return $status
} 2>/dev/null

# update_kernel KERNEL
# Give the workspace a current copy of a kernel, or none if the original is right for it. Fails if it cannot write.
update_kernel() {
    local kernel="$1" number="${own_workspace##*/}" project="${own_workspace%/*}" copy links
    project=${project##*/}
    copy=$kernel/.gridtui-$project-$number
    links=workspace/jupyter/kernels/${kernel##*/}
    if ! names_other_workspace "$kernel/kernel.json" "$project" "$number"; then
        [ ! -e "$copy" ] || rm -f "$copy"
        return
    fi

    if [ ! "$copy" -nt "$kernel/kernel.json" ]; then
        # Jupyter may be reading the copy.
        sed "s,/$project/[0-9]*/root/,/$project/$number/root/,g" "$kernel/kernel.json" >"$copy.new" || return
        mv -f "$copy.new" "$copy" || return
    fi
    [ -L "$links/kernel.json" ] || link_kernel "$kernel" "$copy" "$links"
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

# link_kernel KERNEL COPY DIRECTORY
# Fill the directory with links to the kernel's files, such as its logos, and with kernel.json as a link to COPY.
link_kernel() {
    local kernel="$1" copy="$2" directory="$3" file
    mkdir -p "$directory" || return
    for file in "$kernel"/*; do
        [ "$file" = "$kernel/kernel.json" ] || ln -s "$file" "$directory/"
    done
    ln -s "$copy" "$directory/kernel.json"
}
