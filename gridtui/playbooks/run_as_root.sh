# Runs a script as root, through sudo unless the login is root. remote.py sends it after setting $sudo_command to sudo
# and its options. The arguments are those of `sh -c`: the script's text, its name, and its own arguments.

if [ "$(id -u)" = 0 ]; then
    sudo_command=''
fi
# sudo removes SSH_CONNECTION from the environment, so env sets it again.
# shellcheck disable=SC2086 # the command has several words, or none
exec $sudo_command env "SSH_CONNECTION=$SSH_CONNECTION" /bin/sh -c "$@"
