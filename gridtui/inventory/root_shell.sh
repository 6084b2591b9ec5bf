# Skips the sudo password on the standard input, and then runs the rest of the input as a shell script.
#
# It runs on a node, usually as `sudo -S /bin/sh ...`; see `build_root_shell` in become.py. Its input is the password,
# a line with a mark, and the script. sudo reads the password only if it needs one. Otherwise the password is still in
# the input, and a shell would run it as a command.
#
# Arguments: the mark, and then the arguments for the script.
# sudo logs this text without its comments, so keep it short.

mark="$1"
shift
while read -r line && [ "$line" != "$mark" ]; do
    :
done
exec /bin/sh -s "$@"
