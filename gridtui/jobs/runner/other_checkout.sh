# shellcheck shell=sh
# Warn if the job would run the code of another checkout of its project, and not its own. That happens if a Python
# environment has an editable install of that checkout, or if the login's profile names another workspace.
# For a Jupyter kernel that names another workspace, prevent it instead.
#
# command.py runs kernels.sh and this in a shell of their own, before the job's command. The arguments are the project's
# root, that command, and `array` or `single`.
# An editable install has a file direct_url.json, which names its checkout (PEP 610).

root=$1
job_command=$2
kind=$3

ENVIRONMENT_FIX='gridtui run -- uv run COMMAND, or install it in a venv inside the project'
KERNEL_FIX='install it in a venv inside the project, and register the kernel from there'
OTHER_WORKSPACE='the workspace of another job, which may have other code'

# An array's warnings go with its results (workspace.sh). A job that runs in place has no workspace for that.
prefix='gridtui: '
if [ "$kind" = array ] && [ -L "$GRIDTUI_DIR/workspace" ]; then
    prefix=''
    exec >>"$GRIDTUI_DIR/workspace.warnings"
fi

# Print the directories of the environments that the job may use.
list_environments() {
    printf '%s\n' "${VIRTUAL_ENV-}" "${CONDA_PREFIX-}" "$HOME/.local"

    # A word of the command has no space, no quote and none of `;&|(`.
    word_pattern="[^ ;&|(\"']+"
    # In a command such as `~/venv/bin/python train.py`, grep finds `~/venv/bin/p`, and sed leaves `~/venv`.
    printf '%s\n' "$job_command" | grep -oE "$word_pattern/bin/[a-z]" | sed 's,/bin/.$,,'

    # If CONDA_EXE is /opt/conda/bin/conda, the command `conda activate NAME` gives /opt/conda/envs/NAME.
    conda_root=${CONDA_EXE%/bin/*}
    printf '%s\n' "$job_command" | sed -n "s,.*conda activate \([A-Za-z0-9_.-]*\).*,$conda_root/envs/\1,p"

    # pipx and `uv tool` link their programs here.
    for link in "$HOME"/.local/bin/*; do
        case " $job_command " in
            *[\ /\;\&\|\(]"${link##*/}"[\ \;\&\|\)]*) readlink -f "$link" | sed 's,/bin/[^/]*$,,' ;;
        esac
    done
}

# is_project_name NAME
# Succeed if the project's files have a line such as `name = "NAME"`. An underscore may also be a hyphen or a dot there.
# It searches pyproject.toml and setup.* in the project's root and in the current directory, and ignores case.
is_project_name() {
    name_pattern=$(echo "$1" | sed 's/_/[-_.]/g')
    grep -qiE "name *= *[\"']?${name_pattern}[\"', ]*\$" "$root"/pyproject.toml "$root"/setup.* pyproject.toml setup.*
}

# Copy standard input, with each %XX of a URL as the byte that it stands for.
decode_url() {
    LC_ALL=C awk -F % '
        function get_digit(text, place) {
            return index("0123456789ABCDEF", toupper(substr(text, place, 1))) - 1
        }
        {
            printf "%s", $1
            for (i = 2; i <= NF; i++) printf "%c%s", 16 * get_digit($i, 1) + get_digit($i, 2), substr($i, 3)
        }'
}

# check_install SUBJECT FIX FILE
# Print the warning if this direct_url.json belongs to an install of this project from another checkout.
check_install() {
    subject=$1
    fix=$2
    url_file=$3
    # Take the package's name from the path, which is .../NAME-VERSION.dist-info/direct_url.json.
    directory=${url_file%/*}
    directory_name=${directory##*/}
    name=${directory_name%%-*}
    # The file has an entry such as `"url": "file:///home/ann/project"`. Take that path.
    checkout=$(sed -n 's,.*"file://\([^"]*\)".*,\1,p' "$url_file" | decode_url)
    # There is nothing to warn about if the checkout is this project, or a directory in it.
    case $checkout/ in
        "$root"/*) return 0 ;;
    esac

    is_project_name "$name" || return 0
    case $checkout in
        */gridtui/workspaces/*) problem=$OTHER_WORKSPACE ;;
        *) problem="$checkout, not from this project" ;;
    esac
    echo "$prefix$subject imports $name from $problem; fix: $fix"
}

# check_environment SUBJECT FIX DIRECTORY
# Check each editable install of an environment. SUBJECT is what the warning calls the environment.
check_environment() {
    grep -l '"editable": *true' "$3"/lib/python*/site-packages/*.dist-info/direct_url.json |
        while IFS= read -r file; do
            check_install "$1" "$2" "$file"
        done
}

check_environments() {
    list_environments | sort -u | while IFS= read -r environment; do
        case $environment in
            '') continue ;;
            \~/* | \$HOME/*) environment=$HOME/${environment#*/} ;;
        esac
        check_environment "$environment" "$ENVIRONMENT_FIX" "$environment"
    done
}

# Succeed if the job's command is an interactive shell, such as `bash` or `/bin/zsh -l`.
is_shell() {
    program=${job_command% -[il]}
    case ${program##*/} in
        bash | zsh | fish | sh) ;;
        *) return 1 ;;
    esac
}

# Give the job its own versions of the kernels that name another workspace (kernels.sh).
adapt_kernels() {
    if ! list_jupyter_directories >"$GRIDTUI_DIR/workspace.jupyter" || ! update_kernels "$GRIDTUI_DIR"; then
        echo "${prefix}cannot write this job's versions of the Jupyter kernels, so they may use $OTHER_WORKSPACE"
    fi

    # An interactive shell reads its start-up file once more, after we have set the variable.
    [ "${JUPYTER_PATH-}" ] && is_shell || return 0
    for file in "$HOME/.bashrc" "$HOME/.zshrc"; do
        if grep '^[^#]*JUPYTER_PATH=' "$file" | grep -qvE '[$][{]?JUPYTER_PATH'; then
            echo "$prefix$file replaces JUPYTER_PATH, so a Jupyter kernel may use $OTHER_WORKSPACE;" \
                "fix: add to it instead: export JUPYTER_PATH=\$JUPYTER_PATH:DIRECTORY"
        fi
    done
}

# Succeed if the job runs notebooks, or is a shell.
may_use_kernels() {
    case $job_command in
        *jupyter* | *papermill* | *.ipynb*) ;;
        *) is_shell ;;
    esac
}

# Check the environments of the login's Jupyter kernels. kernels.sh deals with those in workspaces.
check_kernels() {
    for kernel in "${JUPYTER_DATA_DIR:-${XDG_DATA_HOME:-$HOME/.local/share}/jupyter}"/kernels/*; do
        # The file has a word such as "/home/ann/venv/bin/python3".
        environment=$(sed -n 's,.*"\(/[^"]*\)/bin/python[0-9.]*".*,\1,p' "$kernel/kernel.json")
        case $environment in
            '' | */gridtui/workspaces/*) ;;
            *) check_environment "the Jupyter kernel ${kernel##*/}" "$KERNEL_FIX" "$environment" ;;
        esac
    done
}

# Set `project` and `number` from the path of the job's workspace, .../PROJECT/NUMBER (workspace.sh).
# If the job runs in place, set `project` to `none`, and fail.
find_workspace() {
    project=none
    workspace=$(readlink "$GRIDTUI_DIR/workspace") || return
    number=${workspace##*/}
    project=${workspace%/*}
    project=${project##*/}
}

# check_variable NAME VALUE
# Print a warning if a list of directories, such as PATH, has one in another workspace of this project.
check_variable() {
    rest=$2:
    while [ "$rest" ]; do
        case ${rest%%:*}/ in
            */"$project/$number"/root/*) ;;
            */"$project"/[0-9]*/root/*)
                echo "$prefix$1 names $OTHER_WORKSPACE; fix: remove that from the login's profile on the node," \
                    "and set it in the command: export $1=\$PWD/DIRECTORY:\$$1"
                return 0
                ;;
        esac
        rest=${rest#*:}
    done
}

check_variables() {
    case $PATH${PYTHONPATH-}${LD_LIBRARY_PATH-} in
        */gridtui/workspaces/*/root/*) ;;
        *) return 0 ;;
    esac
    find_workspace || return 0
    check_variable PATH "$PATH"
    check_variable PYTHONPATH "${PYTHONPATH-}"
    check_variable LD_LIBRARY_PATH "${LD_LIBRARY_PATH-}"
}

exec 2>/dev/null
if [ -L "$GRIDTUI_DIR/workspace" ]; then
    adapt_kernels
fi
check_variables
if may_use_kernels; then
    find_workspace
    warn_of_foreign_kernels "$prefix" "$project"
fi
# Only a Python package can be installed.
if [ -e "$root/pyproject.toml" ] || [ -e "$root/setup.py" ] || [ -e pyproject.toml ]; then
    root=$(cd -P "$root" && pwd) || exit
    check_environments
    if may_use_kernels; then
        check_kernels
    fi
fi
exit 0
