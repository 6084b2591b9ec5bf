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
        # grep drops any output that is not in this format, which begins with `=`.
        $run_engine container inspect --format "$settings" $ids 2>/dev/null |
            head -n $MAX_CONTAINERS | cut -b 1-100 | grep ^=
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

# Succeed if root may see containers of $engine that the login has not listed.
# Docker has only one list, which the login has seen unless $list_status is an error. podman has one for each user.
may_root_see_more() {
    if [ "$(id -u)" = 0 ]; then
        return 1
    fi
    if [ $engine = docker ]; then
        [ $list_status != 0 ]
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
        if may_ask_engine; then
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
