# shellcheck shell=sh disable=SC2016
# Run the shell text in GRIDTUI_COMMAND once on each node of a Slurm allocation.
#
# command.py runs this in the batch job, on its first node. That text begins with ranks.sh, for which this script sets
# GRIDTUI_HOSTS, GRIDTUI_RANK and MASTER_PORT. GRIDTUI_SLOTS is the number of processes per node.

# Use the addresses that Slurm has for the nodes, or else their names.
# `scontrol -o` prints one line per node, and sed takes ADDRESS from its word NodeAddr=ADDRESS.
GRIDTUI_HOSTS=$(scontrol -o show node "$SLURM_JOB_NODELIST" | sed -n 's/.* NodeAddr=\([^ ]*\).*/\1/p' | tr '\n' ' ')
if [ -z "$GRIDTUI_HOSTS" ]; then
    GRIDTUI_HOSTS=$(scontrol show hostnames | tr '\n' ' ')
fi
export GRIDTUI_HOSTS
# Jobs may share a node, so the port depends on the job's number.
export MASTER_PORT="${MASTER_PORT:-$((20000 + SLURM_JOB_ID % 12000))}"

exec srun --label --kill-on-bad-exit --ntasks="$SLURM_JOB_NUM_NODES" --ntasks-per-node=1 \
    --cpus-per-task="${SLURM_CPUS_PER_TASK:-1}" /bin/sh -c '
    export GRIDTUI_RANK="$SLURM_NODEID" GRIDTUI_NODE="$SLURMD_NODENAME"
    # PyTorch Lightning would expect a task for each GPU. Without these variables, it starts them itself.
    if [ "$GRIDTUI_SLOTS" != 1 ]; then
        unset SLURM_NTASKS SLURM_NTASKS_PER_NODE
    fi
    exec "$(command -v bash || echo /bin/sh)" -c "$GRIDTUI_COMMAND"'
