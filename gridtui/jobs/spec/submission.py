"""Build a `Submission` from parsed field values, and validate their combination.

A `Spec` describes one job. An array runs it many times: for each index of `array`, for each item (a line of text) of
`each`, or for each combination of a `grid`. An engine is the way in which a job runs, such as `ssh` or `slurm`.

`values` and `given` have the parsed fields of a job, under the names of its options with `_` for `-`. A `JobField` has
that name as its `value`. A job with a `project` runs in a copy of that local directory.
"""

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
            # `otherwise` says what it means to do without the option: an error, a warning, or nothing.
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
    """Return the job with these options of sbatch as its engine options, for running it under Slurm.

    Options of the command line override the job's own engine options, which override `#SBATCH` lines.
    """
    # An option of the command line has the line number 0.
    from_header = _combine_options([option for option in options if option.line], spec.needs)
    from_command_line = _combine_options([option for option in options if not option.line], spec.needs)
    combined = {**from_header, **spec.engine_options, **from_command_line}
    if combined.get("ntasks") == "1":  # one task needs no option
        del combined["ntasks"]

    # Slurm counts the licences of `--licenses` itself, so the job keeps only the others for gridtui to count.
    counted_by_slurm = _list_slurm_licences(options)
    licences = {name: count for name, count in spec.licences.items() if name not in counted_by_slurm}
    where = _leave_nodes_to_slurm(spec.where, combined)
    return replace(spec, engine_options=combined, licences=licences, where=where)


def _list_slurm_licences(options: Sequence[SbatchOption]) -> set[str]:
    """Return the names in options such as `--licenses=matlab@server:2,ansys`."""
    names = set()
    for option in options:
        if option.name == "licenses":
            for licence in option.value.split(","):
                names.add(re.split("[@:]", licence)[0])
    return names


def _leave_nodes_to_slurm(where: str, options: dict[str, str]) -> str:
    """Return the node selection `where` without the part that was translated from `--nodelist` and `--exclude`.

    Slurm applies these options itself, and the inventory may have only the login node.
    """
    if "nodelist" not in options and "exclude" not in options:
        return where
    translated = build_selection(options.get("nodelist", ""), options.get("exclude", ""))
    if where == translated:
        return ""
    return where.removeprefix(f"({translated}) & ")


def _combine_options(options: Sequence[SbatchOption], needs: Needs) -> dict[str, str]:
    """Turn options of sbatch into engine options. Of a repeated option, the last value counts. Raises UsageError.

    The job's `needs` decide the memory and the number of GPUs, so options that contradict them are dropped.
    """
    # An option without a name only carries a warning for other engines. `gres` follows below.
    combined = {option.name: option.value for option in options if option.name not in ("", "gres")}
    if needs.memory:
        combined.pop("mem", "")
    # Keep `mem-per-cpu` only if it equals the job's memory divided by its CPUs, and likewise `mem-per-gpu`.
    for name, count in (("mem-per-cpu", needs.cpus), ("mem-per-gpu", needs.gpus)):
        megabytes_each = needs.memory / max(count, 1) / 2**20
        matching_value = f"{megabytes_each:.10g}M"  # such as `512M`, without a trailing `.0`
        if combined.get(name) != matching_value:
            combined.pop(name, "")

    # Generic resources, such as `gpu:a100`, are joined into one option, with the last one of each kind.
    resources = {}
    for option in options:
        if option.name == "gres":
            kind = option.value.partition(":")[0]
            resources[kind] = option.value
    # The GPU resource has no count yet: `gpu:a100` becomes `gpu:a100:2` for a job with two GPUs. It is dropped if the
    # job has no GPUs, or if an option such as `--gpus` already asks for them.
    gpu_resource = resources.pop("gpu", "")
    has_gpus_option = any(name.startswith("gpus") for name in combined)
    if gpu_resource and needs.gpus and not has_gpus_option:
        resources["gpu"] = f"{gpu_resource}:{needs.gpus}"
    if resources:
        combined["gres"] = ",".join(resources.values())

    for name, value in combined.items():
        parsers.check_engine_option(name, value)
    return combined


def build_submission(command: str, values: Mapping[str, Any], folder: Path) -> Submission:
    """Build a submission from values keyed by `JobField.value`; missing ones get defaults. Raises UsageError.

    `values` may have further keys: `each` (items), `grid` (values by parameter), `arguments` (a list or shell text),
    `idle` (an `Idle`), and `follows`, `key` and `sbatch` as in `Submission`. Paths are relative to `folder`.
    """
    if len(command.encode("utf-8", "surrogateescape")) > script.MAX_COMMAND_BYTES:
        raise UsageError("the command is larger than 1 MB", hint="send it as an input and run ./SCRIPT")
    given = {key: value for key, value in values.items() if value is not None}
    items = _build_items(given)
    _check_files(given)
    duplicates = given.get("env", {}).keys() & given.get("grid", {}).keys()
    if duplicates:
        raise UsageError(f"the variable {min(duplicates)} is in `env` and in `grid`")

    return Submission(
        spec=_build_spec(command, given, folder),
        array=given.get("array", ()),
        each=items,
        after=tuple(given.get("after", ())),
        held=given.get("hold", False),
        key=given.get("key", ""),
        follows=tuple(given.get("follows", ())),
        requirements=_check_requirements(given),
        sbatch=tuple(given.get("sbatch", ())),
    )


def _build_items(given: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the items of the array that `each` or `grid` describes, or none without them. Raises UsageError."""
    items = given.get("each")
    grid = given.get("grid")
    array_kinds = [bool(given.get("array")), items is not None, bool(grid)]
    if array_kinds.count(True) > 1:
        raise UsageError("cannot combine `array`, `each` and `grid`", hint="use only one")
    if grid:
        items = arrays.expand_grid(grid)
    if items is None:
        return ()
    check_items(items)
    return tuple(items)


def _check_files(given: Mapping[str, Any]) -> None:
    """Raise UsageError if inputs overlap or are missing, or if the output directory `into` would get no files."""
    inputs = tuple(given.get("inputs", ()))
    _check_input_names(inputs)
    if not given.get("after") and not given.get("follows"):  # a dependency may create the inputs later
        _check_inputs_exist(inputs)
    if given.get("into") and not given.get("outputs") and not given.get("project"):
        raise UsageError("`into` needs `outputs`", hint="add a pattern such as `*.png`")


def _build_arguments(command: str, given: Mapping[str, Any]) -> str:
    """Return the script's arguments as shell text. Raises UsageError.

    A text is taken as it is. The items of a list are quoted, except for variables such as the grid's parameters.
    """
    arguments = given.get("arguments")
    if not arguments:
        return ""
    if not script.normalise_text(command).startswith("#!"):
        raise UsageError("arguments need a script that begins with `#!`")
    if isinstance(arguments, str):
        return arguments
    return " ".join(parsers.quote_argument(argument, given.get("grid", {})) for argument in arguments)


def _build_spec(command: str, given: Mapping[str, Any], folder: Path) -> Spec:
    """Build the description of one job from the values of `build_submission`. Raises UsageError."""
    arguments = _build_arguments(command, given)
    project = given.get("project", "")
    outputs = tuple(given.get("outputs", ()))
    into = given.get("into", "")
    if outputs and not into and not project:
        # The placeholders are filled in for each job. A project's outputs need no directory of their own.
        into = str(folder / "job-{number}" / "{index}")
    array_limit = getattr(given.get("array"), "at_once", 0)  # the 8 of `1-100%8`

    optional: dict[str, Any] = {}  # for what is not in here, `Spec` has the default
    if "output_limit" in given:
        optional["output_limit"] = given["output_limit"]
    elif project:
        optional["output_limit"] = PROJECT_OUTPUT_LIMIT

    return Spec(
        command,
        name=given.get("name", ""),
        labels=given.get("labels", {}),
        where=given.get("where", ""),
        needs=_build_needs(given),
        sandbox=_build_sandbox(given),
        env=given.get("env", {}),
        inputs=tuple(given.get("inputs", ())),
        outputs=outputs,
        into=into,
        retries=given.get("retries", 0),
        priority=given.get("priority", 0),
        idle=given.get("idle"),
        pack=given.get("pack", False),
        notify=given.get("notify", False),
        late_inputs=given.get("late_inputs", False),
        log=given.get("log", ""),
        at_once=given.get("at_once") or array_limit,
        licences=given.get("licences", {}),
        grid=tuple(given.get("grid", ())),
        arguments=arguments,
        engine=given.get("engine") or read_default_engine(),
        engine_options=given.get("engine_options", {}),
        verify=_build_verification(given, folder),
        project=project,
        checkpoints=tuple(given.get("checkpoints", ())),
        nodes=given.get("nodes", 1),
        mpi=given.get("mpi", False),
        data=tuple(given.get("data", ())),
        fresh=given.get("fresh", False),
        delete=given.get("delete", False),
        secrets=tuple(given.get("secrets", ())),
        secret_files=tuple(given.get("secret_files", ())),
        user=given.get("user", ""),
        **optional,
    )


def read_default_engine() -> str:
    """Return `$GRIDTUI_ENGINE`; empty if it is unset. Raises UsageError."""
    name = os.environ.get("GRIDTUI_ENGINE", "")
    return parsers.parse_engine(name, what="$GRIDTUI_ENGINE") if name else ""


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
    """Parse one occurrence of a field into the values for `build_submission`. Raises UsageError.

    A repeatable field adds to its mapping (PAIRS) or its tuple (MANY). Any other replaces its earlier value.
    """
    value: Any = True if field.shape is FieldShape.FLAG else field.read(text, folder)
    if field.shape is FieldShape.PAIRS:
        name, setting = value
        values.setdefault(field.value, {})[name] = setting
    elif field.shape is FieldShape.MANY:
        added = value if field.key == "after" else [value]  # one `after` may name several jobs
        values[field.value] = (*values.get(field.value, ()), *added)
    else:
        values[field.value] = value


def find_mistakes(spec: Spec, folder: Path) -> Iterator[str]:
    """Yield a warning if the command is a local file that is not sent, or if an output looks like a log file."""
    program = spec.command.split(maxsplit=1)[0]
    name = program.removeprefix("./")
    is_sent = any(name == job_input.name or name.startswith(f"{job_input.name}/") for job_input in spec.inputs)
    if program.startswith("./") and os.path.isfile(folder / name) and not is_sent and not spec.project:
        yield f"{program} is not sent to the node; add --input {name}"
    for pattern in spec.outputs:
        if re.search(r"%[0-9]*[jAx]", pattern):  # such as `%j`; in sbatch, `--output` names the log
            yield f"--output {pattern} fetches a file of that name; use --log FILE to save the job's log"


def _build_needs(given: Mapping[str, Any]) -> Needs:
    """Build the resources that a job reserves. Raises UsageError if the values for GPUs contradict each other."""
    names = ("cpus", "memory", "gpus", "gpu_id", "gpu_memory", "disk", "wall")
    needs = Needs(**{name: given[name] for name in names if name in given})
    if needs.gpu_memory and not needs.gpus:
        raise UsageError("`gpu-memory` needs `gpus`", hint="set the number of GPUs")
    if needs.gpu_id and needs.gpus > len(needs.gpu_id.split(",")):
        raise UsageError(f"`gpu-id` names fewer than {needs.gpus} GPUs", hint="name more cards, or omit `gpus`")
    return needs


def _build_verification(given: Mapping[str, Any], folder: Path) -> Verification | None:
    """Build the rule by which several runs of a job must agree, or return None without `verify`. Raises UsageError."""
    rule: Verification | None = given.get("verify")
    if rule is None:
        if "verify_with" in given or "verify_sample" in given:
            raise UsageError("`verify-with` and `verify-sample` need `verify`", hint="add `--verify 2`")
        return None
    compare = given.get("verify_with", "").strip()  # a local command that compares two results; it runs in `folder`
    if "\0" in compare:
        raise UsageError("invalid compare command: contains a NUL character")
    return replace(
        rule,
        compare=compare,
        directory=str(folder.absolute()) if compare else "",
        sample=given.get("verify_sample", 1.0),  # the share of a reliable node's results that is checked
    )


def _build_sandbox(given: Mapping[str, Any]) -> Sandbox:
    """Build a job's sandbox. An image and the level `container` need each other. Raises UsageError."""
    image = given.get("image", "")
    if image and not _is_image_name(image):
        raise UsageError(f"invalid image name `{clean(image, 60)}`")
    # The weakest and the strongest level that the job allows. By default, it allows all.
    least, most = given.get("sandbox") or (SandboxLevel.PLAIN, SandboxLevel.CONTAINER)
    if image:
        if most < SandboxLevel.CONTAINER:
            raise UsageError("an image needs the container sandbox", hint="remove the image or the sandbox")
        least = SandboxLevel.CONTAINER
    elif least is SandboxLevel.CONTAINER:
        raise UsageError("a container needs an image", hint="name one with `image`: docker.io/library/debian:12")
    return Sandbox(least, most, network=given.get("network", False), image=image, mounts=tuple(given.get("mounts", ())))


def _is_image_name(text: str) -> bool:
    """Whether a text is one printable word that does not look like an option."""
    is_one_word = bool(text.strip()) and " " not in text
    is_short_and_printable = clean(text, limit=513) == text  # `clean` cuts a text, and replaces control characters
    return is_one_word and is_short_and_printable and not text.startswith("-")


def _check_requirements(given: Mapping[str, Any]) -> str:
    """Return the Python requirements, or "" if there are none. Raises UsageError if the job also has an image."""
    if "requirements" in given and given.get("image"):
        raise UsageError("cannot install requirements in a container", hint="remove the image or the requirements")
    return str(given.get("requirements", ""))


def _check_input_names(inputs: tuple[Input, ...]) -> None:
    """Raise UsageError if two inputs have the same name in the job's directory, or one is inside another."""
    paths: list[PurePosixPath] = []
    taken: set[PurePosixPath] = set()
    for job_input in inputs:
        path = PurePosixPath(job_input.name)
        if path in taken or not taken.isdisjoint(path.parents):
            raise UsageError(
                f"duplicate input name `{clean(str(path), 60)}`",
                hint=f"rename one: {clean(job_input.path, 60)}:NAME",
            )
        paths.append(path)
        taken.add(path)

    # The loop above has found inputs inside earlier ones. This one finds them inside later ones.
    for path in paths:
        if any(path in other.parents for other in paths):
            raise UsageError(f"the input `{clean(str(path), 60)}` would contain another input")


def _check_inputs_exist(inputs: tuple[Input, ...]) -> None:
    for job_input in inputs:
        if not os.path.exists(job_input.path):
            # An input is written as PATH:NAME, but the user may have meant one path with a colon.
            whole = f"{job_input.path}:{job_input.name}"
            hint = f"for a `:` in the path itself write {clean(whole, 100)}:NAME" if os.path.lexists(whole) else ""
            raise UsageError(f"the input {clean(job_input.path, 200)} does not exist", hint=hint)


def decode_items(content: bytes, source: str) -> tuple[str, ...]:
    """Decode and split the file of `--each`. `source` is its name in errors. Raises UsageError."""
    hint = "save them as UTF-8"
    wide_encoding = script.detect_wide_encoding(content)  # "UTF-16", "UTF-32" or ""
    if wide_encoding:
        raise UsageError(f"the items in {source} are {wide_encoding}", hint=hint)
    try:
        text = content.decode("utf-8-sig")
    except UnicodeDecodeError:
        raise UsageError(f"the items in {source} are not UTF-8", hint=hint) from None
    return _split_items(text)


def _split_items(text: str) -> tuple[str, ...]:
    """Return the non-empty lines, with any of the three line ends."""
    return tuple(line for line in text.replace("\r", "\n").split("\n") if line.strip())


def check_licences(requested: Iterable[str], known: Collection[str]) -> None:
    """Raise UsageError for a licence that the settings do not define."""
    for name in requested:
        if name not in known:
            near = difflib.get_close_matches(name, known, n=1)
            hint = "write `NAME = UNITS` under [jobs.licences] in the settings"
            if near:
                hint = f"did you mean `{near[0]}`?"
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
