# Prints facts about a new node as `NAME=VALUE` lines, for parse_node_info in scripts.py. Runs as the first login, and
# changes nothing. The arguments are the Python interpreters to look for, in order.
LC_ALL=C
export LC_ALL
PATH="$PATH:/usr/local/sbin:/usr/sbin:/sbin"

# print_python_version INTERPRETER...
# Prints `python=MAJOR.MINOR` for the first interpreter that exists, unless that one is broken or lacks the module json.
print_python_version() {
    local interpreter program
    for interpreter; do
        # An interpreter can have several words, such as `/usr/bin/env python3`. The first is the program.
        program=${interpreter%% *}
        if command -v "$program" >/dev/null 2>&1; then
            $interpreter -c 'import sys, json; print("python=%d.%d" % sys.version_info[:2])' 2>/dev/null
            return
        fi
    done
}

echo "uid=$(id -u)"
echo "user=$(id -un)"
for tool in sudo su apt-get dnf yum zypper apk pacman systemctl flock; do
    if command -v "$tool" >/dev/null 2>&1; then
        echo "has=$tool"
    fi
done
print_python_version "$@"
if [ -r /etc/machine-id ]; then
    echo "machine=$(cat /etc/machine-id)"
fi
if [ -r /etc/os-release ]; then
    sed -n 's/^ID=/os=/p' /etc/os-release
fi
exit 0
