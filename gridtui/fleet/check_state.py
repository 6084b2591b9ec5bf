"""The files `check-*.json`: what the checks of one inventory and selection have reported.

With that, the next check knows what is new. A problem is "announced" once `check --changed` has reported it. A verdict
is a node's health state with its reasons, and a "soft" reason is one that further runs have not confirmed yet. The
"memory of the inventory" is another file, which all checks share (`FleetMemory`).

A verdict's `layer` is set if the node is down, and says where the connection has failed. Its `alert` is true if the
node is unhealthy, and neither muted nor `blamed` on the failure of another machine. A node is flapping if its state
keeps changing. A `VitalFile` has a spare copy elsewhere, for when the state directory fails.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Container, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple

from .._base import store
from .._base.store import spare
from .._base.watch_socket import identify
from ..errors import NewerFormatError, StateError
from ..model import Layer, Reason, ReasonPhase, State, Verdict, clean, split_key, worst
from ..model.metrics import CHECK
from ..monitor import health
from ..monitor.health.causes import is_observed
from ..monitor.health.messages import is_recovering
from ..monitor.health.mutes import has_new_damage
from ..monitor.health.relapses import must_delay_recovery
from ..monitor.health.rules import FLAPPING, NO_LONGER_MEASURED, REACH, explain_unrepaired_end
from ..monitor.posture_schedule import PostureSchedule
from ..settings import state_folder

SCHEMA = 1
_HUNG_LAYERS = (Layer.BANNER, Layer.LOGIN, Layer.SHELL)
_WHOLE_NODE = ""
"""Stands for a `Reason.key` in the announcement of a node that was not checked, and so has no reasons."""
_STORED_CLOSED = "no longer measured"
_STORED_RESOLVED = "resolved"
"""The prefixes of an announcement's text in the file. Earlier releases print them; never reword them."""


class Announcement(NamedTuple):
    """A problem that a check has reported."""

    state: State
    text: str
    is_unmeasured: bool = False
    """Whether the problem is no longer measured, so that its end would not be a recovery."""
    incident: str = ""
    """The damage that was announced; see `Reason.incident`. The file has it apart, for the sake of earlier releases."""

    def to_json(self) -> tuple[State, str]:
        prefix = _STORED_CLOSED if self.is_unmeasured else _STORED_RESOLVED
        return self.state, f"{prefix}: {self.text}"

    @classmethod
    def from_json(cls, entry: Any) -> Announcement:
        """Read an entry of `to_json`: the state, and a text such as `resolved: / is 96 % full`."""
        state, stored_text = entry
        prefix, _, text = clean(stored_text).partition(": ")
        return cls(State(state), text, is_unmeasured=prefix == _STORED_CLOSED)


Announced = dict[str, Announcement]
"""The announced problems of one node, by `Reason.key`."""
_NOT_ANNOUNCED = Announcement(State.OK, text="")
"""Stands for the last announcement of a problem that has had none."""


@dataclass(slots=True)
class CheckState:
    """What one kind of check keeps between its runs."""

    path: Path | None
    states: dict[str, health.HealthState] = field(default_factory=dict)
    """The result of the previous run. Nodes without any problem are only stored with `has_thresholds`."""
    has_thresholds: bool = False
    """Whether the check has thresholds of its own, whose results do not belong into the memory of the inventory."""
    counters: dict[str, Mapping[str, Any]] = field(default_factory=dict)
    """Each node's counters. They are saved in the memory of the inventory. Only files of earlier releases have them."""
    announced: dict[str, Announced] = field(default_factory=dict)
    """What `--changed` has reported. Other checks leave it alone, or cron would miss what they have seen first."""
    announced_reboots: dict[str, float] = field(default_factory=dict)
    """The reboots that `--changed` has reported, and when."""
    shown_reboots: dict[str, float] = field(default_factory=dict)
    """The reboots that any check has shown, and when."""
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

        `identity` is the inventory and selection. Storage errors go to `on_error` and the check continues. Without
        `keep`, the state is only read and not locked.
        """
        on_error = on_error or (lambda _: None)
        path = cls.locate(identity)
        stored = cls(path)
        with spare.lock(path.stem) if keep else nullcontext():
            try:
                stored.read()
            except NewerFormatError as error:
                on_error(error)
                keep = False  # do not overwrite the file of a newer release
            except StateError as error:
                on_error(error)
            yield stored
            if keep:
                stored.save(on_error)

    def save(self, on_error: Callable[[StateError], None]) -> None:
        """Write the state to its file. If that fails, report the error and try once more."""
        assert self.path is not None
        file = spare.VitalFile(self.path.stem)
        try:
            file.write(self.to_json())
        except StateError as error:
            on_error(error)
            # `on_error` may have recorded the error in `self.warnings`, so that the next run does not report it again.
            # That is why the content is built anew.
            with suppress(StateError):
                file.write(self.to_json())

    @staticmethod
    def locate(identity: Sequence[str]) -> Path:
        """Return the path of the state file for an inventory and selection."""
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
        is_new = warning not in self.previous_warnings | self.warnings
        self.warnings.add(warning)
        return is_new

    def announce(
        self, verdict: Verdict, rules: health.Rules | None = None, measured: Container[str] = ()
    ) -> tuple[bool, dict[str, str]]:
        """Mark a node's problems as announced, and return what is new.

        The first value says whether the node has a problem that was not announced yet in its present state. The second
        has a text for each announced problem that has ended, by `Reason.key`. The node's `rules` tell a problem that
        was repaired from one whose rule was switched off. `measured` has the metrics of this run.
        """
        before = self.announced.get(verdict.node, {})
        if not before and verdict.state is State.OK:
            return False, {}

        # Once a node is announced as flapping, its problems do not end, and are news only when they get worse. So the
        # same message is not sent again and again.
        is_flapping = verdict.flapping and FLAPPING in before
        ended_keys = [] if is_flapping else _list_ended_keys(verdict, before)
        current = {key: entry for key, entry in before.items() if key not in ended_keys}

        has_news = False
        # A node that was not checked in time has no reasons. Announce it as a whole, unless it has announced problems.
        if not verdict.known and verdict.alert and not before:
            current[_WHOLE_NODE] = Announcement(State.UNKNOWN, "not checked in time")
            has_news = True
        for reason in _list_confirmed(verdict):
            # A problem keeps the state and the text of its last announcement, unless it is news.
            announced = before.get(reason.key, _NOT_ANNOUNCED)
            state, text, _, incident = announced
            if _is_news(reason, verdict, announced, is_flapping):
                has_news = True
                state = reason.state
                incident = reason.incident
                # For a node that is down, leave out the fix after the `;`. It is of no use once the login works again.
                text = reason.text.split("; ")[0] if verdict.layer else reason.text
            is_announced = state is not State.OK
            if is_announced:
                is_unmeasured = reason.phase is ReasonPhase.UNMEASURED
                current[reason.key] = Announcement(state, text, is_unmeasured, incident)
        self.announced[verdict.node] = current
        return has_news, _describe_endings(ended_keys, before, rules, measured)

    def dismiss(self, node: str, keys: Collection[str]) -> None:
        """Note that these problems end because the user has accepted them, so that their end reads as no recovery."""
        announced = self.announced.get(node, {})
        for key in announced.keys() & keys:
            text, _, _fix = announced[key].text.partition("; fix: ")
            announced[key] = announced[key]._replace(text=text, is_unmeasured=True)

    def apply_thresholds(self, shared: health.HealthState, metrics: Collection[str]) -> health.HealthState:
        """Merge a node's state from the memory of the inventory (`shared`) with the state that this check has stored.

        `metrics` are those for which this check has its own thresholds. For them, the `levels` (how far each
        rule is violated) and the `limits` (the thresholds that were used) come from this check. For all other metrics,
        and for the rules that the node must answer (`reach`) and send samples (`probe`), they come from `shared`.
        """
        own = self.states.get(shared.verdict.node)
        if own is None:
            return shared

        def has_own_threshold(key: str) -> bool:
            metric, _ = split_key(key)
            return metric in metrics

        shared_levels = {key: level for key, level in shared.levels.items() if not has_own_threshold(key)}
        own_levels = {key: level for key, level in own.levels.items() if has_own_threshold(key)}
        own_limits = {name: text for name, text in own.limits.items() if name in metrics}
        return replace(
            own,
            reach=shared.reach,
            probe=shared.probe,
            levels=shared_levels | own_levels,
            limits={**shared.limits, **own_limits},
            source_rules=None,  # the cached origin of `limits`, which no longer fits
        )

    def read(self) -> None:
        """Load the state from its file. Damaged parts are left out. Raises StateError."""
        assert self.path is not None
        document = spare.VitalFile(self.path.stem).read()
        if not isinstance(document, dict) or document.get("schema") != SCHEMA:
            return

        warnings = document.get("warnings")
        self.previous_warnings = frozenset(map(str, warnings)) if isinstance(warnings, list) else frozenset()
        stamp = document.get("posture")  # the mtime of the file of security scans, when it was last read
        self.posture.stamp = stamp if isinstance(stamp, int) else 0

        nodes = document.get("nodes")
        if not isinstance(nodes, dict):
            nodes = {}
        self.posture.read(nodes)
        for name, entry in nodes.items():
            if isinstance(entry, dict) and "memory" in entry:  # this key has the node's health state
                self.states[name] = health.HealthState.from_json(name, entry["memory"])
                if isinstance(entry.get("counters"), dict):
                    self.counters[name] = entry["counters"]

        try:
            self._read_announcements(document)
        except LookupError, TypeError, ValueError, AttributeError, OverflowError:
            self._assume_all_announced()

    def _read_announcements(self, document: Mapping[str, Any]) -> None:
        """Load the reported reboots and problems. Raises if the document lacks them, or if they are damaged."""
        announced_reboots, shown_reboots = map(_parse_times, document["reboots"])
        self.announced_reboots = announced_reboots
        self.shown_reboots = shown_reboots

        announced = {}
        for name, entries in document["announced"].items():
            incidents = document.get("incidents", {}).get(name, {})
            announced[name] = {
                key: Announcement.from_json(entry)._replace(incident=clean(incidents.get(key, "")))
                for key, entry in entries.items()
            }
        self.announced = announced

    def _assume_all_announced(self) -> None:
        """Mark the stored problems as announced. Releases up to 0.3.0 announced each problem that they stored."""
        for state in self.states.values():
            verdict = state.verdict
            reasons = [] if verdict.blamed else _list_confirmed(verdict)
            self.announced[verdict.node] = {reason.key: Announcement(reason.state, reason.text) for reason in reasons}

    def to_json(self) -> dict[str, Any]:
        """Return the content of the state's file."""
        nodes = {
            name: {"memory": state.to_json()}
            for name, state in self.states.items()
            if self.has_thresholds or state.verdict.state is not State.OK or state.verdict.reasons
        }
        # Loop over a copy, because the background monitor changes the summaries in another thread.
        for name, summary in tuple(self.posture.summaries.items()):
            nodes.setdefault(name, {})["posture"] = summary.to_json()

        announced = {}
        incidents = {}
        for name, problems in self.announced.items():
            if problems:
                announced[name] = {key: entry.to_json() for key, entry in problems.items()}
                incidents[name] = {key: entry.incident for key, entry in problems.items() if entry.incident}

        return {
            "schema": SCHEMA,
            "time": time.time(),
            "posture": self.posture.stamp,
            "warnings": sorted(self.warnings),
            "announced": announced,
            "incidents": incidents,
            "reboots": [dict(self.announced_reboots), dict(self.shown_reboots)],
            "nodes": nodes,
        }


def _parse_times(times: Any) -> dict[str, float]:
    return {key: float(when) for key, when in times.items()}


def _list_confirmed(verdict: Verdict) -> list[Reason]:
    return [reason for reason in verdict.reasons if not reason.soft]


def _list_ended_keys(verdict: Verdict, announced: Announced) -> list[str]:
    """Return the keys of the announced problems whose end should be reported now."""
    confirmed = _list_confirmed(verdict)
    if confirmed and all(map(is_recovering, confirmed)):
        return []  # the other problems are ending too, so the next run can report all at once
    if must_delay_recovery(verdict):
        return []
    present_keys = {reason.key for reason in verdict.reasons}
    return [key for key in announced if key not in present_keys and is_observed(verdict, key)]


def _describe_endings(
    keys: Sequence[str], announced: Announced, rules: health.Rules | None, measured: Container[str]
) -> dict[str, str]:
    """Return a text such as `resolved: / is 96 % full` for each of these announced problems, by key."""
    endings = {}
    for key in keys:
        announcement = announced[key]
        ending = explain_unrepaired_end(key, rules) or "resolved"
        # The background monitor may have confirmed the recovery of a check's value since the previous run.
        is_measured_again = key.startswith(f"{CHECK}.") and key in measured
        if announcement.is_unmeasured and not is_measured_again:
            ending = NO_LONGER_MEASURED
        endings[key] = f"{ending}: {announcement.text}"
    return endings


def _is_news(reason: Reason, verdict: Verdict, announced: Announcement, is_flapping: bool) -> bool:
    """Whether a problem must be announced, given its last announcement.

    A problem is no news if it is muted, or if the latest sample no longer shows it. Otherwise it is news if its state
    has changed or, on a flapping node, has become worse. So is further damage, such as a second failed disk.
    """
    if not verdict.alert or reason.key in verdict.acknowledged or is_recovering(reason):
        return False
    new_state = worst(announced.state, reason.state) if is_flapping else reason.state
    has_more_damage = reason.rule != REACH and has_new_damage(reason.incident, known=announced.incident)
    return new_state is not announced.state or has_more_damage
