"""Remember the nodes that a reboot has broken, so that the next run does not break one more.

Each such node is stored with the keys of the problems that it already had before, which are not the reboot's fault.
All functions block, and raise StateError.
"""

from __future__ import annotations

from collections.abc import Iterable

from .._base import store
from ..model import Node
from ..settings import state_folder

_FILE = "failed-reboots.json"


def read_earlier_problems(nodes: Iterable[Node]) -> dict[str, list[str]]:
    """Return the names of the `nodes` whose reboot has failed, each with the problems that it had before."""
    entries = _read_entries()
    return {node.name: entries[_identify(node)] for node in nodes if _identify(node) in entries}


def remember(node: Node, earlier_problems: Iterable[str]) -> None:
    """Record a failed reboot. After several, the problems from before the first one count."""
    with store.lock("failed-reboots", timeout=10):
        entries = _read_entries()
        entries.setdefault(_identify(node), list(earlier_problems))
        _write_entries(entries)


def forget(node: Node) -> None:
    with store.lock("failed-reboots", timeout=10):
        entries = _read_entries()
        entries.pop(_identify(node), None)
        _write_entries(entries)


def _identify(node: Node) -> str:
    """Return a node's key in the file. It has the address, because two inventories may share a name."""
    return f"{node.name} {node.address} {node.port or ''}".strip()


def _read_entries() -> dict[str, list[str]]:
    """Return the earlier problems by each node's key. Parts of the file that have another form are ignored."""
    document = store.read_json(state_folder() / _FILE)
    entries = document.get("nodes") if isinstance(document, dict) else None
    if not isinstance(entries, dict):
        return {}
    return {key: list(map(str, problems)) for key, problems in entries.items() if isinstance(problems, list)}


def _write_entries(entries: dict[str, list[str]]) -> None:
    store.write_json(store.ensure_state_dir() / _FILE, {"schema": 1, "nodes": entries})
