# shellcheck shell=sh disable=SC2154 # installer.py sets runner_home
# Install the runner from standard input, atomically, and remove the runners that are more than a week old.
# The runner is the script that runs gridtui's jobs on a node. installer.py sends this text to the node.
# The arguments are the runner's version, and its size in bytes. runner_home is its directory.

version=$1
size=$2
temporary=$runner_home/.runner-$version.$$

# Write the runner under its temporary name, and rename it. Fails at the first step that does.
install_runner() {
    mkdir -p "$runner_home" || return
    cat >"$temporary" || return
    # The input is incomplete if the connection has broken.
    [ "$(wc -c <"$temporary")" -eq "$size" ] || return
    mv -f "$temporary" "$runner_home/runner-$version" || return
    find "$runner_home" -maxdepth 1 -name 'runner-*' -mtime +7 -exec rm -f {} +
}

export LC_ALL=C
umask 077
install_runner
status=$?
if [ $status != 0 ]; then
    rm -f "$temporary"
fi
exit $status
