# Create a Python environment from the requirements on standard input, unless it exists. $1: its directory; $2: the preferred Python.
# Exit status: 0 on success, 73 if another user owns the directory, 69 after `uname -m` if uv is needed, otherwise 1. The last line of standard error is the reason.
# /var/tmp has the same path for every login. Systems may delete files there after 30 days, so touch them on use and rebuild old environments.
set -u
umask 022
no() { echo "$*" >&2; exit 1; }
mkdir "$1" 2>/dev/null
if [ -L "$1" ] || ! [ -d "$1" ] || ! [ -O "$1" ]; then
    echo "cannot use $1: it belongs to another user" >&2
    exit 73
fi
cd "$1" || exit
# A second caller waits here and then reuses the result.
exec 9>lock
flock 9 || no "cannot lock $1; fix: install util-linux there"
[ -e lock ] || no "a concurrent installation failed"
find /var/tmp -maxdepth 1 -name 'gridtui-python-*' ! -path "$1" -user "$(id -u)" -mtime +30 -exec rm -rf {} +
if [ -z "$(find run -mtime -20 2>/dev/null)" ]; then
    rm -rf run env
    trap 'cd / && rm -rf "$1"' EXIT
    cat >requirements.txt
    python=$(command -v "$2" || command -v python3) || no "Python is not installed; fix: install python3"
    supplied=/var/tmp/gridtui-python-uv-$(id -u)
    if ! command -v uv >/dev/null && [ -O "$supplied" ] && [ ! -L "$supplied" ] && [ -x "$supplied/uv" ]; then
        export PATH="$PATH:$supplied" UV_NO_CACHE=1
    fi
    if command -v uv >/dev/null; then
        uv venv --quiet --python "$python" env && uv pip install --quiet --python env/bin/python -r requirements.txt
    else
        "$python" -m venv env >/dev/null ||
            { uname -m; echo "cannot create an environment with $python; fix: install python3-venv there, or uv" >&2; exit 69; }
        env/bin/python -m pip install --quiet --disable-pip-version-check --no-input -r requirements.txt
    fi || exit 1
    # `run` starts a script's interpreter with the environment first in PATH. The interpreter and its argument arrive as one word (execve(2)).
    # shellcheck disable=SC2016
    printf '%s\n' '#!/bin/sh' 'PATH=${0%/*}/env/bin:$PATH interpreter=$1' 'export PATH' shift 'exec $interpreter "$@"' >run
    chmod +x run || exit
    trap - EXIT
elif [ -z "$(find run -mtime -1)" ]; then
    find . -exec touch -c {} +
fi
touch run .
