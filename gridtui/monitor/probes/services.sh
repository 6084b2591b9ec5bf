# Lists, shows or changes systemd units. ops/services.py runs it, and services.py parses the output. The arguments are:
#
#   list          all units
#   show UNIT     the properties of one unit
#   VERB UNIT     a verb of systemctl, such as `restart`
#
# A line `@` separates the parts of the output. The last line is `@end`, or else an error.

# run_systemctl ARGUMENT...: run systemctl so that it never waits for a person, and prints plain lists.
run_systemctl() {
    systemctl --no-pager --no-ask-password --no-legend --full "$@"
}

# Print two parts: the units that systemd has loaded, with failed units of every type, and the installed unit files.
# Exits if systemctl fails.
list_units() {
    run_systemctl list-units --all --plain -t service,socket,timer,path || exit
    run_systemctl list-units --all --plain --state=failed || exit
    echo @
    run_systemctl list-unit-files -t service,socket,timer,path || exit
}

# show_unit UNIT: print its properties as lines `NAME=VALUE`. Exits if systemctl fails.
# We add the time (Now), the user (Uid), and whether the unit's file is a symbolic link (Link).
show_unit() {
    unit=$1
    run_systemctl show \
        -p Id,Description,LoadState,ActiveState,SubState,UnitFileState,MainPID,MemoryCurrent,NRestarts,Result \
        -p ConditionResult,ConditionTimestampMonotonic \
        -p ExecMainStatus,StateChangeTimestamp,RequiredBy,BoundBy,ConsistsOf,TriggeredBy -- "$unit" || exit
    echo "Now=$(date +%s)"
    echo "Uid=$(id -u)"
    if [ -L "/etc/systemd/system/$unit" ]; then
        echo "Link=$unit"
    fi
}

# Print `Carrier=NAME` for the control groups of this process and of its ancestors: the units that carry our login.
# For example, `0::/system.slice/ssh.service` gives `Carrier=ssh.service`. So the controller knows which unit is the SSH
# server, whatever it is called, and that stopping it may lock us out.
print_carriers() {
    pid=$$
    while [ "${pid:-0}" -gt 1 ]; do
        sed -n 's|.*/|Carrier=|p' "/proc/$pid/cgroup"
        pid=$(sed -n 's/^PPid:[^0-9]*//p' "/proc/$pid/status")
    done
} 2>/dev/null

# change_unit VERB UNIT: print three parts: the unit before, systemctl's output and exit status, and the unit after.
change_unit() {
    verb=$1
    unit=$2
    show_unit "$unit"
    echo @
    run_systemctl "$verb" -- "$unit"
    echo $?
    echo @
    # A service may fail just after its start.
    case $verb in
        *start | reload) sleep 1 ;;
    esac
    show_unit "$unit"
}

export LC_ALL=C TZ=UTC SYSTEMD_COLORS=0
exec 2>&1 </dev/null
if [ ! -d /run/systemd/system ]; then
    echo no systemd
    exit
fi

case $1 in
    list) list_units ;;
    show)
        show_unit "$2"
        print_carriers
        ;;
    *) change_unit "$1" "$2" ;;
esac
echo @end
