# Print what may be linked to a container: the commands of the running services, and, with the argument `docker`, a line
# `container ID /NAME pid=MODE network=MODE` for each of Docker's running containers.
#
# docker_units.py runs this as the login. It changes nothing.
PATH=$PATH:/snap/bin
FORMAT='container {{.Id}} {{.Name}} pid={{.HostConfig.PidMode}} network={{.HostConfig.NetworkMode}}'

systemctl show --state=running -p Id -p ExecStart '*.service'
if [ "${1-}" = docker ]; then
    echo
    timeout 5 docker ps -q | xargs -r timeout 5 docker container inspect --format "$FORMAT"
fi
