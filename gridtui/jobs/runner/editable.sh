# shellcheck shell=sh
# Warn if a Python environment of the node has this project as an editable install of another checkout.
# The job would then run the code of that checkout, and not its own.
#
# command.py runs this in a shell of its own, before the job's command. The arguments are the project's root, that
# command, and `array` or `single`. An editable install has a file direct_url.json, which names its checkout (PEP 610).

root=$(cd -P "$1" && pwd) || exit
job_command=$2
kind=$3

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
}

# is_project_name NAME
# Succeed if the project's files have a line such as `name = "NAME"`. An underscore may also be a hyphen or a dot there.
# It searches pyproject.toml and setup.* in the project's root and in the current directory, and ignores case.
is_project_name() {
    name_pattern=$(echo "$1" | sed 's/_/[-_.]/g')
    grep -qiE "name *= *[\"']?${name_pattern}[\"', ]*\$" "$root"/pyproject.toml "$root"/setup.* pyproject.toml setup.*
}

# check_install ENVIRONMENT FILE
# Print the warning if this direct_url.json belongs to an install of this project from another checkout.
check_install() {
    environment=$1
    url_file=$2
    # Take the package's name from the path, which is .../NAME-VERSION.dist-info/direct_url.json.
    directory=${url_file%/*}
    directory_name=${directory##*/}
    name=${directory_name%%-*}
    # The file has an entry such as `"url": "file:///home/ann/project"`. Take that path.
    checkout=$(sed -n 's,.*"file://\([^"]*\)".*,\1,p' "$url_file")
    # There is nothing to warn about if the checkout is this project, or a directory in it.
    case $checkout/ in
        "$root"/*) return 0 ;;
    esac

    is_project_name "$name" || return 0
    case $checkout in
        */gridtui/workspaces/*) problem='the workspace of another job, which may have other code' ;;
        *) problem="$checkout, not from this project" ;;
    esac
    fix='gridtui run -- uv run COMMAND, or install it in a venv inside the project'
    echo "$prefix$environment imports $name from $problem; fix: $fix"
}

list_environments | sort -u | while IFS= read -r environment; do
    case $environment in
        '') continue ;;
        \~/* | \$HOME/*) environment=$HOME/${environment#*/} ;;
    esac
    grep -l '"editable": *true' "$environment"/lib/python*/site-packages/*.dist-info/direct_url.json |
        while IFS= read -r file; do
            check_install "$environment" "$file"
        done
done 2>/dev/null
