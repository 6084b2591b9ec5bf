# shellcheck shell=sh disable=SC2016,SC3043 # the quoted programs are for awk; dash, bash and busybox have `local`
# Finds what an upgrade has really restarted, for `gridtui updates` and for automatic updates. It follows restarts.sh,
# which foresees restarts. This file only defines things, changes nothing, and needs root.
#
# Save the output of list_starts before the upgrade, and give it to list_real_restarts afterwards. Call read_services
# before each.

# Prints `docker` and `podman`, each if it is in use. A question to another engine would wake it.
list_active_engines() {
    if systemctl -q is-active docker.service; then
        echo docker
    fi
    # podman needs no service. It creates this folder when root first uses it after a boot.
    if systemctl -q is-active podman-restart.service || [ -d /run/libpod ]; then
        echo podman
    fi
}

# Prints `container ENGINE NAME policy=RESTART_POLICY START_TIME` for each container that Docker or root's podman runs.
list_container_starts() {
    local engine format='{{.Name}} policy={{.HostConfig.RestartPolicy.Name}} {{.State.StartedAt}}'
    for engine in $(list_active_engines); do
        timeout 30 "$engine" ps -q | xargs -r timeout 30 "$engine" container inspect --format "$format" |
            sed "/./!d; s|^/*|container $engine |" # Docker puts a slash in front of a name
    done
} 2>/dev/null

# Succeeds if Docker should run, but is stopped or does not answer.
is_docker_down() {
    if systemctl -q is-active docker.service; then
        ! timeout 30 docker ps -q >/dev/null
    else
        systemctl -q is-enabled docker.service || systemctl -q is-enabled docker.socket
    fi
}

# Reads names of containers, and prints those that are stopped although their restart policy wants them to run.
select_stopped_containers() {
    local names engine format='{{.Name}} {{.State.Running}} {{.HostConfig.RestartPolicy.Name}}'
    names=$(cat)
    # While Docker is down, nothing shows that they are back.
    if [ -n "$names" ] && is_docker_down; then
        echo "$names"
        return
    fi
    for engine in $(list_active_engines); do
        echo "$names" | xargs -r timeout 30 "$engine" container inspect --format "$format" |
            sed -nE 's,^/?([^ ]+) false (always|unless-stopped)$,\1,p'
    done
} 2>/dev/null

# Prints a line for each running service and container, which changes when that is restarted.
list_starts() {
    print_facts unit | awk '$1 ~ /[.]service$/ && $1 !~ /^user(-runtime-dir)?@/ { print "service", $1, $5 }'
    list_container_starts
}

# Succeeds if Docker runs, and with its setting live-restore, by which containers outlast its restart.
has_live_restore() {
    systemctl -q is-active docker.service || return 1
    [ "$(timeout 30 docker info --format '{{.LiveRestoreEnabled}}')" = true ]
} 2>/dev/null

# list_real_restarts FILE
# Prints what has happened since list_starts has printed the lines in FILE:
#   service - UNIT, container - NAME   it was restarted
#   stopped - NAME                     a container that has not come back after a restart or a stop of its engine
list_real_restarts() {
    local file="$1" is_live=0
    if has_live_restore; then
        is_live=1
    fi
    list_starts | awk -v is_live=$is_live '
        function has_restarted(key) { return key in before && key in after && before[key] != after[key] }

        # Otherwise, containers have only ended or started by themselves.
        function was_interrupted(engine,    key) {
            key = (engine == "docker") ? "service docker.service" : "service podman-restart.service"
            return has_restarted(key) || (key in before && !(key in after))
        }

        function should_run(engine, name, policy,    parts) {
            if (policy ~ /=(always|unless-stopped)$/) return 1
            # Swarm replaces its containers, which are called SERVICE.SLOT.TASK, by ones with other names.
            if (split(name, parts, ".") == 3 && length(parts[3]) == 25) return 0
            # Only Docker stops the containers without such a policy.
            return engine == "docker" && !is_live
        }

        { key = ($1 == "service") ? $1 " " $2 : $1 " " $2 " " $3 }
        FILENAME != "-" { before[key] = $0 }
        FILENAME == "-" { after[key] = $0 }
        END {
            for (key in before) {
                split(before[key], words, " ")
                if (words[1] == "service") {
                    if (has_restarted(key)) print "service -", words[2]
                } else if (was_interrupted(words[2])) {
                    if (has_restarted(key)) print "container -", words[3]
                    if (!(key in after) && should_run(words[2], words[3], words[4])) print "stopped -", words[3]
                }
            }
        }' "$file" - | sort
}
