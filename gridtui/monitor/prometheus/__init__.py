"""Prometheus as the source of reachability, samples and facts. Nothing here contacts a node.

`reader` sends the queries of `promql` through `client`, finds each node's target with `targets` and converts the results with `samples`.
`live` repeats that for a monitor.
"""

from __future__ import annotations

from ...errors import GridtuiError


class PrometheusError(GridtuiError):
    """The server gave no complete answer."""
