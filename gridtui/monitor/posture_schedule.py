"""When `check` queries each node's posture, and the summary that it uses in between.

A node's *posture* is how securely it is configured. `every` is the seconds between a node's queries.

This is separate from `monitor.posture`, so that a check with nothing due does not import the posture package.
"""

from __future__ import annotations

import hashlib
import time
import zlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from .._base import store

SPREAD = 0.25
"""Fraction of the interval used as jitter, so that nodes are not all queried in one run."""
RETRY_DELAY = 3600.0
"""Seconds before a failed query is retried."""
_MAX_DRIFT_LINES = 20


@dataclass(frozen=True, slots=True)
class PostureDigest:
    """The summary of a node's last posture report, and the time of the next one."""

    due: float
    """Time of the next query, in seconds since the epoch."""
    time: float = 0.0
    """Time of the last query; 0 if there was none."""
    score: int | None = None
    high: int = 0
    """The number of findings of high severity."""
    worse: tuple[str, ...] = ()
    """Regressions since the previous report, one line each."""
    root: bool = False
    """Whether the query ran as root, so that sudo may be used unattended."""

    def metrics(self) -> dict[str, float]:
        """Return the `posture.*` metrics; empty before the first report."""
        if not self.time or self.score is None:
            return {}
        return {
            "posture.score": float(self.score),
            "posture.high": float(self.high),
            "posture.drift": float(len(self.worse)),
        }

    def to_json(self) -> dict[str, Any]:
        return {
            "due": self.due,
            "time": self.time,
            "score": self.score,
            "high": self.high,
            "worse": list(self.worse),
            "root": self.root,
        }


def from_json(document: object) -> PostureDigest | None:
    """Read the result of `PostureDigest.to_json`; None if the document is invalid."""
    if not isinstance(document, dict):
        return None

    due = document.get("due")
    queried_at = document.get("time")
    if not isinstance(due, int | float) or not isinstance(queried_at, int | float):
        return None
    score = document.get("score")
    high = document.get("high")
    if not isinstance(score, int | None) or not isinstance(high, int):
        return None
    worse = document.get("worse")
    root = document.get("root")
    if not isinstance(worse, list) or not isinstance(root, bool):
        return None

    lines = tuple(str(text) for text in worse[:_MAX_DRIFT_LINES])
    return PostureDigest(due=float(due), time=float(queried_at), score=score, high=high, worse=lines, root=root)


def get_store_path(sources: Iterable[Path]) -> Path:
    """Return the path of an inventory's posture file. `sources` are the paths that identify the inventory.

    They come from `inventory.identity.find_origin`. Raises StateError.
    """
    identity = "\0".join(str(source.absolute()) for source in sources)
    digest = hashlib.sha256(identity.encode("utf-8", "surrogateescape")).hexdigest()
    return store.ensure_state_dir() / f"posture-{digest[:16]}.json"


def first_due_time(name: str, now: float, every: float) -> float:
    """Return the time of a node's first query. Nodes are spread over the next interval by their names."""
    return now + every * _jitter(name)


def next_due_time(name: str, queried_at: float, every: float) -> float:
    """Return the time one interval after `queried_at`, plus jitter."""
    extra_fraction = SPREAD * _jitter(f"{name} {queried_at:.0f}")
    return queried_at + every * (1 + extra_fraction)


def _jitter(text: str) -> float:
    """Return a number from 0 to 1 that looks random, but is always the same for the same text."""
    return zlib.crc32(text.encode("utf-8", "surrogateescape")) / 2**32


class PostureSchedule:
    """The posture summaries of one check, stored with its state."""

    def __init__(self) -> None:
        self.summaries: dict[str, PostureDigest] = {}
        self.stamp = 0
        """The posture file's mtime in ns when it was last read."""

    def refresh(self, file: Path, every: float) -> None:
        """Adopt the newer results that `gridtui posture` or other checks have written to the posture `file`.

        It is read only if it has changed, and has the form `{"nodes": {NAME: {"brief": SUMMARY}}}`. Raises StateError.
        """
        try:
            stamp = file.stat().st_mtime_ns
        except OSError:
            return
        if stamp == self.stamp:
            return
        self.stamp = stamp

        document = store.read_json(file)
        nodes = document.get("nodes") if isinstance(document, dict) else None
        if not isinstance(nodes, dict):
            return
        for name, entry in nodes.items():
            summary = from_json(entry.get("brief")) if isinstance(entry, dict) else None
            if summary is None:
                continue
            known = self.summaries.get(name)
            # If the clock was set back, `known.time` can be in the future. Then a newer report has an earlier time.
            if known is None or summary.time > known.time or known.time > time.time():
                self.summaries[name] = replace(summary, due=next_due_time(name, summary.time, every))

    def list_due(self, names: Iterable[str], now: float, every: float) -> list[str]:
        """Return the nodes to query now. New nodes are scheduled within the interval."""
        latest_due = now + every * (1 + SPREAD)
        due = []
        for name in names:
            summary = self.summaries.get(name)
            if summary is None:
                self._set_due(name, first_due_time(name, now, every))
            elif now < summary.time < summary.due:
                # The report's time is in the future, so the clock was set back. Its age is unknown: query the node now.
                # The test `time < due` keeps a failed query from being repeated at every check. After a failure,
                # `postpone` sets `due` from the new clock, which usually puts it before the report's time.
                due.append(name)
            elif summary.due > latest_due:  # the interval was shortened
                self._set_due(name, first_due_time(name, now, every))
            elif summary.due <= now:
                due.append(name)
        return due

    def postpone(self, name: str, now: float, every: float) -> None:
        """Schedule a retry after a failed query."""
        self._set_due(name, now + min(RETRY_DELAY, every))

    def _set_due(self, name: str, due: float) -> None:
        """Set the time of a node's next query, and keep the rest of its summary."""
        summary = self.summaries.get(name)
        self.summaries[name] = replace(summary, due=due) if summary else PostureDigest(due)

    def read(self, nodes: Mapping[str, Any]) -> None:
        """Load the summaries from a check's stored state. `nodes` has the form `{NAME: {"posture": SUMMARY}}`."""
        for name, entry in nodes.items():
            summary = from_json(entry.get("posture")) if isinstance(entry, dict) else None
            if summary:
                self.summaries[name] = summary
