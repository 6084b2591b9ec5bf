"""Build the wrapper, a script that runs attempts under a scheduler, and parse its reports.

An attempt is one run of a job. One wrapper serves several attempts of a submission. Run it as `sh SCRIPT POSITION NODE`
in the attempt's directory. POSITION says which of the requests to run, counted from 0.

The wrapper unpacks `inputs.tar`, if present, into `work/` and runs the job there. It prints the job's output within
`output_limit`, enforces `wall` and forwards SIGTERM. At the end it writes the file `report` atomically, and exits with
the job's status.

After SIGTERM the cause is CANCELLED, because only the scheduler knows why it was sent. After SIGKILL there is no
report. The job has its own session, so the scheduler must track descendants.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path

from ..._base.scripts import read_stripped_script
from ...ssh import quote
from ..model import AttemptKey, AttemptReport, Spec, StartRequest, UnfetchedFiles
from ..runner import wire
from ..runner.command import build_scripts, build_variables

RUNNER_FILES_SCRIPT = Path(__file__).parents[1] / "runner" / "files.sh"
"""The part of the runner that counts the files that a job has written."""
MAX_REPORT_BYTES = 4096

_WRAPPER_SCRIPT = Path(__file__).with_name("wrapper.sh")
_NODE_VARIABLES = ("GRIDTUI_NODE", "SLURM_JOB_NODELIST", "SLURM_NODELIST")
"""The variables whose value is the wrapper's argument NODE."""
_MAX_WALL_SECONDS = 1e10
_MAX_REPORT_LINE_BYTES = 1000


def group_requests(requests: Iterable[StartRequest]) -> list[list[StartRequest]]:
    """Group the requests that can be submitted together: those of one submission that may use the same nodes."""
    groups: dict[object, list[StartRequest]] = {}
    for request in requests:
        submission_and_nodes = (request.key.id.number, request.allowed, request.excluded)
        groups.setdefault(submission_and_nodes, []).append(request)
    return list(groups.values())


def build_wrapper(requests: Sequence[StartRequest], *, under_slurm: bool = False) -> bytes:
    """Return one script for requests with the same specification. The head of wrapper.sh explains its variables.

    With `under_slurm`, the job keeps the variables that Slurm has set, except for the array index.
    """
    first = requests[0]
    spec = first.spec
    if under_slurm:
        # For any other engine, `build_scripts` would imitate parts of Slurm.
        first = replace(first, engine="slurm")
    # The scripts are the same for all requests. The variables differ, so the functions gt_export_N set those.
    scripts = build_scripts(first, variables=False)

    variables = {
        "gt_limit": str(spec.output_limit),
        "gt_wall": str(_convert_wall(spec)),
        "gt_project": spec.project,
        # Only a project's files keep their modification times. With `m`, tar gives files the current time.
        "gt_tar": "-xopf" if spec.project else "-xopmf",
        "gt_has_inputs": "1" if spec.inputs else "",
        "gt_cmd_text": scripts.command.decode("utf-8", "surrogateescape"),
        "gt_script_text": scripts.script.decode("utf-8", "surrogateescape"),
    }
    lines = ["#!/bin/sh"]
    # The job's text may have #SBATCH lines of its own. sbatch ignores them, because it stops looking for such lines at
    # the first command, which is the assignment of `gt_limit`.
    for name, value in variables.items():
        lines.append(f"{name}={quote(value)}")
    for position, request in enumerate(requests):
        export = _build_export(request, under_slurm)
        lines.append(define_function(f"gt_export_{position}", [export]))
    lines.append(read_stripped_script(RUNNER_FILES_SCRIPT, _WRAPPER_SCRIPT))

    # sbatch rejects a script that contains CRLF. All carriage returns are inside single quotes. So we put '' between
    # the two characters, which closes and reopens the quotes, and leaves the text the same for the shell.
    text = "\n".join(lines).replace("\r\n", "\r''\n")
    return text.encode("utf-8", "surrogateescape")


def define_function(name: str, commands: Iterable[str]) -> str:
    """Return the definition of a shell function that runs these commands. Without any, it does nothing."""
    body = "\n".join(commands) or ":"
    return name + "() {\n" + body + "\n}"


def _convert_wall(spec: Spec) -> int:
    """Return the job's time limit in hundredths of a second, or 0 if it has none."""
    if spec.needs.wall is None:
        return 0
    seconds = min(spec.needs.wall, _MAX_WALL_SECONDS)
    return max(1, round(seconds * 100))


def _build_export(request: StartRequest, under_slurm: bool) -> str:
    """Return the shell command that exports an attempt's variables. It expects the node's name in `$2`.

    With `under_slurm`, the variables with which gridtui imitates Slurm are left out, because Slurm sets the real ones.
    Only the array index stays ours, since Slurm's may differ from it.
    """
    variables = dict(pair.split("=", 1) for pair in build_variables(request))
    if under_slurm:
        variables = {name: value for name, value in variables.items() if not name.startswith("SLURM_")}
        if request.key.id.index is not None:
            variables["SLURM_ARRAY_TASK_ID"] = str(request.key.id.index)

    words = ["export"]
    for name, value in variables.items():
        if name in _NODE_VARIABLES:
            words.append(f'"{name}=$2"')
        else:
            words.append(quote(f"{name}={value}"))
    return " ".join(words)


def parse_report(key: AttemptKey, node: str, text: bytes) -> AttemptReport:
    """Parse the file `report`, or its first line. If it is invalid, the attempt is reported as LOST."""
    first_line, _, _ = text[:_MAX_REPORT_LINE_BYTES].partition(b"\n")
    # With this prefix, the line is what the runner of the engine `ssh` would send.
    prefix = f"{key} ended ".encode()
    report = wire.parse_report(prefix + first_line, node)
    assert report is not None
    has_printed_nothing = b" wrote=0 " in first_line  # `wrote` counts the bytes of the job's output
    return replace(report, no_output=has_printed_nothing)


def parse_files(text: bytes) -> UnfetchedFiles:
    """Return the files that the job wrote, from the whole file `report`."""
    lines = text[:MAX_REPORT_BYTES].rstrip(b"\n").split(b"\n")
    return wire.parse_files(lines)
