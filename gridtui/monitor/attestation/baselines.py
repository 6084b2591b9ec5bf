"""Store each enrolled node's key and measurements in `<state>/attest/NODE.json`. All functions block and raise StateError."""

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
    key: str
    """The fingerprint of the TPM's key."""
    values: Mapping[int, str]
    events: BootEvents
    time: float


def fingerprint(key: bytes) -> str:
    return hashlib.sha256(key).hexdigest()


def _path(node: str) -> Path:
    return state_folder() / "attest" / f"{quote(node, safe='')}.json"


def is_enrolled(node: str) -> bool:
    return os.path.exists(_path(node))


def load_baseline(node: str) -> Baseline | None:
    data = files.read_json(_path(node))
    if data is None:
        return None
    try:
        values = {int(pcr): str(value) for pcr, value in data["values"].items()}
        events = {int(pcr): [BootEvent(*map(str, event)) for event in own] for pcr, own in data["events"].items()}
        return Baseline(str(data["key"]), values, events, float(data["time"]))
    except (KeyError, TypeError, ValueError, AttributeError):
        raise StateError(f"{_path(node)} is damaged", hint=f"fix: gridtui attest --forget -w {node}") from None


def store_baseline(node: str, baseline: Baseline) -> str:
    """Store the baseline and return "", or return another node that is enrolled with the same key."""
    path = _path(node)
    with files.lock("attest", timeout=30.0), files.translate_errors(path, "be written"):
        path.parent.mkdir(mode=0o700, exist_ok=True)
        for other in path.parent.glob("*.json"):
            with other.open("rb") as file:
                if other != path and baseline.key.encode() in file.read(100):  # the key comes first
                    return unquote(other.stem)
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


def forget_baseline(node: str) -> bool:
    """Return whether the node was enrolled."""
    enrolled = is_enrolled(node)
    with files.translate_errors(_path(node), "be removed"):
        _path(node).unlink(missing_ok=True)
    return enrolled
