# shellcheck shell=sh disable=SC2154 # command.py sets gt_secrets
# Read the job's secrets into GRIDTUI_SECRETS, as shell text that exports them. This is the start of the job's command.
#
# gt_secrets is the path of a FIFO to which the keeper, the job's supervisor, writes them (keeper.sh).
# They come that way because sandboxes would put variables into command lines and files.

# The FIFO can be read only once. If the job's script restarts itself (project.sh), the variable is set already.
if [ -z "${GRIDTUI_SECRETS+1}" ]; then
    GRIDTUI_SECRETS=$(cat "$gt_secrets") || exit
    rm "$gt_secrets" || exit
fi
export GRIDTUI_SECRETS
