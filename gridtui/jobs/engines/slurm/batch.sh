# shellcheck shell=sh disable=SC2154 # submitter.py prepends the array's values, and appends the wrapper
# Prepare an attempt's directory on its compute node. replies.py explains the exit statuses.

# Start no job whose results would be out of reach.
[ -n "$gt_reachable" ] || [ -e "$gt_root/shared" ] || { ls "${gt_root%/*}" "$gt_root"; [ -e "$gt_root/shared" ]; } || exit 78
# shellcheck disable=SC3067 # dash and busybox have -O
(umask 077 && mkdir -p "$gt_root/$gt_key") && [ -O "$gt_root" ] && cd "$gt_root/$gt_key" || exit 73
# A backup controller with outdated state may start a job again.
[ ! -e node ] || [ -n "$SLURM_RESTART_COUNT" ] || exit 0
{ echo "$SLURMD_NODENAME" >node && gt_write_inputs; } || { rm -rf "$PWD"; exit 73; }
exec >>log 2>&1

# Otherwise srun would inherit --export=NONE.
export SLURM_EXPORT_ENV=ALL SLURM_SUBMIT_DIR="$PWD/work"
unset SLURM_GET_USER_ENV

# Only operators may suspend a job, and scancel cannot shorten KillWait. These signals are harmless if they arrive before the traps exist.
gt_signal_session() { [ -z "$gt_pid" ] || pkill "-$1" -s "$gt_pid" || gt_signal "$1"; } 2>/dev/null
trap 'gt_signal_session STOP' URG
trap 'gt_signal_session CONT' CONT
trap 'gt_signal_session KILL' WINCH
set -- "$gt_position" "$gt_node"
