"""Merge the states and events that the watcher and this machine have recorded of one node.

A machine is *blind* while it blames the node's failure on itself, as when it reaches no node at all. Its *sight* is the
rest of the time that it has recorded. The two records take *turns*: the watcher's counts during its sight, this
machine's during the rest of its own sight, and a blind one only where there is nothing better.

A *row* is a stored event or a *snapshot*. Both a change and a snapshot have a state, but only a change is an event.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import groupby, pairwise
from operator import itemgetter
from typing import NamedTuple

from ...events import NodeRebooted
from ...model import Reach, ReasonPhase, State, Verdict
from ..health import has_changed
from ..health.causes import OBSERVERS, is_down
from ..health.rules import REACH
from . import serialiser
from .coverage import Coverage, Period
from .excerpt import HistoryRequest, NodeExcerpt
from .recording import Segment, StoredRow
from .schema import MIN_GAP, STEP, get_longest_pause
from .serialiser import RowKind

CONFIRMATION_TIME = MIN_GAP
"""Seconds within which a machine confirms a problem, or its end, once it sees the node."""


@dataclass(frozen=True)
class _State:
    """A change or a snapshot, and the record that it comes from."""

    row: StoredRow
    record: NodeRecord
    recorded_at: float
    """The time of the row in its own record. A snapshot that begins a turn repeats an earlier row."""

    @cached_property
    def verdict(self) -> Verdict:
        verdict, _ = self._parse()
        return verdict

    @property
    def time(self) -> float:
        return self.row.time

    @property
    def is_change(self) -> bool:
        return self.row.kind == RowKind.CHANGED

    @property
    def is_blind(self) -> bool:
        blames_somebody = '"b":' in self.row.body  # this saves parsing most rows
        return blames_somebody and self.verdict.blamed in OBSERVERS

    @property
    def is_observed(self) -> bool:
        return self.verdict.known and not self.is_blind

    @property
    def has_problem(self) -> bool:
        return self.verdict.state in (State.WARNING, State.CRITICAL) and not self.is_blind

    @property
    def phases(self) -> set[ReasonPhase]:
        """Whether its confirmed problems are still seen."""
        return {reason.phase for reason in self.verdict.reasons if not reason.soft}

    @property
    def sees_problem(self) -> bool:
        return self.has_problem and ReasonPhase.PRESENT in self.phases

    @property
    def failed_units(self) -> dict[str, float]:
        """Since when each systemd unit has failed, by name."""
        reasons = [reason for reason in self.verdict.reasons if reason.rule == "units.failed"]
        return {reason.object: reason.since for reason in reasons if reason.phase is ReasonPhase.PRESENT}

    def repeat_at(self, time: float) -> _State:
        """Return a snapshot of this state."""
        return replace(self, row=self.row._replace(time=time, kind=int(RowKind.STATE)))

    def to_change(self, before: Verdict) -> _State:
        _, reach = self._parse()
        body = serialiser.encode_change(before, self.verdict, reach)
        return replace(self, row=self.row._replace(kind=int(RowKind.CHANGED), body=body))

    def _parse(self) -> serialiser.StateSnapshot:
        return serialiser.read_state(self.record.name, self.time, serialiser.loads(self.row.body))


class _Turn(NamedTuple):
    """A period in which one record counts."""

    since: float
    until: float
    record: NodeRecord


class NodeRecord:
    """What one machine has recorded of one node."""

    def __init__(self, part: NodeExcerpt) -> None:
        self.name = part.name
        self.messages = [row for row in part.rows if row.kind == RowKind.NOTED]
        self.reboots = [row for row in part.rows if row.kind == RowKind.REBOOTED]
        state_rows = [row for row in part.rows if row.kind in (RowKind.CHANGED, RowKind.STATE)]
        self.states = [_State(row, self, row.time) for row in state_rows]
        self._times = [row.time for row in state_rows]

        periods = [(segment.since, segment.until) for segment in part.segments if not self._awaits_state(segment)]
        self.recorded = Coverage(periods, min_pause=STEP)
        self.blind = Coverage(self._iter_blind_periods())
        """If the last state is blind, the last period has no end."""
        self.sight = self.recorded - self.blind

    def _awaits_state(self, segment: Segment) -> bool:
        """Whether a monitor has just started, and has written no state yet. The one from its last run is void."""
        has_just_started = segment.checked is None and segment.until - segment.since < STEP
        return has_just_started and not self.list_states(segment.since - STEP, segment.until)

    def _iter_blind_periods(self) -> Iterator[Period]:
        ends = [*self._times[1:], math.inf]
        for state, end in zip(self.states, ends, strict=False):
            if state.is_blind:
                # The blame comes some seconds after the first failure, and nothing is seen in between.
                failures = [reason.since for reason in state.verdict.reasons if reason.rule == REACH]
                first_failure = min([state.time, *failures])
                yield max(first_failure, state.time - CONFIRMATION_TIME), end

    def find_state(self, time: float) -> _State:
        """Return the state at a time. Before the first one, the node is not checked yet."""
        earlier_states = bisect_right(self._times, time)
        if earlier_states:
            return self.states[earlier_states - 1]
        body = serialiser.encode_state(Verdict(self.name, State.UNKNOWN, time), Reach(time, pending=True))
        return _State(StoredRow(0, time, int(RowKind.STATE), body), self, time)

    def list_states(self, since: float, until: float) -> list[_State]:
        """Return the states of a period, including both of its ends."""
        return self.states[bisect_left(self._times, since) : bisect_right(self._times, until)]

    @cached_property
    def _boot_times(self) -> Coverage:
        """The recorded boots. Each is a period, because two machines calculate slightly different times."""
        times = [reboot.booted for reboot in map(self.read_reboot, self.reboots) if reboot.booted]
        return Coverage((time - STEP, time + STEP) for time in times)

    @cached_property
    def _counted_times(self) -> Coverage:
        """The periods of which this record has only the number of boots."""
        counts = [reboot for reboot in map(self.read_reboot, self.reboots) if reboot.boots and reboot.boots > 1]
        return Coverage((count.counted_since, count.booted) for count in counts if count.counted_since and count.booted)

    def has_boot(self, since: float, until: float) -> bool:
        return self._boot_times.measure(since, until) > 0

    def read_reboot(self, row: StoredRow) -> NodeRebooted:
        event = serialiser.read_event(row.kind, row.time, self.name, serialiser.loads(row.body))
        assert isinstance(event, NodeRebooted)
        return event

    def covers_reboot(self, reboot: NodeRebooted) -> bool:
        """Whether this record has its own row for a reboot that another machine has noticed, perhaps much later."""
        if reboot.time in self.sight:
            return True
        if reboot.booted is None:
            return False
        # That row may be older than the rows that were read.
        had_time_to_notice = self.sight.measure(reboot.booted, reboot.time) >= CONFIRMATION_TIME
        if had_time_to_notice or reboot.booted in self._boot_times:
            return True
        is_single_crash = reboot.clean is False and reboot.boots == 1  # a count does not say which boot that was
        return reboot.booted in self._counted_times and not is_single_crash


def drop_outdated_checks(own: NodeExcerpt, watched: NodeRecord) -> NodeExcerpt:
    """Return this machine's record without the times in which it has only a check that the watcher has contradicted.

    The result of a check stands until the next one. But if the watcher has seen a change since, and then stops, that
    result must not come back.
    """
    if not any(segment.checked for segment in own.segments):
        return own
    record = NodeRecord(own)
    segments = []
    for segment in own.segments:
        outdated = Coverage(_iter_outdated_periods(segment, record, watched) if segment.checked else ())
        for since, until in outdated.iter_uncovered(segment.since, segment.until):
            segments.append(replace(segment, since=since, until=until))
    return replace(own, segments=sorted(segments, key=lambda segment: segment.since))


def _iter_outdated_periods(checks: Segment, own: NodeRecord, watched: NodeRecord) -> Iterator[Period]:
    """Yield the time from each stop of the watcher to the next of these checks, if the watcher knew better."""
    for _, stopped_at in watched.sight.iter_covered(checks.since, checks.until):
        if stopped_at == checks.until:
            continue
        checked = own.find_state(stopped_at)
        last_watched = watched.find_state(stopped_at)
        if checked.time < last_watched.time and has_changed(checked.verdict, last_watched.verdict):
            # A check that finds nothing new leaves no row, so only its latest possible time is known.
            next_check = stopped_at + get_longest_pause(checks.interval)
            later_states = own.list_states(stopped_at, next_check)
            yield stopped_at, later_states[0].time if later_states else next_check


def merge_rows(watched: NodeRecord, own: NodeRecord, request: HistoryRequest, written_until: float) -> list[StoredRow]:
    """Return one node's rows from both records. Of two states with the same time, the later one counts.

    `written_until` is the end of the watcher's whole recording.
    """
    if not watched.recorded and own.states:
        states = own.states
    else:
        narrator = _Narrator(request)
        own_time = _find_own_time(watched, own, written_until, request.until)
        for turn in _list_turns(watched, own, own_time):
            for state in _list_states(turn):
                narrator.add(state, turn)
        states = narrator.states

    state_rows = [state.row for state in states]
    own_reboots = [row for row in own.reboots if not watched.covers_reboot(own.read_reboot(row))]
    # A message tells what one machine has seen or done, which the other cannot know.
    messages = [*watched.messages, *own.messages, *_note_forgotten_units(states, watched, own)]
    return [*state_rows, *watched.reboots, *own_reboots, *messages]


def _note_forgotten_units(states: list[_State], watched: NodeRecord, own: NodeRecord) -> Iterator[StoredRow]:
    """Yield a message for each failed unit that may only seem to recover when the watcher takes over.

    systemd forgets failures at a reboot. Only a machine that has seen one waits for the unit's next run.
    """
    last_own = None
    for state in states:
        if state.record is own:
            last_own = state
        elif last_own and state.is_change:
            known_units = {*watched.find_state(last_own.time).failed_units, *state.failed_units}
            for unit, since in last_own.failed_units.items():
                has_booted = watched.has_boot(since, state.time) or own.has_boot(since, state.time)
                if has_booted and unit not in known_units:
                    text = f"the watcher has not seen {unit} fail, and cannot tell whether it has succeeded since"
                    yield StoredRow(0, state.time, int(RowKind.NOTED), serialiser.encode_message(text))
            last_own = None


# ---- whose record counts ----


def _find_own_time(watched: NodeRecord, own: NodeRecord, written_until: float, known_until: float) -> Coverage:
    """Return the time in which this machine's record counts. The records lack the rows after `known_until`."""
    own_time = (own.sight - watched.sight) | (own.recorded - watched.recorded)

    # The watcher writes values once a minute, but a recovery at once. In that minute, this machine may not have
    # confirmed the watcher's problem yet, and its state would look like a recovery.
    if written_until in watched.sight and watched.find_state(written_until + STEP).has_problem:
        own_time -= Coverage([(written_until, written_until + CONFIRMATION_TIME)])

    periods = []
    for since, until in own_time:
        handover = _find_late_agreement(watched, own, until) or _await_confirmation(watched, own, until, known_until)
        periods.append((since, handover))
    return Coverage(periods)


def _find_late_agreement(watched: NodeRecord, own: NodeRecord, returned_at: float) -> float | None:
    """Return when the watcher confirms this machine's problem, if it has seen that from its return on; else None.

    This machine need not see the node until then. Its last check and the watcher's first samples leave no doubt.
    """
    last_own = own.find_state(returned_at)
    if returned_at not in watched.sight or not last_own.has_problem:
        return None
    own_keys = {reason.key for reason in last_own.verdict.reasons}
    for state in watched.list_states(returned_at, returned_at + CONFIRMATION_TIME):
        if state.sees_problem:
            early_keys = {reason.key for reason in state.verdict.reasons if reason.since <= returned_at + STEP}
            return state.time if own_keys & early_keys else None
    return None


def _await_confirmation(watched: NodeRecord, own: NodeRecord, returned_at: float, known_until: float) -> float:
    """Return when the watcher takes over after its return: once it sees a problem, or agrees with this machine.

    Until it has confirmed what happened meanwhile, it has the state that it remembers.
    """
    if returned_at not in own.sight:
        return returned_at
    _, own_end = own.sight.find_next(returned_at)
    deadline = returned_at + CONFIRMATION_TIME
    end = min(own_end, deadline)

    later_states = [*watched.list_states(returned_at, end), *own.list_states(returned_at, end)]
    for time in sorted([returned_at, *(state.time for state in later_states)]):
        state = watched.find_state(time)
        if state.sees_problem or not has_changed(own.find_state(time).verdict, state.verdict):
            return time
    disagrees_for_good = end == deadline and deadline in watched.sight and deadline <= known_until
    return returned_at if disagrees_for_good else end


def _list_turns(watched: NodeRecord, own: NodeRecord, own_time: Coverage) -> list[_Turn]:
    """Return the turns in the order of time. Each lasts through a gap, until the other record goes on."""
    starts = [(since, watched) for since, _ in watched.recorded if since not in own_time]
    for since, until in own_time:
        starts.append((since, own))
        if until in watched.recorded:
            starts.append((until, watched))
    starts.sort(key=itemgetter(0))
    if not starts:  # nobody has recorded the period, but the last state before it may be known
        return [_Turn(-math.inf, math.inf, watched)]

    handovers = [next(group) for _, group in groupby(starts, key=itemgetter(1))]
    times = [-math.inf, *(since for since, _ in handovers[1:]), math.inf]
    return [_Turn(*period, record) for period, (_, record) in zip(pairwise(times), handovers, strict=True)]


def _list_states(turn: _Turn) -> list[_State]:
    """Return the states of a turn. There is one at its start, so that the other record's state ends there."""
    recorded = turn.record.list_states(turn.since, turn.until)
    states = [state for state in recorded if state.time < turn.until or state.is_change]  # a change may end a turn
    begins_with_state = states and states[0].time == turn.since
    if begins_with_state or turn.since == -math.inf:
        return states
    return [turn.record.find_state(turn.since).repeat_at(turn.since), *states]


# ---- events ----


@dataclass
class _Contradiction:
    """A snapshot that contradicts the node's last event, and with which all later ones agree."""

    index: int
    seconds: float = 0.0
    """For how long the node was seen in that state, without the gaps."""


class _Narrator:
    """Lets the events go on from one turn to the next, without a repetition and without a missing step.

    A change that repeats the last event becomes a snapshot. A snapshot that contradicts it becomes a change: its record
    has that step in the other's turn, or has lost it in a crash.
    """

    def __init__(self, request: HistoryRequest) -> None:
        self.states: list[_State] = []
        self._request = request
        self._baseline: _State | None = None
        """What the next state is compared with. That is usually the node's last event, or else its first state."""
        self._contradiction: _Contradiction | None = None

    def add(self, state: _State, turn: _Turn) -> None:
        if self._baseline and self._contradiction:
            self._settle(self._contradiction, self._baseline, successor=state)

        if self._baseline is None:
            self.states.append(state)
            self._baseline = state if state.is_observed else None
        elif state.is_change and self._is_news(state, self._baseline):
            self._baseline = (
                state if state.record is self._baseline.record else state.to_change(before=self._baseline.verdict)
            )
            self._contradiction = None
            self.states.append(self._baseline)
        else:
            self._add_snapshot(state.repeat_at(state.time), self._baseline, turn)

    def _settle(self, contradiction: _Contradiction, baseline: _State, successor: _State) -> None:
        """Accept the contradicting state if it has lasted. A problem that follows it is then a new one."""
        contradiction.seconds += _measure_sight(self.states[-1], successor, self._request.until)
        snapshot = self.states[contradiction.index]
        is_own_finding = snapshot.recorded_at > baseline.time and ReasonPhase.RECOVERING not in snapshot.phases
        is_over = successor.is_observed and has_changed(snapshot.verdict, successor.verdict)
        is_interlude = is_own_finding and is_over and contradiction.seconds > STEP

        if contradiction.seconds >= CONFIRMATION_TIME or (is_interlude and is_down(baseline.verdict)):
            self._turn_into_event(contradiction, baseline)
        elif is_interlude:
            # It gets no event, because its machine may not have repeated a slow measurement in that time.
            self._baseline = snapshot
            self._contradiction = None

    def _turn_into_event(self, contradiction: _Contradiction, baseline: _State) -> None:
        self._baseline = self.states[contradiction.index].to_change(before=baseline.verdict)
        self.states[contradiction.index] = self._baseline
        self._contradiction = None

    def _is_news(self, change: _State, baseline: _State) -> bool:
        if change.phases == {ReasonPhase.RECOVERING} and change.record is not baseline.record:
            return False  # its machine only remembers the problem
        if has_changed(baseline.verdict, change.verdict):
            return True
        if change.verdict.state is State.OK:
            return change.record is baseline.record  # it is then the only trace of a problem whose start was lost
        is_listed = baseline.is_change and baseline.time >= self._request.since
        return not is_listed

    def _add_snapshot(self, snapshot: _State, baseline: _State, turn: _Turn) -> None:
        self.states.append(snapshot)
        if not snapshot.is_observed:
            return
        if not has_changed(baseline.verdict, snapshot.verdict):
            self._contradiction = None
            return

        contradiction = self._contradiction
        if (
            contradiction is None
            or not contradiction.seconds
            or has_changed(self.states[contradiction.index].verdict, snapshot.verdict)
        ):
            contradiction = _Contradiction(index=len(self.states) - 1)
        self._contradiction = contradiction
        if self._is_confirmed(snapshot, turn, baseline.time):
            self._turn_into_event(contradiction, baseline)

    def _is_confirmed(self, snapshot: _State, turn: _Turn, baseline_time: float) -> bool:
        """Whether to trust a snapshot. Its machine may lag behind the other one, or may have just started."""
        is_new = snapshot.recorded_at > max(baseline_time, snapshot.time - CONFIRMATION_TIME)
        if is_new and snapshot.sees_problem:
            return True

        seen_since, seen_until = turn.record.sight.find_next(snapshot.time)
        deadline = max(snapshot.time, seen_since) + CONFIRMATION_TIME
        if deadline > min(seen_until, turn.until, self._request.until):
            return False
        later_states = turn.record.list_states(snapshot.time, deadline)
        return not any(has_changed(snapshot.verdict, later.verdict) for later in later_states)


def _measure_sight(state: _State, successor: _State, known_until: float) -> float:
    """Return for how many seconds a state was seen. That ends with the first sign of the next problem."""
    if not state.is_observed:
        return 0.0
    end = min(successor.time, known_until)
    if successor.record is state.record:
        known_keys = {reason.key for reason in state.verdict.reasons if not reason.soft}
        end = min([end, *(reason.since for reason in successor.verdict.reasons if reason.key not in known_keys)])
    if end <= state.time:
        return 0.0
    return state.record.sight.measure(state.time, end)
