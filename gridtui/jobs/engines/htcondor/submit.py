"""Translate start requests into a submit description (condor_submit(1)) and the scripts that it runs."""

from __future__ import annotations

import io
import math
import re
import tarfile
import time
from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from pathlib import Path

from ....errors import UsageError
from ....model import clean
from ....settings import JobSettings
from ....ssh import quote
from ...model import Idle, Sandbox, SandboxLevel, StartRequest
from ...staging.patterns import build_find_arguments, parse_patterns
from ..wrapper import build_wrapper

MAX_SECONDS = 10**9
_OPTION_NAME = re.compile(r"(\+|my\.)?[a-z_]\w*", re.ASCII | re.IGNORECASE)
_RESERVED = re.compile(
    "gridtui.*|queue|if|elif|else|endif|include|use|warning|executable|cmd|arg(ument)?s2?|(job)?universe|(remote)?(initialdir|iwd)|jobiwd"
    "|(std)?(in|out|err)|input|output.*|error|(user)?log(xml|usexml)?|(should|whento)?transfer.*|preserverelativepaths|hold|jobstatus|owner"
    "|leave(job)?inqueue|onexit.*|(job)?maxretries|retryuntil|(success|checkpoint)exitcode|periodicrelease|noopjob.*|(remove)?killsig"
    "|.*materialize.*|maxidle|(docker|container)image|shell"
)
"""Commands and attributes, without underscores, that would hide a job or its files from gridtui, or run it again."""


@cache
def read_script(name: str) -> str:
    return Path(__file__).with_name(name).read_text("utf-8")


def pack_batch(batch: str, requests: Sequence[StartRequest], settings: JobSettings, names: Mapping[str, str]) -> bytes:
    """Return the directory `batch` as a tar file. `names` has the inventory's name of each machine. Raises UsageError."""
    commands = build_commands(requests[0], settings, names)
    lines = [f"{name} = {value}" for name, value in commands.items()]
    files = {
        "keys": "".join(f"{position} {request.key}\n" for position, request in enumerate(requests)).encode(),
        "job.sh": build_wrapper(requests),
        "run.sh": _build_starter(requests[0], names).encode("utf-8", "surrogateescape"),
        "submit": "\n".join([*lines, f"queue gridtui_position, gridtui_key from {batch}/items\n"]).encode(),
    }
    stream = io.BytesIO()
    with tarfile.open(fileobj=stream, mode="w") as archive:
        for name, content in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    return stream.getvalue()


def _build_starter(request: StartRequest, names: Mapping[str, str]) -> str:
    spec = request.spec
    cases = "".join(f"{quote(theirs)}) set -- {quote(ours)} ;; " for theirs, ours in names.items() if theirs != ours)
    outputs = f"gt_pack {quote(*build_find_arguments(parse_patterns(spec.outputs))[:-1])}" if spec.outputs else ":"
    return (
        f"gt_level={'container' if spec.sandbox.image else 'plain'}\n"
        f'gt_name() {{ case $1 in {cases}esac; printf %s "$1"; }}\n'
        f'gt_outputs() {{ {outputs} "$@"; }}\n{read_script("run.sh")}'
    )


def build_commands(request: StartRequest, settings: JobSettings, names: Mapping[str, str]) -> dict[str, object]:
    """Return the submit commands. Raises UsageError."""
    key = request.key
    spec = request.spec
    needs = request.spec.needs
    options = _check_options(settings.htcondor.options) | _check_options(spec.engine_options)
    extra = options.pop("requirements", "true")
    requirements = [
        # Without this, condor_submit requires the access point's architecture.
        'TARGET.OpSys == "LINUX" && TARGET.Arch =!= undefined',
        "!stringListIMember(TARGET.Machine, MY.GridtuiExcluded)",
        f"({extra})",
    ]
    commands: dict[str, object] = {
        **_translate_sandbox(spec.sandbox),
        "executable": "/bin/sh",
        "transfer_executable": False,
        "arguments": "run.sh $(gridtui_position) $$(Machine)",
        "initialdir": "$(gridtui_key)",
        "log": "events",
        "output": "live",
        "stream_output": True,
        "should_transfer_files": "YES",
        "when_to_transfer_output": "ON_EXIT",
        "transfer_input_files": "run.sh, job.sh" + (", inputs.tar" if spec.inputs else ""),
        "transfer_output_files": "log, work.tar, result",
        "batch_name": re.sub(r"[^\w.-]+", "_", f"{spec.name[:60] or 'gridtui'}-{key.id.number}", flags=re.ASCII),
        "priority": spec.priority,
        "want_graceful_removal": True,
        "job_max_vacate_time": _round_seconds(spec.idle.grace if spec.idle else settings.grace),
        "request_cpus": max(1, math.ceil(needs.cpus)),
        "my.GridtuiQueue": f'"{key.queue}"',
        "my.GridtuiKey": '"$(gridtui_key)"',
        "my.GridtuiMemory": needs.memory,
        "my.GridtuiExcluded": _list_machines(request.excluded, names),
        # Parsed by itself, so that unbalanced parentheses cannot disable the other requirements.
        "my.GridtuiRequirements": extra,
    }
    if needs.memory:
        commands["request_memory"] = f"{math.ceil(needs.memory / 2**20)}MB"  # sites may demand units
    if needs.disk:
        commands["request_disk"] = f"{math.ceil(needs.disk / 2**10)}KB"
    if needs.gpu_share or needs.gpu_id:
        raise UsageError("htcondor cannot share or choose a GPU", hint="use --gpus 1")
    if needs.gpus:
        commands["request_gpus"] = needs.gpus
        if needs.gpu_memory:
            least = f"GlobalMemoryMb >= {math.ceil(needs.gpu_memory / 2**20)}"
            commands["require_gpus"] = f"{least} && ({options.pop('require_gpus', 'true')})"
    if spec.pack:
        commands["rank"] = "-TARGET.Cpus"
    if request.allowed:
        commands["my.GridtuiAllowed"] = _list_machines(request.allowed, names)
        requirements.append("stringListIMember(TARGET.Machine, MY.GridtuiAllowed)")
    if spec.idle:
        commands |= _translate_idle(spec.idle)
        requirements.append("TARGET.GridtuiOwnerIdle =!= undefined")
    return {**commands, "requirements": " && ".join(requirements), **options}


def _check_options(options: Mapping[str, str]) -> dict[str, str]:
    checked = {}
    for name, value in options.items():
        invalid = f"invalid htcondor option `{clean(name, 60)}`"
        if not _OPTION_NAME.fullmatch(name):
            raise UsageError(invalid, hint="use a submit command such as accounting_group, or +Attribute")
        command = name.lower().replace("+", "my.")
        if command == "my.requirements" or _RESERVED.fullmatch(command.removeprefix("my.").replace("_", "")):
            raise UsageError(f"{invalid}: gridtui needs it to track the job")
        if not value.strip() or not value.isprintable() or re.search(r"\$\w*\(|\\ *$", value):
            raise UsageError(f"{invalid}: the value must be one line without macros")
        checked[command] = value
    return checked


def _list_machines(nodes: Iterable[str], names: Mapping[str, str]) -> str:
    machines = {ours: theirs for theirs, ours in names.items()}
    return '"' + ",".join(to_host_name(machines.get(node, node)) for node in nodes) + '"'


def to_host_name(name: str) -> str:
    """Replace characters as the playbook does. The result is safe in a ClassAd string."""
    return re.sub(r"[^\w.-]", "-", name, flags=re.ASCII)


def _translate_sandbox(sandbox: Sandbox) -> dict[str, object]:
    if any(sandbox.image or mount.inside not in ("", mount.path) for mount in sandbox.mounts):
        raise UsageError("htcondor cannot mount directories", hint="use --input")
    if not sandbox.image:
        if sandbox.least > SandboxLevel.PLAIN:
            raise UsageError(f"htcondor has no sandbox {sandbox.least.word}", hint="omit --sandbox, or use --image")
        return {"universe": "vanilla"}
    if not re.fullmatch(r"\w[\w./:@-]*", sandbox.image, re.ASCII):
        raise UsageError(f"invalid image name {clean(sandbox.image, 100)!r}")
    if sandbox.network:
        return {"universe": "container", "container_image": f"docker://{sandbox.image}"}
    # HTCondor cannot take the network from an Apptainer job.
    return {"universe": "docker", "docker_image": sandbox.image, "docker_network_type": "none"}


def _translate_idle(idle: Idle) -> dict[str, object]:
    """Return the attributes that the playbook's policy reads."""
    attributes: dict[str, object] = {
        "my.GridtuiIdleAfter": _round_seconds(idle.after),
        "my.GridtuiIdleLoad": min(idle.load, 1.0),
        "my.GridtuiIdleBattery": idle.battery,
        "my.GridtuiIdleFreeze": _round_seconds(idle.freeze),
        "my.GridtuiIdleEvict": _round_seconds(idle.evict),
    }
    if idle.hours and (length := (idle.hours.end - idle.hours.begin) % 1440):
        begin = (idle.hours.begin - time.localtime().tm_gmtoff // 60) % 1440
        attributes["my.GridtuiIdleHours"] = f"(time() / 60 - {begin}) % 1440 < {length}"
    return attributes


def _round_seconds(seconds: float) -> int:
    return math.ceil(min(seconds, MAX_SECONDS))
