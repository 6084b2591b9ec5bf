"""Build a `Submission` from parsed field values, and validate their combination."""

from __future__ import annotations

import difflib
import os
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Any

from ..._base.compat import renamed_keywords
from ...errors import SpecError, UsageError
from ...model import clean
from ..model import (
    PROJECT_OUTPUT_LIMIT,
    After,
    AfterCondition,
    Idle,
    Input,
    JobId,
    Needs,
    Sandbox,
    SandboxLevel,
    Spec,
    Verification,
)
from . import arrays, parsers, script
from .fields import FIELDS, FieldShape, JobField
from .headers.translator import build_selection

if TYPE_CHECKING:
    from .headers.translator import SbatchOption

MAX_ITEM_BYTES = 32 << 10
"""An item becomes an environment variable, which Linux limits to 128 kB."""
MAX_ITEMS = 1_000_000
MAX_ITEM_FILE_BYTES = 64_000_000


@dataclass(frozen=True, slots=True)
class Submission:
    """A job or an array of jobs, ready for the queue."""

    spec: Spec
    array: Sequence[int] = ()
    each: Sequence[str] = ()
    after: tuple[After, ...] = ()
    held: bool = False
    key: str = ""
    """The name in the job file; empty for a single job."""
    follows: tuple[tuple[str, AfterCondition], ...] = ()
    """Dependencies within the same job file, by `key`."""
    requirements: str = ""
    """Python packages for `Fleet.prepare_environments` to install."""
    sbatch: tuple[SbatchOption, ...] = ()
    """Options of sbatch without an equivalent, until `for_engine` resolves them."""

    @renamed_keywords(warning="on_warning")
    def for_engine(self, engine: str, on_warning: Callable[[str], None]) -> Submission:
        """Turn `sbatch` into engine options for Slurm, and into warnings for other engines. Raises UsageError."""
        if not self.sbatch:
            return self
        if engine == "slurm":
            return replace(self, spec=_add_sbatch_options(self.spec, self.sbatch), sbatch=())
        for option in self.sbatch:
            if isinstance(option.otherwise, SpecError):
                raise option.otherwise
            if option.otherwise:
                on_warning(option.otherwise)
        return replace(self, sbatch=())

    def waits_for(self, numbers: Mapping[str, int]) -> tuple[After, ...]:
        """Return all dependencies, given the numbers of earlier submissions by `key`."""
        return (*self.after, *(After(JobId(numbers[key]), how) for key, how in self.follows))

    @property
    def count(self) -> int:
        """The number of jobs."""
        return max(1, len(self.array), len(self.each))


def _add_sbatch_options(spec: Spec, options: Sequence[SbatchOption]) -> Spec:
    """The command line overrides the job's engine options, which override `#SBATCH` lines."""
    header = [option for option in options if option.line]
    given = [option for option in options if not option.line]
    combined = {**_combine_options(header, spec.needs), **spec.engine_options, **_combine_options(given, spec.needs)}
    if combined.get("ntasks") == "1":
        del combined["ntasks"]
    counted_by_slurm = {
        re.split("[@:]", part)[0] for option in options if option.name == "licenses" for part in option.value.split(",")
    }
    licences = {name: count for name, count in spec.licences.items() if name not in counted_by_slurm}
    return replace(spec, engine_options=combined, licences=licences, where=_leave_nodes_to_slurm(spec.where, combined))


def _leave_nodes_to_slurm(where: str, options: dict[str, str]) -> str:
    """Remove the translation of `--nodelist` and `--exclude`: the inventory may have only the login node."""
    translated = build_selection(options.get("nodelist", ""), options.get("exclude", ""))
    if options.keys().isdisjoint(("nodelist", "exclude")):
        return where
    return "" if where == translated else where.removeprefix(f"({translated}) & ")


def _combine_options(options: Sequence[SbatchOption], needs: Needs) -> dict[str, str]:
    """`needs` has the last word on memory and the number of GPUs."""
    combined = {option.name: option.value for option in options if option.name not in ("", "gres")}
    if needs.memory:
        combined.pop("mem", "")
    if combined.get("mem-per-cpu") != f"{needs.memory / max(needs.cpus, 1) / 2**20:.10g}M":
        combined.pop("mem-per-cpu", "")
    if combined.get("mem-per-gpu") != f"{needs.memory / max(needs.gpus, 1) / 2**20:.10g}M":
        combined.pop("mem-per-gpu", "")
    resources = {option.value.partition(":")[0]: option.value for option in options if option.name == "gres"}
    gpu = resources.pop("gpu", "")
    if gpu and needs.gpus and not any(name.startswith("gpus") for name in combined):
        resources["gpu"] = f"{gpu}:{needs.gpus}"
    if resources:
        combined["gres"] = ",".join(resources.values())
    return dict(parsers.check_engine_option(*pair) for pair in combined.items())


def build_submission(command: str, values: Mapping[str, Any], folder: Path) -> Submission:
    """Build a submission from values keyed by `JobField.value`; missing ones get defaults. Raises UsageError.

    Additional keys: `each` (items), `grid` (values by parameter), `arguments` (a list or shell text), `idle`, `follows`, `key`, `sbatch`.
    """
    if len(command.encode("utf-8", "surrogateescape")) > script.MAX_COMMAND_BYTES:
        raise UsageError("the command is larger than 1 MB", hint="send it as an input and run ./SCRIPT")
    known = {key: value for key, value in values.items() if value is not None}
    outputs = tuple(known.get("outputs", ()))
    into = known.get("into", "")
    project = known.get("project", "")
    if project:
        known.setdefault("output_limit", PROJECT_OUTPUT_LIMIT)
    elif outputs and not into:
        into = str(folder / "job-{number}" / "{index}")
    array = known.get("array", ())
    each = known.get("each")
    grid = known.get("grid", {})
    if bool(array) + (each is not None) + bool(grid) > 1:
        raise UsageError("cannot combine `array`, `each` and `grid`", hint="use only one")
    if grid:
        each = arrays.expand_grid(grid)
    if each is not None:
        check_items(each)
    inputs = _check_input_names(tuple(known.get("inputs", ())))
    if not known.get("after") and not known.get("follows"):  # a dependency may create the inputs later
        _check_inputs_exist(inputs)
    if into and not outputs and not project:
        raise UsageError("`into` needs `outputs`", hint="add a pattern such as `*.png`")
    env = known.get("env", {})
    duplicates = env.keys() & grid.keys()
    if duplicates:
        raise UsageError(f"the variable {min(duplicates)} is in `env` and in `grid`")
    arguments = known.get("arguments", ())
    if arguments:
        if not script.normalise_text(command).startswith("#!"):
            raise UsageError("arguments need a script that begins with `#!`")
        if not isinstance(arguments, str):
            arguments = " ".join(parsers.quote_argument(argument, grid) for argument in arguments)
    spec = Spec(
        command,
        name=known.get("name", ""),
        labels=known.get("labels", {}),
        where=known.get("where", ""),
        needs=_build_needs(known),
        sandbox=_build_sandbox(known),
        env=env,
        inputs=inputs,
        outputs=outputs,
        into=into,
        retries=known.get("retries", 0),
        priority=known.get("priority", 0),
        idle=known.get("idle"),
        pack=known.get("pack", False),
        notify=known.get("notify", False),
        late_inputs=known.get("late_inputs", False),
        log=known.get("log", ""),
        at_once=known.get("at_once") or getattr(array, "at_once", 0),
        licences=known.get("licences", {}),
        grid=tuple(grid),
        arguments=arguments or "",
        engine=known.get("engine") or read_default_engine(),
        engine_options=known.get("engine_options", {}),
        verify=_build_verification(known, folder),
        project=project,
        checkpoints=tuple(known.get("checkpoints", ())),
        nodes=known.get("nodes", 1),
        mpi=known.get("mpi", False),
        data=tuple(known.get("data", ())),
        fresh=known.get("fresh", False),
        delete=known.get("delete", False),
        secrets=tuple(known.get("secrets", ())),
        secret_files=tuple(known.get("secret_files", ())),
        user=known.get("user", ""),
        **({"output_limit": known["output_limit"]} if "output_limit" in known else {}),
    )
    return Submission(
        spec,
        array,
        tuple(each or ()),
        tuple(known.get("after", ())),
        known.get("hold", False),
        known.get("key", ""),
        tuple(known.get("follows", ())),
        _check_requirements(known),
        tuple(known.get("sbatch", ())),
    )


def read_default_engine() -> str:
    """Return `$GRIDTUI_ENGINE`; empty if it is unset. Raises UsageError."""
    name = os.environ.get("GRIDTUI_ENGINE", "")
    return name and parsers.parse_engine(name, "$GRIDTUI_ENGINE")


def parse_header_values(fields: Iterable[tuple[int, str, str]], source: str, folder: Path) -> dict[str, Any]:
    """Parse translated script headers (line, key, text) into values for `build_submission`. Raises SpecError."""
    values: dict[str, Any] = {}
    for line, key, text in fields:
        try:
            store_value(values, FIELDS[key], text, folder)
        except UsageError as error:
            raise SpecError(error.message, file=source, line=line, hint=error.hint) from None
    return values


def store_value(values: dict[str, Any], field: JobField, text: str, folder: Path) -> None:
    """Parse one occurrence of a field into the values for `build_submission`. Raises UsageError."""
    value: Any = True if field.shape is FieldShape.FLAG else field.read(text, folder)
    if field.shape is FieldShape.PAIRS:
        values.setdefault(field.value, {}).update([value])
    elif field.shape is FieldShape.MANY:
        values[field.value] = (*values.get(field.value, ()), *(value if field.key == "after" else [value]))
    else:
        values[field.value] = value


def find_mistakes(spec: Spec, folder: Path) -> Iterator[str]:
    """Yield a warning if the command is a local file that is not sent, or if an output looks like a log file."""
    word = spec.command.split(maxsplit=1)[0]
    name = word.removeprefix("./")
    sent = any(name == job_input.name or name.startswith(f"{job_input.name}/") for job_input in spec.inputs)
    if word.startswith("./") and os.path.isfile(folder / name) and not sent and not spec.project:
        yield f"{word} is not sent to the node; add --input {name}"
    for pattern in spec.outputs:
        if re.search(r"%[0-9]*[jAx]", pattern):  # placeholders of sbatch
            yield f"--output {pattern} fetches a file of that name; use --log FILE to save the job's log"


def _build_needs(known: Mapping[str, Any]) -> Needs:
    needs = Needs(
        **{
            name: known[name]
            for name in ("cpus", "memory", "gpus", "gpu_id", "gpu_memory", "disk", "wall")
            if name in known
        }
    )
    if needs.gpu_memory and not needs.gpus:
        raise UsageError("`gpu-memory` needs `gpus`", hint="set the number of GPUs")
    if needs.gpu_id and needs.gpus > needs.gpu_id.count(",") + 1:
        raise UsageError(f"`gpu-id` names fewer than {needs.gpus} GPUs", hint="name more cards, or omit `gpus`")
    return needs


def _build_verification(known: Mapping[str, Any], folder: Path) -> Verification | None:
    rule: Verification | None = known.get("verify")
    if rule is None:
        if "verify_with" in known or "verify_sample" in known:
            raise UsageError("`verify-with` and `verify-sample` need `verify`", hint="add `--verify 2`")
        return None
    compare = known.get("verify_with", "").strip()
    if "\0" in compare:
        raise UsageError("invalid compare command: contains a NUL character")
    return replace(
        rule,
        compare=compare,
        directory=str(folder.absolute()) if compare else "",
        sample=known.get("verify_sample", 1.0),
    )


def _build_sandbox(known: Mapping[str, Any]) -> Sandbox:
    image = known.get("image", "")
    if image and (not image.strip() or clean(image, 513) != image or image.startswith("-") or " " in image):
        raise UsageError(f"invalid image name `{clean(image, 60)}`")
    least, most = known.get("sandbox") or (SandboxLevel.PLAIN, SandboxLevel.CONTAINER)
    if image:
        if most < SandboxLevel.CONTAINER:
            raise UsageError("an image needs the container sandbox", hint="remove the image or the sandbox")
        least = SandboxLevel.CONTAINER
    elif least is SandboxLevel.CONTAINER:
        raise UsageError("a container needs an image", hint="name one with `image`: docker.io/library/debian:12")
    return Sandbox(least, most, known.get("network", False), image, tuple(known.get("mounts", ())))


def _check_requirements(known: Mapping[str, Any]) -> str:
    if "requirements" in known and known.get("image"):
        raise UsageError("cannot install requirements in a container", hint="remove the image or the requirements")
    return str(known.get("requirements", ""))


def _check_input_names(inputs: tuple[Input, ...]) -> tuple[Input, ...]:
    """Return `inputs`. Raises UsageError if their names overlap."""
    names: dict[PurePosixPath, Input] = {}
    for job_input in inputs:
        path = PurePosixPath(job_input.name)
        for other in (path, *path.parents):
            if other in names:
                raise UsageError(
                    f"duplicate input name `{clean(str(path), 60)}`",
                    hint=f"rename one: {clean(job_input.path, 60)}:NAME",
                )
        names[path] = job_input
    for path in names:
        if any(path in other.parents for other in names):
            raise UsageError(f"the input `{clean(str(path), 60)}` would contain another input")
    return inputs


def _check_inputs_exist(inputs: tuple[Input, ...]) -> None:
    for job_input in inputs:
        if not os.path.exists(job_input.path):
            whole = f"{job_input.path}:{job_input.name}"
            hint = f"for a `:` in the path itself write {clean(whole, 100)}:NAME" if os.path.lexists(whole) else ""
            raise UsageError(f"the input {clean(job_input.path, 200)} does not exist", hint=hint)


def decode_items(content: bytes, source: str) -> tuple[str, ...]:
    """Decode and split the file of `--each`. Raises UsageError."""
    name = script.detect_wide_encoding(content)
    try:
        text = "" if name else content.decode("utf-8-sig")
    except UnicodeDecodeError:
        name = "not UTF-8"
    if name:
        raise UsageError(f"the items in {source} are {name}", hint="save them as UTF-8")
    return _split_items(text)


def _split_items(text: str) -> tuple[str, ...]:
    """Return the non-empty lines, with any of the three line ends."""
    return tuple(line for line in text.replace("\r", "\n").split("\n") if line.strip())


def check_licences(requested: Iterable[str], known: Collection[str]) -> None:
    """Raise UsageError for a licence that the settings do not define."""
    for name in requested:
        if name not in known:
            near = difflib.get_close_matches(name, known, 1)
            hint = (
                f"did you mean `{near[0]}`?" if near else "write `NAME = UNITS` under [jobs.licences] in the settings"
            )
            raise UsageError(f"unknown licence `{clean(name, 60)}`", hint=hint)


def check_items(items: Sequence[str]) -> None:
    """Raise UsageError unless the items can form an array."""
    if not items:
        raise UsageError("the array has no items", hint="each non-empty line is an item")
    if len(items) > MAX_ITEMS:
        raise UsageError(f"too many items: {len(items):,}, the limit is {MAX_ITEMS:,}")
    for number, item in enumerate(items, 1):
        if "\0" in item or len(item.encode("utf-8", "surrogateescape")) > MAX_ITEM_BYTES:
            raise UsageError(f"item {number} contains a NUL character or is over {MAX_ITEM_BYTES >> 10} kB")


def build_idle(values: Mapping[str, Any]) -> Idle:
    """Build the idle policy from values of `fields.IDLE`."""
    return Idle(**{name: value for name, value in values.items() if value is not None})
