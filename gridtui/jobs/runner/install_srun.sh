# shellcheck shell=sh disable=SC2154 # command.py sets gt_bin and gt_srun
# Put our stand-in for Slurm's `srun` in the job's PATH. This runs before an sbatch script that runs without Slurm.
# gt_srun is the text of srun.sh. gt_bin is the job's own temporary directory, which a sandbox may not let it write to.

[ -w "$gt_bin" ] || gt_bin=${TMPDIR:-/tmp}
gt_bin=$gt_bin/.gridtui-bin
if mkdir -p "$gt_bin" && printf %s "$gt_srun" >"$gt_bin/srun" && chmod 755 "$gt_bin/srun"; then
    PATH=$gt_bin:$PATH
fi
