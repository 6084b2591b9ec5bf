# Give a workspace the environments that the project's other workspaces on this node have.
#
# An environment is a Python venv or a conda environment in the project's folder. Concurrent jobs, such as those of a
# sweep, each have a workspace (workspace.sh), but the user has created the environment only once. So before a job
# starts, its workspace gets a copy of the newest version of the environment.
#
# Two times make up a version. The stamp, one of the environment's directories, says when packages were last installed
# or removed. The time of its top directory says when anything else in it was last edited. The stamp counts first, so
# that a job that writes a cache there cannot undo an installation. For the same reason, it is only an edit if the same
# packages are installed again, as by the command `pip install -e . && pytest`.
#
# It is a copy and not a link, because an environment names its workspace: an editable install would import the code of
# another job. The packages' files are hard links, so a copy needs little time and space. Installers replace such files,
# and do not write into them.
#
# Workspaces of sandboxes are left out, because a job that runs in one could change it while we copy.
#
# PATH is an environment's path below root/, such as ./home/ann/project/.venv. A sibling is another job of our own
# array, and ARRAY is its QUEUE.NUMBER. The files in a workspace:
#   environments     The PATHs that it has had. update.sh and date_packages add to it. An earlier release wrote none.
#   packages/        A file PATH.list for each environment, with its packages as last seen, and the time of its stamp.
#                    If a job removes the environment, that file becomes PATH.removed, with the time at which this was
#                    first seen. Older copies of the environment are then removed too.
#   installer        `KEY PATH` for the last attempt that has installed or removed packages. Its start dates the file.
#   installed        A copy of the list of packages that this attempt has left.
#   began.ARRAY      Created when the array first uses an environment in this workspace.
#   changed.ARRAY    Says that a job outside the array has changed an environment since then.
#
# From other parts of the runner: workspaces, last_holder and has_generation (workspace.sh), key and level (start.sh),
# log_warning (checkpoints.sh), and spool, remove_trees, is_interactive and explain_write_error (common.sh).

# How often an environment is copied again because it has changed meanwhile.
COPY_TRIES=3

# sh -c "$LINK_INTO" TARGET PATH...
# Put trees of hard links into the directory TARGET, or else copies. The Rust cp applies the umask to linked files.
LINK_INTO='(umask 0 && cp -al "$@" "$0") || cp -af "$@" "$0"'

# The results of find_stamp and find_version.
stamp=''
version=''

# --- versions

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
# Fails if DIRECTORY is no environment, or only a link to one.
find_stamp() {
    local environment="$1" path
    stamp=''
    [ ! -L "$environment" ] || return 1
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
# Give an environment the time of the last edit in it. That reads all its directories, so it is done rarely.
date_edits() {
    local environment="$1"
    # This script gets the environment as $0, and the entries that are newer. A directory shows that a file was removed,
    # unless Python has only created __pycache__ in it.
    local date_environment='
        for entry in "$@"; do
            if [ -d "$entry/__pycache__" ] && [ ! "$entry" -nt "$entry/__pycache__" ]; then
                continue
            fi
            [ ! "$entry" -nt "$0" ] || touch -r "$entry" "$0"
        done'
    find_stamp "$environment" || return 0
    find "$environment" -name __pycache__ -prune \
        -o -newer "$environment" ! -type l -exec sh -c "$date_environment" "$environment" {} +
} 2>/dev/null

# date_packages WORKSPACE PATH
# If an environment's stamp has changed, record its packages. If they are still the same, set the stamp back instead.
date_packages() {
    local environment="$1/root/$2" list="$1/packages/$2.list" new_list="$1/packages/new.$key"
    if ! find_stamp "$environment"; then
        date_removal "$1" "$2"
        return 0
    fi
    [ ! -e "$list" ] || [ "$stamp" -nt "$list" ] || return 0

    mkdir -p "${list%/*}" && list_packages "$stamp" >"$new_list" || return 0
    if cmp -s "$new_list" "$list"; then
        date_edits "$environment"
        touch -r "$list" "$stamp"
        rm -f "$new_list"
    else
        touch -r "$stamp" "$new_list" && mv -f "$new_list" "$list"
        # A running job may have created it. That job's keeper must know it, to notice its removal.
        if [ -e "$1/environments" ] && ! is_listed "$2" "$1/environments"; then
            printf '%s\n' "$2" >>"$1/environments"
        fi
    fi
} 2>/dev/null

# date_removal WORKSPACE PATH
# Record that an environment is gone, unless that is known already.
date_removal() {
    local list="$1/packages/$2.list" removal="$1/packages/$2.removed"
    [ -e "$list" ] || return 0
    # Before the workspace's job has started, the runner may just be replacing the environment.
    if has_started_job "$1"; then
        mv -f "$list" "$removal" && touch "$removal"
    else
        rm -f "$list"
    fi
} 2>/dev/null

# has_started_job WORKSPACE
# Succeed if an attempt holds this workspace, and has started its command.
has_started_job() {
    set -- "$1"/lock.*
    local attempt="$spool/${1##*/lock.}"
    [ -L "$attempt/workspace" ] && [ -e "$attempt/tmp/.gridtui" ]
}

# Record the environments that our running job has removed. The keeper repeats this, so it normally starts no process.
date_own_removals() {
    local path
    [ -e workspace/environments ] || return 0
    while IFS= read -r path; do
        find_stamp "workspace/root/$path" || date_removal workspace "$path"
    done <workspace/environments
}

# list_packages STAMP
# Print a line NAME-VERSION for each package. It has an entry that ends with .dist-info in a venv, or .json for conda.
#
# A package from a folder or from git (PEP 610) can change without a new version, so its line ends with a checksum.
# That leaves out the scripts, direct_url.json and editable installs, because they name the workspace.
list_packages() {
    local entry name checksum
    for entry in "$1"/*.dist-info "$1"/*.json; do
        [ -e "$entry" ] || continue
        name=${entry##*/}
        checksum=''
        if [ -e "$entry/direct_url.json" ] && ! grep -q '"editable": *true' "$entry/direct_url.json"; then
            checksum=$(grep -v -e '^\.\./' -e /direct_url.json "$entry/RECORD" | cksum)
        fi
        printf '%s %s\n' "${name%.*}" "$checksum"
    done
}

# is_newer DIRECTORY OTHER
# Succeed if the first environment is a newer version than the second. Either may also be a file PATH.removed.
is_newer() {
    local other_stamp="$2"
    if find_stamp "$2"; then
        other_stamp=$stamp
    fi
    find_stamp "$1" || stamp=$1
    [ ! "$other_stamp" -nt "$stamp" ] || return 1
    [ "$stamp" -nt "$other_stamp" ] || [ "$1" -nt "$2" ]
}

# find_version WORKSPACE PATH
# Set `version` to a workspace's environment, or to its file PATH.removed. Fails if it has neither.
find_version() {
    if find_stamp "$1/root/$2"; then
        version=$1/root/$2
    elif [ -e "$1/packages/$2.removed" ]; then
        version=$1/packages/$2.removed
    else
        return 1
    fi
}

# has_latest_environment WORKSPACE
# Succeed if a workspace has changed or removed an environment, and the project's first one has not taken that over.
has_latest_environment() {
    local workspace="$1" first="${1%/*}/1" path own_version
    while IFS= read -r path; do
        find_version "$workspace" "$path" || continue
        own_version=$version
        if find_version "$first" "$path"; then
            ! is_newer "$own_version" "$version" || return 0
        elif [ -d "$own_version" ]; then
            return 0
        fi
    done <"$workspace/environments"
    return 1
} 2>/dev/null

# --- before a job

# share_environments PREFIX GENERATION FOLDER
# Bring the environments of the attempt's workspace up to date. The arguments are those of enter_workspace.
# Call it in the attempt's directory. For a single job, it starts no process if the project has only one workspace.
share_environments() {
    local prefix="$1" generation="$2" folder="$3" other path
    # The prefix of a sandbox's workspaces goes on after the slash.
    [ -z "${prefix##*/}" ] || return 0

    # "$@" gets the other workspaces.
    set --
    for other in "$workspaces/$prefix"[0-9]*; do
        if [ ! -d "$other/root" ] || [ "$other" -ef workspace ]; then
            continue
        elif has_generation "$other" "$generation"; then
            set -- "$@" "$other"
        else
            warn_of_outdated_shell "$other"
        fi
    done
    if [ $# = 0 ]; then
        is_in_array && [ -s workspace/environments ] || return 0
    fi

    for other in workspace "$@"; do
        list_environments "$other" "$folder"
    done | sort -u | while IFS= read -r path; do
        # After `python -m venv .`, the job's own folder is in the environment.
        case .$folder/ in
            "$path"/*) continue ;;
        esac
        # Look at our own before we replace it, perhaps with one that a sibling has written to.
        case $last_holder in
            '' | "${key%.*.*}".*) ;;
            *) note_change "workspace/root/$path" ;;
        esac
        update_environment "$path" "$@"
        if is_in_array && find_stamp "workspace/root/$path"; then
            warn_of_change "$path" "$@"
        fi
    done
}

# warn_of_outdated_shell WORKSPACE
# Warn if a shell is open in this workspace, which is to be emptied because of --fresh.
warn_of_outdated_shell() {
    local holder number
    set -- "$1"/lock.*
    holder=${1##*/lock.}
    is_open_shell "$holder" || return 0
    number=${holder#*.}
    echo "the shell of job ${number%%.*} began before --fresh, so its environments, and all that you install there," \
        "are discarded after it" >>workspace.warnings
}

# The index of a single job is `-`.
is_in_array() {
    case $key in
        *.-.*) return 1 ;;
    esac
}

# warn_of_change PATH WORKSPACE...
# Warn if a job outside our array has changed an environment since the array began to use it. The arguments are as for
# update_environment.
warn_of_change() {
    local path="$1" array="${key%.*.*}" other
    shift
    [ -e "workspace/began.$array" ] || printf '' >"workspace/began.$array"
    for other in "$@"; do
        has_sibling "$other" || note_change "$other/root/$path"
    done

    set -- workspace/../[0-9]*/"changed.$array"
    [ -e "$1" ] || return 0
    # Those runs may also be failed attempts of the jobs that we repeat.
    echo "started after a change of ${path##*/};" \
        "earlier runs of the submission on the same node may have had other packages" >>workspace.warnings
}

# note_change DIRECTORY
# Create our file changed.ARRAY if this environment was changed after our array began to use it in any workspace.
note_change() {
    local environment="$1" array="${key%.*.*}" began
    find_stamp "$environment" || return 0
    for began in workspace/../[0-9]*/"began.$array"; do
        [ -e "$began" ] || continue
        if [ "$stamp" -nt "$began" ] || [ "$environment" -nt "$began" ]; then
            printf '' >"workspace/changed.$array"
        fi
    done
}

# list_environments WORKSPACE FOLDER
# Print the PATHs of the environments that a workspace offers.
#
# Its list lacks those that its running job has created, for example in a shell. So look for them in the job's FOLDER
# and above, except if that job is a sibling: we run the same command, and create them too.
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
# Succeed if the workspace was last taken by us or by a sibling. A key is QUEUE.NUMBER.INDEX.ATTEMPT.
has_sibling() {
    set -- "$1/lock.${key%.*.*}".*
    [ -e "$1" ]
}

# update_environment PATH WORKSPACE...
# Take the newest version of an environment from these workspaces, unless our own is as new.
update_environment() {
    local path="$1" newest='' other
    shift
    date_packages workspace "$path"
    if find_version workspace "$path"; then
        newest=$version
    fi

    for other in "$@"; do
        # A sibling may just be creating one that its list does not have yet.
        if [ -e "$other/environments" ] && has_sibling "$other" && ! is_listed "$path" "$other/environments"; then
            continue
        fi
        date_packages "$other" "$path"
        # The user may have edited it in a shell that is still open.
        if ! is_workspace_free "$other" && ! has_sibling "$other"; then
            date_edits "$other/root/$path"
        fi
        find_version "$other" "$path" || continue
        if [ -z "$newest" ] || is_newer "$version" "$newest"; then
            newest=$version
        fi
    done

    case $newest in
        '' | workspace/*) return 0 ;;
    esac
    if [ -f "$newest" ]; then
        ! find_stamp "workspace/root/$path" || (remove_environment "$path") 2>/dev/null
    elif ! (replace_environment "$newest" "$path") 2>/dev/null; then
        log_warning "cannot copy the environment ${path##*/} from the project's other workspace$(explain_write_error)"
        remove_trees workspace/environment.new
    fi
    date_packages workspace "$path"
}

# remove_environment PATH
# Remove our environment, and enter its parent, or fail. Call it in a subshell.
remove_environment() {
    local path="$1" own
    cd -P workspace || exit
    own=$PWD
    # An earlier job may have left a link in the place of the parent.
    cd -P "root/${path%/*}" || exit
    [ "$PWD/${path##*/}" = "$own/root${path#.}" ] || exit
    # These go first, so that an interruption cannot look like a removal by a job.
    remove_trees "$own/packages/$path.list" "$own/packages/$path.removed" "./${path##*/}"
}

# Log the links of the project that update.sh has not created, because that would have removed an environment.
warn_of_unlinked() {
    local path
    [ -e workspace/unlinked ] || return 0
    while IFS= read -r path; do
        log_warning "the project's link ${path##*/} is a directory on this node, because it has an environment in it"
    done <workspace/unlinked
    rm workspace/unlinked
}

# --- copies

# replace_environment SOURCE PATH
# Replace our environment with a copy of the directory SOURCE, or fail. Call it in a subshell.
replace_environment() {
    local source="$1" path="$2" tries=0 own copy
    own=$(cd -P workspace && pwd) || exit
    copy=$own/environment.new
    until copy_environment "$source" "$copy"; do
        tries=$((tries + 1))
        [ $tries -lt $COPY_TRIES ] || exit
        sleep 1
    done
    relocate_environment "$copy" "${own#"${own%/*/*}"}" || exit

    mkdir -p "$own/root/${path%/*}" || exit
    remove_environment "$path" || exit
    mv "$copy" "./${path##*/}" || exit
    touch -r "$copy.edited" "./${path##*/}" || exit
    rm "$copy.edited" "$copy.stamp" || exit
    is_listed "$path" "$own/environments" || printf '%s\n' "$path" >>"$own/environments"
}

# copy_environment SOURCE TARGET
# Make TARGET a copy of an environment. Fails if an installer has changed it meanwhile.
# The files TARGET.stamp and TARGET.edited get the two times of its version.
copy_environment() (
    local target="$2" packages
    cd -P "$1" || exit
    remove_trees "$target"
    mkdir "$target" || exit
    date_edits .
    find_stamp . || exit
    touch -r "$stamp" "$target.stamp" || exit
    touch -r . "$target.edited" || exit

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
    [ ! "$stamp" -nt "$target.stamp" ]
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
# That concerns the scripts, the links, and the files with which editable installs and Jupyter find the project.
relocate_environment() (
    local stamp_copy="$1.stamp" name="$2" old="${2%/*}/[0-9]*/root/" file packages
    cd "$1" || exit
    relocate_links "$name" "$stamp_copy" || exit
    list_configuration "$old" |
        while IFS= read -r file; do
            # The target of a link is not ours to change.
            [ ! -L "$file" ] || continue
            # With a later time, this would count as an edit.
            sed -i "s,$old,$name/root/,g" "$file" && touch -r "$stamp_copy" "$file" "${file%/*}" || exit
        done || exit

    # The compiled files may have the old name. An empty directory stays, because creating it would change the stamp.
    for packages in lib/py*/site-packages; do
        [ -d "$packages" ] || continue
        remove_trees "$packages/__pycache__"
        mkdir "$packages/__pycache__" && touch -r "$stamp_copy" "$packages" || exit
    done
    if [ -d conda-meta ]; then
        touch -r "$stamp_copy" conda-meta
    fi
)

# list_configuration PATTERN
# Print the scripts and settings of the environment in the current directory that have this pattern.
# ../files/environments.py keeps such files from coming back as results, and from then being sent to other workspaces.
list_configuration() {
    local pattern="$1"
    grep -lIs "$pattern" pyvenv.cfg bin/* lib/py*/site-packages/*.* lib/py*/site-packages/*.dist-info/direct_url.json
    find etc share/jupyter/kernels -type f -exec grep -lI "$pattern" {} +
}

# relocate_links NAME FILE
# Let the links below the current directory that lead into a workspace lead into ours. NAME is as for
# relocate_environment. Their directories get the time of FILE.
relocate_links() {
    local name="$1" project="${1%/*}" stamp_copy="$2" link target
    # Only GNU find can select links by their target.
    { find . -lname "*$project/*" || find . -type l; } | while IFS= read -r link; do
        target=$(readlink "$link")
        case $target in
            /*"$project"/[0-9]*/root/*) ;;
            *) continue ;;
        esac
        target=${target%%"$project"/*}$name/${target#*"$project"/*/}
        ln -sfn "$target" "$link" && touch -r "$stamp_copy" "${link%/*}" || exit
    done
}

# --- after a job

# Date the packages of the job's environments, and warn if the job has changed them while other jobs had copies.
review_environments() {
    local path
    [ "$level" = plain ] || return 0
    while IFS= read -r path; do
        date_packages workspace "$path"
        if find_stamp "workspace/root/$path" && [ "$stamp" -nt tmp/.gridtui ]; then
            warn_of_open_shells "$path" "$stamp"
            warn_of_concurrent_changes "$path"
        fi
    done <workspace/environments
}

# warn_of_open_shells PATH STAMP
# Warn of each shell that does not get the packages that the job has installed in an environment.
warn_of_open_shells() {
    local path="$1" own_stamp="$2" lock holder number
    for lock in workspace/../[0-9]*/lock.*; do
        holder=${lock##*/lock.}
        # A shell that has taken its workspace after our change has got that change.
        if [ "$holder" = "$key" ] || [ "$lock" -nt "$own_stamp" ] || ! is_open_shell "$holder"; then
            continue
        fi
        number=${holder#*.}
        if find_stamp "${lock%/*}/root/$path"; then
            echo "the shell of job ${number%%.*} keeps its earlier copy of ${path##*/}, and installing anything there" \
                "would undo this job's changes of it; fix: make them in that shell too"
        else
            echo "the shell of job ${number%%.*} does not get ${path##*/}; fix: exit it, and start a new one"
        fi >>workspace.warnings
    done
}

# warn_of_concurrent_changes PATH
# Compare the packages that the job has left with those of other jobs. Not with siblings, which run the same command.
warn_of_concurrent_changes() {
    local path="$1" lock other holder other_path
    cp -p "workspace/packages/$path.list" workspace/installed || return 0
    printf '%s %s\n' "$key" "$path" >workspace/installer
    touch -r tmp/.gridtui workspace/installer

    for lock in workspace/../[0-9]*/lock.*; do
        other=${lock%/*}
        # The last job that has changed the packages there, and has ended.
        if read -r holder other_path <"$other/installer"; then
            if [ "$other_path" = "$path" ] && [ "${holder%.*.*}" != "${key%.*.*}" ]; then
                warn_of_lost_packages "$path" "$holder" "$other/installed" "$other/installer"
            fi
        fi
        # The job that runs there now.
        holder=${lock##*/lock.}
        if has_started_job "$other" && ! has_sibling "$other"; then
            date_packages "$other" "$path"
            warn_of_lost_packages "$path" "$holder" "$other/packages/$path.list" "$spool/$holder/tmp/.gridtui"
        fi
    done
} 2>/dev/null

# warn_of_lost_packages PATH KEY LIST START
# If we and the attempt KEY have changed the packages independently, name those that only the older version has.
# LIST has that attempt's packages, and the file START has the time at which it began.
warn_of_lost_packages() {
    local name="${1##*/}" number="${2#*.}" theirs="$3" their_start="$4" ours=workspace/installed lost
    # A job that began after the other's change has built on it.
    [ "$theirs" -nt tmp/.gridtui ] && [ "$ours" -nt "$their_start" ] || return 0
    if [ "$theirs" -nt "$ours" ]; then
        lost=$(list_lost_packages "$ours" "$theirs")
    else
        lost=$(list_lost_packages "$theirs" "$ours")
    fi
    [ "$lost" ] || return 0
    echo "job ${number%%.*} has changed $name at the same time as this job, and only the later change is kept," \
        "which lacks $lost; fix: install what you need again" >>workspace.warnings
}

# list_lost_packages OLDER NEWER
# Print up to five packages on one line that only the first of these two lists has.
list_lost_packages() {
    # NEWER is given twice, so that none of its lines is unique.
    sort "$1" "$2" "$2" | uniq -u | cut -d ' ' -f 1 | head -n 5 | paste -s -d ' ' -
}

# is_open_shell KEY
# Succeed if an attempt has a workspace and is a shell.
is_open_shell() {
    local directory="$spool/$1"
    [ -L "$directory/workspace" ] && is_interactive "$directory"
}

# renew_environments ATTEMPT_DIRECTORY
# Make each environment the newest version that the job has put in place with old times, as `mv` and `tar` do.
# Call it in the workspace's directory, where update.sh has written the list `renewed`.
renew_environments() {
    local start="$1/tmp/.gridtui" path
    while IFS= read -r path; do
        if find_stamp "root/$path" && [ "$start" -nt "$stamp" ]; then
            touch "$stamp"
            rm -f "packages/$path.list"
        fi
    done <renewed
}

# Call date_edits for the environments of its workspace, if the project has a second one.
date_own_edits() {
    local path
    set -- workspace/../[0-9]*
    [ $# -gt 1 ] && [ "$level" = plain ] && [ -e workspace/environments ] || return 0
    while IFS= read -r path; do
        date_edits "workspace/root/$path"
    done <workspace/environments
}
