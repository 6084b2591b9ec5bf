# shellcheck shell=sh disable=SC2016
# Run the shell text in GRIDTUI_COMMAND under Open MPI 4 or 5.
#
# A job on several nodes has one rank on each, and each rank runs this script (command.py). The first one starts mpirun,
# which would start a daemon on each other node through ssh. In place of ssh, it gets an agent that only writes the
# daemon's command to the job's log. The controller reads it there (../engines/ranks.py), and starts that node's rank
# with it as GRIDTUI_DAEMON. So no node needs a key.
#
# The other variables that it gets:
#   GRIDTUI_SLURM                         set under Slurm, where mpirun needs none of this
#   GRIDTUI_HOSTFILE, GRIDTUI_NODES       the file that lists the nodes, and their number (ranks.sh)
#   GRIDTUI_SLOTS                         the processes per node
#   GRIDTUI_NETWORK, GRIDTUI_INTERFACE    the network that the nodes share, and this node's interface in it

# Configure mpirun to use our agent. Open MPI 4 reads the variables OMPI_*, and version 5 reads PRTE_*.
# This writes the agent to $TMPDIR, and exports the settings. `plm` is the part of Open MPI that starts the daemons.
use_agent() {
    agent=$TMPDIR/mpi-agent
    # Like ssh, the agent gets the host and then the command.
    # It prints them as `ESC _gridtui-mpi HOST COMMAND ESC \`, a sequence that terminals ignore.
    printf '%s\n' 'host=$1; shift; printf "\033_gridtui-mpi %s %s\033\134\n" "$host" "$*"' >"$agent"
    for prefix in OMPI_MCA_plm_rsh PRTE_MCA_plm_ssh; do
        # Only mpirun itself may start daemons, because only its log is read.
        export "${prefix}_agent=/bin/sh $agent" "${prefix}_no_tree_spawn=1"
    done
    # Start daemons as if with ssh, and do not take the list of nodes (`ras`) from Slurm. `^` means "all except".
    export OMPI_MCA_plm=rsh PRTE_MCA_plm=ssh OMPI_MCA_ras=^slurm PRTE_MCA_ras=^slurm
    # Let mpirun and its daemons talk only over the network that the nodes share.
    if [ "$GRIDTUI_NETWORK" ]; then
        export OMPI_MCA_oob_tcp_if_include="$GRIDTUI_NETWORK" PRTE_MCA_prte_if_include="$GRIDTUI_NETWORK"
    fi
}

# ranks.sh sets these for one process per node. They are wrong for the processes of MPI.
unset RANK WORLD_SIZE LOCAL_RANK
GRIDTUI_SHELL=$(command -v bash || echo /bin/sh)
export GRIDTUI_SHELL GRIDTUI_WORK="$PWD" OMPI_ALLOW_RUN_AS_ROOT=1 OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1
if ! command -v mpirun >/dev/null; then
    echo "gridtui: mpirun is not installed on $GRIDTUI_NODE; fix: sudo apt install openmpi-bin" >&2
    exit 127
fi
# Every rank except the first only runs the daemon that mpirun has asked for.
if [ "${GRIDTUI_DAEMON-}" ]; then
    exec /bin/sh -c "$GRIDTUI_DAEMON"
fi

# The arguments become the options of mpirun.
set -- --tag-output --bind-to none
if [ -z "${GRIDTUI_SLURM-}" ]; then
    use_agent
    set -- "$@" --leave-session-attached --hostfile "$GRIDTUI_HOSTFILE" -n $((GRIDTUI_NODES * GRIDTUI_SLOTS))
fi

# Each process runs this text, with the variables of its own node. btl_tcp_if_include names the interface for the
# messages between the processes. If the user has set it, that value stays.
exec mpirun "$@" /bin/sh -c 'if [ "${GRIDTUI_INTERFACE-}" ]; then
        export OMPI_MCA_btl_tcp_if_include="${OMPI_MCA_btl_tcp_if_include:-$GRIDTUI_INTERFACE}"
    fi
    cd "$GRIDTUI_WORK" && exec "$GRIDTUI_SHELL" -c "$GRIDTUI_COMMAND"'
