# Find out whether jobs can outlive the login that has started them. `--keep` asks this too, before it submits a job.

# Succeed if systemd-logind will kill our processes when this SSH session ends.
is_killed_at_logout() {
    local user settings setting kills=no spared_users='' only_users=''
    # logind kills only the processes in a session's cgroup, such as session-12.scope.
    case $(cat /proc/self/cgroup 2>/dev/null) in
        *session-*) ;;
        *) return 1 ;;
    esac

    # Each line is NAME=VALUE. With commas in place of spaces, a list of users is one word.
    settings=$(loginctl show-session -p KillUserProcesses -p KillExcludeUsers -p KillOnlyUsers 2>/dev/null | tr ' ' ,)
    for setting in $settings; do
        case $setting in
            KillUserProcesses=*) kills=${setting#*=} ;;
            KillExcludeUsers=*) spared_users=${setting#*=} ;;
            KillOnlyUsers=*) only_users=${setting#*=} ;;
        esac
    done
    [ "$kills" = yes ] || return 1

    user=$(id -un)
    case ,$spared_users, in
        *",$user,"*) return 1 ;;
    esac
    # An empty list means all users.
    case ,$only_users, in
        ,, | *",$user,"*) return 0 ;;
        *) return 1 ;;
    esac
}
