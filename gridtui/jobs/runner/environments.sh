# Give a workspace the environments that the project's other workspaces on this node have.
#
# An environment is a Python venv or a conda environment in the project's folder. Concurrent jobs, such as those of a
# sweep, each have a workspace (workspace.sh), but the user has created the environment only once. So before a job
# starts, its workspace gets a copy of the environment that was changed last. Its stamp, the time of one of its
# directories, says when that was.
#
# It is a copy and not a link, because an environment names its workspace: an editable install would import the code of
# another job. The packages' files are hard links, so a copy needs little time and space. Installers replace such files,
# and do not write into them.
#
# Workspaces of sandboxes are left out, because a job that runs in one could change it while we copy.
#
# PATH is an environment's path below root/, such as ./home/ann/project/.venv. A workspace has two lists of these:
#   environments   Those that it has had. update.sh adds to it after each job. An earlier release wrote none.
#   removed        Those that its jobs have removed. They must not come back from an older copy.
#
# From other parts of the runner: workspaces and has_generation (workspace.sh), key and level (start.sh),
# log_warning (checkpoints.sh), and remove_trees and explain_write_error (common.sh).

# How often an environment is copied again because it has changed meanwhile.
COPY_TRIES=3

# sh -c "$LINK_INTO" TARGET PATH...
# Put trees of hard links into the directory TARGET, or else copies. The Rust cp applies the umask to linked files.
LINK_INTO='(umask 0 && cp -al "$@" "$0") || cp -af "$@" "$0"'

# The result of find_stamp.
stamp=''

# share_environments PREFIX GENERATION FOLDER
# Bring the environments of the attempt's workspace up to date. The arguments are those of enter_workspace.
# Call it in the attempt's directory. It starts no process if the project has only one workspace.
share_environments() {
    local prefix="$1" generation="$2" folder="$3" other path
    # The prefix of a sandbox's workspaces goes on after the slash.
    [ -z "${prefix##*/}" ] || return 0

    # "$@" gets the other workspaces.
    set --
    for other in "$workspaces/$prefix"[0-9]*; do
        if [ -d "$other/root" ] && [ ! "$other" -ef workspace ] && has_generation "$other" "$generation"; then
            set -- "$@" "$other"
        fi
    done
    [ $# != 0 ] || return 0

    for other in "$@"; do
        list_environments "$other" "$folder"
    done | sort -u | while IFS= read -r path; do
        # After `python -m venv .`, the job's own folder is in the environment.
        case .$folder/ in
            "$path"/*) continue ;;
        esac
        update_environment "$path" "$@"
    done
}

# list_environments WORKSPACE FOLDER
# Print the PATHs of the environments that a workspace offers.
#
# Its list lacks those that its running job has created, for example in a shell. So look for them in the job's FOLDER
# and above, except if that job is of our own array: we run the same command, and create them too.
list_environments() {
    local workspace="$1" folder="$2" path
    if [ -e "$workspace/environments" ]; then
        while IFS= read -r path; do
            printf '%s\n' "$path"
        done <"$workspace/environments"
        if is_workspace_free "$workspace" || has_sibling "$workspace"; then
            return 0
        fi
    fi

    while [ "$folder" ]; do
        for path in "$workspace/root$folder"/*/ "$workspace/root$folder"/.[!.]*/; do
            if [ -e "$path/pyvenv.cfg" ] || [ -d "$path/conda-meta" ]; then
                path=${path#"$workspace/root"}
                printf '.%s\n' "${path%/}"
            fi
        done
        folder=${folder%/*}
    done
}

# has_sibling WORKSPACE
# Succeed if the workspace was last taken by a job of our own submission. A key is QUEUE.NUMBER.INDEX.ATTEMPT.
has_sibling() {
    set -- "$1/lock.${key%.*.*}".*
    [ -e "$1" ]
}

# is_listed LINE FILE
# Succeed if the file exists and has this line.
is_listed() {
    local wanted="$1" line
    while IFS= read -r line; do
        [ "$line" != "$wanted" ] || return 0
    done <"$2"
    return 1
} 2>/dev/null

# find_stamp DIRECTORY
# Set `stamp` to the directory whose time says when packages were last installed in an environment, or removed.
# Fails if DIRECTORY is no environment.
find_stamp() {
    local environment="$1" path
    stamp=''
    [ -e "$environment/pyvenv.cfg" ] || [ -d "$environment/conda-meta" ] || return 1
    for path in "$environment/conda-meta" "$environment"/lib/py*/site-packages; do
        [ -d "$path" ] || continue
        if [ -z "$stamp" ] || [ "$path" -nt "$stamp" ]; then
            stamp=$path
        fi
    done
    [ "$stamp" ]
}

# date_edits DIRECTORY
# Let an environment's stamp also reflect the edits of its code. That reads all its directories, so it is done rarely.
date_edits() {
    find_stamp "$1" || return 0
    # The inner shell gets the stamp as $0.
    find "$1" -type f -newer "$stamp" \( -name '*.py' -o -name '*.pth' -o -name 'activate*' \) -exec sh -c '
        for file in "$@"; do
            [ ! "$file" -nt "$0" ] || touch -r "$file" "$0"
        done' "$stamp" {} +
} 2>/dev/null

# After a job, call date_edits for the environments of its workspace, if the project has a second one.
date_own_edits() {
    local path
    set -- workspace/../[0-9]*
    [ $# -gt 1 ] && [ "$level" = plain ] && [ -e workspace/environments ] || return 0
    while IFS= read -r path; do
        date_edits "workspace/root/$path"
    done <workspace/environments
}

# update_environment PATH WORKSPACE...
# Copy the newest version of an environment from these workspaces, unless our own is as new.
update_environment() {
    local path="$1" newest='' source='' other
    shift
    if find_stamp "workspace/root/$path"; then
        newest=$stamp
    elif is_listed "$path" workspace/removed; then
        newest=workspace/removed
    fi

    for other in "$@"; do
        # A sibling may just be creating one that its list does not have yet.
        if [ -e "$other/environments" ] && has_sibling "$other" && ! is_listed "$path" "$other/environments"; then
            continue
        fi
        # The user may have edited it in a shell that is still open.
        if ! is_workspace_free "$other" && ! has_sibling "$other"; then
            date_edits "$other/root/$path"
        fi
        find_stamp "$other/root/$path" || continue
        if [ -z "$newest" ] || [ "$stamp" -nt "$newest" ]; then
            newest=$stamp
            source=$other/root/$path
        fi
    done

    if [ "$source" ] && ! (replace_environment "$source" "$path") 2>/dev/null; then
        log_warning "cannot copy the environment ${path##*/} from the project's other workspace$(explain_write_error)"
        remove_trees workspace/environment.new
    fi
}

# replace_environment SOURCE PATH
# Replace our environment with a copy of the directory SOURCE, or fail. Call it in a subshell.
replace_environment() {
    local source="$1" path="$2" tries=0 own copy
    cd -P workspace || exit
    own=$PWD
    copy=$own/environment.new
    until copy_environment "$source" "$copy"; do
        tries=$((tries + 1))
        [ $tries -lt $COPY_TRIES ] || exit
        sleep 1
    done
    relocate_environment "$copy" "${own#"${own%/*/*}"}" || exit

    # An earlier job may have left a link in the place of the parent.
    mkdir -p "root/${path%/*}" && cd -P "root/${path%/*}" || exit
    [ "$PWD/${path##*/}" = "$own/root${path#.}" ] || exit
    remove_trees "./${path##*/}" && mv "$copy" "./${path##*/}"
}

# copy_environment SOURCE TARGET
# Make TARGET a copy of an environment, with the times of its stamps. Fails if an installer has changed it meanwhile.
copy_environment() (
    local target="$2" packages
    cd -P "$1" || exit
    remove_trees "$target"
    mkdir "$target" || exit
    date_edits .
    find_stamp . && touch -r "$stamp" "$target/.gridtui-stamp" || exit

    if [ -d conda-meta ]; then
        sh -c "$LINK_INTO" "$target" . || exit
    else
        # A new hard link changes the file's ctime, and the job in SOURCE would then return the file as a result. That
        # does not apply to the packages' own directories (list_files in update.sh), so only these are linked.
        tar -cf - --exclude './lib/py*/site-packages/*' . | tar -xf - -C "$target" || exit
        for packages in lib/py*/site-packages; do
            copy_packages "$packages" "$target/$packages" || exit
        done
    fi

    find_stamp . || exit
    [ ! "$stamp" -nt "$target/.gridtui-stamp" ]
)

# copy_packages SOURCE TARGET
# Fill the directory TARGET from a venv's site-packages: link the packages, and copy the files that describe them.
copy_packages() {
    local source="$1" target="$2"
    find "$source" -mindepth 1 -maxdepth 1 \
        -type d ! -name '*.dist-info' -exec sh -c "$LINK_INTO" "$target" {} + \
        -o -exec sh -c 'cp -a "$@" "$0"' "$target" {} +
}

# relocate_environment DIRECTORY NAME
# Make a copy of an environment name our workspace in place of its own. NAME is ours, as /QUEUE.PROJECT/NUMBER.
# That concerns the scripts, and the files with which editable installs and Jupyter find the project.
relocate_environment() (
    local name="$2" old="${2%/*}/[0-9]*/root/" file packages
    cd "$1" || exit
    grep -lIs "$old" pyvenv.cfg bin/* share/jupyter/kernels/*/kernel.json \
        lib/py*/site-packages/*.* lib/py*/site-packages/*.dist-info/direct_url.json |
        while IFS= read -r file; do
            # With a later time, this would count as an edit.
            sed -i "s,$old,$name/root/,g" "$file" && touch -r .gridtui-stamp "$file" || exit
        done || exit

    # The compiled files may have the old name. An empty directory stays, because creating it would change the stamp.
    for packages in lib/py*/site-packages; do
        [ -d "$packages" ] || continue
        remove_trees "$packages/__pycache__"
        mkdir "$packages/__pycache__" && touch -r .gridtui-stamp "$packages" || exit
    done
    if [ -d conda-meta ]; then
        touch -r .gridtui-stamp conda-meta || exit
    fi
    rm .gridtui-stamp
)
