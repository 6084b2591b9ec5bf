# Lists the containers of Docker and podman. Start reading at `main`, below.
#
# containers.py parses the output, and sets these variables:
#   $nonce            a random word that marks our own lines, so that a container's name cannot imitate them
#   $MAY_USE_SUDO     1 or 0
#   $MAX_CONTAINERS   the limit for each list
# The script is sent as one line between single quotes: shell.py says what that requires.
# shellcheck disable=SC2086,SC2154

# list_containers WHOSE PREFIX: print the containers of $engine, and set $list_status to the engine's exit status.
# WHOSE is `own` or `root`, and PREFIX is `sudo -n` or empty. The output is:
#   @NONCE ENGINE WHOSE STATUS
#   ID NAMES IMAGE STATUS PORTS        for each container; or the engine's error message
#   = ID IS_TEMPORARY RESTART_POLICY   for each container
#   + ID PID WAS_KILLED_FOR_MEMORY     for each container
# `main` sets $engine to docker or podman, and $time_limit to a prefix such as `timeout 10`, or empty.
list_containers() {
    whose=$1
    run_engine="$2 $time_limit $engine"

    listing=$($run_engine ps -a --format "{{.ID}}\t{{.Names}}\t{{.Image}}\t{{.Status}}\t{{.Ports}}" 2>&1)
    list_status=$?
    echo "@$nonce $engine $whose $list_status"
    printf "%s\n" "$listing" | head -n $MAX_CONTAINERS | cut -b 1-600

    # The line of a container begins with its id, twelve hexadecimal digits. An error message does not.
    ids=$(printf "%s\n" "$listing" | head -n $MAX_CONTAINERS | grep -oE "^[0-9a-f]{12}")
    if [ "$ids" ]; then
        settings="= {{.ID}} {{.HostConfig.AutoRemove}} {{.HostConfig.RestartPolicy.Name}}"
        state="+ {{.ID}} {{.State.Pid}} {{.State.OOMKilled}}"
        # grep drops any output that is not in these formats.
        $run_engine container inspect --format "$settings{{println}}$state" $ids 2>/dev/null |
            head -n $((2 * MAX_CONTAINERS)) | cut -b 1-100 | grep "^[=+]"
    fi
}

# Succeed if the login may ask $engine for its containers without side effects. podman creates directories and a process
# for a user who has never run it. So a login other than root asks podman only if it has those directories.
may_ask_engine() {
    if [ $engine = docker ] || [ "$(id -u)" = 0 ]; then
        return 0
    fi
    [ -d "${XDG_DATA_HOME:-$HOME/.local/share}/containers" ] || [ -d "$HOME/.config/containers" ]
}

# Succeed if `docker` only calls podman: it is a link, or the script of the package podman-docker.
is_docker_podman() {
    program=$(command -v docker)
    # shellcheck disable=SC3013 # supported by dash, bash and busybox
    [ "$program" -ef "$(command -v podman)" ] || head -c 1000 "$program" 2>/dev/null | grep -q "^exec .*/podman "
}

# Succeed if Docker is stopped, and a question would start it with its containers, because systemd holds its socket.
# The login may use another daemon, such as a rootless one. `docker context` cannot tell us: in Docker 20, it asks too.
would_start_docker() {
    systemctl -q is-active docker.socket 2>/dev/null || return 1
    systemctl -q is-active docker.service && return 1
    case ${DOCKER_HOST-} in
        "" | unix:///var/run/docker.sock | unix:///run/docker.sock) ;;
        *) return 1 ;;
    esac
    # The settings have this key only if a context other than the default was chosen.
    ! grep -qs currentContext "${DOCKER_CONFIG:-$HOME/.docker}/config.json"
}

# Succeed if root may see containers of $engine that the login has not listed.
# Docker has only one list, for which root is needed only if the login was denied. podman has one for each user.
may_root_see_more() {
    if [ "$(id -u)" = 0 ]; then
        return 1
    fi
    if [ $engine = docker ]; then
        [ $list_status != 0 ] && printf "%s" "$listing" | grep -qiE "permission denied|not permitted"
    else
        # These exist if root has used podman.
        [ -d /run/libpod ] || [ -d /var/lib/containers/storage ]
    fi
}

# Print the lists of each installed engine, and `@NONCE ENGINE hidden` for a list of root that we may not ask for.
main() {
    export LC_ALL=C
    PATH=$PATH:/snap/bin
    exec </dev/null
    # shellcheck disable=SC2164
    cd /
    time_limit=
    if timeout 5 true 2>/dev/null; then
        time_limit="timeout 10"
    fi

    for engine in docker podman; do
        command -v $engine >/dev/null || continue
        if [ $engine = docker ] && is_docker_podman; then
            continue
        elif [ $engine = docker ] && would_start_docker; then
            printf "%s\n" "@$nonce docker own 1" "the daemon is not running"
            continue
        elif may_ask_engine; then
            list_containers own ""
        else
            # Report an empty list, with the status 0.
            echo "@$nonce $engine own 0"
        fi

        may_root_see_more || continue
        if [ $MAY_USE_SUDO = 1 ]; then
            list_containers root "sudo -n"
        else
            echo "@$nonce $engine hidden"
        fi
    done
    echo "@$nonce end"
}

main
