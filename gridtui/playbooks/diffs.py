"""Formats the `diff` of an Ansible task's result as a unified diff.

The content comes from nodes and is untrusted, so it is sanitised and limited in size. A "payload" is the dictionary
that a task returns for one node. Ansible replaces its content by the key `censored` if the task has `no_log`.
"""

from __future__ import annotations

import difflib
import json
from collections.abc import Iterator, Mapping
from typing import Any

from ..model import clean

MAX_DIFF_LINES = 400
_MAX_DIFF_COST = 4_000_000
"""Limit of old lines times new lines; above it difflib takes seconds."""
_DIFF_WIDTH = 1000


def format_diff(payload: Mapping[str, Any]) -> str:
    """Return the unified diff of a result and its loop items; empty for `no_log`."""
    lines: list[str] = []
    for line in _iter_diff_lines(payload):
        if len(lines) >= MAX_DIFF_LINES:
            lines.append("… (truncated)")
            break
        lines.append(line)
    return "\n".join(lines)


def _iter_diff_lines(payload: Mapping[str, Any]) -> Iterator[str]:
    """Yield the lines of all diffs: first those of the task itself, then those of each item of its loop."""
    if "censored" in payload:
        return
    loop_items = payload.get("results")
    if not isinstance(loop_items, list):
        loop_items = []

    for item in [payload, *loop_items]:
        if not isinstance(item, dict):
            continue
        if "censored" in item or item.get("_ansible_no_log") is True:  # it may hold a secret
            continue
        diffs = item.get("diff")
        if not isinstance(diffs, list):
            diffs = [diffs]
        for diff in diffs:
            if isinstance(diff, dict):
                path = item.get("dest") or item.get("path") or ""
                yield from _format_one_diff(diff, str(path))


def _format_one_diff(diff: Mapping[str, Any], path: str) -> Iterator[str]:
    """Yield the lines of one diff, which has either a `prepared` text, or the states `before` and `after`.

    `path` is the changed file on the node, or "".
    """
    prepared = diff.get("prepared")
    if isinstance(prepared, str):
        yield from _clean_diff_lines(prepared)
        return

    if "before" not in diff or "after" not in diff or diff["before"] == diff["after"]:
        return
    old_lines = _clean_diff_lines(_format_state(diff["before"]))
    new_lines = _clean_diff_lines(_format_state(diff["after"]))
    if old_lines == new_lines:  # they differed only in what cleaning removes
        return

    yield "--- " + _name_side(diff.get("before_header"), path, default="before")
    yield "+++ " + _name_side(diff.get("after_header"), path, default="after")
    if len(old_lines) * len(new_lines) > _MAX_DIFF_COST:
        yield f"(too long to compare line by line: {len(old_lines)} and {len(new_lines)} lines)"
        return
    lines = list(difflib.unified_diff(old_lines, new_lines, lineterm="", n=3))
    yield from lines[2:]  # without difflib's own `---` and `+++`


def _name_side(header: Any, path: str, default: str) -> str:
    """Return the file name for the `---` or `+++` line of a diff: Ansible's `header`, or else `default`.

    For a rendered template, the header is a temporary file below `ansible-local-...`, whose path differs for each node.
    Then the name is `path`, the file on the node, so that equal diffs stay equal.
    """
    name = str(header or "")
    if "/ansible-local-" in name:
        file_name = name.rpartition("/")[2]
        name = path or file_name
    return clean(name or default, 300)


def _format_state(value: Any) -> str:
    """Convert one side of a diff to text. Structured values become JSON, as in Ansible's default callback."""
    if isinstance(value, str):
        return value
    if value is None:
        return ""
    return json.dumps(value, indent=4, sort_keys=True, default=str)


def _clean_diff_lines(text: str) -> list[str]:
    """Split text into lines that are safe to show: not too long, and without tabs or control characters."""
    if not text:
        return []
    lines = text.removesuffix("\n").split("\n")
    return [clean(line[:_DIFF_WIDTH].expandtabs(8), _DIFF_WIDTH) for line in lines]
