"""Reservations give the queues of several users even shares without leaving resources idle."""

from __future__ import annotations

import random
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import pytest

from gridtui.jobs.engines.protocol import Reservation
from gridtui.jobs.model import Needs, ReadyJobs
from gridtui.jobs.placement import LicenceUnits, NodeOffer, OfferedGpu, Planner, reserve_ahead

from .builders import GB, NOW, node, nothing, submission

BEAT = 10
LOOK = 2


def held(queue: str, cpus: float = 4, **more: Any) -> Reservation:
    return Reservation(queue, queue, cpus, **more)


def full(name: str, queue: str = "ada", **more: Any) -> NodeOffer:
    return node(name, reserved=(held(queue),), **more)


def rooms(ready: Sequence[ReadyJobs], offers: Sequence[NodeOffer], now: float = NOW, **more: Any) -> dict[str, float]:
    found = reserve_ahead(ready, offers, nothing, now, **more)
    return {name: job_slots.cpus for name, job_slots in found.items()}


def test_half_of_what_another_queue_has_is_reserved_and_no_more() -> None:
    offers = [full("a"), full("b")]
    assert rooms([submission(count=99)], offers) == {"a": 2, "b": 2}
    assert rooms([submission(count=99)], [*offers, node("c", cpus_placed=4)]) == {"a": 1, "b": 1}
    assert rooms([submission(count=99)], [*offers, node("c", 8, cpus_placed=8)]) == {}
    assert rooms([submission()], [node("a", cpus_placed=4)]) == {}, "a queue alone"
    assert rooms([], offers) == {}
    assert rooms([submission(count=99)], [node("a", 1, reserved=(held("ada", 1),))]) == {"a": 1}, (
        "turns, where there is one CPU"
    )


def test_a_reservation_spreads_to_more_nodes_over_time() -> None:
    offers = [full(name) for name in "abcdefgh"]
    assert [len(rooms([submission()], offers, NOW + after)) for after in (0, 2, 6, 60)] == [1, 2, 4, 8]
    assert len(rooms([submission()], offers, NOW + 60, served=NOW + 59)) == 1
    assert rooms([submission()], offers, before=("g",)) == {"g": 1}, "it stays where it is"


def test_a_large_job_gets_one_node() -> None:
    large = submission(needs=Needs(cpus=4))
    offers = [full("a"), node("b", reserved=(held("ada", 3),)), full("c")]
    assert rooms([large], offers, NOW + 600) == {"b": 4}


@pytest.mark.parametrize(
    ("waits", "offers"),
    [
        (submission(needs=Needs(gpus=1)), [full("a")]),
        (submission(needs=Needs(cpus=5)), [full("a")]),
        (submission(needs=Needs(memory=9 * GB)), [full("a")]),
        (submission(), [full("a", closed="drained")]),
        (submission(), [full("a", load=4.0)]),
    ],
)
def test_nothing_is_reserved_where_the_job_could_not_run(waits: ReadyJobs, offers: list[NodeOffer]) -> None:
    assert rooms([waits], offers) == {}
    assert rooms([waits, submission(2)], [*offers, full("b")]), "the next one can"


def test_nothing_is_reserved_for_jobs_that_wait_for_a_licence() -> None:
    waits = replace(submission(), spec=replace(submission().spec, licences={"matlab": 1}))
    assert rooms([waits], [full("a")], licences={"matlab": LicenceUnits(1, 1)}) == {}


def test_gpus_and_memory_are_reserved_as_well() -> None:
    gpus = (OfferedGpu(0, 8 * GB, 8 * GB, busy=True), OfferedGpu(1, 8 * GB, 0, busy=True))
    offer = node("a", memory_free=0, gpus=gpus, reserved=(held("ada", 1, memory=8 * GB, gpus=(1,)),))
    found = reserve_ahead([submission(needs=Needs(1, 2 * GB, 1, 4 * GB))], [offer], nothing, NOW)
    assert found == {"a": Reservation("", "", 1, 2 * GB, (1,))}


@dataclass
class Grid:
    """Simulated nodes. A job is (queue, CPUs, end time)."""

    cpus: dict[str, int]
    jobs: dict[str, list[tuple[str, float, int]]] = field(default_factory=lambda: defaultdict(list))
    ahead: dict[str, dict[str, tuple[int, Reservation]]] = field(default_factory=lambda: defaultdict(dict))

    def reserved(self, name: str, queue: str) -> tuple[Reservation, ...]:
        """Return the reservations that the node reports to a queue."""
        there = self.ahead[name]
        since = there[queue][0] if queue in there else 1 << 60
        running = Counter[str]()
        for owner, cpus, _ in self.jobs[name]:
            running[owner] += int(cpus)
        before = [
            replace(job_slots, queue=owner)
            for owner, (when, job_slots) in there.items()
            if owner != queue and when < since
        ]
        return (*(held(owner, cpus) for owner, cpus in running.items() if owner != queue), *before)


@dataclass
class Queue:
    """One user's queue and dispatcher."""

    name: str
    needs: float
    length: int
    """Seconds of a job, more or less."""
    arrives: int = 0
    jobs: int = 10**6
    planner: Planner = field(default_factory=Planner)
    known: dict[str, tuple[Reservation, ...]] = field(default_factory=dict)
    asked: set[str] = field(default_factory=set)
    served: float = 0.0
    dice: random.Random = field(default_factory=lambda: random.Random(7))

    def place(self, grid: Grid, second: int) -> None:
        now = NOW + second
        offers = [
            node(name, cpus, reserved=self.known[name], cpus_placed=self.running(grid, name))
            for name, cpus in grid.cpus.items()
        ]
        ready = [submission(count=min(self.jobs, 50), needs=Needs(self.needs), submitted=NOW + self.arrives)] * bool(
            self.jobs
        )
        placed = self.planner.plan(ready, offers, nothing, {}, now)
        self.served = now if placed else self.served
        if second % LOOK == 0:
            found = reserve_ahead(ready, offers, nothing, now, placed=placed, served=self.served, before=self.asked)
            busy = {one.node for one in placed}
            for name in (self.asked | found.keys()) - busy:
                since, _ = grid.ahead[name].pop(self.name, (second, None))
                if name in found:
                    grid.ahead[name][self.name] = since, replace(found[name], ahead=True)
            self.asked = found.keys() | (self.asked & busy)
        for one in placed:
            taken = self.running(grid, one.node) + sum(held.cpus for held in grid.reserved(one.node, self.name))
            if taken + self.needs > grid.cpus[one.node]:
                self.known[one.node] = grid.reserved(one.node, self.name)  # refused
            else:
                length = max(1, round(self.length * self.dice.uniform(0.5, 1.5)))
                grid.jobs[one.node].append((self.name, self.needs, second + length))
                self.jobs -= 1

    def listen(self, grid: Grid, second: int) -> None:
        """Nodes report with each heartbeat and each reservation."""
        for at, name in enumerate(grid.cpus):
            if (
                name not in self.known
                or (second + at) % BEAT == self.arrives % BEAT
                or (self.known[name] and second % LOOK == 0)
            ):
                self.known[name] = grid.reserved(name, self.name)

    def running(self, grid: Grid, name: str) -> float:
        return sum(cpus for queue, cpus, _ in grid.jobs[name] if queue == self.name)


def run(grid: Grid, queues: Sequence[Queue], seconds: int) -> list[Counter[str]]:
    """The CPUs that each queue has, second by second."""
    found = []
    for second in range(seconds):
        for name, jobs in grid.jobs.items():
            grid.jobs[name] = [job for job in jobs if job[2] > second]
        for queue in queues:
            if second == queue.arrives:
                queue.listen(grid, second)
            if second >= queue.arrives:
                queue.place(grid, second)
        for queue in queues:
            if second >= queue.arrives:
                queue.listen(grid, second)
        found.append(Counter[str]())
        for jobs in grid.jobs.values():
            for name, cpus, _ in jobs:
                found[-1][name] += int(cpus)
    return found


def mean(shares: Sequence[Counter[str]], name: str) -> float:
    return sum(share[name] for share in shares) / len(shares)


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [1, 2, 20])
def test_a_later_queue_gets_an_even_share_as_jobs_end(nodes: int) -> None:
    grid = Grid({f"n{number}": 4 for number in range(nodes)})
    shares = run(grid, [Queue("ada", 1, 20), Queue("bob", 1, 20, arrives=30)], 300)
    assert all(abs(share["ada"] - share["bob"]) <= max(2, nodes / 2) for share in shares[30 + 30 + 5 :])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cpus", "queues"),
    [
        ([4] * 20, [Queue("ada", 1, 20), Queue("bob", 1, 60, 30), Queue("cleo", 1, 5, 40)]),
        ([4] * 20, [Queue("ada", 1, 20), Queue("bob", 2, 20, 30), Queue("cleo", 4, 20, 40)]),
        ([4, 4], [Queue("ada", 1, 20), Queue("bob", 4, 20, 30)]),
        ([64], [Queue("ada", 1, 20), Queue("bob", 1, 20, 30)]),
        ([3], [Queue("ada", 1, 20), Queue("bob", 1, 20, 30)]),
        ([1], [Queue("ada", 1, 20), Queue("bob", 1, 20, 30), Queue("cleo", 1, 20, 31)]),
    ],
)
def test_shares_are_even_over_time_and_little_is_idle(cpus: list[int], queues: list[Queue]) -> None:
    shares = run(Grid({f"n{number}": size for number, size in enumerate(cpus)}), queues, 1000)[100:]
    found = [mean(shares, queue.name) for queue in queues]
    assert sum(found) > 0.88 * sum(cpus) and min(found) > 0.7 * max(found), found


@pytest.mark.slow
def test_users_take_turns_on_too_few_cpus() -> None:
    queues = [Queue(name, 1, 20, 10 * at) for at, name in enumerate("abcdef")]
    shares = run(Grid({"n1": 1, "n2": 1, "n3": 1}), queues, 1000)[100:]
    assert all(mean(shares, queue.name) > 0.2 for queue in queues)


def test_a_job_for_a_whole_node_starts_behind_small_ones() -> None:
    shares = run(Grid({"a": 4, "b": 4}), [Queue("ada", 1, 20), Queue("bob", 4, 30, arrives=30, jobs=1)], 120)
    assert max(share["bob"] for share in shares[30:70]) == 4
    assert mean(shares[110:], "ada") == 8, "all of it again"


def test_one_job_costs_others_little() -> None:
    grid = Grid({f"n{number}": 4 for number in range(20)})
    shares = run(grid, [Queue("ada", 1, 20), Queue("bob", 1, 1, arrives=35, jobs=1)], 120)
    assert any(share["bob"] for share in shares[35:50])
    assert mean(shares[1:], "ada") > 0.99 * 80
