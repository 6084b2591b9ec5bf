"""Build the shell command of an attempt, including its environment variables."""

from __future__ import annotations

import math
import os
import re
from dataclasses import dataclass
from functools import cache, lru_cache
from pathlib import Path

from ...model.engines import may_use_runner
from ...ssh import quote
from ..model import STDIN_INPUT, SandboxLevel, Spec, StartRequest, get_checkout, uses_terminal, uses_workspace
from ..spec import arrays, headers

MAX_EXTRA_BYTES = 2000
"""Per-element variables up to this size are sent separately, so that an array can share one command."""

_find_schedulers = lru_cache(maxsize=64)(headers.find_schedulers)
_count_tasks = lru_cache(maxsize=64)(headers.count_tasks)
_read_memory_per_cpu = lru_cache(maxsize=64)(headers.read_memory_per_cpu)
_INSTALL_SRUN = """gt_bin={directory}/tmp; [ -w "$gt_bin" ] || gt_bin=${{TMPDIR:-/tmp}}; gt_bin=$gt_bin/.gridtui-bin
mkdir -p "$gt_bin" && printf %s {script} >"$gt_bin/srun" && chmod 755 "$gt_bin/srun" && PATH=$gt_bin:$PATH
"""
_READ_SECRETS = """[ "${{GRIDTUI_SECRETS+1}}" ] || {{ GRIDTUI_SECRETS=$(cat {directory}/.gridtui-secrets) && rm {directory}/.gridtui-secrets; }} || exit
export GRIDTUI_SECRETS
"""
"""From a FIFO of the keeper, because sandboxes would put variables into command lines and files."""
_ADD_TOOLS = """[ ! -s {directory}/.gridtui-tools ] || PATH=$PATH:$(cat {directory}/.gridtui-tools)
"""


@dataclass(frozen=True, slots=True)
class JobScripts:
    command: bytes
    """Run by `/bin/sh`; the same for all elements of an array."""
    script: bytes
    """The script, if the job starts with `#!`."""
    extra: bytes
    """One line of per-element variables, run before the command."""


def build_scripts(
    request: StartRequest, *, variables: bool = True, session: str = "", has_secrets: bool = True
) -> JobScripts:
    """Build the scripts. Exports come first, so that the job's own text cannot affect how they are parsed.

    Without `variables`, the caller exports those of `build_variables`. `session` is a command for a terminal that enters the attempt.
    """
    spec = request.spec
    if uses_terminal(spec) and not session:
        text = build_scripts(request, session=spec.command).script
        return JobScripts(_encode(f"gt_status=129\n{_read_script('shell')}"), text, b"")
    temporary = '"$GRIDTUI_DIR/tmp"' if request.level is SandboxLevel.PLAIN or session else "/tmp"  # noqa: S108
    schedulers = _find_schedulers(spec.command)
    env = {"PYTHONUNBUFFERED": "1", "OMP_NUM_THREADS": str(math.ceil(spec.needs.cpus) or 1)} if spec.project else {}
    if spec.has_ranks:
        env["OMP_NUM_THREADS"] = str(max(1, int(spec.needs.cpus / count_processes(spec))))
    exports = "".join(f"export {quote(f'{name}={value}')}\n" for name, value in {**env, **spec.env}.items())
    secrets = ""
    if (spec.secrets or spec.secret_files) and has_secrets:
        secrets = _READ_SECRETS.format(directory=temporary.replace("$GRIDTUI_DIR", "${0%/*}"))
        exports += 'eval "$GRIDTUI_SECRETS"; unset GRIDTUI_SECRETS\n'
    if spec.project and may_use_runner(request.engine):
        exports += _ADD_TOOLS.format(directory=temporary)
    if uses_workspace(spec) and not request.level:
        root = os.path.relpath("/", f"/{get_checkout(spec).folder}")
        check = quote("/bin/sh", "-c", _read_script("editable"), "sh", root, spec.command[:10_000])
        exports += (
            f"[ ! -e {root}/pyproject.toml ] && [ ! -e {root}/setup.py ] && [ ! -e pyproject.toml ] || {check} >&2\n"
        )
    if not session and any(job_input.name == STDIN_INPUT for job_input in spec.inputs):
        exports += f"exec <{STDIN_INPUT} && rm {STDIN_INPUT}\n"
    directory = "$GRIDTUI_DIR" if spec.project or spec.has_ranks or session else "${0%/*}"
    for mark, folder in (("#SBATCH", "SLURM_SUBMIT_DIR"), ("#PBS", "PBS_O_WORKDIR")):
        if mark in schedulers:  # such scripts usually cd there to find their files
            exports += f'export {folder}="$PWD"\n'
    if "#SBATCH" in schedulers and request.engine != "slurm":
        exports += _INSTALL_SRUN.format(directory=directory, script=quote(_read_script("srun")))
    if (spec.project or spec.checkpoints or spec.has_ranks) and not session:
        # The shell then waits for its program, and the sandbox for the shell.
        exports += "trap 'exit 143' TERM; trap 'exit 130' INT\n"
    script = ""
    command = session or spec.command
    if command.startswith("#!"):
        script = command if command.endswith("\n") else f"{command}\n"
        command = f'exec {_parse_shebang(command)} "{directory}/script"{spec.arguments and " "}{spec.arguments}'
    prologue = ""
    if spec.has_ranks and not session:
        prologue, command = _wrap_ranks(request, command)
    if spec.project or session:
        has_login = session or (request.level is SandboxLevel.PLAIN and request.engine != "kubernetes")
        values = {"setup": exports, "command": command, "terminal": "1" if session else ""}
        values["folder"] = (
            get_checkout(spec).folder if request.level and not session else ""
        )  # a sandbox starts in the root
        exports = " ".join(f"gt_{name}={quote(value)}" for name, value in values.items())
        exports = f"{exports} gt_shell={'${SHELL:-/bin/sh}' if has_login else ''}\n"
        command = _read_script("project")
    exports = secrets + prologue + exports
    per_element = f"export {quote(*build_variables(request))}" if variables else ""
    if "\n" in per_element or len(_encode(per_element)) > MAX_EXTRA_BYTES:
        attempt = f"GRIDTUI_ATTEMPT={request.key.attempt}"  # a backlog replaces it for further attempts
        others = (pair for pair in build_variables(request) if pair != attempt)
        exports = f"export {quote(*others)}\n{exports}"
        per_element = f"export {attempt}"
    return JobScripts(_encode(f"{exports}{command}\n"), _encode(script), _encode(per_element))


def count_processes(spec: Spec) -> int:
    """Return the processes per node of a job with ranks."""
    return spec.needs.gpus or (max(1, int(spec.needs.cpus)) if spec.mpi else 1)


def _wrap_ranks(request: StartRequest, command: str) -> tuple[str, str]:
    """Return what precedes the job's own variables, and the command that replaces the job's."""
    spec = request.spec
    is_slurm = request.engine == "slurm"
    prologue = f'export GRIDTUI_DIR="${{0%/*}}" GRIDTUI_SLOTS={count_processes(spec)}\n'
    launcher = "mpi" if spec.mpi else ""
    if not is_slurm:
        prologue += _read_script("ranks")
    elif "#SBATCH" in _find_schedulers(spec.command) or re.search(r"(?<![\w-])(srun|mpirun|mpiexec)\s", spec.command):
        launcher = ""  # it starts its tasks itself
    elif spec.mpi:
        prologue += "export GRIDTUI_SLURM=1\n"
    else:
        launcher = "slurm_ranks"
        command = _read_script("ranks") + command
    if launcher:
        command = f"GRIDTUI_COMMAND={quote(command)} /bin/sh -c {quote(_read_script(launcher))}"
    return prologue, command


@cache
def _read_script(name: str) -> str:
    return Path(__file__).with_name(f"{name}.sh").read_text("utf-8")


def build_variables(request: StartRequest) -> list[str]:
    """Return `name=value` pairs for this element and attempt."""
    key = request.key
    needs = request.spec.needs
    pairs: dict[str, object] = {
        "GRIDTUI_JOB": key.id,
        "GRIDTUI_NUMBER": key.id.number,
        "GRIDTUI_ATTEMPT": key.attempt,
        "GRIDTUI_NODE": request.node,
        "GRIDTUI_CPUS": f"{needs.cpus:g}",
        "GRIDTUI_MEMORY": needs.memory,
    }
    if needs.gpu_share:  # JAX and TensorFlow would take most of the card at their start
        share = f"{needs.gpu_share:g}"
        pairs |= {
            "GRIDTUI_GPU_SHARE": share,
            "XLA_PYTHON_CLIENT_MEM_FRACTION": share,
            "TF_FORCE_GPU_ALLOW_GROWTH": "true",
        }
    if key.id.index is not None:
        pairs["GRIDTUI_INDEX"] = key.id.index
        pairs["GRIDTUI_ITEM"] = request.item
        pairs.update(arrays.split_grid_item(request.item) if request.spec.grid else ())
    pairs.update(_build_scheduler_variables(request))
    return [f"{name}={value}" for name, value in pairs.items()]


def _build_scheduler_variables(request: StartRequest) -> dict[str, object]:
    """Return Slurm and PBS variables, only for scripts with such headers: programs use them to detect a scheduler."""
    variables: dict[str, object] = {}
    marks = _find_schedulers(request.spec.command)
    if not marks:
        return variables
    number = request.key.id.number
    index = request.key.id.index
    name = request.spec.name
    cpus = max(1, int(request.spec.needs.cpus))
    if "#SBATCH" in marks:
        tasks = _count_tasks(request.spec.command)
        variables |= {
            # A unique integer per element, as in Slurm, because scripts do arithmetic with it.
            "SLURM_JOB_ID": number if index is None else number * (10**6 if index < 10**6 else 10**9) + index,
            "SLURM_JOB_NAME": name,
            "SLURM_CPUS_PER_TASK": max(1, cpus // max(1, tasks)),
            "SLURM_CPUS_ON_NODE": cpus,
            "SLURM_PROCID": 0,
            "SLURM_LOCALID": 0,
            "SLURM_NODEID": 0,
            "SLURM_JOB_NUM_NODES": 1,
            "SLURM_JOB_NODELIST": request.node,
        }
        variables |= {"SLURM_JOBID": variables["SLURM_JOB_ID"], "SLURM_NNODES": 1, "SLURM_NODELIST": request.node}
        if request.spec.nodes > 1:
            variables |= dict.fromkeys(("SLURM_PROCID", "SLURM_NODEID"), request.key.rank)
            variables |= dict.fromkeys(("SLURM_JOB_NUM_NODES", "SLURM_NNODES"), request.spec.nodes)
        if tasks:  # if set, training libraries expect to be started by srun
            variables["SLURM_NTASKS"] = tasks
        memory = request.spec.needs.memory
        if memory:
            variables["SLURM_MEM_PER_NODE"] = memory >> 20
            if _read_memory_per_cpu(request.spec.command):
                variables["SLURM_MEM_PER_CPU"] = memory // cpus >> 20
        if index is not None:
            variables |= {"SLURM_ARRAY_JOB_ID": number, "SLURM_ARRAY_TASK_ID": index}
    if "#PBS" in marks:
        variables |= {
            "PBS_JOBID": number if index is None else f"{number}[{index}]",
            "PBS_JOBNAME": name,
            "PBS_ENVIRONMENT": "PBS_BATCH",
            "PBS_NUM_PPN": cpus,
            "NCPUS": cpus,
        }
        if index is not None:
            variables |= {"PBS_ARRAY_INDEX": index, "PBS_ARRAYID": index}
    return variables


def _parse_shebang(command: str) -> str:
    """Parse the `#!` line like the kernel (execve(2)): a program and at most one argument, which may contain spaces."""
    line = command[2:].split("\n", 1)[0].strip(" \t\r")
    program, _, argument = line.partition(" ") if " " in line else line.partition("\t")
    argv = [program or "/bin/sh", *([argument.strip(" \t")] if argument.strip(" \t") else [])]
    return quote(*argv)


def _encode(text: str) -> bytes:
    return text.encode("utf-8", "surrogateescape")
