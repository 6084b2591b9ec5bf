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
    Verification,
)
from . import arrays, parsers


def format_yaml(spec: Spec, *, array: Sequence[int] = (), each: Sequence[str] = (), after: Sequence[After] = ()) -> str:
    """Return the text of a job file for a job, with its array indices or items, and its dependencies."""
    import yaml

    class Dumper(yaml.SafeDumper):
        """A subclass, so that the representer does not affect other users of PyYAML."""

    Dumper.add_representer(str, _represent_text)
    description = dict(_format_fields(spec, array, each, after))

    def dump(*, unicode: bool) -> str:
        return yaml.dump(
            description, Dumper=Dumper, sort_keys=False, allow_unicode=unicode, width=120, default_flow_style=False
        )

    readable = dump(unicode=True)
    if _is_safe_to_print(readable):
        return readable
    return dump(unicode=False)  # escapes all non-ASCII characters


def _is_safe_to_print(text: str) -> bool:
    """Whether a text has no invisible characters, such as bidirectional overrides, which PyYAML does not escape."""
    # `clean` replaces or removes such characters, so a line is safe if it stays the same. Tabs and newlines are
    # harmless, but `clean` would replace them too.
    lines = text.replace("\t", "").split("\n")
    return all(clean(line, limit=len(line)) == line for line in lines)


def _represent_text(dumper: Any, value: str) -> Any:
    """Return the YAML node for a string. One with several lines becomes a block (`|`)."""
    # A script may contain bytes that are not UTF-8, which `value` holds as surrogates. A YAML string cannot hold them.
    original_bytes = value.encode("utf-8", "surrogateescape")
    is_utf8 = original_bytes.decode("utf-8", "replace") == value
    if not is_utf8:
        return dumper.represent_binary(original_bytes)
    style = "|" if "\n" in value else None
    return dumper.represent_scalar("tag:yaml.org,2002:str", value, style=style)


def _format_fields(spec: Spec, array: Sequence[int], each: Sequence[str], after: Sequence[After]) -> Mapping[str, Any]:
    """Return the fields of the job file, in their order.

    `array` has the indices of an array, and `each` its items. The items of a grid are turned back into its parameters.

    Here and in the functions below, a field with its default gets an empty value. Such fields are then left out.
    """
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
        **_format_resources(spec),
        "retries": spec.retries or "",
        "priority": spec.priority or "",
        "labels": dict(spec.labels),
        "env": dict(spec.env),
        "secrets": list(spec.secrets),
        "secret-files": list(spec.secret_files),
        "user": spec.user,
        "licences": dict(spec.licences),
        **_format_files(spec),
        **_format_sandbox(spec.sandbox),
        "idle": _format_idle(spec.idle) if spec.idle else "",
        **_format_verification(spec.verify),
        "pack": spec.pack or "",
        "notify": spec.notify or "",
        "output-limit": _format_output_limit(spec),
    }
    return {key: value for key, value in fields.items() if value not in ("", [], {})}


def _format_resources(spec: Spec) -> Mapping[str, Any]:
    """Return the fields for what a job reserves. Those with their default are empty."""
    needs = spec.needs
    return {
        "cpus": _format_number(needs.cpus) if needs.cpus != Needs().cpus else "",
        "nodes": spec.nodes if spec.nodes > 1 else "",
        "mpi": spec.mpi or "",
        "memory": amounts.format_exact_size(needs.memory) if needs.memory else "",
        "gpus": needs.gpu_amount or "",
        "gpu-id": needs.gpu_id,
        "gpu-memory": amounts.format_exact_size(needs.gpu_memory) if needs.gpu_memory else "",
        "disk": amounts.format_exact_size(needs.disk) if needs.disk else "",
        "wall": amounts.format_exact_duration(needs.wall) if needs.wall else "",
    }


def _format_files(spec: Spec) -> Mapping[str, Any]:
    """Return the fields for a job's files.

    A job with a `project` has got that folder as an input, and perhaps a default pattern for outputs. These are left
    out, because the field `project` implies them.
    """
    inputs = [job_input for job_input in spec.inputs if job_input.name != PROJECT_INPUT]
    has_implied_outputs = spec.project and spec.outputs == PROJECT_OUTPUTS
    return {
        "inputs": [f"{job_input.path}:{job_input.name}" for job_input in inputs],
        "outputs": [] if has_implied_outputs else list(spec.outputs),
        "project": spec.project,
        "data": list(spec.data),
        "fresh": spec.fresh or "",
        "delete": spec.delete or "",
        "checkpoints": list(spec.checkpoints),
        "into": spec.into,
        "late-inputs": spec.late_inputs or "",
        "log": spec.log,
    }


def _format_verification(rule: Verification | None) -> Mapping[str, Any]:
    if not rule:
        return {}
    return {
        "verify": parsers.format_verification(rule),
        "verify-with": rule.compare,
        "verify-sample": f"{rule.sample * 100:g}%" if rule.sample < 1 else "",
    }


def _format_output_limit(spec: Spec) -> str:
    """Return the limit of the job's log, or "" if it is the default."""
    default = PROJECT_OUTPUT_LIMIT if spec.project else Spec(command="true").output_limit
    return "" if spec.output_limit == default else amounts.format_exact_size(spec.output_limit)


def _format_sandbox(sandbox: Sandbox) -> Mapping[str, Any]:
    """Return the fields for a job's sandbox. The level is left out if any will do, or an image implies a container."""
    level = parsers.format_sandbox(sandbox.least, sandbox.most)
    allows_any_level = (sandbox.least, sandbox.most) == (SandboxLevel.PLAIN, SandboxLevel.CONTAINER)
    is_implied = allows_any_level or bool(sandbox.image)
    return {
        "sandbox": "" if is_implied else level,
        "network": sandbox.network or "",
        "image": sandbox.image,
        "mounts": [parsers.format_mount(mount) for mount in sandbox.mounts],
    }


def _format_idle(idle: Idle) -> Any:
    """Return the fields of an idle policy that differ from the default, or True (`idle: true`) if none does."""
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
