"""Parse YAML job files (docs/reference/jobs.md). Every error has a file, line and column.

Values are taken literally: `NO` is not False, `1:30:00` is not 5400, and `1.10` is not 1.1.

A `node` here is a node of the YAML tree (yaml_reader.py), not a machine. A job's `key` is its name under `jobs:`.

A node's `id` is "scalar", "sequence" or "mapping", and the `value` of a sequence is the list of its items. The `values`
of a job are its parsed fields, in the form that `build_submission` takes. Each `JobField` has a `key` in the file, such
as `gpu-id`, and a name among these values, which is its `value`: `gpu_id`.
"""

from __future__ import annotations

import heapq
import os
import re
import shlex
from collections.abc import Callable, Collection, Iterator, Mapping
from pathlib import Path
from typing import Any

from ..._base.compat import renamed_keywords
from ...errors import SelectionError, SpecError, UsageError
from ...model import clean
from ..model import After, AfterCondition, Idle
from . import arrays, headers, parsers, script, submission
from .fields import FIELDS, IDLE, FieldShape, JobField
from .submission import Submission
from .yaml_reader import InvalidYamlNode, YamlEntry, YamlNodeReader, compose

MAX_FILE_BYTES = 4 << 20
MAX_JOBS = 10_000
_MAX_ERRORS = 20

_KEY = re.compile(r"[A-Za-z_][A-Za-z0-9_.-]{0,63}", re.ASCII)
_BODY_KEYS = ("run", "script")
_ARRAY_KEYS = {"array", "each", "grid"}
_OTHER_KEYS = ("each", "grid", "arguments", "idle")
WarningCallback = Callable[[str], None]


@renamed_keywords(warning="on_warning")
def parse_yaml(
    text: str, source: str, folder: Path | None = None, on_warning: WarningCallback = lambda text: None
) -> list[Submission]:
    """Parse a job file into submissions, in dependency order.

    `source` is the file's name. Paths are relative to `folder`, by default the directory of `source`. `on_warning` gets
    script headers that all engines ignore. Raises SpecError, with further errors in `others`.
    """
    reader = _JobFileParser(source, folder or Path(os.path.abspath(source)).parent, on_warning)
    try:
        submissions = reader.parse_document(compose(text, source))
    except InvalidYamlNode:  # the error is in `reader.problems`
        submissions = []
    if reader.problems:
        reader.problems.sort(key=lambda error: (error.line or 0, error.column or 0))
        first, *others = reader.problems[:_MAX_ERRORS]
        first.others = tuple(others)
        raise first
    return submissions


@renamed_keywords(warning="on_warning")
def read_yaml(path: Path, on_warning: WarningCallback = lambda text: None) -> list[Submission]:
    """Read and parse a job file. Raises SpecError, UsageError."""
    shown = clean(str(path), 200)
    try:
        with path.open("rb") as stream:
            content = stream.read(MAX_FILE_BYTES + 1)
    except OSError as error:
        reason = (error.strerror or "").lower()
        raise UsageError(f"cannot read {shown}: {reason}") from None
    return parse_yaml(decode_yaml(content, shown), shown, Path(os.path.abspath(path)).parent, on_warning)


def decode_yaml(content: bytes, source: str) -> str:
    """Decode a job file. Raises SpecError."""
    if len(content) > MAX_FILE_BYTES:
        raise SpecError(
            f"the job file is larger than {MAX_FILE_BYTES >> 20} MB", file=source, hint="pass a file of items to `each`"
        )
    encoding = script.detect_wide_encoding(content)
    if encoding:
        raise SpecError(f"unsupported encoding {encoding}", file=source, hint="save it as UTF-8")
    try:
        return content.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = content[: error.start].count(b"\n") + 1
        raise SpecError("invalid UTF-8", file=source, line=line) from None


class _JobFileParser(YamlNodeReader):
    """Parses one job file. It continues after an error, so that all errors are reported at once.

    `add_error` records an error and returns. `fail` records one and raises InvalidYamlNode, which skips the rest of the
    field or job. Both take the faulty node, a message and a hint. The second argument of the inherited methods `read_*`
    is what their errors call the node. `suggest` returns a hint for an unknown key.
    """

    def __init__(self, source: str, folder: Path, on_warning: WarningCallback) -> None:
        super().__init__(source, folder)
        self.on_warning = on_warning

    def parse_document(self, root: Any) -> list[Submission]:
        """Parse a file that has a single job, or `jobs` and perhaps `defaults`."""
        if root is None:
            self.fail(None, "empty job file", "write `jobs:`, or a single job with `run:`")
        entries = self.read_mapping(root, "a job file")
        if "jobs" not in entries and "defaults" not in entries:
            return [self.parse_job(key="", node=root, entries=entries, defaults={})]

        for key, (key_node, _) in entries.items():
            if key not in ("jobs", "defaults"):
                self.add_error(key_node, f"unknown key `{clean(key, 60)}`", self.suggest(key, ("jobs", "defaults")))
        defaults = self.parse_defaults(entries["defaults"].value_node) if "defaults" in entries else {}
        if "jobs" not in entries:
            self.fail(root, "no jobs defined", "put them under `jobs:`")

        job_nodes = dict(self.iter_jobs(entries["jobs"].value_node))
        submissions: dict[str, Submission] = {}
        for key, node in job_nodes.items():
            try:
                job_entries = self.read_mapping(node, f"job `{key}`")
                submissions[key] = self.parse_job(key, node, job_entries, defaults, job_nodes.keys())
            except InvalidYamlNode:
                continue
        if self.problems:
            return []
        return self.sort_jobs(submissions, job_nodes)

    def parse_defaults(self, node: Any) -> dict[str, Any]:
        """Parse the mapping `defaults` into values for `build_submission`."""
        entries = self.read_mapping(node, "`defaults`")
        for key in ("name", *_BODY_KEYS):
            if key in entries:
                forbidden = entries.pop(key)
                self.add_error(forbidden.key_node, f"`{key}` is not allowed in `defaults`", hint="")
        return self.parse_values(entries)

    def iter_jobs(self, node: Any) -> Iterator[tuple[str, Any]]:
        """Yield (key, node) for each job in a mapping or a list. A job with an invalid or repeated key is an error."""
        jobs: list[tuple[str, YamlEntry]] = []
        if node.id == "sequence":
            for index, item in enumerate(node.value, 1):
                # An item has no node for its key, so errors point to the item itself.
                jobs.append((self.name_list_item(index, item), YamlEntry(item, item)))
        else:
            jobs += self.read_mapping(node, "`jobs`").items()
        if not jobs:
            self.fail(node, "no jobs defined", hint="")
        if len(jobs) > MAX_JOBS:
            self.fail(node, f"too many jobs: {len(jobs):,}, the limit is {MAX_JOBS:,}", "use an array")

        seen = set()
        for key, (key_node, value) in jobs:
            if not _KEY.fullmatch(key):
                self.add_error(
                    key_node,
                    f"invalid job name `{clean(key, 60)}`",
                    "use letters, digits, `_`, `.` and `-`, starting with a letter",
                )
            elif key in seen:
                self.add_error(key_node, f"duplicate job name `{key}`", hint="")
            else:
                seen.add(key)
                yield key, value

    def name_list_item(self, index: int, node: Any) -> str:
        """Return the key of a job in a list: its `name`, or else `job-INDEX`."""
        name = self.read_mapping(node, f"job {index}").get("name")
        return self.read_text(name.value_node, "name") if name else f"job-{index}"

    def sort_jobs(self, submissions: Mapping[str, Submission], job_nodes: Mapping[str, Any]) -> list[Submission]:
        """Put each job after those that it depends on, and otherwise keep the order of the file. Fails on a cycle.

        Both arguments have the jobs by key. The YAML nodes give the error its position.
        """
        keys = list(submissions)
        positions = {key: position for position, key in enumerate(keys)}
        waits_for: dict[str, set[str]] = {}  # the unsorted jobs, each with its unsorted dependencies
        followers: dict[str, list[str]] = {key: [] for key in keys}  # for each job, those that depend on it
        for key, job in submissions.items():
            waits_for[key] = {dependency for dependency, _condition in job.follows}
            for dependency in waits_for[key]:
                followers[dependency].append(key)

        # A heap with the positions of the jobs that wait for nothing. It starts sorted, so it needs no `heapify`.
        ready = [positions[key] for key in keys if not waits_for[key]]
        ordered = []
        while ready:
            key = keys[heapq.heappop(ready)]
            ordered.append(submissions[key])
            del waits_for[key]
            for follower in followers[key]:
                waits_for[follower].discard(key)
                if not waits_for[follower]:
                    heapq.heappush(ready, positions[follower])

        if waits_for:
            stuck = list(waits_for)
            listed = ", ".join(f"`{key}`" for key in stuck[:5])
            self.fail(job_nodes[stuck[0]], f"circular dependency: {listed}", hint="")
        return ordered

    def parse_job(
        self,
        key: str,
        node: Any,
        entries: dict[str, YamlEntry],
        defaults: Mapping[str, Any],
        job_keys: Collection[str] = (),
    ) -> Submission:
        """Parse the mapping of one job. Its fields override `defaults`, which override the headers of its script.

        `key` is "" in a file with a single job. `entries` is the content of `node`, and loses `run` and `script`.
        `job_keys` has the keys of all jobs, which `after` may name.
        """
        earlier_problems = len(self.problems)
        run_entry = entries.pop("run", None)
        script_entry = entries.pop("script", None)
        # A job is named after its key, or else after its script. Its own field `name` overrides both.
        identity = {"name": parsers.suggest_name(key), "key": key} if key else {}

        command = ""
        header: dict[str, Any] = {}
        if run_entry and script_entry:
            self.add_error(node, "cannot combine `run` and `script`", hint="")
        elif run_entry:
            command = self.parse_command(run_entry.value_node)
        elif script_entry:
            command, default_name, header = self.parse_script(script_entry.value_node)
            script_name = header.pop("name", default_name)
            identity.setdefault("name", script_name)
        else:
            self.add_error(node, "a job needs `run` or `script`", hint="")

        own_values = self.parse_values(entries, job_keys)
        if len(self.problems) > earlier_problems:  # this job has errors, and all of them are recorded now
            raise InvalidYamlNode

        inherited = _override(header, defaults)
        values = _override(inherited, identity | own_values)
        try:
            return submission.build_submission(command, values, self.folder)
        except UsageError as error:
            self.fail(node, error.message, error.hint)

    def parse_command(self, node: Any) -> str:
        """Return the shell text of `run`, which may be text or a list of words."""
        if node.id == "sequence":
            return shlex.join(self.read_text(item, "a word of `run`") for item in node.value)
        text = self.read_text(node, "run")
        if not text.strip():
            self.fail(node, "the command is empty", hint="")
        return text

    def parse_script(self, node: Any) -> tuple[str, str, dict[str, Any]]:
        """Return the script's text, a default job name, and the values of its Slurm or PBS headers."""
        path = parsers.make_absolute(self.read_text(node, "script"), self.folder)
        try:
            text = script.read_script(path)
            has_gridtui_headers = bool(script.parse_options(text, str(path)))
            if has_gridtui_headers:
                self.add_error(
                    node,
                    f"cannot use a script with {script.MARK} lines in a job file",
                    "move its options to the job file",
                )
            header = headers.parse_headers(text, str(path))
            values = submission.parse_header_values(header.fields, str(path), self.folder)
        except SpecError as error:
            self.fail(node, str(error), hint="")
        except UsageError as error:
            self.fail(node, error.message, error.hint)
        for warning in header.warnings:
            self.on_warning(warning)
        # `sbatch` has the options that no job field can express. They take effect only under Slurm.
        return text, parsers.suggest_name(path.name), values | {"sbatch": header.sbatch}

    def parse_values(self, entries: Mapping[str, YamlEntry], job_keys: Collection[str] = ()) -> dict[str, Any]:
        """Parse a job's fields into values for `build_submission`. `job_keys` has the jobs that `after` may name."""
        values: dict[str, Any] = {}
        for key, (key_node, node) in entries.items():
            dashed = key.replace("_", "-")
            try:
                if dashed == "after":  # `follows` gets the dependencies on other jobs of this file
                    values["after"], values["follows"] = self.parse_after(node, job_keys)
                elif dashed == "each":
                    values["each"] = self.parse_items(node)
                elif dashed == "grid":
                    values["grid"] = dict(self.parse_grid(node))
                elif dashed == "arguments":
                    values["arguments"] = self.parse_arguments(node)
                elif dashed == "idle":
                    values["idle"] = self.parse_idle(node)
                elif dashed in FIELDS:
                    field = FIELDS[dashed]
                    name = field.value  # such as `gpu_id` for the key `gpu-id`
                    values[name] = self.parse_value(field, node)
                else:
                    known = (*FIELDS, *_OTHER_KEYS, *_BODY_KEYS)
                    self.add_error(key_node, f"unknown job field `{clean(key, 60)}`", self.suggest(dashed, known))
            except InvalidYamlNode:
                continue
        return values

    def parse_value(self, field: JobField, node: Any) -> Any:
        """Parse the value of a field according to its shape: a flag, a mapping, a list or a single value."""
        if field.shape is FieldShape.FLAG:
            return self.read_flag(node, field.key)
        if field.shape is FieldShape.PAIRS:
            return dict(self.parse_pairs(field, node))
        if field.shape is FieldShape.MANY:
            return tuple(self.parse_scalar(field, item) for item in self.read_list(node))
        return self.parse_scalar(field, node)

    def parse_scalar(self, field: JobField, node: Any) -> Any:
        """Parse a single value with the field's own parser."""
        text = self.read_text(node, field.key)
        try:
            return field.read(text, self.folder)
        except SelectionError as error:
            # Point to the mistake within the node selection, if that is on one line.
            offset = 0
            if node.start_mark.line == node.end_mark.line:
                is_quoted = node.style in ("'", '"')
                offset = error.position + 1 if is_quoted else error.position
            self.fail(node, str(error.message), error.hint, offset)
        except UsageError as error:
            self.fail(node, error.message, error.hint)

    def parse_pairs(self, field: JobField, node: Any) -> Iterator[tuple[str, Any]]:
        """Yield (name, value) for each valid entry of a field that is a mapping, such as `env`."""
        for name, (key_node, value_node) in self.read_mapping(node, f"`{field.key}`").items():
            try:
                yield self.parse_pair(field, name, value_node)
            except UsageError as error:
                self.add_error(key_node, error.message, error.hint)

    def parse_pair(self, field: JobField, name: str, node: Any) -> Any:
        """Return (name, value) for one entry of a field that is a mapping. `node` is the value. Raises UsageError."""
        if field.key == "env":
            if self.is_null(node):
                return parsers.parse_variable(name, os.environ)  # copy the local value
            return parsers.check_variable(name, self.read_text(node, name))
        if field.key == "engine-options":
            value = "" if self.is_null(node) else self.read_text(node, name)
            return parsers.check_engine_option(name, value)

        value = self.read_text(node, name)
        if field.key == "labels":
            return parsers.check_label(name, value)
        return field.read(f"{name}={value}", self.folder)  # as on the command line

    def parse_after(
        self, node: Any, job_keys: Collection[str]
    ) -> tuple[tuple[After, ...], tuple[tuple[str, AfterCondition], ...]]:
        """Parse `after` into the dependencies on job ids, and those on the other jobs of this file (`job_keys`).

        For example, `after: 12, build:any` has one of each kind.
        """
        after: list[After] = []
        follows: list[tuple[str, AfterCondition]] = []
        for item in self.read_list(node):
            for part in self.read_text(item, "after").split(","):
                try:
                    name, condition = arrays.split_condition(part)
                    if name in job_keys:
                        follows.append((name, condition))
                    elif name[:1].isdecimal():
                        after += arrays.parse_after(part)
                    else:
                        self.fail(item, f"unknown job `{clean(name, 60)}`", self.suggest(name, tuple(job_keys)))
                except UsageError as error:
                    self.fail(item, error.message, error.hint)
        return tuple(after), tuple(follows)

    def parse_grid(self, node: Any) -> Iterator[tuple[str, tuple[str, ...]]]:
        """Yield (name, values) for each parameter of `grid`. List items are literal; in a text, `1-5` is a range."""
        for key, (key_node, value) in self.read_mapping(node, "`grid`").items():
            try:
                if value.id == "sequence":
                    choices = tuple(self.read_text(item, key) for item in value.value)
                else:
                    choices = arrays.parse_grid_values(self.read_text(value, key))
                yield arrays.check_grid_parameter(key, choices)
            except UsageError as error:
                self.add_error(key_node, error.message, error.hint)

    def parse_arguments(self, node: Any) -> str | tuple[str, ...]:
        """Return shell text, or a list of separate arguments."""
        if node.id == "sequence":
            return tuple(self.read_text(item, "an argument") for item in node.value)
        return self.read_text(node, "arguments")

    def parse_items(self, node: Any) -> tuple[str, ...]:
        """Return the items of `each`, which is a list of them or the name of a file with one per line."""
        try:
            if node.id == "sequence":
                items = tuple(self.read_text(item, "an item") for item in node.value)
            else:
                items = read_items(parsers.make_absolute(self.read_text(node, "each"), self.folder))
            submission.check_items(items)
        except UsageError as error:
            self.fail(node, error.message, error.hint)
        return items

    def parse_idle(self, node: Any) -> Idle | None:
        """Parse `idle`, the policy for jobs on unused desktops. It is a flag or a mapping. `idle: false` gives None."""
        if node.id != "mapping":
            return Idle() if self.read_flag(node, "idle") else None
        values: dict[str, Any] = {}
        for key, (key_node, value) in self.read_mapping(node, "`idle`").items():
            if key in IDLE:
                values[key] = self.parse_value(IDLE[key], value)
            else:
                self.add_error(key_node, f"unknown `idle` field `{clean(key, 60)}`", self.suggest(key, tuple(IDLE)))
        return submission.build_idle(values)


def _override(lower: Mapping[str, Any], upper: Mapping[str, Any]) -> dict[str, Any]:
    """Combine two sets of job values, of which `upper` wins.

    Mappings such as `env` are merged. Any kind of array in `upper` replaces any kind in `lower`.
    """
    combined = dict(lower)
    if not _ARRAY_KEYS.isdisjoint(upper):
        for name in _ARRAY_KEYS:
            combined.pop(name, None)
    combined.update(upper)

    for field in FIELDS.values():
        if field.shape is FieldShape.PAIRS:
            name = field.value
            if name in lower and name in upper:
                combined[name] = {**lower[name], **upper[name]}
    return combined


def read_items(path: Path) -> tuple[str, ...]:
    """Read the file of `--each`. Raises UsageError."""
    content = script.read_option_file(path, submission.MAX_ITEM_FILE_BYTES, what="items from")
    return submission.decode_items(content, clean(str(path), 200))
