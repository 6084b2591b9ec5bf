"""Build the script that runs attempts under a scheduler, and parse its reports.

Run it as `sh SCRIPT POSITION NODE` in the attempt's directory; POSITION counts the requests from 0. It unpacks `inputs.tar`, if present, into
`work/` and runs the job there. It prints the job's output within `output_limit`, enforces `wall`, forwards SIGTERM, writes the file `report`
atomically and exits with the job's status. After SIGTERM the cause is CANCELLED: only the scheduler knows why it was sent. After SIGKILL
there is no report. The job has its own session, so the scheduler must track descendants.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path

from ...ssh import quote
from ..model import AttemptKey, AttemptReport, StartRequest, UnfetchedFiles
from ..runner import wire
from ..runner.command import build_scripts, build_variables

_NODE_VARIABLES = ("GRIDTUI_NODE", "SLURM_JOB_NODELIST", "SLURM_NODELIST")


def build_wrapper(requests: Sequence[StartRequest], *, under_slurm: bool = False) -> bytes:
    """Return one script for requests with the same specification. `under_slurm` keeps Slurm's variables, except the array index."""
    spec = requests[0].spec
    scripts = build_scripts(replace(requests[0], engine="slurm") if under_slurm else requests[0], variables=False)
    command, script = (quote(text.decode("utf-8", "surrogateescape")) for text in (scripts.command, scripts.script))
    dated = '"$MARK_START"' if spec.inputs else "''"
    lines = [
        "#!/bin/sh",
        # A command comes first, so that sbatch does not read the job's own #SBATCH lines.
        f"gt_limit={spec.output_limit} gt_wall={0 if spec.needs.wall is None else max(1, round(min(spec.needs.wall, 1e10) * 100))}",
        f"gt_project={quote(spec.project)} gt_tar={'-xopf' if spec.project else '-xopmf'}",
        f"gt_write_job() {{ printf '%s\\n%s' {dated} {command} >cmd && printf %s {script} >script; }}",
        "gt_export() { case $1 in",
        *(f"{at}) export {_quote_variables(request, under_slurm)} ;;" for at, request in enumerate(requests)),
        '*) echo "invalid position $1"; return 1 ;; esac; }',
        _read_body(),
    ]
    # sbatch rejects a script that contains CRLF. All carriage returns are inside single quotes.
    return "\n".join(lines).replace("\r\n", "\r''\n").encode("utf-8", "surrogateescape")


def _quote_variables(request: StartRequest, under_slurm: bool) -> str:
    pairs = dict(pair.split("=", 1) for pair in build_variables(request))
    if under_slurm:
        pairs = {name: value for name, value in pairs.items() if not name.startswith("SLURM_")}
        if request.key.id.index is not None:
            pairs["SLURM_ARRAY_TASK_ID"] = str(request.key.id.index)
    return " ".join(
        f'"{name}=$2"' if name in _NODE_VARIABLES else quote(f"{name}={value}") for name, value in pairs.items()
    )


@cache
def _read_body() -> str:
    here = Path(__file__).parent
    return "".join(path.read_text("utf-8") for path in (here.parent / "runner" / "files.sh", here / "wrapper.sh"))


def parse_report(key: AttemptKey, node: str, text: bytes) -> AttemptReport:
    """Parse the file `report`, or its first line. An invalid one gives LOST."""
    line = text[:1000].partition(b"\n")[0]
    report = wire.parse_report(f"{key} ended ".encode() + line, node)
    assert report is not None
    return replace(report, no_output=b" wrote=0 " in line)


def parse_files(text: bytes) -> UnfetchedFiles:
    """Return the files that the job wrote, from the whole file `report` (at most 4 kB)."""
    return wire.parse_files(text[:4096].rstrip(b"\n").split(b"\n"))
