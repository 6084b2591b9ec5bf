"""Run attempts with Slurm, from this machine or through a login node.

An *attempt* is one run of a gridtui job. An *array* is what one call of sbatch submits. A *task* is our record of one
attempt in an array, and a `SlurmJob` is Slurm's record of it. A *round* is one call of squeue, and what follows it.

engine      the protocol's methods
submitter   requests become held arrays, with `options` for sbatch and `inputs`
tracker     releases recorded arrays, and turns squeue's rows and the jobs' files into reports
journal     which Slurm job belongs to which attempt
files       attempt directories, on a shared file system or on compute nodes
commands    Slurm's programs; `replies` parses their output
"""

from .engine import SlurmEngine

__all__ = ["SlurmEngine"]
