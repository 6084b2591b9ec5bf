"""Translate start requests into a submit description (condor_submit(1)) and the scripts that it runs.

A *start request* asks for one attempt (one run of a job). A *batch* is the directory with all files for one call of
condor_submit. A *machine* is a node under HTCondor's name for it. A submit command that begins with `my.` sets an
attribute of the job.
"""

from __future__ import annotations

import io
import math
import re
import tarfile
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from ...._base.scripts import read_stripped_script
from ....errors import UsageError
from ....model import clean
from ....settings import JobSettings
from ....ssh import quote
from ...model import Idle, Needs, Sandbox, SandboxLevel, StartRequest
from ..archives import PACK_SCRIPT, build_pack_command
from ..wrapper import build_wrapper, define_function

MAX_SECONDS = 10**9
_MINUTES_PER_DAY = 24 * 60
_KIB = 2**10
_MIB = 2**20
_RUN_SCRIPT = Path(__file__).with_name("run.sh")
_OPTION_NAME = re.compile(r"(\+|my\.)?[a-z_]\w*", re.ASCII | re.IGNORECASE)
"""A submit command such as `accounting_group`, or an attribute such as `+Project` or `my.Project`."""
_MACRO_OR_CONTINUATION = re.compile(r"\$\w*\(|\\ *$")
"""The start of a macro such as `$(NAME)` or `$ENV(NAME)`, or a backslash at the end of a line."""
_RESERVED = re.compile(
    "gridtui.*|queue|if|elif|else|endif|include|use|warning"
    "|executable|cmd|arg(ument)?s2?|(job)?universe|(remote)?(initialdir|iwd)|jobiwd"
    "|(std)?(in|out|err)|input|output.*|error|(user)?log(xml|usexml)?|(should|whento)?transfer.*|preserverelativepaths"
    "|hold|jobstatus|owner|leave(job)?inqueue|onexit.*|(job)?maxretries|retryuntil|(success|checkpoint)exitcode"
    "|periodicrelease|noopjob.*|(remove)?killsig|.*materialize.*|maxidle|(docker|container)image|shell"
)
"""Commands and attributes, without underscores, that would hide a job or its files from gridtui, or run it again."""


def pack_batch(batch: str, requests: Sequence[StartRequest], settings: JobSettings, names: Mapping[str, str]) -> bytes:
    """Return the files of the directory `batch` as a tar file. Raises UsageError.

    The requests must have the same specification. `names` has the inventory's name of each machine.
    """
    commands = build_commands(requests[0], settings, names)
    submit_file = "".join(f"{name} = {value}\n" for name, value in commands.items())
    # access.sh copies the lines of `keys` to `items`, except for the attempts that HTCondor already has.
    # HTCondor queues one job for each line `POSITION KEY` of `items`.
    submit_file += f"queue gridtui_position, gridtui_key from {batch}/items\n"
    keys = "".join(f"{position} {request.key}\n" for position, request in enumerate(requests))
    files = {
        "keys": keys.encode(),
        "job.sh": build_wrapper(requests),
        "run.sh": _build_run_script(requests[0], names).encode("utf-8", "surrogateescape"),
        "submit": submit_file.encode(),
    }

    stream = io.BytesIO()
    with tarfile.open(fileobj=stream, mode="w") as archive:
        for name, content in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    return stream.getvalue()


def _build_run_script(request: StartRequest, names: Mapping[str, str]) -> str:
    """Return the script that runs in the job's slot: run.sh, preceded by a variable and two functions that it uses.

    `names` has the inventory's name of each machine. If the two names differ, the function `gt_list_machines` gets a
    line such as `gt_match_machine a.lab node1`. From these lines, run.sh learns on which node it runs.

    The function `gt_pack_outputs` packs the outputs that the job has declared, and does nothing if there are none.
    """
    spec = request.spec
    level = "container" if spec.sandbox.image else "plain"
    machines = ["gt_match_machine " + quote(machine, node) for machine, node in names.items() if machine != node]
    pack_outputs = []
    if spec.outputs:
        # With "$@", run.sh can add further tests of `find` that the files must pass.
        pack_outputs.append(build_pack_command(spec.outputs) + ' "$@"')
    lines = [
        f"gt_level={level}",
        define_function("gt_list_machines", machines),
        define_function("gt_pack_outputs", pack_outputs),
        read_stripped_script(PACK_SCRIPT, _RUN_SCRIPT),
    ]
    return "\n".join(lines)


def build_commands(request: StartRequest, settings: JobSettings, names: Mapping[str, str]) -> dict[str, object]:
    """Return the submit commands with their values. `names` has the inventory's name of each machine.

    The options in the settings and of the job override our own commands. Raises UsageError.

    In HTCondor's expressions, TARGET is the machine, MY is the job, and `=!=` means "is not".
    """
    spec = request.spec
    options = _check_options(settings.htcondor.options) | _check_options(spec.engine_options)
    user_requirements = options.pop("requirements", "true")
    requirements = [
        # Without this, condor_submit requires the access point's architecture.
        'TARGET.OpSys == "LINUX" && TARGET.Arch =!= undefined',
        "!stringListIMember(TARGET.Machine, MY.GridtuiExcluded)",
        f"({user_requirements})",
    ]

    commands = _translate_sandbox(spec.sandbox) | _build_common_commands(request, settings)
    commands["my.GridtuiExcluded"] = _list_machines(request.excluded, names)
    # A text such as `true) || (true` would escape from its parentheses above, and disable our requirements. HTCondor
    # rejects that text here, where it is an expression of its own.
    commands["my.GridtuiRequirements"] = user_requirements
    commands |= _translate_needs(spec.needs)
    if spec.needs.gpus and spec.needs.gpu_memory:
        mebibytes = math.ceil(spec.needs.gpu_memory / _MIB)
        user_condition = options.pop("require_gpus", "true")
        commands["require_gpus"] = f"GlobalMemoryMb >= {mebibytes} && ({user_condition})"

    if spec.pack:  # fill one node before the next
        commands["rank"] = "-TARGET.Cpus"  # prefer the machine with the fewest free CPUs
    if request.allowed:
        commands["my.GridtuiAllowed"] = _list_machines(request.allowed, names)
        requirements.append("stringListIMember(TARGET.Machine, MY.GridtuiAllowed)")
    if spec.idle:  # run only while the node's owner is away
        commands |= _translate_idle(spec.idle)
        # Only a machine with the idle detection of gridtui's playbook has this attribute.
        requirements.append("TARGET.GridtuiOwnerIdle =!= undefined")
    commands["requirements"] = " && ".join(requirements)
    commands.update(options)
    return commands


def _build_common_commands(request: StartRequest, settings: JobSettings) -> dict[str, object]:
    """Return the submit commands that every job has: what it runs, its files, and how gridtui recognises it."""
    key = request.key
    spec = request.spec
    input_files = "run.sh, job.sh, inputs.tar" if spec.inputs else "run.sh, job.sh"
    job_name = spec.name[:60] or "gridtui"
    batch_name = re.sub(r"[^\w.-]+", "_", f"{job_name}-{key.id.number}", flags=re.ASCII)
    grace = spec.idle.grace if spec.idle else settings.grace  # seconds between SIGTERM and SIGKILL
    return {
        "executable": "/bin/sh",
        "transfer_executable": False,
        # `$(...)` comes from the job's line in `items` (see `pack_batch`), and `$$(...)` from the chosen machine.
        "arguments": "run.sh $(gridtui_position) $$(Machine)",
        "initialdir": "$(gridtui_key)",
        "log": "events",
        "output": "live",
        "stream_output": True,
        "should_transfer_files": "YES",
        "when_to_transfer_output": "ON_EXIT",
        "transfer_input_files": input_files,
        "transfer_output_files": "log, work.tar, result",
        "batch_name": batch_name,
        "priority": spec.priority,
        "want_graceful_removal": True,
        "job_max_vacate_time": _round_seconds(grace),
        "request_cpus": max(1, math.ceil(spec.needs.cpus)),
        "my.GridtuiQueue": f'"{key.queue}"',
        "my.GridtuiKey": '"$(gridtui_key)"',
        "my.GridtuiMemory": spec.needs.memory,
    }


def _translate_needs(needs: Needs) -> dict[str, object]:
    """Return the submit commands for a job's memory, disk space and number of GPUs. Raises UsageError."""
    if needs.gpu_share or needs.gpu_id:
        raise UsageError("htcondor cannot share or choose a GPU", hint="use --gpus 1")
    commands: dict[str, object] = {}
    # A pool may be configured to reject sizes without a unit.
    if needs.memory:
        mebibytes = math.ceil(needs.memory / _MIB)
        commands["request_memory"] = f"{mebibytes}MB"
    if needs.disk:
        kibibytes = math.ceil(needs.disk / _KIB)
        commands["request_disk"] = f"{kibibytes}KB"
    if needs.gpus:
        commands["request_gpus"] = needs.gpus
    return commands


def _check_options(options: Mapping[str, str]) -> dict[str, str]:
    """Return a user's options as submit commands, in lower case and with `my.` for `+`. Raises UsageError."""
    commands = {}
    for name, value in options.items():
        shown_name = clean(name, 60)
        invalid = f"invalid htcondor option `{shown_name}`"
        if not _OPTION_NAME.fullmatch(name):
            raise UsageError(invalid, hint="use a submit command such as accounting_group, or +Attribute")

        command = name.lower().replace("+", "my.")
        bare_name = command.removeprefix("my.").replace("_", "")
        if command == "my.requirements" or _RESERVED.fullmatch(bare_name):
            raise UsageError(f"{invalid}: gridtui needs it to track the job")
        if not value.strip() or not value.isprintable() or _MACRO_OR_CONTINUATION.search(value):
            raise UsageError(f"{invalid}: the value must be one line without macros")
        commands[command] = value
    return commands


def _list_machines(nodes: Iterable[str], names: Mapping[str, str]) -> str:
    """Return the machines of inventory nodes as a quoted list: `"a.lab,b.lab"`. `names` has each machine's node."""
    machines_by_node = {node: machine for machine, node in names.items()}
    machines = ",".join(to_host_name(machines_by_node.get(node, node)) for node in nodes)
    return f'"{machines}"'


def to_host_name(name: str) -> str:
    """Replace the characters that a host name cannot have with `-`, as gridtui's playbook for HTCondor does.

    The result is safe in a ClassAd string.
    """
    return re.sub(r"[^\w.-]", "-", name, flags=re.ASCII)


def _translate_sandbox(sandbox: Sandbox) -> dict[str, object]:
    """Return the submit commands that choose between a plain job and a container. Raises UsageError."""
    for mount in sandbox.mounts:
        # Without a container, the job sees all directories, but only under their own paths.
        has_other_path = mount.inside not in ("", mount.path)
        if sandbox.image or has_other_path:
            raise UsageError("htcondor cannot mount directories", hint="use --input")

    if not sandbox.image:
        if sandbox.least > SandboxLevel.PLAIN:  # `least` is the weakest isolation that the job accepts
            raise UsageError(f"htcondor has no sandbox {sandbox.least.word}", hint="omit --sandbox, or use --image")
        return {"universe": "vanilla"}

    if not re.fullmatch(r"\w[\w./:@-]*", sandbox.image, re.ASCII):
        shown_name = clean(sandbox.image, 100)
        raise UsageError(f"invalid image name {shown_name!r}")
    if sandbox.network:
        return {"universe": "container", "container_image": f"docker://{sandbox.image}"}
    # The universe `container` may use Apptainer, whose network HTCondor cannot turn off. So demand Docker.
    return {"universe": "docker", "docker_image": sandbox.image, "docker_network_type": "none"}


def _translate_idle(idle: Idle) -> dict[str, object]:
    """Return the attributes of a job that runs only on idle machines. The policy of gridtui's playbook reads them."""
    attributes: dict[str, object] = {
        "my.GridtuiIdleAfter": _round_seconds(idle.after),
        "my.GridtuiIdleLoad": min(idle.load, 1.0),
        "my.GridtuiIdleBattery": idle.battery,
        "my.GridtuiIdleFreeze": _round_seconds(idle.freeze),
        "my.GridtuiIdleEvict": _round_seconds(idle.evict),
    }
    if not idle.hours:
        return attributes

    # `begin` and `end` are minutes since midnight in our time zone. The modulo is for hours such as 22:00 to 06:00.
    length = (idle.hours.end - idle.hours.begin) % _MINUTES_PER_DAY
    if length:  # otherwise the hours are the whole day
        utc_offset = time.localtime().tm_gmtoff // 60
        utc_begin = (idle.hours.begin - utc_offset) % _MINUTES_PER_DAY
        # HTCondor evaluates this expression. Its time() gives the seconds since 1970, in UTC.
        minutes_since_begin = f"(time() / 60 - {utc_begin}) % {_MINUTES_PER_DAY}"
        attributes["my.GridtuiIdleHours"] = f"{minutes_since_begin} < {length}"
    return attributes


def _round_seconds(seconds: float) -> int:
    """Round up to whole seconds, and limit an endless time to a number that HTCondor accepts."""
    return math.ceil(min(seconds, MAX_SECONDS))
