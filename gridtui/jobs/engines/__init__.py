"""Load engines by name from the entry points of installed packages. `protocol.py` explains how to write one."""

from __future__ import annotations

from importlib import import_module
from importlib.metadata import entry_points

from ...aliases import install_aliases
from ...errors import UsageError
from .protocol import Engine, NodeCapabilities, NodeSource

ENTRY_POINT_GROUP = "gridtui.engines"
BUILT_IN = ("ssh", "slurm", "htcondor", "kubernetes")
"""These also work in a checkout that is not installed."""

__all__ = ["ENTRY_POINT_GROUP", "Engine", "Ground", "NodeCapabilities", "NodeSource", "Nodes", "create_engine"]


def create_engine(name: str, nodes: NodeSource, queue: str = "") -> Engine:
    """Create an engine that reports the attempts of `queue` (empty for read-only use). Raises UsageError."""
    if name in BUILT_IN:
        engine: Engine = getattr(import_module(f".{name}", __name__), f"{name.title()}Engine")(nodes, queue)
        return engine
    found = {point.name: point for point in entry_points(group=ENTRY_POINT_GROUP)}
    if name not in found:
        raise UsageError(
            f"unknown job engine {name!r}", hint=f"set jobs.engine to one of {', '.join(sorted({*BUILT_IN, *found}))}"
        )
    try:
        engine = found[name].load()(nodes, queue)
    except Exception as error:  # third-party code may raise anything
        raise UsageError(f"cannot load engine {name!r} ({found[name].value}): {error}") from error
    return engine


# Released names.
Nodes = NodeSource
Ground = NodeCapabilities


install_aliases(__name__)
