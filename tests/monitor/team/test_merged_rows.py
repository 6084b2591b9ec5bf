"""Two simulated monitors record a node that fails at random. What a laptop reads must agree with what happened.

Times are seconds after `START`.
"""

import random
from dataclasses import replace
from itertools import pairwise

import pytest

from gridtui.events import VerdictChanged
from gridtui.model import ReasonPhase
from gridtui.monitor.recorder.excerpt import HistoryRequest

from ..recorder.recording import START
from .histories import FakeLink, build_blind_verdict, build_verdict, open_history, record

NODE = "web1"
END = 3000
MAX_DELAY = 30
"""A monitor confirms a change within so many seconds."""
SETTLED = 100
"""After so many seconds, the events must have caught up."""
MIN_UPTIME = 15
"""An outage is a new one if the watcher has seen the node up for so many seconds before it."""


def draw_periods(rng, lengths, pauses):
    periods = []
    since = rng.choice([0, *pauses])
    while since < END:
        until = min(END, since + rng.choice(lengths) + rng.randrange(10))
        periods.append(range(since, until))
        since = until + rng.choice(pauses)
    return periods


def join(periods):
    return {second for period in periods for second in period}


def mark_recovering(verdict):
    return replace(verdict, reasons=tuple(replace(reason, phase=ReasonPhase.RECOVERING) for reason in verdict.reasons))


def simulate_monitor(rng, path, outages):
    """Record like a monitor that is stopped and cut off at times. Return the seconds in which it sees the node."""
    runs = draw_periods(rng, lengths=[40, 200, 600, 1500], pauses=[15, 60, 300])
    blind = join(draw_periods(rng, lengths=[20, 120, 400], pauses=[60, 400, 1500]))
    verdict = build_verdict(NODE, START, is_down=False)
    for run in runs:
        snapshots = []
        events = []
        wait = rng.randrange(1, MAX_DELAY)
        for second in run:
            now = START + second
            is_start = second == run.start
            if second in blind:
                if is_start or second - 1 not in blind:
                    snapshots.append((now, build_blind_verdict(NODE, now)))
                continue

            is_down = second in outages
            if is_start or second - 1 in blind or is_down != (second - 1 in outages):
                first_sighting = now
            if is_start or second - 1 in blind:  # it goes on from what it remembers
                remembered = verdict if is_down else mark_recovering(verdict)
                snapshots.append((now, remembered))
                if verdict.layer and not is_start:
                    events.append(VerdictChanged(now, NODE, build_blind_verdict(NODE, now), remembered))
            elif is_down != bool(verdict.layer):
                wait -= 1
                if not wait:
                    events.append(VerdictChanged(now, NODE, verdict, build_verdict(NODE, first_sighting, is_down)))
                    verdict = events[-1].after
                    wait = rng.randrange(1, MAX_DELAY)
        record(path, START + run.start, START + run.stop, [NODE], cpu=10, events=events, snapshots=snapshots)
    return join(runs) - blind


def label(verdict):
    if verdict.blamed or not verdict.known:
        return "unseen"
    if not verdict.layer:
        return "up"
    return "down" if verdict.reasons[0].phase is ReasonPhase.PRESENT else "recovering"


async def read(folder, since, until):
    """Return the events, the labels of the states with their times, and the seconds that are named as missing."""
    request = HistoryRequest(START + since, START + until, (NODE,))
    period = (request.since, request.until)
    with await open_history(FakeLink(folder / "watcher.db"), request, folder / "laptop.db") as shown:
        events = list(shown.events(*period))
        states = [(time - START, label(verdict)) for time, (verdict, _) in shown.states([NODE], *period)[NODE]]
        named = shown.gaps(*period, NODE)
        named += [blind for blindness in shown.list_blindness([NODE], *period) for blind in blindness.periods]
    return events, states, join(range(int(begin - START), int(end - START)) for begin, end in named)


def find_label(labels, second):
    earlier = [name for time, name in labels if time <= second]
    return earlier[-1] if earlier else "unseen"


@pytest.mark.parametrize("seed", range(12))
async def test_any_period_tells_what_happened(tmp_path, seed):
    rng = random.Random(seed)
    outages = join(draw_periods(rng, lengths=[40, 150, 500], pauses=[40, 80, 150, 500]))
    truth = ["down" if second in outages else "up" for second in range(END)]
    watched, own = (simulate_monitor(rng, tmp_path / name, outages) for name in ("watcher.db", "laptop.db"))
    seen = watched | own
    only_own = own - watched

    def is_steady(begin, end, *sights):
        """Whether one of the sights has a whole period, in which nothing changes."""
        return len(set(truth[begin:end])) == 1 and any(sight.issuperset(range(begin, end)) for sight in sights)

    for since, until in [(0, END), *(sorted(rng.sample(range(END), 2)) for _ in range(6))]:
        events, states, named = await read(tmp_path, since, until)
        changes = [(int(event.time - START), label(event.after)) for event in events]
        for second, name in changes:
            assert name in ["recovering", *truth[max(0, second - SETTLED) : second + 1]], f"false event at {second}"
        for earlier, later in pairwise(events):
            assert label(earlier.after) != label(later.after) or later.before.blamed, f"twice at {later.time - START}"

        for second in range(since, until - MAX_DELAY):
            uptime_since = second - MIN_UPTIME - MAX_DELAY  # the watcher must also confirm the end of the last outage
            is_new_outage = second in outages and second - 1 not in outages and is_steady(uptime_since, second, watched)
            if is_new_outage and is_steady(second, second + MAX_DELAY + 1, watched):
                assert any(second <= time <= second + MAX_DELAY for time, _ in changes), f"no event at {second}"

        told = [(since, find_label(states, since)), *changes]
        for second in range(since, until, 10):
            assert second not in seen or second not in named
            assert second in named or not seen.isdisjoint(range(second - SETTLED, second + SETTLED))
            is_confirmed_outage = second in outages and is_steady(second - MAX_DELAY - 1, second + 1, watched, only_own)
            if is_confirmed_outage or is_steady(second - SETTLED, second + SETTLED, watched, own):
                # Nothing is recorded if a problem that was recovering is seen again.
                accepted = {"down", "recovering"} if second in outages else {"up"}
                assert find_label(states, second) in accepted, f"wrong state at {second}"
                if second + SETTLED <= until:
                    assert find_label(told, second) in {*accepted, "unseen"}, f"no event before {second}"
