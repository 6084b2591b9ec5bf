"""Restores the field names of a task's result, which Ansible redacts like any other text.

With the sudo password `a`, Ansible reports the field `changed` as `ch$REDACTED$nged`, and the change would go
unnoticed. Only names are restored. Values stay redacted.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from ..inventory.ansible_cli import REDACTED

_FLAGS = ("changed", "failed", "unreachable", "_ansible_no_log", "_ansible_verbose_always")
_MESSAGE_FIELDS = ("msg", "stdout", "stderr", "module_stdout", "module_stderr")
_LOOP_FIELDS = ("results", "item", "_ansible_item_label")
_DIFF_FIELDS = ("diff", "prepared", "before", "after", "before_header", "after_header", "dest", "path")
_FIELDS = _FLAGS + _MESSAGE_FIELDS + _LOOP_FIELDS + _DIFF_FIELDS
"""The fields that events.py and diffs.py read."""
_NESTED_FIELDS = ("results", "diff")
"""These have a dictionary with further fields, or a list of such dictionaries."""
_MAX_DEPTH = 2
"""A task has the results of its loop, and each of those has diffs."""
_MAX_PLACEHOLDERS = 8
"""No field can have more, and matching a node's longer key would be slow."""


def restore_fields(payload: Mapping[str, Any], depth: int = 0) -> dict[str, Any]:
    """Return a task's result with the true names of its fields, also within its loop and its diffs."""
    restored = {_restore_name(key, payload): value for key, value in payload.items()}
    for name in _NESTED_FIELDS:
        if name in restored and depth < _MAX_DEPTH:
            restored[name] = _restore_nested(restored[name], depth + 1)
    return restored


def _restore_nested(value: Any, depth: int) -> Any:
    if isinstance(value, dict):
        return restore_fields(value, depth)
    if isinstance(value, list):
        return [restore_fields(item, depth) if isinstance(item, dict) else item for item in value]
    return value


def _restore_name(key: str, payload: Mapping[str, Any]) -> str:
    """Return the field that a key of `payload` stands for, or the key itself if no field fits."""
    if not 0 < key.count(REDACTED) <= _MAX_PLACEHOLDERS:
        return key
    pattern = ".+".join(re.escape(part) for part in key.split(REDACTED))
    candidates = [name for name in _FIELDS if name not in payload and re.fullmatch(pattern, name)]
    if "changed" in candidates:  # every result has this field
        return "changed"
    # `aft$REDACTED$r` could also be `after_header`, but a short secret is more likely to occur in a name.
    return min(candidates, key=len, default=key)
