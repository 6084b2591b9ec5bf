# shellcheck shell=sh disable=SC2034 # the callers read the variables
# Which limits this login's jobs can get. Changes nothing, so `gridtui doctor` runs it, too.

# Sets available (of cpu, memory, tasks), lacking (why not all three, and the fix), and may_scope.
find_limits() {
    cgroups=${box_mount:-/sys/fs/cgroup} login=$(id -un) number=$(id -u)
    controllers='' may_scope=''
    lacking='the kernel has a cgroup controller disabled; fix: boot with cgroup_enable=memory, and without cgroup_disable'
    if [ -e "$cgroups/cgroup.controllers" ]; then
        read -r controllers <"$cgroups/cgroup.controllers"
    else
        for each in cpu memory pids; do [ ! -w "$cgroups/$each/cgroup.procs" ] || controllers="$controllers $each"; done
    fi
    if command -v busctl >/dev/null && [ -d /run/systemd/system ]; then may_scope=1; fi
    if [ "$number" = 0 ]; then
        [ -w "$cgroups/cgroup.procs" ] || [ -w "$cgroups/pids/cgroup.procs" ] ||
            controllers='' lacking='cgroups are missing or read-only, as in a container; fix: limit the container itself'
    elif [ -z "$may_scope" ]; then
        controllers='' lacking='without systemd, only root can create cgroups; fix: use root as the job login'
    else
        # logind stops the service manager of a user who does not linger, with all its scopes, 10 s after the last logout.
        [ -e "/var/lib/systemd/linger/$login" ] || may_scope=''
        manager=$cgroups/user.slice/user-$number.slice/user@$number.service
        if [ ! -e "$cgroups/cgroup.controllers" ]; then
            controllers='' lacking='cgroup v1 gives limits only to root; fix: boot with systemd.unified_cgroup_hierarchy=1'
        elif [ -z "$may_scope" ]; then
            controllers='' lacking="$login does not linger; fix, on the node: loginctl enable-linger $login"
        elif [ ! -S "/run/user/$number/bus" ]; then
            controllers='' lacking="$login has no user bus; fix: install dbus-user-session, and reboot"
        else
            case " $controllers " in *' cpu '*'memory '*'pids '*)
                lacking="systemd delegates too few cgroup controllers; fix: gridtui playbook run sandbox -e sandbox_user=$login" ;;
            esac
            read -r controllers 2>/dev/null <"$manager/cgroup.controllers" || controllers=''
        fi
    fi
    available=''
    for each in $controllers; do
        case $each in cpu | memory) available="$available $each" ;; pids) available="$available tasks" ;; esac
    done
    [ "$available" != ' cpu memory tasks' ] || lacking=''
}
