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
    """Counts the alerts and announces new ones.

    Call `update` with all nodes whenever a verdict (the monitor's judgement of a node's health) may have changed.
    """

    def __init__(
        self, ring: Callable[[], object] | None, title: Callable[[str], object] | None, name: str = "gridtui"
    ) -> None:
        """`ring` rings the bell and `title` sets the terminal's title. None disables either.

        The title begins with `name`, as in `gridtui: 2 alerts`.
        """
        self.count = 0
        """The number of unmuted alerts."""
        self._ring = ring
        self._title = title
        self._name = name
        self._active: frozenset[str] = frozenset()
        """The nodes that had an alert at the last update."""
        self._known: frozenset[str] = frozenset()
        """The nodes that had a verdict at the last update."""
        self._last_bell = -BELL_INTERVAL  # so that the first alert may ring at once
        self._last_title = ""

    def update(
        self, statuses: Iterable[Status], clock: Callable[[], float] = time.monotonic, controller: Verdict | None = None
    ) -> None:
        """Count the alerts, ring if one is new, and update the title.

        A node's first verdict never rings. `controller` is the alert of the machine that runs gridtui, if it has one.
        """
        active = [controller.node] if controller else []
        known = [CONTROLLER]  # this machine counts as checked even without a verdict, so that its first alert rings
        for status in statuses:
            verdict = status.verdict
            if verdict.state is State.OK:  # a fast path: 0.2 µs per healthy node
                known.append(verdict.node)
            elif verdict.known:  # the node has been checked
                known.append(verdict.node)
                if verdict.alert:  # neither muted, nor explained by a failed parent
                    active.append(verdict.node)

        now_active = frozenset(active)
        checked_before = self._known
        new_alerts = (now_active - self._active) & checked_before
        self._active = now_active
        self._known = frozenset(known)
        self.count = len(now_active)

        if new_alerts and self._ring is not None and clock() - self._last_bell >= BELL_INTERVAL:
            self._last_bell = clock()
            self._ring()
        self._update_title()

    def _update_title(self) -> None:
        title = self._name
        if self.count:
            title += ": " + plural(self.count, "alert")
        if self._title is not None and title != self._last_title:
            self._last_title = title
            self._title(title)
