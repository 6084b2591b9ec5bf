"""Store the baseline of each enrolled node in `<state>/attest/NODE.json`.

A baseline is the key of the node's TPM and its boot measurements at the time of its enrolment. Later boots are compared
with it. All functions block, and raise StateError.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote, unquote

from ..._base.store import files
from ...errors import StateError
from ...settings import state_folder
from .events import BootEvent, BootEvents


@dataclass(frozen=True, slots=True)
class Baseline:
    """What a node's TPM has reported about one boot."""

    key: str
    """The fingerprint of the TPM's key."""
    values: Mapping[int, str]
    """The value of each register (PCR) by its number, in hexadecimal."""
    events: BootEvents
    time: float


def fingerprint(key: bytes) -> str:
    return hashlib.sha256(key).hexdigest()


def _get_path(node: str) -> Path:
    escaped_name = quote(node, safe="")
    return state_folder() / "attest" / f"{escaped_name}.json"


def is_enrolled(node: str) -> bool:
    return os.path.exists(_get_path(node))


def load_baseline(node: str) -> Baseline | None:
    """Return a node's baseline, or None if the node is not enrolled."""
    path = _get_path(node)
    data = files.read_json(path)
    if data is None:
        return None
    try:
        values = {int(pcr): str(value) for pcr, value in data["values"].items()}
        events = {}
        for pcr, entries in data["events"].items():
            events[int(pcr)] = [BootEvent(str(digest), str(text)) for digest, text in entries]
        return Baseline(str(data["key"]), values, events, float(data["time"]))
    except KeyError, TypeError, ValueError, AttributeError:
        raise StateError(f"{path} is damaged", hint=f"fix: gridtui attest --forget -w {node}") from None


def store_baseline(node: str, baseline: Baseline) -> str:
    """Store a node's baseline and return ''.

    If another node is enrolled with the same key, store nothing and return the name of that node.
    """
    path = _get_path(node)
    with files.lock("attest", timeout=30.0), files.translate_errors(path, "be written"):
        path.parent.mkdir(mode=0o700, exist_ok=True)
        other_node = _find_other_node_with_key(path, baseline.key)
        if other_node:
            return other_node
        files.write_json(
            path,
            {
                "schema": 1,
                "key": baseline.key,
                "time": baseline.time,
                "values": baseline.values,
                "events": baseline.events,
            },
        )
    return ""


def _find_other_node_with_key(own_path: Path, key: str) -> str:
    """Return a node whose baseline has this key and is not the file `own_path`, or '' if there is none."""
    for path in own_path.parent.glob("*.json"):
        with path.open("rb") as file:
            beginning = file.read(100)  # `store_baseline` puts the key near the start; the long rest is not needed
        if path != own_path and key.encode() in beginning:
            return unquote(path.stem)
    return ""


def forget_baseline(node: str) -> bool:
    """Delete a node's baseline, and return whether it had one."""
    enrolled = is_enrolled(node)
    with files.translate_errors(_get_path(node), "be removed"):
        _get_path(node).unlink(missing_ok=True)
    return enrolled
