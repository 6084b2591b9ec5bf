"""Load engines by name from the entry points of installed packages. `protocol.py` explains how to write one."""

from __future__ import annotations

from importlib.metadata import EntryPoint, entry_points

from ..._base.compat import EngineAdapter, install_aliases
from ...errors import UsageError
from ...model.engines import SSH_ENGINE
from ...settings import ENTRY_POINT_GROUP
from .protocol import Engine, NodeCapabilities, NodeSource

BUILT_IN = (SSH_ENGINE, "slurm", "htcondor", "kubernetes")
"""The names of gridtui's own engines. They also work in a checkout that is not installed."""

__all__ = ["ENTRY_POINT_GROUP", "Engine", "NodeCapabilities", "NodeSource", "create_engine"]


def find_plugins() -> dict[str, EntryPoint]:
    """Return the engines of other packages. They replace built-in engines of the same name, except `ssh`."""
    plugins = {}
    for point in entry_points(group=ENTRY_POINT_GROUP):
        # gridtui registers its own engines as entry points too, such as `gridtui.jobs.engines.slurm:SlurmEngine`.
        is_built_in = point.value.startswith(f"{__name__}.{point.name}:")
        if point.name != SSH_ENGINE and not is_built_in:
            plugins[point.name] = point
    return plugins


def _build_entry_point(name: str) -> EntryPoint:
    """Return the entry point of a built-in engine, such as `gridtui.jobs.engines.slurm:SlurmEngine`."""
    class_name = name.title() + "Engine"
    return EntryPoint(name, f"{__name__}.{name}:{class_name}", ENTRY_POINT_GROUP)


def create_engine(name: str, nodes: NodeSource, queue: str = "") -> Engine:
    """Create the engine with this name, which runs jobs on `nodes`. Raises UsageError.

    `queue` is the id of the queue whose jobs it reports, or empty for read-only use.
    """
    points = {built_in: _build_entry_point(built_in) for built_in in BUILT_IN}
    if name != SSH_ENGINE:
        points |= find_plugins()
    if name not in points:
        known_names = ", ".join(sorted(points))
        raise UsageError(
            f"unknown job engine {name!r}",
            hint=f"set --engine, gridtui_engine or jobs.engine to one of {known_names}",
        )

    try:
        engine_class = points[name].load()
        # A NodeSource that was written for an earlier release has the old names, such as `holding` instead of
        # `hold_connections`. The adapter gives it the present names.
        has_present_names = hasattr(nodes, "hold_connections")
        source = nodes if has_present_names else EngineAdapter(nodes)
        engine: Engine = engine_class(source, queue)
    except UsageError:
        raise
    except Exception as error:  # third-party code may raise anything
        raise UsageError(f"cannot load engine {name!r} ({points[name].value}): {error}") from error
    return engine


install_aliases(__name__)
