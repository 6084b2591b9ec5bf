# Rescue a job's results and the node's environments if the results cannot be copied out of the workspace.
#
# That happens on a full disk, and for results that are larger than the free space. All files of the workspace then move
# into the attempt's directory, and count as results. Only its environments, which are Python venvs or conda
# environments, return to it. update.sh describes the files, and all functions here run in the attempt's directory.
#
# Another job may take each block that we free. So nothing here may depend on a new file or directory.
#
# From other parts of the runner:
#   common.sh        nl (a newline), remove_trees (like `rm -rf`, but also for read-only directories)
#   files.sh         PRINT_STATUS, a script that prints the status of files
#   changes.sh       print_start_time, and remove_environments, which removes the bulk of each venv below a directory
#   environments.sh  date_own_removals, is_listed
#   update.sh        AWK_FUNCTIONS, list_files, join_lines, split_names
#   workspace.sh     log_warnings, which adds the notes on the workspace to the job's log
#   checkpoints.sh   log_warning, which adds a line to the job's log

# reserve_directories FOLDER
# Before a job, create the directories to which its environments would return, in the workspace's spare/.
# FOLDER is the job's, as a path below root/ that begins with a slash. Usually they exist, and this starts no process.
reserve_directories() {
    local folder="$1" path
    [ -d "workspace/spare$folder" ] || mkdir -p "workspace/spare$folder"
    [ -e workspace/environments ] || return 0
    while IFS= read -r path; do
        [ -d "workspace/spare/${path%/*}" ] || mkdir -p "workspace/spare/${path%/*}"
    done <workspace/environments
    return 0
} 2>/dev/null

# move_workspace FOLDER
# Move the files of the workspace into the attempt's directory, because the results could not be copied.
# Probably the disk is full, and renaming needs no space. FOLDER is the job's, and begins with root/.
move_workspace() {
    local folder="$1" start
    start=$(print_start_time)
    date_own_removals

    # Make space. The manifest would describe files that have gone, and the rest is what copy_results has begun.
    remove_own_files workspace/root "$start"
    remove_trees root workspace.changes workspace/manifest
    (cd -P workspace && rm -f manifest.new listing.new listing changes copied hashed created links renewed touched sums)
    # Without this file, count_files (files.sh) counts all moved files as written by the job.
    rm -f tmp/.gridtui

    log_warning 'the node cannot copy the results, probably for lack of space, so it moves them'
    log_warning 'files that the job has deleted stay in your project, and its changes to data sets are not reported'
    log_warnings
    if [ -d workspace/root ] && mv workspace/root root; then
        return_environments "$folder" "$start"
        remove_environments root
    fi
}

# Succeed if move_workspace has run already. A crash or a reboot may have come before the workspace was freed.
has_moved_workspace() {
    [ -d root ] && [ ! -e workspace/manifest ]
}

# return_environments FOLDER START_TIME
# Move the environments in the attempt's root/ back to the workspace, because they belong to the node.
# Warn of those that cannot return. One that contains the job's FOLDER, as after `python -m venv .`, never can.
return_environments() {
    local folder="$1" start="$2" path
    mv workspace/spare workspace/root
    list_outer_environments | while IFS= read -r path; do
        case .${folder#root}/ in
            "$path"/*) ;;
            *) return_environment "$path" "$start" && continue ;;
        esac
        log_warning "cannot keep the environment ${path##*/}; later jobs get an older one or none; fix: create it again"
    done
}

# Print the ./NAME of each environment in the attempt's root/ that is not inside another.
list_outer_environments() (
    cd root || exit
    find . -name "*$nl*" -prune -o -name site-packages -prune -o \( -name pyvenv.cfg -o -name conda-meta \) -print |
        awk "$AWK_FUNCTIONS"'
            {
                $0 = "marker " $0
                note_environment()
            }
            END {
                for (name in environments) {
                    if (name != "." && find_environment(name) == "") print name
                }
            }'
)

# return_environment PATH START_TIME
# Move one environment back to the workspace, but leave links to its results. Fails if it has not moved.
return_environment() {
    local path="$1" start="$2"
    mkdir -p "workspace/root/${path%/*}" || return
    # spare/ may have a directory of this name, and `mv` would move the environment into it.
    remove_trees "workspace/root/$path"
    mv "root/$path" "workspace/root/$path" || return
    if ! link_environment_results "$path" "$start"; then
        remove_trees "root/$path"
        log_warning "the files that the job has written to ${path##*/} stay on the node"
    fi
    is_listed "$path" workspace/environments || printf '%s\n' "$path" >>workspace/environments
    return 0
}

# link_environment_results PATH START_TIME
# Link the files that the job has written to an environment of the workspace into the attempt's root/. As in
# COMPARE_WORKSPACE, the marker of a venv comes with them, so that the controller can tell which of them are results.
link_environment_results() (
    local path="$1" start="$2" target="$PWD/root" names
    # The prefix goes through the environment, because `awk -v` would interpret backslashes.
    local print_written='
        $4 !~ /^8/ || index(get_name(), ENVIRON["PREFIX"]) != 1 { next }
        get_name() == ENVIRON["PREFIX"] "pyvenv.cfg" {
            marker = get_name()
            next
        }
        $1 + 0 >= start + 0 {
            print get_name()
            count++
        }
        END {
            if (count && marker != "") print marker
        }'
    cd -P workspace || exit
    # The lists stay in memory, because there may be no space for them.
    names=$(list_files | join_lines) || exit
    names=$(printf '%s\n' "$names" | PREFIX=$path/ awk -v start="$start" "$AWK_FUNCTIONS$print_written") || exit
    [ "$names" ] || exit 0
    cd root || exit
    printf '%s\n' "$names" | split_names | xargs -0 sh -c 'umask 0 && cp -l --parents "$@" "$0"' "$target"
)

# remove_own_files DIRECTORY START_TIME
# Remove what gridtui itself has put into a workspace: uv's files, and the repository that ../workspaces/git.py makes.
# The controller does not deliver such files to the project, so the node would keep them until someone fetches them.
# What the job has written to that repository since START_TIME (seconds since the epoch) stays.
remove_own_files() {
    local directory="$1" start="$2" repository
    # Read lines `CTIME PATH`, and print the paths that have not changed since the start.
    local print_older='$1 ~ /^[0-9.]+$/ && $1 + 0 < start + 0 { print substr($0, length($1) + 2) }'
    find "$directory" -name .gridtui-uv -prune -exec rm -rf {} +

    # Paths with a line break are skipped, here and below, because the lists are read line by line.
    find "$directory" -type d -name .git -prune ! -path "*$nl*" | while IFS= read -r repository; do
        # Only our repository has this file.
        [ -f "$repository/gridtui" ] || continue
        # The index is ours even if it is new, because `git status` rewrites it.
        rm -f "$repository/index"
        # Remove the repository's files that are older than the job, except loose objects (objects/??/) and logs.
        # We write neither of those. So the job's commits also stay if the clock was set back.
        find "$repository" -type f ! -path "*$nl*" ! -path '*/.git/objects/??/*' ! -path '*/.git/logs/*' \
            -exec sh -c "$PRINT_STATUS" '%.Z %n' '%C@ %p' {} + |
            awk -v start="$start" "$print_older" | tr '\n' '\0' | xargs -0 -r rm -f
        # rmdir removes only the directories that are empty now.
        find "$repository" -depth -type d -exec rmdir {} +
    done
}
