"""Explanations of placement decisions."""

from __future__ import annotations

import time
from dataclasses import replace
from typing import Any

import pytest

from gridtui.jobs.engines.protocol import Reservation
from gridtui.jobs.model import Closure, Hours, Idle, Needs, Sandbox, SandboxLevel
from gridtui.jobs.placement import (
    NodeOffer,
    NodeReservation,
    OfferedGpu,
    OwnerActivity,
    explain,
    explain_wait,
    idle_obstacle,
)
from gridtui.jobs.placement.explanations import _shorten

from .builders import GB, NOW, node, nothing, submission

GPUS = (
    OfferedGpu(0, 24 * GB, 24 * GB, taken=True),
    OfferedGpu(1, 24 * GB, 23 * GB, busy=True),
    OfferedGpu(2, 24 * GB, 2 * GB),
    OfferedGpu(3, 24 * GB, 24 * GB),
)


@pytest.mark.parametrize(
    ("asked", "offer", "reason"),
    [
        (
            {"needs": Needs(cpus=8)},
            node(cpus=12, cpus_placed=8, load=0.5),
            "needs 8 cpus, 3.5 free: 12 total, 8 placed, background load 0.5",
        ),
        ({"needs": Needs(cpus=16)}, node(cpus=12, cpus_placed=8), "needs 16 cpus, has 12"),
        (
            {"needs": Needs(cpus=1.25)},
            node(cpus=2, cpus_placed=1, slots=True, load=9),
            "needs 1.25 cpus, 1 free: 2 slots, 1 placed",
        ),
        (
            {"needs": Needs(memory=6 * GB)},
            node(memory_free=5 * GB, memory_placed=2 * GB),
            "needs 6.0 GB of memory, 5.0 GB free: 8.0 GB total, 2.0 GB placed, 1.0 GB used by other programs",
        ),
        (
            {"needs": Needs(memory=6 * GB)},
            node(memory_free=2 * GB, reserved=(Reservation("q", "ada", 1, 5 * GB),)),
            "needs 6.0 GB of memory, 2.0 GB free: 8.0 GB total, 0 B placed, 5.0 GB reserved by ada,"
            " 1.0 GB used by other programs",
        ),
        ({"needs": Needs(memory=99 * GB)}, node(), "needs 99.0 GB of memory, has 8.0 GB"),
        ({"needs": Needs(memory=GB)}, node(memory_free=None), "free memory unknown"),
        ({"needs": Needs(disk=101 * GB)}, node(), "needs 101 GB of disk, 100 GB free"),
        ({"needs": Needs(disk=GB)}, node(disk_free=None), "free disk space unknown"),
        ({"needs": Needs(gpus=1)}, node(), "needs 1 GPU, has none"),
        (
            {"needs": Needs(gpus=2, gpu_memory=8 * GB)},
            node(gpus=GPUS),
            "needs 2 GPUs with 8.0 GB free, 1 free: 4 total, 1 placed, 1 busy, 1 with too little memory",
        ),
        ({"where": "@render"}, node("n9"), "does not match `@render`"),
        ({}, node(closed="drained: new disk"), "drained: new disk"),
        ({}, node(job_slots=0, jobs=96), "has 96 jobs, the maximum"),
        (
            {"sandbox": Sandbox(least=SandboxLevel.SYSTEMD)},
            node(levels=frozenset({SandboxLevel.PLAIN, SandboxLevel.BWRAP})),
            "needs sandbox systemd to container; available: plain, bwrap",
        ),
        (
            {"sandbox": Sandbox(image="debian:12")},
            node(),
            "cannot run containers without podman, or Docker and the group docker; available: plain, bwrap, systemd",
        ),
        ({"idle": Idle()}, node(owner=OwnerActivity(word="/etc/gridtui/no-idle-jobs")), "/etc/gridtui/no-idle-jobs"),
        (
            {"needs": Needs(cpus=8, memory=9 * GB)},
            node("n9", closed="drained"),
            "drained; needs 8 cpus, has 4; needs 9.0 GB of memory, has 8.0 GB",
        ),
    ],
)
def test_obstacles(asked: dict[str, Any], offer: NodeOffer, reason: str) -> None:
    (why,) = explain(submission(**asked), [offer], lambda _: frozenset({"n1"}), NOW)
    assert (why.node, why.answer, why.score, why.reason) == (offer.node, "no", 0.0, reason)


def test_the_chosen_node_comes_first() -> None:
    offers = [
        node("far", 12),
        node("near", 4, cpus_placed=2, holds=frozenset({"x"})),
        node("ill", 64, shunned=True, holds=frozenset({"x"})),
        node("full", 4, cpus_placed=4),
    ]
    explanations = explain(
        submission(needs=Needs(cpus=1, memory=GB)), offers, nothing, NOW, inputs={"x": 2 * GB, "y": 1}
    )
    assert [(why.node, why.answer) for why in explanations] == [
        ("near", "chosen"),
        ("far", "could"),
        ("ill", "could"),
        ("full", "no"),
    ]
    assert (
        explanations[0].reason
        == "2 of 4 cpus free, 8.0 GB of memory free, holds 2.0 GB of 2.0 GB of its inputs, sandbox systemd"
    )
    assert explanations[2].reason.endswith("last resort because of recent failures")


def test_an_earlier_failure_is_explained() -> None:
    one = submission(count=3, avoid={2: frozenset({"a"})})
    explanations = explain(one, [node("a"), node("b")], nothing, NOW, 2)
    assert [(why.node, why.answer, why.reason) for why in explanations][1] == (
        "a",
        "no",
        "an earlier attempt failed there",
    )
    assert explain(one, [node("a"), node("b")], nothing, NOW, 1)[0].node == "a"
    assert explain(one, [node("a")], nothing, NOW, 2)[0].answer == "chosen", "where there is no other"
    explanations = explain(one, [node("a"), node("b", cpus_placed=4)], nothing, NOW, 2)
    assert [why.answer for why in explanations] == ["no", "no"], "b is only full: it waits for b"


@pytest.fixture
def berlin(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TZ", "Europe/Berlin")
    time.tzset()


IDLE = Idle(after=900, load=0.3)


@pytest.mark.parametrize(
    ("idle", "offer", "why"),
    [
        (IDLE, node(owner=OwnerActivity(900)), ""),
        (IDLE, node(owner=OwnerActivity(899)), "a user was active 14 min ago, needs 15 min of inactivity"),
        (IDLE, node(owner=OwnerActivity(None)), ""),
        (IDLE, node(owner=OwnerActivity(9999, word="opted out")), "opted out"),
        (IDLE, node(owner=OwnerActivity(9999, battery=True)), "runs on battery"),
        (replace(IDLE, battery=True), node(owner=OwnerActivity(9999, battery=True)), ""),
        (IDLE, node(cpus=4, load=1.2), ""),
        (IDLE, node(cpus=4, load=1.3), "background load 0.33 per cpu, at most 0.3"),
        (replace(IDLE, load=1.0), node(cpus=4, load=1.3), ""),
    ],
)
def test_when_a_node_counts_as_idle(idle: Idle, offer: NodeOffer, why: str) -> None:
    assert idle_obstacle(idle, offer, NOW) == why


@pytest.mark.parametrize(
    ("begin", "end", "clock", "may"),
    [
        ("22:00", "06:00", "23:30", True),
        ("22:00", "06:00", "05:59", True),
        ("22:00", "06:00", "06:00", False),
        ("22:00", "06:00", "21:59", False),
        ("22:00", "06:00", "00:00", True),
        ("09:00", "17:00", "12:00", True),
        ("09:00", "17:00", "17:00", False),
        ("08:00", "08:00", "03:00", True),
    ],
)
def test_hours_are_local_and_may_pass_midnight(berlin: None, begin: str, end: str, clock: str, may: bool) -> None:
    def minutes(text: str) -> int:
        return int(text[:2]) * 60 + int(text[3:])

    idle = Idle(hours=Hours(minutes(begin), minutes(end)))
    now = time.mktime((2026, 7, 1, 0, minutes(clock), 0, 0, 0, -1))
    why = idle_obstacle(idle, node(), now)
    assert why == ("" if may else f"outside the idle hours, {begin} to {end}")


SLOTS = "; gridtui_slots in the inventory sets the CPUs for jobs"
UNDRAIN = "; `gridtui job undrain NODE` ends the drain"


@pytest.mark.parametrize(
    ("asked", "offers", "why"),
    [
        ({}, [], "the inventory has no nodes"),
        ({"where": "@render"}, [node("a")], "no node matches `@render`"),
        ({}, [node("n3", cpus=16, load=16)], "background load 16 on n3" + SLOTS),
        ({}, [node("a", load=16), node("b", load=4.25)], "background load on 2 nodes" + SLOTS),
        ({}, [node(cpus=2, cpus_placed=2, load=3)], "jobs hold 2 of 2 cpus on n1"),
        ({}, [node(load=0.1, reserved=(Reservation("q", "ada", 4),))], "jobs of ada hold 4 of 4 cpus on n1"),
        ({}, [node(load=3, reserved=(Reservation("q", "ada", 1),))], "background load 3 on n1" + SLOTS),
        (
            {},
            [
                node("a", cpus_placed=4),
                node("b", closed="down: refused", closure=Closure.DOWN),
                node("c", cpus_placed=4),
            ],
            "jobs hold the cpus of 2 nodes; b is down: refused",
        ),
        ({"needs": Needs(cpus=5)}, [node("a"), node("b", cpus=2)], "no node has 5 cpus; the largest has 4"),
        ({}, [node(cpus=0, slots=True, closed="wait", closure=Closure.CPUS_UNKNOWN)], "gridtui_slots is 0 on n1"),
        ({"needs": Needs(cpus=5)}, [node(slots=True)], "no node has 5 cpus; the largest has 4" + SLOTS),
        (
            {"needs": Needs(memory=64 * GB)},
            [node("a", memory=23 * GB), node("b")],
            "no node has 64.0 GB of memory; the largest has 23.0 GB",
        ),
        (
            {"needs": Needs(memory=64 * GB)},
            [node("a"), node("b", memory=None, closed="down", closure=Closure.DOWN)],
            "needs 64.0 GB of memory, has 8.0 GB (a); b is down",
        ),
        (
            {"needs": Needs(memory=6 * GB)},
            [node("a", memory_free=GB, memory_placed=7 * GB), node("b", memory_free=GB)],
            "jobs hold 7.0 GB of 8.0 GB of memory on a; other programs use 7.0 GB of 8.0 GB of memory on b",
        ),
        (
            {"needs": Needs(memory=6 * GB)},
            [node(memory_free=2 * GB, reserved=(Reservation("q", "ada", 1, 5 * GB),))],
            "jobs of ada hold 5.0 GB of 8.0 GB of memory on n1",
        ),
        ({"needs": Needs(gpus=1)}, [node("a"), node("b")], "no node has a GPU"),
        ({"needs": Needs(gpus=5)}, [node("a", gpus=GPUS)], "no node has 5 GPUs; the largest has 4"),
        (
            {"needs": Needs(gpus=2)},
            [node("a", gpus=GPUS), node("b", closed="down", closure=Closure.DOWN)],
            "needs 2 GPUs, 1 free: 4 total, 1 placed, 1 busy, 1 with too little memory (a); b is down",
        ),
        (
            {},
            [
                node("a", closed="down: refused", closure=Closure.DOWN),
                node("b", closed="down: refused", closure=Closure.DOWN),
            ],
            "2 nodes are down: refused",
        ),
        (
            {},
            [node("a", closed="down: x", closure=Closure.DOWN), node("b", closed="down: y", closure=Closure.DOWN)],
            "2 nodes are down, a: x",
        ),
        ({}, [node("a", closed="drained: new disk", closure=Closure.DRAINED)], "a is drained: new disk" + UNDRAIN),
        (
            {},
            [node("a", closed="wait", closure=Closure.UNCHECKED), node("b", cpus_placed=4)],
            "jobs hold 4 of 4 cpus on b; a is being checked",
        ),
        (
            {},
            [node("a", closed="its owner allows no jobs (/etc/gridtui/no-jobs: lecture)")],
            "its owner allows no jobs (/etc/gridtui/no-jobs: lecture) (a)",
        ),
        (
            {"idle": Idle()},
            [node("a", owner=OwnerActivity(60))],
            "a user was active 1 min ago, needs 15 min of inactivity (a)",
        ),
        ({"ready": (2,), "avoid": {2: frozenset({"a"})}}, [node("a")], "an earlier attempt failed on a"),
        ({"ready": (2, 3), "avoid": {2: frozenset({"a"})}}, [node("a")], "other jobs are ahead in the queue"),
    ],
)
def test_wait_reasons(asked: dict[str, Any], offers: list[NodeOffer], why: str) -> None:
    found = {name: asked.pop(name) for name in ("ready", "avoid") if name in asked}
    assert explain_wait(replace(submission(**asked), **found), offers, lambda _: frozenset(), NOW) == why


def test_reservations_are_explained() -> None:
    """Both to the job that has the reservation and to those that it blocks."""
    full = node("n1", cpus_placed=3)
    kept = {"n1": NodeReservation(7, Needs(cpus=4, memory=4 * GB))}
    large = explain(submission(7, needs=Needs(cpus=4)), [full, node("n2", cpus_placed=4)], nothing, NOW, kept=kept)
    assert [(why.node, why.answer, why.reason.split(":")[0]) for why in large] == [
        ("n1", "no", "reserved for this job; needs 4 cpus, 1 free"),
        ("n2", "no", "needs 4 cpus, 0 free"),
    ]
    [small] = explain(submission(8), [full], nothing, NOW, kept=kept)
    assert (small.answer, small.reason) == ("no", "reserved for job 7")
    [beside] = explain(submission(8), [node("n1", cpus=16)], nothing, NOW, kept=kept)
    assert beside.answer == "chosen"
    gpu = {"n1": NodeReservation(7, Needs(gpus=1))}
    [other] = explain(submission(8, needs=Needs(gpus=1)), [node("n1", gpus=GPUS[3:])], nothing, NOW, kept=gpu)
    assert other.reason == "reserved for job 7"
    [free] = explain(submission(7, needs=Needs(gpus=1)), [node("n1", gpus=GPUS[3:])], nothing, NOW, kept=gpu)
    assert free.answer == "chosen"


def test_a_long_error_keeps_its_fix():
    assert _shorten("x" * 200 + "; fix: run this; more") == "x" * 120 + "; fix: run this"
