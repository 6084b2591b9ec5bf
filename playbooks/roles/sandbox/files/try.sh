# Tests the sandboxes as the login that runs jobs. The role sandbox runs it as root: try USER PODMAN.
# It fails if bubblewrap does not work. If PODMAN is 1, it also tests podman, but only prints a note if that fails.
set -u
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export PATH
user=$1
tests_podman=$2

cd /
# Run `true` in a sandbox that has namespaces of its own, and sees the node's files read-only.
if ! runuser -u "$user" -- bwrap --ro-bind / / --unshare-all --die-with-parent --proc /proc --dev /dev true 2>&1; then
    echo "bubblewrap does not run as $user: check that unprivileged user namespaces are allowed" >&2
    exit 1
fi
[ "$tests_podman" = 1 ] || exit 0

# Use a temporary home and runtime directory: podman leaves directories and an idle process behind.
home=$(mktemp -d) || exit 0
chown "$user" "$home" || exit 0
cd "$home" || exit 0
trap 'rm -rf "$home"' EXIT
# `podman unshare` sets up the namespaces of rootless containers, and needs no image.
if ! output=$(runuser -u "$user" -- env "HOME=$home" "XDG_RUNTIME_DIR=$home" podman unshare true 2>&1); then
    echo "rootless podman does not run as $user: $(echo "$output" | tail -n 1)"
fi
# End that idle process, whose PID is in this file.
runuser -u "$user" -- pkill -KILL -F "$home/libpod/tmp/pause.pid" 2>/dev/null || :
