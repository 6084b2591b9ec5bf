#!/bin/sh
# A stand-in for Slurm's `srun`, for sbatch scripts that run without Slurm. install_srun.sh puts it in the job's PATH.
# It can start only one task. Options other than the number of tasks have no effect.

tasks=${SLURM_NTASKS:-1}

# Remove the options, so that the command remains.
while [ $# != 0 ]; do
    case $1 in
        --)
            shift
            break
            ;;
        -n | --ntasks)
            tasks=$2
            shift
            ;;
        --ntasks=*) tasks=${1#*=} ;;
        -n*) tasks=${1#-n} ;;
        # These options have a value in the next argument.
        -[AcCDeGiJmNopqtwx] | --cpus-per-task | --nodes | --gres | --gpus | --mem | --mem-per-cpu | --mpi | \
            --cpu-bind | --time | --job-name | --partition | --export | --ntasks-per-node | --gpus-per-task | \
            --output | --error) shift ;;
        -*) ;;
        *) break ;;
    esac
    shift
done

if [ "$tasks" != 1 ]; then
    echo "srun: cannot start $tasks tasks without Slurm; fix: srun -n 1, mpirun, or --engine slurm" >&2
    exit 1
fi
exec "$@"
