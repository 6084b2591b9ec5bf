# shellcheck shell=sh
# Export the variables with which the programs of a job on several nodes find each other, such as those of PyTorch.
#
# Such a job has one rank on each node. This text runs before the command of each (command.py). It gets:
#   GRIDTUI_RANK        the number of this rank, from 0
#   GRIDTUI_JOB         the job's id
#   GRIDTUI_HOSTS       the addresses of all nodes, in the order of their ranks
#   GRIDTUI_SLOTS       the processes per node
#   GRIDTUI_INTERFACE   this node's interface in their common network, if known
#   MASTER_PORT         the port at which rank 0 listens

# Write a host file for MPI, and count the nodes.
GRIDTUI_HOSTFILE=${TMPDIR:-/tmp}/hostfile-$GRIDTUI_JOB-$GRIDTUI_RANK
GRIDTUI_NODES=0
for gt_host in $GRIDTUI_HOSTS; do
    GRIDTUI_NODES=$((GRIDTUI_NODES + 1))
    echo "$gt_host slots=$GRIDTUI_SLOTS"
done >"$GRIDTUI_HOSTFILE"
export GRIDTUI_HOSTFILE GRIDTUI_NODES
export MASTER_ADDR="${GRIDTUI_HOSTS%% *}" NODE_RANK="$GRIDTUI_RANK"

# torchrun reads each of its options from a variable PET_NAME.
export PET_NNODES="$GRIDTUI_NODES" PET_NODE_RANK="$GRIDTUI_RANK"
export PET_MASTER_ADDR="$MASTER_ADDR" PET_MASTER_PORT="$MASTER_PORT"
export PET_NPROC_PER_NODE="${PET_NPROC_PER_NODE:-$GRIDTUI_SLOTS}"

# With one process per node, a program needs no torchrun.
if [ "$GRIDTUI_SLOTS" = 1 ]; then
    export RANK="$GRIDTUI_RANK" WORLD_SIZE="$GRIDTUI_NODES" LOCAL_RANK=0
fi

# Without these, Gloo and NCCL go by the host name, which Debian resolves to the loopback.
# For NCCL, the `=` asks for exactly this name, and not for all names that begin with it.
if [ "${GRIDTUI_INTERFACE-}" ]; then
    export GLOO_SOCKET_IFNAME="$GRIDTUI_INTERFACE" NCCL_SOCKET_IFNAME="=$GRIDTUI_INTERFACE"
fi
