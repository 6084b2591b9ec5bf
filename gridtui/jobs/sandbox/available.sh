# shellcheck shell=sh disable=SC2034 # the callers read the variables
# Find out which limits the jobs of this login can get from cgroups. This changes nothing on the node.
# It is a part of the probe (probe.sh), and `gridtui doctor` runs it too.

# Set these variables:
#   available   those of `cpu`, `memory` and `tasks` that can be limited, each after a space
#   lacking     why not all three are available, and the fix; otherwise empty
#   may_scope   1 if jobs can run in a systemd scope; otherwise empty
find_limits() {
    # Tests set box_mount. `controllers` lists the cgroup controllers that we may use.
    local cgroups="${box_mount:-/sys/fs/cgroup}" controllers='' login user_id name
    login=$(id -un)
    user_id=$(id -u)
    may_scope=''
    if command -v busctl >/dev/null && [ -d /run/systemd/system ]; then
        may_scope=1
    fi

    # This is the reason unless the checks below find a better one. It is cleared at the end if nothing is lacking.
    lacking='the kernel has a cgroup controller disabled;'
    lacking="$lacking fix: boot with cgroup_enable=memory, and without cgroup_disable"
    read_controllers
    if [ "$user_id" = 0 ]; then
        # Root needs only a writable tree of cgroups: that of version 2, or one of version 1.
        if [ ! -w "$cgroups/cgroup.procs" ] && [ ! -w "$cgroups/pids/cgroup.procs" ]; then
            rule_out_limits 'cgroups are missing or read-only, as in a container; fix: limit the container itself'
        fi
    elif [ "$may_scope" ]; then
        check_user_manager
    else
        rule_out_limits 'without systemd, only root can create cgroups; fix: use root as the job login'
    fi

    available=''
    for name in $controllers; do
        case $name in
            cpu | memory) available="$available $name" ;;
            pids) available="$available tasks" ;;
        esac
    done
    # The controllers are always listed in this order.
    [ "$available" != ' cpu memory tasks' ] || lacking=''
}

# Set `controllers` to those that the kernel has in the directory `cgroups`. Both are variables of find_limits.
read_controllers() {
    local name
    # Only version 2 has this file. It lists them on one line.
    if [ -e "$cgroups/cgroup.controllers" ]; then
        read -r controllers <"$cgroups/cgroup.controllers"
        return
    fi
    # Version 1 has a directory for each controller.
    for name in cpu memory pids; do
        [ ! -w "$cgroups/$name/cgroup.procs" ] || controllers="$controllers $name"
    done
}

# For a login other than root, reduce `controllers` to those that its systemd service manager gets, and set `lacking`.
# Also clears may_scope if the login does not linger, which means that its manager ends after a logout.
# This uses the variables of find_limits.
check_user_manager() {
    local manager="$cgroups/user.slice/user-$user_id.slice/user@$user_id.service"
    # logind stops the manager of a user who does not linger, with all its scopes, 10 s after the last logout.
    [ -e "/var/lib/systemd/linger/$login" ] || may_scope=''

    if [ ! -e "$cgroups/cgroup.controllers" ]; then
        rule_out_limits 'cgroup v1 gives limits only to root; fix: boot with systemd.unified_cgroup_hierarchy=1'
    elif [ -z "$may_scope" ]; then
        rule_out_limits "$login does not linger; fix, on the node: loginctl enable-linger $login"
    elif [ ! -S "/run/user/$user_id/bus" ]; then
        rule_out_limits "$login has no user bus; fix: install dbus-user-session, and reboot"
    else
        # If the kernel has all three controllers, only systemd can be the cause of a missing one. find_limits clears
        # this reason if none is missing.
        case " $controllers " in
            *' cpu '*'memory '*'pids '*)
                lacking='systemd delegates too few cgroup controllers;'
                lacking="$lacking fix: gridtui playbook run sandbox -e sandbox_user=$login"
                ;;
        esac
        # Replace the kernel's controllers with those that systemd has delegated to the login's manager.
        read -r controllers 2>/dev/null <"$manager/cgroup.controllers" || controllers=''
    fi
}

# rule_out_limits REASON
# Note in the variables of find_limits that no limit is available, and why.
rule_out_limits() {
    controllers=''
    lacking=$1
}
