# Create a Python environment from the requirements on standard input, unless it exists.
# environments.py runs this script on each node, before it submits the jobs that need the environment.
#
# Arguments:
#   $1  The directory of the environment. It is in /var/tmp, which has the same path for every login.
#   $2  The preferred Python, such as python3.12.
#
# Exit status:
#   0   The environment is ready.
#   69  The node needs the program uv. Standard output names the type of machine, so that the right uv can be sent.
#   73  Another user owns the directory.
#   1   Any other failure.
# The last line of standard error is the reason for a failure.
#
# The directory gets the virtual environment `env`, the file `lock`, and the script `run`, which is written last and so
# also shows that the environment is complete. Systems may delete files in /var/tmp after 30 days. So we touch the files
# when they are used, and rebuild an environment that was not used for 20 days.
set -u
umask 022

directory=$1
preferred_python=$2
EXIT_NEEDS_UV=69
EXIT_OTHER_OWNER=73

# Print the arguments as an error message, and end the script.
fail() {
    echo "$*" >&2
    exit 1
}

# Create $directory if needed, and make it the working directory. End the script if it is not our own directory.
enter_directory() {
    mkdir "$directory" 2>/dev/null
    if [ -L "$directory" ] || ! [ -d "$directory" ] || ! [ -O "$directory" ]; then
        echo "cannot use $directory: it belongs to another user" >&2
        exit "$EXIT_OTHER_OWNER"
    fi
    cd "$directory" || exit
}

# Lock the working directory, $directory, until the script ends. File descriptor 9 holds the lock.
# A second caller waits here and then reuses the result.
lock_directory() {
    exec 9>lock
    flock 9 || fail "cannot lock $directory; fix: install util-linux there"
    # If the caller that we have waited for has failed, it has removed the whole directory, including this file.
    [ -e lock ] || fail "a concurrent installation failed"
}

# Remove this user's environments that were not used for 30 days, except $directory.
remove_old_environments() {
    find /var/tmp -maxdepth 1 -name 'gridtui-python-*' ! -path "$directory" -user "$(id -u)" -mtime +30 \
        -exec rm -rf {} +
}

# Succeed if the environment in the working directory is complete, and was used within the last $1 days.
was_used_within() {
    local days="$1"
    # The script `run` exists only in a complete environment, and each use touches it.
    [ -n "$(find run -mtime "-$days" 2>/dev/null)" ]
}

# If the node has no uv of its own, add to PATH the one that store_uv.sh may have stored for this user.
use_supplied_uv() {
    local folder
    folder=/var/tmp/gridtui-python-uv-$(id -u)
    if command -v uv >/dev/null; then
        return
    fi
    # Anyone can write to /var/tmp, so trust the folder only if we own it (-O), and it is no link.
    if [ -O "$folder" ] && [ ! -L "$folder" ] && [ -x "$folder/uv" ]; then
        export PATH="$PATH:$folder"
        # With this variable, the supplied uv leaves no cache of packages in the user's home.
        export UV_NO_CACHE=1
    fi
}

# Create `env` for the interpreter $1 with uv, and install requirements.txt into it. End the script on a failure.
install_with_uv() {
    local python="$1"
    uv venv --quiet --python "$python" env || exit 1
    uv pip install --quiet --python env/bin/python -r requirements.txt || exit 1
}

# Create `env` for the interpreter $1 with its module venv, and install requirements.txt into it with pip.
# End the script on a failure. If venv does not work, ask the caller for uv.
install_with_pip() {
    local python="$1"
    if ! "$python" -m venv env >/dev/null; then
        # The caller needs the type of machine to send the right uv.
        uname -m
        echo "cannot create an environment with $python; fix: install python3-venv there, or uv" >&2
        exit "$EXIT_NEEDS_UV"
    fi
    env/bin/python -m pip install --quiet --disable-pip-version-check --no-input -r requirements.txt || exit 1
}

# Write the script `run`, which starts a job's interpreter with the environment first in PATH.
# The job's first line is `#!DIRECTORY/run INTERPRETER [ARGUMENT]`. The kernel passes the interpreter and its argument
# as one word (execve(2)), so `run` splits it again. `${0%/*}` is the directory that contains `run`.
write_launcher() {
    # shellcheck disable=SC2016
    printf '%s\n' \
        '#!/bin/sh' \
        'PATH=${0%/*}/env/bin:$PATH interpreter=$1' \
        'export PATH' \
        'shift' \
        'exec $interpreter "$@"' >run
    chmod +x run || exit
}

# Build the environment in the working directory from the requirements on standard input, with $preferred_python or
# else python3. On a failure, remove $directory and end the script.
build_environment() {
    local python
    rm -rf run env
    # Any exit from here on is a failure, until the last line cancels this trap.
    trap 'cd / && rm -rf "$directory"' EXIT
    cat >requirements.txt

    python=$(command -v "$preferred_python" || command -v python3) ||
        fail "Python is not installed; fix: install python3"
    use_supplied_uv
    if command -v uv >/dev/null; then
        install_with_uv "$python"
    else
        install_with_pip "$python"
    fi

    write_launcher
    trap - EXIT
}

enter_directory
lock_directory
remove_old_environments
if ! was_used_within 20; then
    build_environment
elif ! was_used_within 1; then
    find . -exec touch -c {} +
fi
touch run .
