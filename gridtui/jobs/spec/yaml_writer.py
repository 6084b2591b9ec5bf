"""Format a submission as a job file that parses back to the same submission, for `job show --yaml`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from ...model import amounts, clean
from ..model import (
    PROJECT_INPUT,
    PROJECT_OUTPUT_LIMIT,
    PROJECT_OUTPUTS,
    After,
    Idle,
    Needs,
    Sandbox,
    SandboxLevel,
    Spec,
)
from . import arrays, parsers


def format_yaml(spec: Spec, *, array: Sequence[int] = (), each: Sequence[str] = (), after: Sequence[After] = ()) -> str:
    import yaml

    class Dumper(yaml.SafeDumper):
        pass

    def text(dumper: Any, value: str) -> Any:
        content = value.encode("utf-8", "surrogateescape")
        if content.decode("utf-8", "replace") != value:  # YAML strings cannot hold a script in another encoding
            return dumper.represent_binary(content)
        return dumper.represent_scalar("tag:yaml.org,2002:str", value, style="|" if "\n" in value else None)

    Dumper.add_representer(str, text)
    description = dict(_format_fields(spec, array, each, after))

    def dump(*, unicode: bool) -> str:
        return yaml.dump(
            description, Dumper=Dumper, sort_keys=False, allow_unicode=unicode, width=120, default_flow_style=False
        )

    readable = dump(unicode=True)
    # YAML treats bidirectional overrides and the like as printable. If there are any, escape all non-ASCII text.
    harmless = all(clean(line, len(line)) == line for line in readable.replace("\t", "").split("\n"))
    return readable if harmless else dump(unicode=False)


def _format_fields(spec: Spec, array: Sequence[int], each: Sequence[str], after: Sequence[After]) -> Mapping[str, Any]:
    default = Spec("true")
    needs = spec.needs
    fields: dict[str, Any] = {
        "name": spec.name,
        "run": spec.command,
        "array": arrays.format_indices(array) if array and not each else "",
        "arguments": spec.arguments,
        "each": [] if spec.grid else list(each),
        "grid": arrays.collapse_grid(each) if spec.grid else {},
        "at-once": spec.at_once or "",
        "after": [arrays.format_after(dependency) for dependency in after],
        "where": spec.where,
        "engine": spec.engine,
        "engine-options": dict(spec.engine_options),
        "cpus": _format_number(needs.cpus) if needs.cpus != Needs().cpus else "",
        "nodes": spec.nodes if spec.nodes > 1 else "",
        "mpi": spec.mpi or "",
        "memory": amounts.format_exact_size(needs.memory) if needs.memory else "",
        "gpus": needs.gpu_amount or "",
        "gpu-id": needs.gpu_id,
        "gpu-memory": amounts.format_exact_size(needs.gpu_memory) if needs.gpu_memory else "",
        "disk": amounts.format_exact_size(needs.disk) if needs.disk else "",
        "wall": amounts.format_exact_duration(needs.wall) if needs.wall else "",
        "retries": spec.retries or "",
        "priority": spec.priority or "",
        "labels": dict(spec.labels),
        "env": dict(spec.env),
        "secrets": list(spec.secrets),
        "secret-files": list(spec.secret_files),
        "user": spec.user,
        "licences": dict(spec.licences),
        "inputs": [
            f"{job_input.path}:{job_input.name}" for job_input in spec.inputs if job_input.name != PROJECT_INPUT
        ],
        "outputs": [] if spec.project and spec.outputs == PROJECT_OUTPUTS else list(spec.outputs),
        "project": spec.project,
        "data": list(spec.data),
        "fresh": spec.fresh or "",
        "delete": spec.delete or "",
        "checkpoints": list(spec.checkpoints),
        "into": spec.into,
        "late-inputs": spec.late_inputs or "",
        "log": spec.log,
        **_format_sandbox(spec.sandbox),
        "idle": _format_idle(spec.idle) if spec.idle else "",
        "verify": parsers.format_verification(spec.verify) if spec.verify else "",
        "verify-with": spec.verify.compare if spec.verify else "",
        "verify-sample": f"{spec.verify.sample * 100:g}%" if spec.verify and spec.verify.sample < 1 else "",
        "pack": spec.pack or "",
        "notify": spec.notify or "",
        "output-limit": amounts.format_exact_size(spec.output_limit)
        if spec.output_limit != (PROJECT_OUTPUT_LIMIT if spec.project else default.output_limit)
        else "",
    }
    return {key: value for key, value in fields.items() if value not in ("", [], {})}


def _format_sandbox(sandbox: Sandbox) -> Mapping[str, Any]:
    level = parsers.format_sandbox(sandbox.least, sandbox.most)
    implied = (sandbox.least, sandbox.most) == (SandboxLevel.PLAIN, SandboxLevel.CONTAINER) or bool(sandbox.image)
    return {
        "sandbox": "" if implied else level,
        "network": sandbox.network or "",
        "image": sandbox.image,
        "mounts": [parsers.format_mount(mount) for mount in sandbox.mounts],
    }


def _format_idle(idle: Idle) -> Any:
    default = Idle()
    fields: dict[str, Any] = {}
    for name in ("after", "freeze", "evict", "grace"):
        if getattr(idle, name) != getattr(default, name):
            fields[name] = amounts.format_exact_duration(getattr(idle, name))
    if idle.load != default.load:
        fields["load"] = _format_number(idle.load)
    if idle.hours:
        fields["hours"] = parsers.format_hours(idle.hours)
    if idle.battery:
        fields["battery"] = True
    return fields or True


def _format_number(value: float) -> str:
    return repr(value).removesuffix(".0")
