# shellcheck shell=sh
# Warn if a Python environment of the node has this project as an editable install of another checkout.
# The job would then run the code of that checkout, and not its own.
#
# command.py runs this in a shell of its own, before the job's command. The arguments are the project's root, and that
# command. An editable install has a file direct_url.json, which names its checkout (PEP 610).

root=$(cd -P "$1" && pwd) || exit
job_command=$2

# Print the directories of the environments that the job may use.
list_environments() {
    printf '%s\n' "${VIRTUAL_ENV-}" "${CONDA_PREFIX-}" "$HOME/.local"
    # For a command such as `~/venv/bin/python train.py`, print what precedes /bin/.
    # grep finds a word up to the first letter after /bin/. A word ends at a space, a quote or one of `;&|(`.
    printf '%s\n' "$job_command" | grep -oE '[^ ;&|("'\'']+/bin/[a-z]' | sed 's,/bin/.$,,'
    # For `conda activate NAME`, print conda's directory envs/NAME.
    # CONDA_EXE is a path such as /opt/conda/bin/conda.
    printf '%s\n' "$job_command" | sed -n 's,.*conda activate \([A-Za-z0-9_.-]*\).*,'"${CONDA_EXE%/bin/*}"'/envs/\1,p'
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
    # The file's directory is NAME-VERSION.dist-info.
    name=${2%/*}
    name=${name##*/}
    name=${name%%-*}
    # The file has an entry such as `"url": "file:///home/ann/project"`. Take that path.
    checkout=$(sed -n 's,.*"file://\([^"]*\)".*,\1,p' "$2")
    # A checkout in this project is the right one.
    case $checkout/ in
        "$root"/*) return 0 ;;
    esac

    if is_project_name "$name"; then
        fix='gridtui run -- uv run COMMAND, or pip install -e . in a run'
        echo "gridtui: $1 imports $name from $checkout, not from this project; fix: $fix"
    fi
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
