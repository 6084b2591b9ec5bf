#!/bin/sh
# `srun` for one task, in sbatch scripts that run without Slurm. Options other than the number of tasks have no effect.
tasks=${SLURM_NTASKS:-1}
while [ $# != 0 ]; do
    case $1 in
        --) shift && break ;;
        -n | --ntasks) tasks=$2 && shift ;;
        --ntasks=*) tasks=${1#*=} ;;
        -n*) tasks=${1#-n} ;;
        -[AcCDeGiJmNopqtwx] | --cpus-per-task | --nodes | --gres | --gpus | --mem | --mem-per-cpu | --mpi | --cpu-bind | --time | \
            --job-name | --partition | --export | --ntasks-per-node | --gpus-per-task | --output | --error) shift ;;
        -*) ;;
        *) break ;;
    esac
    shift
done
[ "$tasks" = 1 ] || { echo "srun: cannot start $tasks tasks without Slurm; fix: srun -n 1, mpirun, or --engine slurm" >&2 && exit 1; }
exec "$@"
