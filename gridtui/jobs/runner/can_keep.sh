# shellcheck shell=sh
# Print why this login cannot have a kept shell (keep.sh), or nothing if it can. logout.sh precedes this.

if ! command -v tmux >/dev/null && ! command -v screen >/dev/null; then
    echo multiplexer
elif [ "$(id -u)" != 0 ] && [ ! -e "/var/lib/systemd/linger/$(id -un)" ] && is_killed_at_logout; then
    echo logout
fi
