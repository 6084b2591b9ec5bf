"""Count alerts and announce new ones with the terminal's bell and title.

The title contains only a number, never text from a node.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable

from ...model import State, Status, Verdict
from ...monitor.health import CONTROLLER
from ..kit.text import plural

BELL_INTERVAL = 5.0
"""Minimum seconds between two bells, so that a failing rack rings once."""


class AlertNotifier:
    """Call `update` with all nodes whenever a verdict may have changed."""

    def __init__(
        self, ring: Callable[[], object] | None, title: Callable[[str], object] | None, name: str = "gridtui"
    ) -> None:
        """`ring` rings the bell and `title` sets the terminal's title. None disables either."""
        self.count = 0
        """The number of unmuted alerts."""
        self._ring = ring
        self._title = title
        self._name = name
        self._active: frozenset[str] = frozenset()
        self._known: frozenset[str] = frozenset()
        self._last_bell = -BELL_INTERVAL
        self._last_title = ""

    def update(
        self, statuses: Iterable[Status], clock: Callable[[], float] = time.monotonic, controller: Verdict | None = None
    ) -> None:
        """Count the alerts and ring if one is new. A node's first verdict never rings. `controller` is the controller's own alert."""
        active = [controller.node] if controller else []
        known = [CONTROLLER]
        for status in statuses:
            verdict = status.verdict  # 0.2 µs per healthy node
            if verdict.state is State.OK:
                known.append(verdict.node)
            elif verdict.known:
                known.append(verdict.node)
                if verdict.alert:
                    active.append(verdict.node)
        now = frozenset(active)
        new = (now - self._active) & self._known
        self._active, self._known, self.count = now, frozenset(known), len(now)
        if new and self._ring is not None and clock() - self._last_bell >= BELL_INTERVAL:
            self._last_bell = clock()
            self._ring()
        title = f"{self._name}: {plural(self.count, 'alert')}" if self.count else self._name
        if self._title is not None and title != self._last_title:
            self._last_title = title
            self._title(title)
