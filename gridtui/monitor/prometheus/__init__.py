"""Prometheus as the source of reachability, samples and facts. Nothing here contacts a node.

`reader` sends the queries of `promql` through `client`. It finds each node's target with `targets`, and converts the
results with `samples`. `live` repeats that for a monitor.
"""

from __future__ import annotations

from collections.abc import Iterable

from ...errors import GridtuiError, SelectionError
from ...model.metrics import FROM_COMMANDS, MEASURED_BY_MONITOR, METRICS

_UNAVAILABLE = {
    "has",
    "attested",
    *MEASURED_BY_MONITOR,
    *(name for name in METRICS if name.startswith(("users", "ids", "posture", "fs.", "raid.", "oom.", "power."))),
    "units.restarts",
    "packages.broken",
}
"""The fields of a selection that Prometheus cannot provide."""


class PrometheusError(GridtuiError):
    """The server gave no complete answer."""


def require_fields(fields: Iterable[str]) -> None:
    """Raise SelectionError for a field that only SSH provides. Otherwise `-x users>0` would exclude no node."""
    # FROM_COMMANDS has prefixes, such as `smart.`, of the metrics for which a command must run on the node.
    missing = {name for name in fields if name in _UNAVAILABLE or name.startswith(FROM_COMMANDS)}
    if missing:
        first = min(missing)
        raise SelectionError(f"`{first}` is not available from Prometheus", hint="use `gridtui --source ssh`")
