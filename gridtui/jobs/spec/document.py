"""Parse YAML job files (docs/reference/jobs.md). Every error has a file, line and column.

Values are taken literally: `NO` is not False, `1:30:00` is not 5400, and `1.10` is not 1.1.
"""

from __future__ import annotations

import heapq
import os
import re
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from ..._base.compat import renamed_keywords
from ...errors import SelectionError, SpecError, UsageError
from ...model import clean
from ..model import AfterCondition, Idle
from . import arrays, headers, parsers, script, submission
from .fields import FIELDS, IDLE, FieldShape, JobField
from .submission import Submission
from .yaml_reader import InvalidYamlNode, YamlNodeReader, compose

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

    Paths are relative to `folder`, by default the directory of `source`. `on_warning` gets script headers that all engines ignore. Raises
    SpecError, with further errors in `others`.
    """
    reader = _JobFileParser(source, folder or Path(os.path.abspath(source)).parent, on_warning)
    try:
        submissions = reader.parse_document(compose(text, source))
    except InvalidYamlNode:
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
        raise UsageError(f"cannot read {shown}: {(error.strerror or '').lower()}") from None
    return parse_yaml(decode_yaml(content, shown), shown, Path(os.path.abspath(path)).parent, on_warning)


def decode_yaml(content: bytes, source: str) -> str:
    """Decode a job file. Raises SpecError."""
    if len(content) > MAX_FILE_BYTES:
        raise SpecError(
            f"the job file is larger than {MAX_FILE_BYTES >> 20} MB", file=source, hint="pass a file of items to `each`"
        )
    name = script.detect_wide_encoding(content)
    if name:
        raise SpecError(f"unsupported encoding {name}", file=source, hint="save it as UTF-8")
    try:
        return content.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = content[: error.start].count(b"\n") + 1
        raise SpecError("invalid UTF-8", file=source, line=line) from None


class _JobFileParser(YamlNodeReader):
    """Parser that continues after an error, so that all errors are reported at once."""

    def __init__(self, source: str, folder: Path, on_warning: WarningCallback) -> None:
        super().__init__(source, folder)
        self.warning = on_warning

    def parse_document(self, root: Any) -> list[Submission]:
        if root is None:
            self.fail(None, "empty job file", "write `jobs:`, or a single job with `run:`")
        pairs = self.read_mapping(root, "a job file")
        if not {"jobs", "defaults"} & pairs.keys():
            return [self.parse_job("", root, pairs, {})]
        for key, (key_node, _) in pairs.items():
            if key not in ("jobs", "defaults"):
                self.add_error(key_node, f"unknown key `{clean(key, 60)}`", self.suggest(key, ("jobs", "defaults")))
        defaults: dict[str, Any] = {}
        if "defaults" in pairs:
            inner = self.read_mapping(pairs["defaults"][1], "`defaults`")
            for key in ("name", *_BODY_KEYS):
                if key in inner:
                    self.add_error(inner.pop(key)[0], f"`{key}` is not allowed in `defaults`", "")
            defaults = self.parse_values(inner)
        if "jobs" not in pairs:
            self.fail(root, "no jobs defined", "put them under `jobs:`")
        jobs = dict(self.iter_jobs(pairs["jobs"][1]))
        parsed: dict[str, tuple[Any, Submission]] = {}
        for key, node in jobs.items():
            try:
                parsed[key] = node, self.parse_job(key, node, self.read_mapping(node, f"job `{key}`"), defaults, jobs)
            except InvalidYamlNode:
                continue
        return self.sort_jobs(parsed) if not self.problems else []

    def iter_jobs(self, node: Any) -> Iterator[tuple[str, Any]]:
        """Yield (name, node) from a mapping or a list of jobs."""
        if node.id == "sequence":
            pairs = [(self.name_list_item(index, item), item) for index, item in enumerate(node.value, 1)]
            key_nodes = list(node.value)
        else:
            read = self.read_mapping(node, "`jobs`")
            pairs = [(key, value) for key, (_, value) in read.items()]
            key_nodes = [key_node for key_node, _ in read.values()]
        if not pairs:
            self.fail(node, "no jobs defined", "")
        if len(pairs) > MAX_JOBS:
            self.fail(node, f"too many jobs: {len(pairs):,}, the limit is {MAX_JOBS:,}", "use an array")
        seen = set()
        for (key, value), key_node in zip(pairs, key_nodes, strict=True):
            if not _KEY.fullmatch(key):
                self.add_error(
                    key_node,
                    f"invalid job name `{clean(key, 60)}`",
                    "use letters, digits, `_`, `.` and `-`, starting with a letter",
                )
            elif key in seen:
                self.add_error(key_node, f"duplicate job name `{key}`", "")
            else:
                seen.add(key)
                yield key, value

    def name_list_item(self, index: int, node: Any) -> str:
        name = self.read_mapping(node, f"job {index}").get("name")
        return self.read_text(name[1], "name") if name else f"job-{index}"

    def sort_jobs(self, parsed: Mapping[str, tuple[Any, Submission]]) -> list[Submission]:
        """Sort topologically, keeping the order of the file where possible."""
        positions = {key: position for position, key in enumerate(parsed)}
        keys = list(parsed)
        pending = {key: {name for name, _ in submission.follows} for key, (_, submission) in parsed.items()}
        followers: dict[str, list[str]] = {key: [] for key in parsed}
        for key, names in pending.items():
            for name in names:
                followers[name].append(key)
        ready = [positions[key] for key, names in pending.items() if not names]
        done = []
        while ready:
            key = keys[heapq.heappop(ready)]
            done.append(parsed[key][1])
            del pending[key]
            for follower in followers[key]:
                pending[follower].discard(key)
                if not pending[follower]:
                    heapq.heappush(ready, positions[follower])
        if pending:
            cycle = ", ".join(f"`{key}`" for key in list(pending)[:5])
            self.fail(parsed[next(iter(pending))][0], f"circular dependency: {cycle}", "")
        return done

    def parse_job(
        self,
        key: str,
        node: Any,
        pairs: dict[str, tuple[Any, Any]],
        defaults: Mapping[str, Any],
        keys: Sequence[str] | Mapping[str, Any] = (),
    ) -> Submission:
        before = len(self.problems)
        bodies = {word: pairs.pop(word)[1] for word in _BODY_KEYS if word in pairs}
        command = ""
        identity = {"name": parsers.suggest_name(key), "key": key} if key else {}
        header: dict[str, Any] = {}
        if len(bodies) != 1:
            self.add_error(node, "cannot combine `run` and `script`" if bodies else "a job needs `run` or `script`", "")
        elif "run" in bodies:
            command = self.parse_command(bodies["run"])
        else:
            command, suggested, header = self.parse_script(bodies["script"])
            identity.setdefault("name", header.pop("name", suggested))
        values = self.parse_values(pairs, keys)
        if len(self.problems) > before:
            raise InvalidYamlNode
        try:
            return submission.build_submission(
                command, _override(_override(header, defaults), identity | values), self.folder
            )
        except UsageError as error:
            self.fail(node, error.message, error.hint)

    def parse_command(self, node: Any) -> str:
        if node.id == "sequence":
            return shlex.join(self.read_text(item, "a word of `run`") for item in node.value)
        text = self.read_text(node, "run")
        if not text.strip():
            self.fail(node, "the command is empty", "")
        return text

    def parse_script(self, node: Any) -> tuple[str, str, dict[str, Any]]:
        """Return the script's text, a default job name, and the values of its Slurm or PBS headers."""
        path = parsers.make_absolute(self.read_text(node, "script"), self.folder)
        try:
            text = script.read_script(path)
            if script.parse_options(text, str(path)):
                self.add_error(
                    node,
                    f"cannot use a script with {script.MARK} lines in a job file",
                    "move its options to the job file",
                )
            header = headers.parse_headers(text, str(path))
            values = submission.parse_header_values(header.fields, str(path), self.folder)
        except SpecError as error:
            self.fail(node, str(error), "")
        except UsageError as error:
            self.fail(node, error.message, error.hint)
        for text_ in header.warnings:
            self.warning(text_)
        return text, parsers.suggest_name(path.name), values | {"sbatch": header.sbatch}

    def parse_values(
        self, pairs: Mapping[str, tuple[Any, Any]], keys: Sequence[str] | Mapping[str, Any] = ()
    ) -> dict[str, Any]:
        """Parse fields into the values for `build_submission`."""
        values: dict[str, Any] = {}
        for key, (key_node, node) in pairs.items():
            dashed = key.replace("_", "-")
            try:
                if dashed == "after":
                    values["after"], values["follows"] = self.parse_after(node, keys)
                elif dashed == "each":
                    values["each"] = self.parse_items(node)
                elif dashed == "grid":
                    values["grid"] = dict(self.parse_grid(node))
                elif dashed == "arguments":
                    values["arguments"] = self.parse_arguments(node)
                elif dashed == "idle":
                    values["idle"] = self.parse_idle(node)
                elif dashed in FIELDS:
                    values[FIELDS[dashed].value] = self.parse_value(FIELDS[dashed], node)
                else:
                    known = (*FIELDS, *_OTHER_KEYS, *_BODY_KEYS)
                    self.add_error(key_node, f"unknown job field `{clean(key, 60)}`", self.suggest(dashed, known))
            except InvalidYamlNode:
                continue
        return values

    def parse_value(self, field: JobField, node: Any) -> Any:
        if field.shape is FieldShape.FLAG:
            return self.read_flag(node, field.key)
        if field.shape is FieldShape.PAIRS:
            return dict(self.parse_pairs(field, node))
        if field.shape is FieldShape.MANY:
            return tuple(self.parse_scalar(field, item) for item in self.read_list(node))
        return self.parse_scalar(field, node)

    def parse_scalar(self, field: JobField, node: Any) -> Any:
        text = self.read_text(node, field.key)
        try:
            return field.read(text, self.folder)
        except SelectionError as error:
            single = node.start_mark.line == node.end_mark.line
            offset = error.position + (1 if node.style in ("'", '"') else 0) if single else 0
            self.fail(node, str(error.message), error.hint, offset)
        except UsageError as error:
            self.fail(node, error.message, error.hint)

    def parse_pairs(self, field: JobField, node: Any) -> Iterator[tuple[str, Any]]:
        for key, (key_node, value) in self.read_mapping(node, f"`{field.key}`").items():
            try:
                if field.key == "env":
                    if self.is_null(value):
                        yield parsers.parse_variable(key, os.environ)
                    else:
                        yield parsers.check_variable(key, self.read_text(value, key))
                elif field.key == "engine-options":
                    yield parsers.check_engine_option(key, "" if self.is_null(value) else self.read_text(value, key))
                elif field.key == "labels":
                    yield parsers.check_label(key, self.read_text(value, key))
                else:
                    yield field.read(f"{key}={self.read_text(value, key)}", self.folder)
            except UsageError as error:
                self.add_error(key_node, error.message, error.hint)

    def parse_after(
        self, node: Any, keys: Sequence[str] | Mapping[str, Any]
    ) -> tuple[Any, tuple[tuple[str, AfterCondition], ...]]:
        after: list[Any] = []
        follows: list[tuple[str, AfterCondition]] = []
        for item in self.read_list(node):
            for part in self.read_text(item, "after").split(","):
                try:
                    name, condition = arrays.split_condition(part)
                    if name in keys:
                        follows.append((name, condition))
                    elif name[:1].isdecimal():
                        after += arrays.parse_after(part)
                    else:
                        self.fail(item, f"unknown job `{clean(name, 60)}`", self.suggest(name, tuple(keys)))
                except UsageError as error:
                    self.fail(item, error.message, error.hint)
        return tuple(after), tuple(follows)

    def parse_grid(self, node: Any) -> Iterator[tuple[str, tuple[str, ...]]]:
        """List items are literal; in a string, `1-5` is a range."""
        for key, (key_node, value) in self.read_mapping(node, "`grid`").items():
            try:
                if value.id == "sequence":
                    yield arrays.check_grid_parameter(key, [self.read_text(item, key) for item in value.value])
                else:
                    yield arrays.check_grid_parameter(key, arrays.parse_grid_values(self.read_text(value, key)))
            except UsageError as error:
                self.add_error(key_node, error.message, error.hint)

    def parse_arguments(self, node: Any) -> str | tuple[str, ...]:
        """Return shell text, or a list of separate arguments."""
        if node.id == "sequence":
            return tuple(self.read_text(item, "an argument") for item in node.value)
        return self.read_text(node, "arguments")

    def parse_items(self, node: Any) -> tuple[str, ...]:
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
    """Override `lower` with `upper`. Mappings are merged. Any kind of array in `upper` replaces any kind in `lower`."""
    kept = {name: value for name, value in lower.items() if name not in _ARRAY_KEYS or not upper.keys() & _ARRAY_KEYS}
    pairs = [field.value for field in FIELDS.values() if field.shape is FieldShape.PAIRS]
    both = {name: {**lower[name], **upper[name]} for name in pairs if name in lower and name in upper}
    return {**kept, **upper, **both}


def read_items(path: Path) -> tuple[str, ...]:
    """Read the file of `--each`. Raises UsageError."""
    content = script.read_option_file(path, submission.MAX_ITEM_FILE_BYTES, "items from")
    return submission.decode_items(content, clean(str(path), 200))
