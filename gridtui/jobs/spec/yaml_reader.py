"""Read YAML nodes and collect errors with their positions.

The document is only composed into PyYAML's tree of nodes, and not converted to Python values, so scalars keep their
literal text. A node's `id` is "scalar", "sequence" or "mapping". Its `value` is the text, the list of items, or the
list of (key node, value node). Its `start_mark` has its line and column, counted from 0.
"""

from __future__ import annotations

import base64
import difflib
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

from ...errors import SpecError, UsageError
from ...model import amounts, clean

_MAX_MERGE_DEPTH = 16
"""Maximum nesting of merge keys (`<<`)."""
_CORE_TAG = "tag:yaml.org,2002:"
_MAX_LISTED_CHOICES = 11


class YamlEntry(NamedTuple):
    """The two nodes of a `key: value` in a mapping."""

    key_node: Any
    value_node: Any


class InvalidYamlNode(Exception):
    """Raised to stop reading a node, after its error has been recorded."""


def compose(text: str, source: str) -> Any:
    """Parse YAML text and return its root node, or None for an empty document.

    Raises SpecError, in which `source` is the file's name.
    """
    import yaml

    loader = getattr(yaml, "CSafeLoader", yaml.SafeLoader)  # the faster one exists only if PyYAML has libyaml
    try:
        return yaml.compose(text, Loader=loader)
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        parts = [part for part in (error.context, error.problem) if part]
        problem = clean(", ".join(parts), 200)
        lines = text.splitlines()
        faulty_line = lines[mark.line] if mark and mark.line < len(lines) else ""
        has_tab = faulty_line.startswith((" \t", "\t"))
        raise SpecError(
            f"invalid YAML: {problem}",
            file=source,
            line=mark.line + 1 if mark else None,
            column=mark.column + 1 if mark else None,
            hint="indent with spaces, not tabs" if has_tab else "",
        ) from None
    except yaml.YAMLError as error:
        raise SpecError(f"invalid YAML: {clean(str(error), 200)}", file=source) from None
    except RecursionError:
        raise SpecError("nested too deeply", file=source) from None


class YamlNodeReader:
    """Reads nodes as mappings, lists, texts and flags, and collects the errors in `problems`.

    If a node has the wrong type, a method records the error and raises InvalidYamlNode. `what` is the node's name in
    such an error.
    """

    def __init__(self, source: str, folder: Path) -> None:
        self.source = source
        self.folder = folder
        self.problems: list[SpecError] = []

    def read_mapping(self, node: Any, what: str, depth: int = 0) -> dict[str, YamlEntry]:
        """Return the entries of a mapping by key. Explicit keys override those merged with `<<`.

        `depth` counts the merges that have led to this mapping.
        """
        if node.id != "mapping":
            self.fail(node, f"{what} must be a mapping, not {_describe_node(node)}", "write `key: value`")
        if depth > _MAX_MERGE_DEPTH:
            self.fail(node, "merge keys are nested too deeply", hint="")
        merged: dict[str, YamlEntry] = {}
        explicit: dict[str, YamlEntry] = {}
        for key_node, value in node.value:
            if key_node.tag == f"{_CORE_TAG}merge":
                for item in self.read_list(value):
                    included = self.read_mapping(item, "the value of `<<`", depth + 1)
                    merged = {**included, **merged}  # the first mapping wins
                continue
            key = self.read_text(key_node, "a key")
            if key in explicit:
                self.add_error(key_node, f"duplicate key `{clean(key, 60)}`", hint="")
            explicit[key] = YamlEntry(key_node, value)
        return {**merged, **explicit}

    def read_list(self, node: Any) -> Sequence[Any]:
        """Return the items of a list. Any other node counts as a list of one item."""
        return list(node.value) if node.id == "sequence" else [node]

    def read_text(self, node: Any, what: str) -> str:
        """Return the literal text of a scalar."""
        if node.id != "scalar":
            self.fail(node, f"`{clean(what, 60)}` must be text, not {_describe_node(node)}", hint="")
        if not node.tag.startswith(_CORE_TAG):
            self.fail(node, f"unsupported tag `{clean(node.tag, 60)}`", hint="")
        if node.tag == f"{_CORE_TAG}binary":  # `yaml_writer` uses it for text that is not UTF-8
            try:
                return base64.b64decode(node.value).decode("utf-8", "surrogateescape")
            except ValueError:
                self.fail(node, f"`{clean(what, 60)}` is not base64", hint="")
        if self.is_null(node):
            self.fail(node, f"`{clean(what, 60)}` has no value", hint="")
        return str(node.value)

    def read_flag(self, node: Any, what: str) -> bool:
        try:
            return amounts.parse_bool(self.read_text(node, what))
        except UsageError as error:
            self.fail(node, f"`{clean(what, 60)}`: {error.message}", error.hint)

    def is_null(self, node: Any) -> bool:
        return bool(node.tag == f"{_CORE_TAG}null")

    def suggest(self, key: str, known: Sequence[str]) -> str:
        """Return a hint for an unknown key: a similar one, or all `known` ones if they are few, or else ""."""
        matches = difflib.get_close_matches(key, known, n=1)
        if matches:
            return f"did you mean `{matches[0]}`?"
        if len(known) > _MAX_LISTED_CHOICES:
            return ""
        return "choose from " + ", ".join(known)

    def add_error(self, node: Any, message: str, hint: str, offset: int = 0) -> None:
        """Record an error, `offset` columns after the beginning of `node`. If `node` is None, it has no position."""
        mark = node.start_mark if node is not None else None
        self.problems.append(
            SpecError(
                message,
                file=self.source,
                line=mark.line + 1 if mark else None,
                column=mark.column + 1 + offset if mark else None,
                hint=hint,
            )
        )

    def fail(self, node: Any, message: str, hint: str, offset: int = 0) -> NoReturn:
        """Record an error, and stop reading the node."""
        self.add_error(node, message, hint, offset)
        raise InvalidYamlNode


def _describe_node(node: Any) -> str:
    """Say what a node is, for an error message."""
    if node.id == "scalar":
        return f"the value `{clean(node.value, 40)}`" if node.value else "nothing"
    return "a list" if node.id == "sequence" else "a mapping"
