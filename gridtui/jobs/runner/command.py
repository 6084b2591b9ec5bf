"""Build the shell text that a node runs for an attempt: the job's command, its variables, and what surrounds them.

An attempt is one run of a job. The text becomes the file `cmd` in the attempt's directory, so `${0%/*}` in it is that
directory. The keeper, which supervises the attempt on the node, runs it with /bin/sh.

An array is a job with many elements, which differ only in their variables. A job on several nodes has one rank on each.
A project's job runs in a copy of the user's folder. A session is a terminal that enters a running attempt.

`request.level` is the attempt's sandbox, where PLAIN means none. `request.engine` says how it runs, such as `ssh` or
`slurm`. `_read_script` reads the `.sh` files of this folder, which take their arguments from variables named `gt_*`.
"""

from __future__ import annotations

import math
import os
import re
from dataclasses import dataclass
from functools import cache, lru_cache
from pathlib import Path

from ..._base.scripts import read_stripped_script
from ...model.engines import may_use_runner
from ...ssh import quote
from ..model import (
    HANGUP_STATUS,
    STDIN_INPUT,
    SandboxLevel,
    Spec,
    StartRequest,
    get_checkout,
    get_keep,
    get_streamed_stdin,
    uses_terminal,
    uses_workspace,
)
from ..spec import arrays, headers

MAX_EXTRA_BYTES = 2000
"""An element's variables up to this size are sent separately, so that an array can share one command."""

INTERACTIVE_SHELL = 'exec "${SHELL:-/bin/sh}"'
"""The command of a session in which the user has asked for none."""

_MAX_CHECKED_COMMAND = 10_000
"""The characters of a command in which other_checkout.sh looks for Python environments."""
_STARTS_OWN_TASKS = re.compile(r"(?<![\w-])(srun|mpirun|mpiexec)\s")
"""Matches `srun python x.py`, but not `my-srun x`."""

# All elements of an array have the same command, so its headers are parsed once.
_find_schedulers = lru_cache(maxsize=64)(headers.find_schedulers)
_count_tasks = lru_cache(maxsize=64)(headers.count_tasks)
_read_memory_per_cpu = lru_cache(maxsize=64)(headers.read_memory_per_cpu)


@dataclass(frozen=True, slots=True)
class JobScripts:
    """The shell texts that a node needs to run an attempt."""

    command: bytes
    """What `/bin/sh` runs. It is the same for all elements of an array."""
    script: bytes
    """The job's own text if that starts with `#!`, and else empty. `command` runs it from the file `script`."""
    extra: bytes
    """One line that exports this element's variables. It runs before the command."""


def build_scripts(
    request: StartRequest, *, variables: bool = True, session: str = "", has_secrets: bool = True
) -> JobScripts:
    """Build the shell texts for an attempt.

    With `variables=False`, the texts do not export the result of `build_variables`, so the caller must do that.
    `session` is the command of a terminal that enters the attempt. If it is given, the texts are for that terminal.
    With `has_secrets=False`, the texts do not read the job's secrets.
    """
    spec = request.spec
    is_session = bool(session)
    if get_keep(spec) and not is_session:
        return _build_kept_shell(request)
    if uses_terminal(spec) and not is_session:
        return _build_placeholder(request)

    reads_secrets = has_secrets and bool(spec.secrets or spec.secret_files)
    setup = _build_setup(request, is_session, reads_secrets)

    command = session or spec.command
    script = ""
    if command.startswith("#!"):
        script = command if command.endswith("\n") else f"{command}\n"
        command = _build_script_call(spec, command, is_session)

    prologue = _build_secrets_reader(request, is_session) if reads_secrets else ""
    if spec.has_ranks and not is_session:
        rank_prologue, command = _wrap_ranks(request, command)
        prologue += rank_prologue

    # The exports in `setup` come before the command, so that the job's own text cannot affect how they are parsed.
    if spec.project or is_session:
        save, restore = _protect_parameters(spec)
        text = save + prologue + _wrap_in_login_shell(request, restore + setup, command, is_session)
    else:
        text = prologue + setup + command

    extra = ""
    if variables:
        long_exports, extra = _build_element_exports(request)
        text = long_exports + text
    return JobScripts(command=_encode(f"{text}\n"), script=_encode(script), extra=_encode(extra))


def _build_placeholder(request: StartRequest) -> JobScripts:
    """Build the texts for a job of `run --tty`. It only waits, while the terminal's session runs its command."""
    # shell.sh waits for that session, and exits with `gt_status` if the terminal goes away.
    wait_for_session = f"gt_status={HANGUP_STATUS}\n" + _read_script("shell")
    # If the command starts with `#!`, the session runs it from the attempt's file `script`. The job brings that file.
    session_scripts = build_scripts(request, session=request.spec.command)
    return JobScripts(command=_encode(wait_for_session), script=session_scripts.script, extra=b"")


def _build_kept_shell(request: StartRequest) -> JobScripts:
    """Build the texts for a job with `--keep`. It writes the files that keep.sh describes, and then runs that."""
    spec = request.spec
    texts = {
        "enter.keep": _read_script("keep"),
        "enter.first": build_session_script(request, spec.command, has_secrets=True),
        "enter.next": build_session_script(request, INTERACTIVE_SHELL, has_secrets=False),
    }
    lines = [f'printf %s {quote(text)} >"${{0%/*}}/{name}" || exit' for name, text in texts.items()]
    if not spec.project:  # the folder of `job shell` is the home directory (project.sh)
        lines.append('printf %s "$HOME" >"${0%/*}/folder"')
    limits = f"{math.ceil(get_keep(spec))} {math.ceil(spec.needs.wall or 0)}"
    lines.append(f'exec /bin/sh "${{0%/*}}/enter.keep" hold {limits}\n')

    script = build_scripts(request, session=spec.command).script  # as in `_build_placeholder`
    return JobScripts(command=_encode("\n".join(lines)), script=script, extra=b"")


def build_session_script(request: StartRequest, command: str, *, has_secrets: bool) -> str:
    """Return the script with which a terminal runs a command in an attempt, with the job's folder and variables."""
    scripts = build_scripts(request, session=command, has_secrets=has_secrets)
    return (scripts.extra + b"\n" + scripts.command).decode("utf-8", "surrogateescape")


def build_exports(request: StartRequest) -> str:
    """Return the lines that export all variables of an attempt, except secrets. GRIDTUI_DIR must be set before them."""
    own_variables = f"export {quote(*build_variables(request))}\n"
    search_paths = _add_tools(request, is_session=True) + _add_kernels(request)
    return own_variables + _export_environment(request.spec) + search_paths


def _build_setup(request: StartRequest, is_session: bool, reads_secrets: bool) -> str:
    """Return the lines that run directly before the job's command, in the same shell."""
    spec = request.spec
    setup = _export_environment(spec)
    if reads_secrets:
        # The lines of `_build_secrets_reader` have put `export` commands into this variable.
        setup += 'eval "$GRIDTUI_SECRETS"; unset GRIDTUI_SECRETS\n'

    setup += _add_tools(request, is_session)
    if _has_plain_workspace(request):
        setup += _build_checkout_check(spec, is_in_array=request.key.id.index is not None and not is_session)
    elif spec.command == INTERACTIVE_SHELL:  # `job shell --keep`
        setup += build_kernel_warning()
    setup += _add_kernels(request)
    if is_session and spec.project:
        # A terminal shows the job's log only at the end, when the day's work has started from the wrong files.
        setup += '[ ! -s "$GRIDTUI_DIR/workspace.absent" ] || cat "$GRIDTUI_DIR/workspace.absent" >&2\n'

    if not is_session and any(job_input.name == STDIN_INPUT for job_input in spec.inputs):
        # The job's standard input was sent as a file. Open it, and remove it so that the job does not find it.
        setup += f"exec <{STDIN_INPUT} && rm {STDIN_INPUT}\n"
    if not is_session and get_streamed_stdin(spec):
        # This is a FIFO (feed_stdin.sh), or a file if the whole input was there before the job started.
        temporary = _locate_temporary(request, is_session, "$GRIDTUI_DIR")
        setup += f"exec <{temporary}/{STDIN_INPUT} || exit\n"
    setup += _imitate_schedulers(request, is_session)

    if (spec.project or spec.checkpoints or spec.has_ranks) and not is_session:
        # Without a trap, a signal would end the shell at once, and the sandbox with it. With a trap, the shell first
        # waits until the job's program has ended.
        # Each status is the usual 128 plus the number of the signal.
        setup += "trap 'exit 143' TERM; trap 'exit 130' INT\n"
    return setup


def _add_tools(request: StartRequest, is_session: bool) -> str:
    """Return the line that adds the programs that the controller has sent to a project's PATH, or nothing."""
    if not (request.spec.project and may_use_runner(request.engine)):
        return ""
    # Our runner on the node writes their directory into this file (add_tools in workspace.sh).
    tools_file = _locate_temporary(request, is_session, "$GRIDTUI_DIR") + "/.gridtui-tools"
    return f"[ ! -s {tools_file} ] || PATH=$PATH:$(cat {tools_file})\n"


def _add_kernels(request: StartRequest) -> str:
    """Return the line that lets Jupyter find the workspace's versions of its kernels (kernels.sh), or nothing."""
    if not _has_plain_workspace(request):
        return ""
    return 'export JUPYTER_PATH="$GRIDTUI_DIR/workspace/jupyter${JUPYTER_PATH:+:$JUPYTER_PATH}"\n'


def _has_plain_workspace(request: StartRequest) -> bool:
    """Whether the job runs without a sandbox in a workspace, which is a copy of the project that stays on the node."""
    return uses_workspace(request.spec) and request.level is SandboxLevel.PLAIN


def _protect_parameters(spec: Spec) -> tuple[str, str]:
    """Return the lines that save the parameters of `--grid` before a login shell starts, and those that restore them.

    A profile may change any variable. For example, Debian's /etc/profile unsets `i`.
    """
    save = ""
    restore = ""
    for name in spec.grid:
        copy = f"GRIDTUI_SAVED_{name}"
        save += f'export {copy}="${name}"\n'
        restore += f'export {name}="${copy}"; unset {copy}\n'
    return save, restore


def _export_environment(spec: Spec) -> str:
    """Return the lines that export the user's variables, and our defaults for those that the user has not set."""
    environment = {}
    if spec.project:
        environment["PYTHONUNBUFFERED"] = "1"
        environment["OMP_NUM_THREADS"] = str(math.ceil(spec.needs.cpus) or 1)
    if spec.has_ranks:
        cpus_per_process = int(spec.needs.cpus / count_processes(spec))
        environment["OMP_NUM_THREADS"] = str(max(1, cpus_per_process))
    environment.update(spec.env)
    for name in spec.grid:  # a parameter replaces our default
        environment.pop(name, None)

    assignments = [quote(f"{name}={value}") for name, value in environment.items()]
    return "".join(f"export {assignment}\n" for assignment in assignments)


def _locate_attempt(spec: Spec, is_session: bool) -> str:
    """Return a shell expression for the attempt's directory, as the job's command sees it."""
    # The command of a project, of a job with ranks or of a session may run in a further shell. There $0 is not the file
    # `cmd`, so the directory is exported as GRIDTUI_DIR.
    runs_in_further_shell = spec.project or spec.has_ranks or is_session
    return "$GRIDTUI_DIR" if runs_in_further_shell else "${0%/*}"


def _locate_temporary(request: StartRequest, is_session: bool, attempt: str) -> str:
    """Return a shell word for the attempt's tmp/. `attempt` is an expression for the attempt's directory."""
    if request.level is SandboxLevel.PLAIN or is_session:
        return f'"{attempt}/tmp"'  # noqa: S108
    return "/tmp"  # noqa: S108 - a sandbox mounts it there


def _build_secrets_reader(request: StartRequest, is_session: bool) -> str:
    """Return the lines that read the job's secrets from the keeper."""
    temporary = _locate_temporary(request, is_session, "${0%/*}")
    return f"gt_secrets={temporary}/.gridtui-secrets\n" + _read_script("read_secrets")


def _build_checkout_check(spec: Spec, *, is_in_array: bool) -> str:
    """Return the line that runs other_checkout.sh, which warns if the job would run the code of another checkout.

    The warning goes to the log. For an array, it goes with the results instead, and so is shown once for all jobs.
    """
    start_folder = get_checkout(spec).folder  # where the command starts, relative to the project's root
    root = os.path.relpath("/", f"/{start_folder}")  # the way back from there, such as `../..`
    arguments = [root, spec.command[:_MAX_CHECKED_COMMAND], "array" if is_in_array else "single"]
    script = _read_script("kernels") + _read_script("other_checkout")
    check = quote("/bin/sh", "-c", script, "sh", *arguments)  # `sh` becomes the script's $0
    return f"{check} >&2\n"


def _imitate_schedulers(request: StartRequest, is_session: bool) -> str:
    """Return the lines that a script for Slurm or PBS needs, or nothing for any other job."""
    schedulers = _find_schedulers(request.spec.command)
    text = ""
    # Such scripts usually change to the directory of their submission, to find their files.
    if "#SBATCH" in schedulers:
        text += 'export SLURM_SUBMIT_DIR="$PWD"\n'
    if "#PBS" in schedulers:
        text += 'export PBS_O_WORKDIR="$PWD"\n'

    if "#SBATCH" in schedulers and request.engine != "slurm":
        # Without Slurm, put our stand-in for `srun` in the PATH. install_srun.sh writes `gt_srun` below `gt_bin`.
        attempt = _locate_attempt(request.spec, is_session)
        srun = quote("#!/bin/sh\n" + _read_script("srun"))
        text += f"gt_bin={attempt}/tmp gt_srun={srun}\n" + _read_script("install_srun")  # noqa: S108
    return text


def _build_script_call(spec: Spec, script: str, is_session: bool) -> str:
    """Return the command that runs a script with `#!` from the attempt's file `script`."""
    interpreter = _parse_shebang(script)
    attempt = _locate_attempt(spec, is_session)
    call = f'exec {interpreter} "{attempt}/script"'
    return f"{call} {spec.arguments}" if spec.arguments else call


def _parse_shebang(script: str) -> str:
    """Return the interpreter that a script's `#!` line names, quoted for the shell.

    As for the kernel (execve(2)), the line has a program and at most one argument, which may contain spaces.
    """
    first_line = script.partition("\n")[0]
    line = first_line.removeprefix("#!").strip(" \t\r")
    separator = " " if " " in line else "\t"
    program, _, argument = line.partition(separator)

    program = program or "/bin/sh"
    argument = argument.strip(" \t")
    return quote(program, argument) if argument else quote(program)


def count_processes(spec: Spec) -> int:
    """Return the processes per node of a job with ranks: one per GPU, or else one per CPU with MPI, or else one."""
    if spec.needs.gpus:
        return spec.needs.gpus
    if spec.mpi:
        return max(1, int(spec.needs.cpus))
    return 1


def _wrap_ranks(request: StartRequest, command: str) -> tuple[str, str]:
    """Adapt a command to a job with ranks. Return the lines for the top of `cmd`, and the command to run instead.

    ranks.sh exports the variables with which the ranks find each other. mpi.sh runs a command under mpirun, and
    slurm_ranks.sh runs one on each node of a Slurm job. GRIDTUI_SLOTS is the number of processes per node.
    """
    spec = request.spec
    slots = count_processes(spec)
    prologue = f'export GRIDTUI_DIR="${{0%/*}}" GRIDTUI_SLOTS={slots}\n'

    if request.engine != "slurm":
        # Each node runs this text.
        prologue += _read_script("ranks")
        if spec.mpi:
            command = _pass_command("mpi", command)
        return prologue, command

    # Under Slurm, only the first node runs this text, and has to start the tasks on all nodes.
    starts_own_tasks = "#SBATCH" in _find_schedulers(spec.command) or _STARTS_OWN_TASKS.search(spec.command)
    if starts_own_tasks:
        return prologue, command
    if spec.mpi:
        return prologue + "export GRIDTUI_SLURM=1\n", _pass_command("mpi", command)
    return prologue, _pass_command("slurm_ranks", _read_script("ranks") + command)


def _pass_command(script_name: str, command: str) -> str:
    """Return a command that runs one of our scripts, which gets `command` in GRIDTUI_COMMAND."""
    script = _read_script(script_name)
    return f"GRIDTUI_COMMAND={quote(command)} /bin/sh -c {quote(script)}"


def build_kernel_warning() -> str:
    """Return the line that warns a shell without a project of the Jupyter kernels that use a project's workspace."""
    script = _read_script("kernels") + "warn_of_foreign_kernels 'gridtui: ' none"
    return quote("/bin/sh", "-c", script) + " >&2\n"


def _wrap_in_login_shell(request: StartRequest, setup: str, command: str, is_session: bool) -> str:
    """Return shell text that runs `setup` and then `command`, in the user's login shell where that is possible.

    The text sets the arguments of project.sh, which are the variables `gt_*`, and then has that script.
    """
    # A job in a sandbox or in a Kubernetes pod gets no login shell. For an empty `gt_shell`, project.sh uses /bin/sh.
    has_login_shell = is_session or (request.level is SandboxLevel.PLAIN and request.engine != "kubernetes")
    shell = "${SHELL:-/bin/sh}" if has_login_shell else ""
    # A sandbox starts in the project's root, so project.sh has to change to the command's folder.
    is_sandboxed = bool(request.level) and not is_session
    folder = get_checkout(request.spec).folder if is_sandboxed else ""
    # project.sh marks the lines of standard error in the log, except for a terminal.
    terminal = "1" if is_session else ""
    assignments = (
        f"gt_setup={quote(setup)} gt_command={quote(command)} "
        f"gt_terminal={quote(terminal)} gt_folder={quote(folder)} gt_shell={shell}\n"
    )
    return assignments + _read_script("project")


def _build_element_exports(request: StartRequest) -> tuple[str, str]:
    """Return the exports of this element's variables in two parts: for the command, and for `JobScripts.extra`.

    Normally all are in the second part, so that the elements of an array can share the command. But that part is one
    short line. If the variables do not fit, all except GRIDTUI_ATTEMPT go to the first part.
    """
    assignments = build_variables(request)
    line = "export " + quote(*assignments)
    if "\n" not in line and len(_encode(line)) <= MAX_EXTRA_BYTES:
        return "", line

    # A node that repeats a job by itself replaces this variable, so the command must not set it.
    attempt = f"GRIDTUI_ATTEMPT={request.key.attempt}"
    others = [assignment for assignment in assignments if assignment != attempt]
    return f"export {quote(*others)}\n", f"export {attempt}"


def build_variables(request: StartRequest) -> list[str]:
    """Return the variables of this element and attempt, as `NAME=VALUE`."""
    key = request.key
    needs = request.spec.needs
    variables: dict[str, object] = {
        "GRIDTUI_JOB": key.id,
        "GRIDTUI_NUMBER": key.id.number,
        "GRIDTUI_ATTEMPT": key.attempt,
        "GRIDTUI_NODE": request.node,
        "GRIDTUI_CPUS": f"{needs.cpus:g}",
        "GRIDTUI_MEMORY": needs.memory,
    }
    if needs.gpu_share:  # the job gets only a part of a card, such as 0.25
        share = f"{needs.gpu_share:g}"
        variables["GRIDTUI_GPU_SHARE"] = share
        # Without these, JAX and TensorFlow would take most of the card at their start.
        variables["XLA_PYTHON_CLIENT_MEM_FRACTION"] = share
        variables["TF_FORCE_GPU_ALLOW_GROWTH"] = "true"
    if key.id.index is not None:  # an element of an array
        variables["GRIDTUI_INDEX"] = key.id.index
        variables["GRIDTUI_ITEM"] = request.item
        if request.spec.grid:  # then the item is like `lr=0.1 seed=3`, and each parameter becomes a variable
            variables.update(arrays.split_grid_item(request.item))

    # Only scripts with a scheduler's headers get its variables, because programs use them to detect that scheduler.
    schedulers = _find_schedulers(request.spec.command)
    if "#SBATCH" in schedulers:
        variables.update(_build_slurm_variables(request))
    if "#PBS" in schedulers:
        variables.update(_build_pbs_variables(request))
    return [f"{name}={value}" for name, value in variables.items()]


def _build_slurm_variables(request: StartRequest) -> dict[str, object]:
    """Return the variables that Slurm would set for this attempt."""
    spec = request.spec
    number = request.key.id.number
    index = request.key.id.index
    job_id = _compute_slurm_id(number, index)
    cpus = max(1, int(spec.needs.cpus))
    tasks = _count_tasks(spec.command)
    rank = request.key.rank if spec.nodes > 1 else 0
    variables: dict[str, object] = {
        "SLURM_JOB_ID": job_id,
        "SLURM_JOB_NAME": spec.name,
        "SLURM_CPUS_PER_TASK": max(1, cpus // max(1, tasks)),
        "SLURM_CPUS_ON_NODE": cpus,
        "SLURM_PROCID": rank,
        "SLURM_LOCALID": 0,
        "SLURM_NODEID": rank,
        "SLURM_JOB_NUM_NODES": spec.nodes,
        "SLURM_JOB_NODELIST": request.node,
        # These are Slurm's older names.
        "SLURM_JOBID": job_id,
        "SLURM_NNODES": spec.nodes,
        "SLURM_NODELIST": request.node,
    }
    if tasks:  # only if the script asks for them: with this variable, training libraries expect to be started by srun
        variables["SLURM_NTASKS"] = tasks

    megabytes = spec.needs.memory >> 20
    if spec.needs.memory:
        variables["SLURM_MEM_PER_NODE"] = megabytes
        if _read_memory_per_cpu(spec.command):
            variables["SLURM_MEM_PER_CPU"] = megabytes // cpus
    if index is not None:
        variables["SLURM_ARRAY_JOB_ID"] = number
        variables["SLURM_ARRAY_TASK_ID"] = index
    return variables


def _compute_slurm_id(number: int, index: int | None) -> int:
    """Return a unique integer for each element of an array, such as 12000003 for element 3 of job 12.

    Slurm has such an id for each element too, and scripts do arithmetic with it.
    """
    if index is None:
        return number
    factor = 10**6 if index < 10**6 else 10**9  # leave six digits for the index, or nine for a larger one
    return number * factor + index


def _build_pbs_variables(request: StartRequest) -> dict[str, object]:
    """Return the variables that PBS would set for this attempt."""
    number = request.key.id.number
    index = request.key.id.index
    cpus = max(1, int(request.spec.needs.cpus))
    variables: dict[str, object] = {
        "PBS_JOBID": number if index is None else f"{number}[{index}]",
        "PBS_JOBNAME": request.spec.name,
        "PBS_ENVIRONMENT": "PBS_BATCH",
        "PBS_NUM_PPN": cpus,
        "NCPUS": cpus,
    }
    if index is not None:
        variables["PBS_ARRAY_INDEX"] = index
        variables["PBS_ARRAYID"] = index
    return variables


@cache  # building the path takes longer than the rest, and this runs for each element of an array
def _read_script(name: str) -> str:
    """Return the script NAME.sh from this folder, without its comments."""
    return read_stripped_script(Path(__file__).with_name(f"{name}.sh"))


def _encode(text: str) -> bytes:
    return text.encode("utf-8", "surrogateescape")
