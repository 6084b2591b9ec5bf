"""`check-*.json`: what the checks of one inventory and selection have reported, so that the next one knows what is news."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple

from .._base import store
from .._base.store import spare
from .._base.watch_socket import identify
from ..errors import NewerFormatError, StateError
from ..model import Layer, ReasonPhase, State, Verdict, clean, split_key, worst
from ..monitor import health
from ..monitor.health.causes import is_unobserved
from ..monitor.health.messages import is_recovering
from ..monitor.health.rules import FLAPPING
from ..monitor.posture_schedule import PostureSchedule
from ..settings import state_folder

SCHEMA = 1
_HUNG_LAYERS = (Layer.BANNER, Layer.LOGIN, Layer.SHELL)
_STORED_CLOSED = "no longer measured"
_STORED_RESOLVED = "resolved"
"""The prefixes of an announcement's text in the file. Earlier releases print them; never reword them."""


class Announcement(NamedTuple):
    """A problem that a check has reported."""

    state: State
    text: str
    is_unmeasured: bool = False
    """Whether its end would not be a recovery."""

    def describe_end(self) -> str:
        word = "no longer measured" if self.is_unmeasured else "resolved"
        return f"{word}: {self.text}"

    def to_json(self) -> tuple[State, str]:
        prefix = _STORED_CLOSED if self.is_unmeasured else _STORED_RESOLVED
        return self.state, f"{prefix}: {self.text}"

    @classmethod
    def from_json(cls, entry: Any) -> Announcement:
        state, stored_text = entry
        prefix, _, text = clean(stored_text).partition(": ")
        return cls(State(state), text, is_unmeasured=prefix == _STORED_CLOSED)


Announced = dict[str, Announcement]
"""By `Reason.key`."""


@dataclass(slots=True)
class CheckState:
    """What one kind of check keeps between its runs."""

    path: Path | None
    states: dict[str, health.HealthState] = field(default_factory=dict)
    """The result of the previous run. Healthy nodes are only stored with `has_thresholds`."""
    has_thresholds: bool = False
    """Whether the check has thresholds of its own, whose results do not belong into the memory of the inventory."""
    counters: dict[str, Mapping[str, Any]] = field(default_factory=dict)
    """Stored in the memory of the inventory; only read from here after an upgrade."""
    announced: dict[str, Announced] = field(default_factory=dict)
    """What `--changed` has reported. Other checks leave it alone, or cron would miss what they have seen first."""
    announced_reboots: dict[str, float] = field(default_factory=dict)
    shown_reboots: dict[str, float] = field(default_factory=dict)
    """By any check."""
    posture: PostureSchedule = field(default_factory=PostureSchedule)
    ended: dict[tuple[str, str], float] = field(default_factory=dict)
    """When each node's acknowledged problems were resolved, if this run and the previous one agree."""
    previous_warnings: frozenset[str] = frozenset()
    warnings: set[str] = field(default_factory=set)

    @classmethod
    @contextmanager
    def open(
        cls, identity: Sequence[str], on_error: Callable[[StateError], None] | None = None, keep: bool = True
    ) -> Iterator[CheckState]:
        """Lock and load the state, and save it on a clean exit. Raises LockedError.

        `identity` is the inventory and selection. Storage errors go to `on_error` and the check continues. Without `keep`, the state is
        only read and not locked.
        """
        on_error = on_error or (lambda _: None)
        path = cls.locate(identity)
        stored = cls(path)
        with spare.lock(path.stem) if keep else nullcontext():
            try:
                stored.read()
            except NewerFormatError as error:
                on_error(error)
                keep = False
            except StateError as error:
                on_error(error)
            yield stored
            if not keep:
                return
            file = spare.VitalFile(path.stem)
            try:
                file.write(stored.to_json())
            except StateError as error:
                on_error(error)
                with suppress(StateError):
                    file.write(stored.to_json())  # `on_error` may have added to `warnings`

    @staticmethod
    def locate(identity: Sequence[str]) -> Path:
        with suppress(StateError):  # writing reports it
            store.ensure_state_dir()
        return state_folder() / f"check-{identify(identity)}.json"

    def begin_run(self) -> None:
        """Prepare a state that stays in memory for its next run."""
        self.previous_warnings = frozenset(self.warnings)
        self.warnings = set()
        self.ended = {}

    def list_hung(self) -> Collection[str]:
        """Return the nodes that last failed after the TCP handshake; they may be slow again."""
        return {name for name, previous in self.states.items() if previous.verdict.layer in _HUNG_LAYERS}

    def is_new(self, warning: str) -> bool:
        """Record a warning, and return whether it is new since the previous run."""
        new = warning not in self.previous_warnings | self.warnings
        self.warnings.add(warning)
        return new

    def announce(self, verdict: Verdict, rules: health.Rules | None = None) -> tuple[bool, dict[str, str]]:
        """Return whether the node has a problem that was not announced in this state, and how announced ones ended.

        The latter are texts by `Reason.key`.
        """
        known = self.announced.get(verdict.node, {})
        if not known and verdict.state is State.OK:
            return False, {}
        flaps = verdict.flapping and FLAPPING in known  # then only what gets worse is news, which cannot repeat
        present = {reason.key for reason in verdict.reasons}
        confirmed = [reason for reason in verdict.reasons if not reason.soft]
        is_ending = bool(confirmed) and all(map(is_recovering, confirmed))  # the next run can report all at once
        ended = [] if flaps or is_ending or is_unobserved(verdict) else [key for key in known if key not in present]
        current = {key: entry for key, entry in known.items() if key not in ended}
        has_news = False
        if not verdict.known and verdict.alert and not known:
            current[""] = Announcement(State.UNKNOWN, "not checked in time")
            has_news = True
        for reason in confirmed:
            state, text, _ = known.get(reason.key, Announcement(State.OK, ""))
            is_alert = verdict.alert and reason.key not in verdict.acknowledged and not is_recovering(reason)
            if is_alert and state is not (worst(state, reason.state) if flaps else reason.state):
                # The fix for a failed login is of no use once it works.
                state = reason.state
                text = reason.text.split("; ")[0] if verdict.layer else reason.text
                has_news = True
            if state is not State.OK:
                current[reason.key] = Announcement(state, text, reason.phase is ReasonPhase.UNMEASURED)
        self.announced[verdict.node] = current
        endings = {}
        for key in ended:
            announcement = known[key]
            if rules and rules._is_off(key):
                announcement = announcement._replace(is_unmeasured=True)
            endings[key] = announcement.describe_end()
        return has_news, endings

    def apply_thresholds(self, shared: health.HealthState, metrics: Collection[str]) -> health.HealthState:
        """Return the state from the memory of the inventory, except for the metrics that have thresholds of this check."""
        own = self.states.get(shared.verdict.node)
        if own is None:
            return shared
        levels = {key: level for key, level in shared.levels.items() if split_key(key)[0] not in metrics}
        levels |= {key: level for key, level in own.levels.items() if split_key(key)[0] in metrics}
        limits = {**shared.limits, **{name: text for name, text in own.limits.items() if name in metrics}}
        return replace(own, reach=shared.reach, probe=shared.probe, levels=levels, limits=limits, source_rules=None)

    def read(self) -> None:
        assert self.path is not None
        document = spare.VitalFile(self.path.stem).read()
        if not isinstance(document, dict) or document.get("schema") != SCHEMA:
            return
        nodes = document.get("nodes")
        warned = document.get("warnings")
        self.previous_warnings = frozenset(map(str, warned)) if isinstance(warned, list) else frozenset()
        stamp = document.get("posture")
        self.posture.stamp = stamp if isinstance(stamp, int) else 0
        self.posture.read(nodes if isinstance(nodes, dict) else {})
        for name, entry in nodes.items() if isinstance(nodes, dict) else ():
            if isinstance(entry, dict) and "memory" in entry:
                self.states[name] = health.HealthState.from_json(name, entry["memory"])
                if isinstance(entry.get("counters"), dict):
                    self.counters[name] = entry["counters"]
        with suppress(LookupError, TypeError, ValueError, AttributeError, OverflowError):
            self.announced_reboots, self.shown_reboots = (
                {key: float(when) for key, when in reboots.items()} for reboots in document["reboots"]
            )
            self.announced = {
                name: {key: Announcement.from_json(entry) for key, entry in known.items()}
                for name, known in document["announced"].items()
            }
            return
        for state in self.states.values():  # up to 0.3.0, every stored problem was announced
            reasons = (reason for reason in state.verdict.reasons if not (reason.soft or state.verdict.blamed))
            self.announced[state.verdict.node] = {
                reason.key: Announcement(reason.state, reason.text) for reason in reasons
            }

    def to_json(self) -> dict[str, Any]:
        nodes = {
            name: {"memory": state.to_json()}
            for name, state in self.states.items()
            if self.has_thresholds or state.verdict.state is not State.OK
        }
        for name, summary in tuple(self.posture.summaries.items()):
            nodes.setdefault(name, {})["posture"] = summary.to_json()
        return {
            "schema": SCHEMA,
            "time": time.time(),
            "posture": self.posture.stamp,
            "warnings": sorted(self.warnings),
            "announced": {
                name: {key: entry.to_json() for key, entry in known.items()}
                for name, known in self.announced.items()
                if known
            },
            "reboots": [dict(self.announced_reboots), dict(self.shown_reboots)],
            "nodes": nodes,
        }
