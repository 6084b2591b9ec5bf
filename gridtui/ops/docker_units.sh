# Print whether Docker's daemon has the setting live-restore, and `configured` if the next daemon will have it too.
#
# docker_units.py runs this as the login. It changes nothing.
PATH=$PATH:/snap/bin
SETTING='"live-restore"[[:space:]]*:[[:space:]]*true'

timeout 10 docker info --format 'live-restore={{.LiveRestoreEnabled}},{{.ServerVersion}}'
if grep -qsE "$SETTING" /etc/docker/daemon.json /var/snap/docker/current/config/daemon.json; then
    echo configured
elif systemctl show -p ExecStart docker.service | grep -qE -e '--live-restore( |=true)'; then
    echo configured
fi
