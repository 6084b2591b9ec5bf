"""Small files in the state directory, each with one value for each watcher. Losing one does no harm."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from ..._base.store import spare
from ...errors import GridtuiError, StateError

INSTANCES = "watcher-instances"
"""The id of the latest start of a watcher that uses this state directory."""
REJECTED_LOGINS = "watcher-logins"
"""When the watcher's machine has rejected the usual login, and accepted the job login."""


def read(file: str, watcher: str) -> Any:
    """Return the value for a watcher, or None. Blocks."""
    return _read_all(file).get(watcher)


def write(file: str, watcher: str, value: Any) -> None:
    """Store the value for a watcher, as far as that is possible. Blocks."""
    with suppress(GridtuiError), spare.lock(file, timeout=1.0):
        values = {**_read_all(file), watcher: value}
        spare.VitalFile(file).write({"schema": 1, "watchers": values})


def _read_all(file: str) -> dict[str, Any]:
    with suppress(StateError):
        match spare.VitalFile(file).read():
            case {"watchers": dict(values)}:
                return values
    return {}
