"""Small files in the state directory, each with one value for each watcher or recording. They are not vital."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from ..._base.store import spare
from ...errors import GridtuiError, StateError

INSTANCES = "watcher-instances"
"""The id of the latest start of a watcher that uses this state directory."""
REJECTED_LOGINS = "watcher-logins"
"""When the watcher's machine has rejected the usual login, and accepted the job login."""
UNWRITTEN_HISTORY = "unwritten-history"
"""From when on a process has data that it could not write to a recording."""


def read(file: str, name: str) -> Any:
    """Return the value for a watcher or recording, or None. Blocks."""
    return _read_all(file).get(name)


def write(file: str, name: str, value: Any) -> None:
    """Store the value for a watcher or recording, as far as that is possible. Blocks."""
    with suppress(GridtuiError), spare.lock(file, timeout=1.0):
        values = {**_read_all(file), name: value}
        spare.VitalFile(file).write({"schema": 1, "watchers": values})


def _read_all(file: str) -> dict[str, Any]:
    with suppress(StateError):
        match spare.VitalFile(file).read():
            case {"watchers": dict(values)}:
                return values
    return {}
