# shellcheck shell=sh disable=SC2154 # installer.py sets workspaces
# Print `lacking` unless this node has an environment, such as `.venv`, for the jobs of a project.
#
# `workspaces` is the directory of the project's workspaces. The arguments are the environment's path on the controller,
# and its path inside a sandbox.

path=$1
sandboxed_path=$2

# The last one is for a node that shares the project's folder.
for place in "$workspaces"/*/root"$path" "$workspaces"/*/root"$sandboxed_path" "$path"; do
    [ ! -d "$place/bin" ] || exit 0
done
echo lacking
