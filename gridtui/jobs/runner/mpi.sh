# shellcheck shell=sh disable=SC2016
# Run the shell text in GRIDTUI_COMMAND under Open MPI 4 or 5.
# In place of ssh, mpirun gets an agent that writes the command of each node's daemon to the log. The dispatcher reads it there
# (engines/ranks.py), and starts that node's rank with it as GRIDTUI_DAEMON. So no node needs a key.
unset RANK WORLD_SIZE LOCAL_RANK
GRIDTUI_SHELL=$(command -v bash || echo /bin/sh)
export GRIDTUI_SHELL GRIDTUI_WORK="$PWD" OMPI_ALLOW_RUN_AS_ROOT=1 OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1
command -v mpirun >/dev/null || { echo "gridtui: mpirun is not installed on $GRIDTUI_NODE; fix: sudo apt install openmpi-bin" >&2 && exit 127; }
[ -z "${GRIDTUI_DAEMON-}" ] || exec /bin/sh -c "$GRIDTUI_DAEMON"
set -- --tag-output --bind-to none
if [ -z "${GRIDTUI_SLURM-}" ]; then
    agent=$TMPDIR/mpi-agent
    printf '%s\n' 'host=$1; shift; printf "\033_gridtui-mpi %s %s\033\134\n" "$host" "$*"' >"$agent"
    for prefix in OMPI_MCA_plm_rsh PRTE_MCA_plm_ssh; do export "${prefix}_agent=/bin/sh $agent" "${prefix}_no_tree_spawn=1"; done
    export OMPI_MCA_plm=rsh PRTE_MCA_plm=ssh OMPI_MCA_ras=^slurm PRTE_MCA_ras=^slurm
    [ -z "$GRIDTUI_NETWORK" ] || export OMPI_MCA_oob_tcp_if_include="$GRIDTUI_NETWORK" PRTE_MCA_prte_if_include="$GRIDTUI_NETWORK"
    set -- "$@" --leave-session-attached --hostfile "$GRIDTUI_HOSTFILE" -n $((GRIDTUI_NODES * GRIDTUI_SLOTS))
fi
exec mpirun "$@" /bin/sh -c '[ -z "${GRIDTUI_INTERFACE-}" ] || export OMPI_MCA_btl_tcp_if_include="${OMPI_MCA_btl_tcp_if_include:-$GRIDTUI_INTERFACE}"
cd "$GRIDTUI_WORK" && exec "$GRIDTUI_SHELL" -c "$GRIDTUI_COMMAND"'
