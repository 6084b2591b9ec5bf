"""The table of job fields, which defines both the command-line options and the keys of job files.

docs/reference/jobs.md lists them.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Any

from ...errors import UsageError
from ...model import amounts
from ..model import MAX_NODES
from . import arrays, parsers


class FieldShape(StrEnum):
    """How a field is written."""

    ONE = "one"
    MANY = "many"
    """A repeatable option; a list in YAML."""
    PAIRS = "pairs"
    """A repeatable `KEY=VALUE` option; a mapping in YAML."""
    FLAG = "flag"


@dataclass(frozen=True, slots=True)
class JobField:
    """A job field. `key` is its name in YAML, with dashes as in the option."""

    key: str
    shape: FieldShape
    help: str
    metavar: str = ""
    read: Callable[[str, Path], Any] = lambda text, _: text
    """Parse one value, given the directory for relative paths. Raises UsageError."""
    option: str = ""
    """The option name if it differs from the key: the singular, for repeatable options."""

    @property
    def value(self) -> str:
        """The key in the values for `build_submission`."""
        return self.key.replace("-", "_")

    @property
    def flag(self) -> str:
        """The command-line option, such as `--cpus`."""
        return f"--{self.option or self.key}"


def _ignore_directory(read: Callable[[str], Any]) -> Callable[[str, Path], Any]:
    """Adapt a parser that takes only a text, so that it can be a `JobField.read`."""
    return lambda text, _: read(text)


def _integer_parser(minimum: int, maximum: int) -> Callable[[str, Path], int]:
    return lambda text, _: parsers.parse_integer(text, minimum, maximum)


def _parse_duration(text: str, _: Path) -> float:
    return amounts.parse_duration(text, most=parsers.MAX_SECONDS)


def _parse_wall(text: str, _: Path) -> float:
    return amounts.parse_positive_duration(text, most=parsers.MAX_SECONDS)


def _parse_path(text: str, folder: Path) -> str:
    return str(parsers.make_absolute(text, folder))


def _parse_data(text: str, folder: Path) -> str:
    """Make the path of a data set absolute, without following a link in its last part.

    For example, `../data` may be a link to `/mnt/set7`. The job expects the name `data`, but `make_absolute` would
    follow the link, as it does in any path that has `..`. So only the parent directory is passed to it.
    """
    path = Path(text)
    has_parent_and_name = len(path.parts) > 1 and path.name not in ("", "..")
    if not has_parent_and_name:
        return _parse_path(text, folder)
    parent = parsers.make_absolute(str(path.parent), folder)
    return str(parent / path.name)


def _parse_secret(text: str, _: Path) -> str:
    """Parse the name of a variable that holds a secret. `NAME=VALUE` is refused."""
    if "=" in text:
        raise UsageError("invalid secret: others can read a command line", hint="export it, and give only its name")
    parsers.check_variable(text, value="")  # there is no value here, so this checks only the name
    return text


def _parse_where(text: str, _: Path) -> str:
    """Parse a selection of nodes. Only the syntax is checked, because resolving names needs an inventory."""
    from ...inventory import select

    select(text)  # raises an error for invalid syntax
    return text.strip()


ONE = FieldShape.ONE
MANY = FieldShape.MANY
PAIRS = FieldShape.PAIRS
FLAG = FieldShape.FLAG

_ALL = (
    JobField(
        "name",
        ONE,
        "Name the job.  [default: the script's or the command's name]",
        "NAME",
        _ignore_directory(parsers.parse_name),
    ),
    JobField("labels", PAIRS, "Add a label.", "KEY=VALUE", _ignore_directory(parsers.parse_label), "label"),
    JobField("where", ONE, "Run only on matching nodes: `gpu.mem>=8G & arch=x86_64 & @render`.", "SEL", _parse_where),
    JobField(
        "cpus", ONE, "Reserve CPUs; fractions are allowed.  [default: 1]", "N", _ignore_directory(parsers.parse_cpus)
    ),
    JobField(
        "nodes",
        ONE,
        "Run on N nodes at once, each with these resources.  [default: 1]",
        "N",
        _integer_parser(1, MAX_NODES),
    ),
    JobField("mpi", FLAG, "Run under Open MPI, with one process per CPU, or per GPU if there are any."),
    JobField("memory", ONE, "Reserve and limit memory: `8G`.", "SIZE", _ignore_directory(amounts.parse_size)),
    JobField(
        "gpus",
        ONE,
        "Reserve GPUs, or with 0.25 a part of one (not enforced).",
        "N",
        _ignore_directory(parsers.parse_gpus),
    ),
    JobField(
        "gpu-id",
        ONE,
        "Take these cards, as `gridtui gpus` names them: `0,2`.",
        "IDS",
        _ignore_directory(parsers.parse_gpu_ids),
    ),
    JobField("gpu-memory", ONE, "Require free memory on each GPU.", "SIZE", _ignore_directory(amounts.parse_size)),
    JobField("disk", ONE, "Require free disk space.", "SIZE", _ignore_directory(amounts.parse_size)),
    JobField("wall", ONE, "Terminate the job after this time: `90s`, `2h30m`.", "TIME", _parse_wall),
    JobField("retries", ONE, "Retry a failed job up to N times.  [default: 0]", "N", _integer_parser(0, 1000)),
    JobField(
        "priority",
        ONE,
        "Set the priority among your jobs: -1000 to 1000, highest first.",
        "N",
        _integer_parser(-1000, 1000),
    ),
    JobField(
        "env",
        PAIRS,
        "Set an environment variable; `NAME` alone copies the local value.",
        "NAME[=VALUE]",
        lambda text, _: parsers.parse_variable(text, os.environ),
    ),
    JobField("secrets", MANY, "Pass a local variable without storing it anywhere.", "NAME", _parse_secret, "secret"),
    JobField("secret-files", MANY, "Pass the variables of a .env file likewise.", "FILE", _parse_path, "secret-file"),
    JobField("user", ONE, "Run as this login of the node.  [default: its job login]", "LOGIN"),
    JobField(
        "inputs", MANY, "Copy a file or directory into the job directory.", "PATH[:NAME]", parsers.parse_input, "input"
    ),
    JobField(
        "outputs",
        MANY,
        "Fetch matching files when the job ends: `*.png`.",
        "GLOB",
        _ignore_directory(parsers.parse_pattern),
        "output",
    ),
    JobField(
        "into",
        ONE,
        "Store outputs in this directory: `out/{index}`.  [default: job-{number}/{index}]",
        "DIR",
        parsers.parse_destination,
    ),
    JobField(
        "project",
        ONE,
        "Run in a copy of this directory and fetch its changes, like `gridtui run`.",
        "DIR",
        _parse_path,
    ),
    JobField(
        "data",
        MANY,
        "Send a data set once per node, even if it is ignored. The project's jobs share it, read-only.",
        "DIR",
        _parse_data,
    ),
    JobField("fresh", FLAG, "Empty the project's workspaces on all nodes: drop ignored products, and venvs too."),
    JobField("delete", FLAG, "Set aside the project's sources that the job deletes."),
    JobField(
        "checkpoints",
        MANY,
        "Save matching files while the job runs; the next attempt starts with them.",
        "GLOB",
        _ignore_directory(parsers.parse_pattern),
        "checkpoint",
    ),
    JobField(
        "sandbox",
        ONE,
        "Choose the sandbox: plain, bwrap, systemd or container; `bwrap+` means bwrap or stronger.",
        "LEVEL[+]",
        _ignore_directory(parsers.parse_sandbox),
    ),
    JobField("network", FLAG, "Allow network access."),
    JobField("image", ONE, "Run in a container with this image.", "IMAGE"),
    JobField(
        "mounts",
        MANY,
        "Mount a directory of the node in the sandbox.",
        "PATH[:INSIDE][:rw]",
        _ignore_directory(parsers.parse_mount),
        "mount",
    ),
    JobField("late-inputs", FLAG, "Read the inputs when each job starts, not now."),
    JobField(
        "log",
        ONE,
        "Copy the job's log to a local file: `logs/{id}.txt`.",
        "FILE",
        lambda text, folder: parsers.parse_destination(text, folder, "file"),
    ),
    JobField(
        "requirements",
        ONE,
        "Install the Python packages of a requirements.txt, uv.lock or pyproject.toml.",
        "FILE",
        parsers.read_requirements,
    ),
    JobField("pack", FLAG, "Fill one node before the next one."),
    JobField("notify", FLAG, "Send a notification when the job or the whole array has ended."),
    JobField(
        "output-limit",
        ONE,
        "Limit the size of the job's log.  [default: 16M; 1G for a project]",
        "SIZE",
        _ignore_directory(amounts.parse_size),
    ),
    JobField("array", ONE, "Run one job for each index.", "1-1000[:STEP][%N]", _ignore_directory(arrays.parse_array)),
    JobField(
        "at-once", ONE, "Run at most N jobs of the array at once.", "N", _integer_parser(1, arrays.MAX_ARRAY_SIZE)
    ),
    JobField(
        "licences",
        PAIRS,
        "Reserve units of a licence or other resource from the settings.",
        "NAME[=N]",
        _ignore_directory(parsers.parse_licence),
        "licence",
    ),
    JobField(
        "after",
        MANY,
        "Start after these jobs succeed, end (`:any`) or fail (`:failed`).",
        "ID[:HOW]",
        _ignore_directory(arrays.parse_after),
    ),
    JobField("hold", FLAG, "Hold the job until it is released."),
    JobField(
        "verify",
        ONE,
        "Run on nodes of different owners until N results agree, in at most M runs.",
        "N[/M]",
        _ignore_directory(parsers.parse_verification),
    ),
    JobField(
        "verify-with",
        ONE,
        "Compare two results with this local command; exit status 0 means equal.",
        "COMMAND",
    ),
    JobField(
        "verify-sample",
        ONE,
        "Check only this share of a reliable node's results: `10%`.",
        "PERCENT",
        _ignore_directory(parsers.parse_percentage),
    ),
    JobField(
        "engine",
        ONE,
        "Run with this engine: ssh, slurm, htcondor or kubernetes.  [default: $GRIDTUI_ENGINE, or as configured]",
        "NAME",
        _ignore_directory(parsers.parse_engine),
    ),
    JobField(
        "engine-options",
        PAIRS,
        "Pass an option to the engine: `partition=gpu`, `exclusive`.",
        "KEY[=VALUE]",
        _ignore_directory(parsers.parse_engine_option),
        "engine-option",
    ),
)

FIELDS: Mapping[str, JobField] = {field.key: field for field in _ALL}

IDLE: Mapping[str, JobField] = {
    field.key: field
    for field in (
        JobField(
            "after", ONE, "Require this time without keyboard or mouse input.  [default: 15m]", "TIME", _parse_duration
        ),
        JobField(
            "load",
            ONE,
            "Allow this much background load per core.  [default: 0.3]",
            "N",
            _ignore_directory(parsers.parse_load),
        ),
        JobField(
            "hours",
            ONE,
            "Run only during these hours: `22:00-06:00`.",
            "FROM-TO",
            _ignore_directory(parsers.parse_hours),
        ),
        JobField("battery", FLAG, "Also run on battery power."),
        JobField(
            "freeze", ONE, "Freeze the job this long after the owner returns.  [default: 0]", "TIME", _parse_duration
        ),
        JobField(
            "evict", ONE, "Evict the job once it has been frozen this long.  [default: 10m]", "TIME", _parse_duration
        ),
        JobField(
            "grace",
            ONE,
            "Wait this long between SIGTERM and SIGKILL on eviction.  [default: 10s]",
            "TIME",
            _parse_duration,
        ),
    )
}
"""Fields of idle jobs: `--idle-hours`, `idle: {hours: ...}`."""
