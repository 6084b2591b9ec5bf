"""Translate a job's specification into options of sbatch(1).

A job's *needs* are the resources that it asks for in gridtui's own terms. Its *engine options* are options of sbatch
that the user has given directly.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping
from typing import NoReturn

from ....errors import UsageError
from ....model import clean
from ....settings import SlurmSettings
from ...model import SandboxLevel, Spec
from ...runner.command import count_processes
from .replies import SlurmNode

_MIB = 2**20
_POSITIVE_NUMBER = re.compile(r"[1-9][0-9]{0,8}")
_GPU_OPTIONS = ("gpus", "gpus-per-node", "gpus-per-task")
_RESERVED = {
    "array": "use --array",
    "job-name": "use --name",
    "hold": "use --hold",
    **dict.fromkeys(("output", "error", "open-mode"), "use --log"),
    **dict.fromkeys(("export", "export-file", "get-user-env"), "use --env"),
    **dict.fromkeys(("input", "chdir", "workdir"), "use --input"),
    **dict.fromkeys(("clusters", "uid", "gid"), "set jobs.slurm.login"),
    **dict.fromkeys(("wait", "wrap", "parsable", "test-only", "quiet", "help", "usage", "version"), "remove it"),
}
"""Options with which gridtui could not track a job, and what to do instead."""


def build_options(spec: Spec, settings: SlurmSettings) -> dict[str, str]:
    """Return the values of sbatch's options by their long names. A flag has the value "". Raises UsageError.

    The job's needs override the settings, and its engine options override both.
    """
    _reject_unsupported(spec)
    job_options = spec.engine_options
    has_task_option = any(name.startswith("ntasks") for name in job_options)
    if spec.mpi and not has_task_option:
        processes = count_processes(spec)  # one for each GPU, or else one for each CPU
        job_options = {"ntasks-per-node": str(processes), **job_options}
    else:
        processes = _count_tasks(job_options)
    if spec.nodes > 1:
        job_options = {**job_options, "nodes": str(spec.nodes)}

    options = {"nodes": "1"}
    if settings.partition:
        options["partition"] = settings.partition
    options.update(settings.options)
    _add_needs(options, spec, job_options, processes)
    options.update(job_options)
    _add_gpus(options, spec, job_options)  # this comes after the job's options, because it extends their `gres`
    if "requeue" not in options:  # gridtui does the retries itself
        options["no-requeue"] = ""

    for name, value in options.items():
        _check_option(name, value)
    return options


def _count_tasks(options: Mapping[str, str]) -> int:
    """Return the number of processes ("tasks" in Slurm) that the options ask for, or 1."""
    count = 1
    for name in ("ntasks", "ntasks-per-node"):
        value = options.get(name, "")
        if _POSITIVE_NUMBER.fullmatch(value):
            count = max(count, int(value))
    return count


def _add_needs(options: dict[str, str], spec: Spec, job_options: Mapping[str, str], processes: int) -> None:
    """Add the options for the job's CPUs, memory, disk space and time. Remove those that sbatch would find in conflict.

    `job_options` are the job's own options, which the caller adds later. Its CPUs are divided among `processes`.
    """
    needs = spec.needs
    options["cpus-per-task"] = str(max(1, math.ceil(needs.cpus / processes)))
    # sbatch does not accept --cpus-per-task together with --cpus-per-gpu. Drop ours if it asks for only 1 CPU.
    if "cpus-per-gpu" in job_options and needs.cpus <= processes:
        del options["cpus-per-task"]

    # sbatch does not accept --mem together with --mem-per-cpu or --mem-per-gpu.
    if needs.memory:
        # The job's memory replaces such an option from the settings.
        for name in list(options):
            if name.startswith("mem-per-"):
                del options[name]
        options["mem"] = _format_size(needs.memory)
    if any(name.startswith("mem-per-") for name in job_options):
        # The job's own option wins over --mem, whether that is from the settings or from the lines above.
        options.pop("mem", None)

    if needs.disk:
        options["tmp"] = _format_size(needs.disk)
    if needs.wall is not None:  # the time limit, in seconds
        minutes = max(1, math.ceil(needs.wall / 60))
        options["time"] = str(minutes)


def _add_gpus(options: dict[str, str], spec: Spec, job_options: Mapping[str, str]) -> None:
    """Add the job's GPUs to the option `gres` (generic resources), unless the job's own options ask for GPUs."""
    job_resources = job_options.get("gres", "")
    has_gpu_option = "gpu" in job_resources or any(name in job_options for name in _GPU_OPTIONS)
    if spec.needs.gpus and not has_gpu_option:
        resources = f"gpu:{spec.needs.gpus},{job_resources}"
        options["gres"] = resources.rstrip(",")  # it ends in a comma if `job_resources` is empty


def _format_size(size: int) -> str:
    """Return bytes as whole MiB, rounded up: `512M`."""
    mebibytes = math.ceil(size / _MIB)
    return f"{mebibytes}M"


def _reject_unsupported(spec: Spec) -> None:
    """Raise UsageError if the job uses a feature that this engine does not have."""

    def reject(option: str, hint: str) -> NoReturn:
        raise UsageError(f"cannot use {option} with Slurm", hint=hint)

    if spec.sandbox.image:
        reject("--image", "start the container in the job's command")
    if spec.sandbox.least > SandboxLevel.PLAIN:  # `least` is the weakest isolation that the job accepts
        reject("--sandbox", "use --engine ssh")
    if any(mount.inside not in ("", mount.path) for mount in spec.sandbox.mounts):
        reject("--mount with another path", "Slurm's jobs see all directories of their node")
    if spec.idle:
        reject("--idle", "use a preemptible partition, or --engine ssh")
    if spec.needs.gpu_share:
        reject("a part of a GPU", "use --gpus 1")
    if spec.needs.gpu_id:
        reject("--gpu-id", "use --gpus")
    if spec.needs.gpu_memory:
        reject("--gpu-memory", "use --engine-option gres=gpu:TYPE:1, or --where")


def _check_option(name: str, value: str) -> None:
    """Raise UsageError if an option is malformed, or if gridtui could not track a job that has it."""
    if not re.fullmatch(r"[a-z][a-z0-9_-]+", name) or not value.isprintable():
        shown_name = clean(name, 60)
        raise UsageError(
            f"invalid Slurm option {shown_name!r}", hint="use a long name of sbatch without --: partition=gpu"
        )
    if name == "exclude" and not re.fullmatch(r"[\w.,\[\]/-]+", value):  # it becomes a line of the script
        shown_value = clean(value, 60)
        raise UsageError(f"invalid list of nodes {shown_value!r}", hint="write exclude=node[1-3],gpu7")
    for reserved, hint in _RESERVED.items():
        if reserved.startswith(name):  # sbatch accepts abbreviations
            raise UsageError(f"cannot set Slurm's option {reserved}", hint=hint)
    if name.startswith("sig"):  # --signal, or an abbreviation of it
        # In a value such as `B:USR1@60`, the flag B sends the signal to the batch shell, which is gridtui's.
        flags, _, _ = value.upper().rpartition(":")
        if "B" in flags:
            raise UsageError("cannot signal Slurm's batch shell", hint="remove B: and start the program with srun")


def format_options(options: Mapping[str, str]) -> list[str]:
    """Return arguments such as `--mem=512M`. An option with an empty value becomes a flag, such as `--hold`."""
    arguments = []
    for name, value in options.items():
        arguments.append(f"--{name}={value}" if value else f"--{name}")
    return arguments


def format_ranges(numbers: Iterable[int]) -> str:
    """Return numbers in Slurm's notation for ranges: 1, 2, 3 and 7 become `1-3,7`."""
    runs: list[list[int]] = []
    for number in sorted(numbers):
        if runs and runs[-1][-1] == number - 1:
            runs[-1].append(number)
        else:
            runs.append([number])
    return ",".join(_format_run(run) for run in runs)


def _format_run(run: list[int]) -> str:
    """Return consecutive numbers as `FIRST-LAST`, and a single one as it is."""
    if len(run) == 1:
        return str(run[0])
    return f"{run[0]}-{run[-1]}"


def could_fit(node: SlurmNode, spec: Spec, options: Mapping[str, str]) -> bool:
    """Whether the node is in the job's partition and large enough. Other options may still rule it out."""
    # Without the option, this gives "", which stands for the default partition in `node.partitions`.
    partitions = options.get("partition", "").split(",")
    if not any(partition in node.partitions for partition in partitions):
        return False
    needs = spec.needs
    summary = node.summary
    return (
        needs.cpus <= (summary.cpus or 0)
        and needs.memory <= (summary.memory or 0)
        and needs.gpus <= (summary.gpus or 0)
        and needs.disk <= node.disk
    )
