"""Translate a specification into options of sbatch(1)."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping
from itertools import groupby

from ....errors import UsageError
from ....model import clean
from ....settings import SlurmSettings
from ...model import SandboxLevel, Spec
from ...runner.command import count_processes
from .replies import SlurmNode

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
    """Return values by long name, "" for a flag. Later sources win: settings, needs, engine options. Raises UsageError."""
    _reject_unsupported(spec)
    needs = spec.needs
    own = spec.engine_options
    counts = (own.get(name, "") for name in ("ntasks", "ntasks-per-node"))
    tasks = max((int(text) for text in counts if re.fullmatch(r"[1-9][0-9]{0,8}", text)), default=1)
    if spec.mpi and not any(name.startswith("ntasks") for name in own):
        tasks = count_processes(spec)
        own = {"ntasks-per-node": str(tasks), **own}
    if spec.nodes > 1:
        own = {**own, "nodes": str(spec.nodes)}
    options = {"nodes": "1", **({"partition": settings.partition} if settings.partition else {}), **settings.options}
    options["cpus-per-task"] = str(max(1, math.ceil(needs.cpus / tasks)))
    if needs.memory:
        options = {name: value for name, value in options.items() if not name.startswith("mem-per-")}
        options["mem"] = f"{math.ceil(needs.memory / 2**20)}M"
    if any(name.startswith("mem-per-") for name in own):
        options.pop("mem", "")
    if "cpus-per-gpu" in own and needs.cpus <= tasks:
        del options["cpus-per-task"]
    if needs.disk:
        options["tmp"] = f"{math.ceil(needs.disk / 2**20)}M"
    if needs.wall is not None:
        options["time"] = str(max(1, math.ceil(needs.wall / 60)))
    options |= own
    if needs.gpus and "gpu" not in own.get("gres", "") and own.keys().isdisjoint(_GPU_OPTIONS):
        options["gres"] = f"gpu:{needs.gpus},{own.get('gres', '')}".rstrip(",")
    if "requeue" not in options:
        options["no-requeue"] = ""
    for name, value in options.items():
        _check_option(name, value)
    return options


def _reject_unsupported(spec: Spec) -> None:
    for used, option, hint in (
        (spec.sandbox.image, "--image", "start the container in the job's command"),
        (spec.sandbox.least > SandboxLevel.PLAIN, "--sandbox", "use --engine ssh"),
        (
            any(mount.inside not in ("", mount.path) for mount in spec.sandbox.mounts),
            "--mount with another path",
            "Slurm's jobs see all directories of their node",
        ),
        (spec.idle, "--idle", "use a preemptible partition, or --engine ssh"),
        (spec.needs.gpu_share, "a part of a GPU", "use --gpus 1"),
        (spec.needs.gpu_id, "--gpu-id", "use --gpus"),
        (spec.needs.gpu_memory, "--gpu-memory", "use --engine-option gres=gpu:TYPE:1, or --where"),
    ):
        if used:
            raise UsageError(f"cannot use {option} with Slurm", hint=hint)


def _check_option(name: str, value: str) -> None:
    if not re.fullmatch(r"[a-z][a-z0-9_-]+", name) or not value.isprintable():
        raise UsageError(
            f"invalid Slurm option {clean(name, 60)!r}", hint="use a long name of sbatch without --: partition=gpu"
        )
    if name == "exclude" and not re.fullmatch(r"[\w.,\[\]/-]+", value):  # it becomes a line of the script
        raise UsageError(f"invalid list of nodes {clean(value, 60)!r}", hint="write exclude=node[1-3],gpu7")
    for reserved, hint in _RESERVED.items():
        if reserved.startswith(name):  # sbatch accepts abbreviations
            raise UsageError(f"cannot set Slurm's option {reserved}", hint=hint)
    if name.startswith("sig") and "B" in value.upper().rpartition(":")[0]:
        raise UsageError("cannot signal Slurm's batch shell", hint="remove B: and start the program with srun")


def format_options(options: Mapping[str, str]) -> list[str]:
    return [f"--{name}={value}" if value else f"--{name}" for name, value in options.items()]


def format_ranges(numbers: Iterable[int]) -> str:
    """Return `1-3,7`."""
    runs = (
        [index for _, index in run] for _, run in groupby(enumerate(sorted(numbers)), lambda pair: pair[1] - pair[0])
    )
    return ",".join(f"{run[0]}-{run[-1]}" if run[1:] else str(run[0]) for run in runs)


def could_fit(node: SlurmNode, spec: Spec, options: Mapping[str, str]) -> bool:
    """Whether the node is in the job's partition and large enough. Other options may still rule it out."""
    needs = spec.needs
    has = node.summary
    return (
        not set(options.get("partition", "").split(",")).isdisjoint(node.partitions)
        and needs.cpus <= (has.cpus or 0)
        and needs.memory <= (has.memory or 0)
        and needs.gpus <= (has.gpus or 0)
        and needs.disk <= node.disk
    )
