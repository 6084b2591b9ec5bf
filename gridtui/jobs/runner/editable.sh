# shellcheck shell=sh
# Warn if a Python environment of the node has this project as an editable install of another checkout, whose code would run instead.
# $1: the project's root; $2: the job's command. Such an install has a direct_url.json (PEP 610).
root=$(cd -P "$1" && pwd) || exit
set -- "${VIRTUAL_ENV-}" "${CONDA_PREFIX-}" "$HOME/.local" "$2"
{
    printf '%s\n' "$1" "$2" "$3"
    printf '%s\n' "$4" | grep -oE '[^ ;&|("'\'']+/bin/[a-z]' | sed 's,/bin/.$,,'
    printf '%s\n' "$4" | sed -n 's,.*conda activate \([A-Za-z0-9_.-]*\).*,'"${CONDA_EXE%/bin/*}"'/envs/\1,p'
} | sort -u | while IFS= read -r prefix; do
    case $prefix in '') continue ;; \~/* | \$HOME/*) prefix=$HOME/${prefix#*/} ;; esac
    grep -l '"editable": *true' "$prefix"/lib/python*/site-packages/*.dist-info/direct_url.json | while IFS= read -r file; do
        name=${file%/*} name=${name##*/} name=${name%%-*}
        checkout=$(sed -n 's,.*"file://\([^"]*\)".*,\1,p' "$file")
        case $checkout/ in "$root"/*) continue ;; esac
        grep -qiE "name *= *[\"']?$(echo "$name" | sed 's/_/[-_.]/g')[\"', ]*\$" "$root"/pyproject.toml "$root"/setup.* pyproject.toml setup.* || continue
        echo "gridtui: $prefix imports $name from $checkout, not from this project; fix: gridtui run -- uv run COMMAND, or pip install -e . in a run"
    done
done 2>/dev/null
