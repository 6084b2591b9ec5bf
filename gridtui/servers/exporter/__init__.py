"""The fleet in Prometheus. `check` imports this package, so only `server` may load prometheus_client.

families  names, labels and values of the metrics
server    the HTTP endpoint of a started fleet
file_sd   the inventory as scrape targets
grafana   a dashboard of the metrics
"""

from ...errors import GridtuiError

ADDRESS = "127.0.0.1", 9722


def require_extra() -> None:
    """Raise GridtuiError if `server` cannot be imported."""
    try:
        __import__("prometheus_client")
    except ModuleNotFoundError:
        from ..._base.extras import describe_missing

        raise GridtuiError(describe_missing("export")) from None
