# shellcheck shell=sh disable=SC2016
# Run the shell text in GRIDTUI_COMMAND on each node of a Slurm allocation.
GRIDTUI_HOSTS=$(scontrol -o show node "$SLURM_JOB_NODELIST" | sed -n 's/.* NodeAddr=\([^ ]*\).*/\1/p' | tr '\n' ' ')
[ "$GRIDTUI_HOSTS" ] || GRIDTUI_HOSTS=$(scontrol show hostnames | tr '\n' ' ')
export GRIDTUI_HOSTS MASTER_PORT="${MASTER_PORT:-$((20000 + SLURM_JOB_ID % 12000))}"
exec srun --label --kill-on-bad-exit --ntasks="$SLURM_JOB_NUM_NODES" --ntasks-per-node=1 --cpus-per-task="${SLURM_CPUS_PER_TASK:-1}" /bin/sh -c '
export GRIDTUI_RANK="$SLURM_NODEID" GRIDTUI_NODE="$SLURMD_NODENAME"
# Lightning would expect a task for each GPU. Without this, it starts them itself.
[ "$GRIDTUI_SLOTS" = 1 ] || unset SLURM_NTASKS SLURM_NTASKS_PER_NODE
exec "$(command -v bash || echo /bin/sh)" -c "$GRIDTUI_COMMAND"'
