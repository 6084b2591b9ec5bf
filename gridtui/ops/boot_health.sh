# Print `container NAME` for each of root's running containers that should run again under that name after a reboot.
# Print `starting ID` for each of Docker's containers whose health check has no result yet.
#
# boot_health.py runs this as root, after uses.sh of the role `reboot`. It changes nothing, and wakes no engine.
# shellcheck shell=sh disable=SC2016
export LC_ALL=C
PATH=$PATH:/snap/bin
FORMAT='{{.Name}} {{.HostConfig.AutoRemove}} {{json .Config.Labels}}'

inspect_all_containers() {
    if is_run_by_root dockerd; then
        inspect_containers docker "$FORMAT"
    fi
    if is_run_by_root conmon; then
        inspect_containers podman "$FORMAT"
    fi
}

cd /proc/ || exit
# Left out are those of Swarm, Kubernetes and jobs, and the one that holds a pod together. So is one with `--rm` and a
# random name such as `brave_turing`, which a unit starts under a new name each time.
inspect_all_containers 2>/dev/null | awk '
    { sub("^/", "") }
    $2 == "true" && $1 ~ /^[a-z]+_[a-z]+[0-9]?$/ { next }
    /"(com.docker.swarm.service|io.kubernetes.pod).name"/ || $1 ~ /^gridtui-|-infra$/ { next }
    { print "container", $1 }'

if is_run_by_root dockerd; then
    timeout 20 docker ps --filter health=starting --format 'starting {{.ID}}'
fi
