"""Load engines by name from the entry points of installed packages. `protocol.py` explains how to write one."""

from __future__ import annotations

from importlib.metadata import EntryPoint, entry_points

from ..._base.compat import EngineAdapter, install_aliases
from ...errors import UsageError
from ...model.engines import SSH_ENGINE
from ...settings import ENTRY_POINT_GROUP
from .protocol import Engine, NodeCapabilities, NodeSource

BUILT_IN = (SSH_ENGINE, "slurm", "htcondor", "kubernetes")
"""These also work in a checkout that is not installed."""

__all__ = ["ENTRY_POINT_GROUP", "Engine", "NodeCapabilities", "NodeSource", "create_engine"]


def find_plugins() -> dict[str, EntryPoint]:
    """Return the engines of other packages. They replace built-in engines of the same name, except `ssh`."""
    points = entry_points(group=ENTRY_POINT_GROUP)
    return {
        point.name: point
        for point in points
        if point.name != SSH_ENGINE and not point.value.startswith(f"{__name__}.{point.name}:")
    }


def create_engine(name: str, nodes: NodeSource, queue: str = "") -> Engine:
    """Create an engine that reports the attempts of `queue` (empty for read-only use). Raises UsageError."""
    points = {
        built_in: EntryPoint(built_in, f"{__name__}.{built_in}:{built_in.title()}Engine", ENTRY_POINT_GROUP)
        for built_in in BUILT_IN
    }
    if name != SSH_ENGINE:
        points |= find_plugins()
    if name not in points:
        raise UsageError(
            f"unknown job engine {name!r}",
            hint=f"set --engine, gridtui_engine or jobs.engine to one of {', '.join(sorted(points))}",
        )
    try:
        engine: Engine = points[name].load()(
            nodes if hasattr(nodes, "hold_connections") else EngineAdapter(nodes), queue
        )
    except UsageError:
        raise
    except Exception as error:  # third-party code may raise anything
        raise UsageError(f"cannot load engine {name!r} ({points[name].value}): {error}") from error
    return engine


install_aliases(__name__)
