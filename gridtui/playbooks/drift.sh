# Reads the state of what roles manage on this node. Changes nothing. drift.py runs it as root:
#
#   drift.sh RECORDS ROLE...
#
# Each role has a record, the directory RECORDS/ROLE, with two files:
#   manages   lines of the form `KIND ENTRY`, such as `file /etc/motd` or `unit ssh.service`
#   wanted    the names of the role's packages
#
# Prints `ROLE state DIGEST`. While the digest stays the same, nothing that the role manages has changed.
# Then it prints `ROLE source PATH` and `ROLE host NAME` for each file and host name that the role needs from the
# controller, the machine that runs gridtui. Prints nothing for a role that has to run in any case.
LC_ALL=C
PATH=$PATH:/usr/sbin:/sbin
export LC_ALL PATH
set -f

# list_entries KIND
# Prints the entries of that kind in $record, the record of the current role, one on each line.
# For the kind `file`, the line `file /etc/motd` gives `/etc/motd`.
list_entries() {
    local kind="$1"
    sed -n "s/^$kind //p" "$record/manages"
}

# run_with_entries KIND COMMAND...
# Runs the command with all entries of that kind as further arguments, unless there are none. Reads $record.
run_with_entries() {
    local kind="$1"
    shift
    list_entries "$kind" | tr '\n' '\0' | xargs -0 -r "$@"
}

# Prints the versions of the role's packages. Reads $record.
print_package_state() {
    # This also prints the program's path. That does no harm, because the output only goes into a digest.
    if command -v dpkg-query; then
        # shellcheck disable=SC2016 # dpkg-query expands these
        xargs -r dpkg-query -W -f '${Package} ${Version} ${db:Status-Status}\n' <"$record/wanted"
        ls /var/lib/dpkg/updates # not empty if dpkg was interrupted
    else
        xargs -r rpm -q --whatprovides <"$record/wanted"
    fi
}

# Prints the state of all that the role manages. The text changes whenever any of it changes. Reads $record.
print_state() {
    # SSH_CONNECTION is `CLIENT_ADDRESS CLIENT_PORT SERVER_ADDRESS SERVER_PORT`.
    local controller_address="${SSH_CONNECTION%% *}"
    local ssh_port="${SSH_CONNECTION##* }"
    local probe

    # The firewall and the bans depend on where the controller comes from.
    echo "$controller_address $ssh_port"
    cat "$record/manages" /etc/machine-id /etc/os-release
    run_with_entries file stat -c '%N %F %a %u %g' -- # name, type, mode, owner and group
    run_with_entries file sha256sum --
    run_with_entries unit systemctl show -p Id -p UnitFileState -p ActiveState --
    run_with_entries user getent passwd
    run_with_entries group getent group
    print_package_state

    # An entry of the kind `look` is a command that prints further state.
    list_entries look | while IFS= read -r probe; do
        sh -c "$probe" </dev/null
        echo "status $?"
    done
}

for tool in sha256sum stat xargs; do
    command -v $tool >/dev/null || exit 1
done

records=$1
shift
for role; do
    record=$records/$role
    # A role has to run if it has no record yet, or if its record has an entry of the kind `always`.
    if [ ! -s "$record/manages" ] || [ -n "$(list_entries always)" ]; then
        continue
    fi
    echo "$role state $(print_state 2>/dev/null | sha256sum)"
    # Print the `source` and `host` lines with the role's name in front.
    sed -n "s/^source /$role &/p; s/^host /$role &/p" "$record/manages"
done
