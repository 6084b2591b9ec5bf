"""Rounds of placement: single rules by example."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import Any

from gridtui.jobs.dispatch.place import plan_round_robin
from gridtui.jobs.model import Idle, JobId, Needs, ReadyJobs, SandboxLevel
from gridtui.jobs.placement import LicenceUnits, NodeOffer, OfferedGpu, OwnerActivity, Planner, limit_obstacle, plan

from .builders import GB, NOW, node, nothing, submission


def asking(one: ReadyJobs, **values: Any) -> ReadyJobs:
    """The same submission with more in its specification."""
    return replace(one, spec=replace(one.spec, **values))


def test_a_job_goes_to_a_node_that_fits() -> None:
    (placed,) = plan([submission(needs=Needs(cpus=8))], [node("small"), node("large", 12)], nothing, {}, NOW)
    assert (placed.id, placed.node, placed.level, placed.gpus) == (JobId(1), "large", SandboxLevel.SYSTEMD, ())


def test_nothing_fits_nothing_is_placed() -> None:
    assert plan([submission(needs=Needs(cpus=8))], [node("a"), node("b")], nothing, {}, NOW) == []
    assert plan([], [node()], nothing, {}, NOW) == []
    assert plan([submission()], [], nothing, {}, NOW) == []


def test_an_array_fills_nodes_and_no_more() -> None:
    placed = plan([submission(count=100)], [node("a", 4), node("b", 8)], nothing, {}, NOW)
    assert Counter(one.node for one in placed) == {"a": 4, "b": 8}
    assert [one.id.index for one in placed] == list(range(1, 13))


def test_spread_takes_the_emptiest_and_pack_the_fullest_that_fits() -> None:
    offers = [node("a", 4), node("b", 4, cpus_placed=1), node("c", 4)]
    assert [one.node for one in plan([submission(count=3)], offers, nothing, {}, NOW)] == ["a", "c", "a"]
    assert [one.node for one in plan([submission(count=5, pack=True)], offers, nothing, {}, NOW)] == [
        "b",
        "b",
        "b",
        "a",
        "a",
    ]


def test_users_share_whatever_they_have_queued() -> None:
    ready = [submission(1, 100, user="ann"), submission(2, 3, user="bob"), submission(3, 100, user="cy")]
    placed = plan(ready, [node("a", 12)], nothing, {}, NOW)
    assert Counter(one.id.number for one in placed) == {1: 5, 2: 3, 3: 4}


def test_the_user_with_higher_usage_waits() -> None:
    ready = [submission(1, 100, user="ann"), submission(2, 100, user="bob")]
    placed = plan(ready, [node("a", 4)], nothing, {"ann": 3.0}, NOW)
    assert Counter(one.id.number for one in placed) == {2: 4} or placed[-1].id.number == 1
    assert [one.id.number for one in placed][:3] == [2, 2, 2]


def test_order_is_priority_then_fewest_running_then_age() -> None:
    ready = [
        submission(1, 9, submitted=NOW - 50, running=2),
        submission(2, 2, submitted=NOW - 10, priority=5),
        submission(3, 9, submitted=NOW - 20),
        submission(4, 9, submitted=NOW - 30),
    ]
    placed = plan(ready, [node("a", 7)], nothing, {}, NOW)
    assert [one.id.number for one in placed] == [2, 2, 4, 3, 4, 3, 1]


def test_a_selection_is_resolved_once() -> None:
    asked = []

    def match(where: str) -> frozenset[str]:
        asked.append(where)
        return frozenset({"b", "gone"})

    ready = [submission(1, 9, where="@render"), submission(2, 9, where="@render")]
    placed = plan(ready, [node("a"), node("b")], match, {}, NOW)
    assert {one.node for one in placed} == {"b"} and len(placed) == 4
    assert asked == ["@render"]


def test_nodes_with_cached_inputs_are_preferred() -> None:
    offers = [node("a"), node("b", 2, holds=frozenset({"x"})), node("c", holds=frozenset({"y"}))]
    inputs = {1: {"x": 40 << 20, "y": 1 << 20}}
    placed = plan([submission(1, 4)], offers, nothing, {}, NOW, inputs)
    assert [one.node for one in placed] == ["b", "b", "a", "c"]


def test_failing_nodes_come_last_and_closed_ones_never() -> None:
    offers = [node("a", shunned=True), node("b", 1), node("c", closed="drained")]
    assert [one.node for one in plan([submission(1, 9)], offers, nothing, {}, NOW)] == ["b", "a", "a", "a", "a"]


def test_an_element_avoids_where_it_failed_while_there_is_another_node() -> None:
    failed: dict[int | None, frozenset[str]] = {1: frozenset({"a"}), 2: frozenset({"a", "b"})}
    offers = [node("a"), node("b")]
    placed = plan([submission(1, 3, avoid=failed)], offers, nothing, {}, NOW)
    assert {one.id.index: one.node for one in placed} == {1: "b", 2: "a", 3: "a"}
    # If the other node is merely full, the element waits for it and later elements start.
    offers = [node("a"), node("b", cpus_placed=4)]
    assert [one.id.index for one in plan([submission(1, 3, avoid=failed)], offers, nothing, {}, NOW)] == [2, 3]


def test_gpus_are_given_by_index_and_once() -> None:
    gpus = (
        OfferedGpu(0, 8 * GB, 8 * GB),
        OfferedGpu(1, 24 * GB, 24 * GB),
        OfferedGpu(2, 24 * GB, 2 * GB),
        OfferedGpu(3, 24 * GB, 24 * GB, busy=True),
        OfferedGpu(4, 24 * GB, 20 * GB),
        OfferedGpu(5, 24 * GB, 24 * GB, taken=True),
    )
    needs = Needs(gpus=1, gpu_memory=10 * GB)
    placed = plan([submission(1, 9, needs=needs)], [node("a", 32, gpus=gpus), node("b")], nothing, {}, NOW)
    assert [one.gpus for one in placed] == [(1,), (4,)]
    placed = plan([submission(1, 9, needs=Needs(gpus=2))], [node("a", 32, gpus=gpus)], nothing, {}, NOW)
    assert [one.gpus for one in placed] == [(0, 1)]


def test_a_node_is_reserved_for_a_waiting_large_job() -> None:
    """Otherwise a 4-CPU job starves on 4-CPU nodes whose 1-CPU jobs are replaced as they end."""

    def nodes(a: float, b: float) -> list[NodeOffer]:
        return [node("a", 4, cpus_placed=a), node("b", 4, cpus_placed=b)]

    planner = Planner()
    large = submission(1, user="ann", needs=Needs(cpus=4), submitted=NOW - 400)
    small = submission(2, 100, user="bob")
    assert planner.plan([large, small], nodes(4, 3), nothing, {"bob": 7}, NOW) == []
    assert planner.kept == {1: "b"}
    placed = planner.plan([large, small], nodes(3, 2), nothing, {"bob": 5, "ann": 6}, NOW)
    assert [(one.id.number, one.node) for one in placed] == [(2, "a")], "the reservation lasts, regardless of turns"
    placed = planner.plan([large, small], nodes(4, 0), nothing, {"bob": 4}, NOW)
    assert [(one.id.number, one.node) for one in placed] == [(1, "b")]
    assert planner.kept == {}
    young = submission(1, user="ann", needs=Needs(cpus=4), submitted=NOW - 10)
    assert len(planner.plan([young, small], nodes(4, 3), nothing, {"bob": 7}, NOW)) == 1


def test_idle_jobs_run_only_on_idle_nodes() -> None:
    offers = [
        node("away", owner=OwnerActivity(4000.0)),
        node("here", owner=OwnerActivity(5.0)),
        node("unknown", owner=OwnerActivity(None)),
        node("laptop", owner=OwnerActivity(4000.0, battery=True)),
        node("word", owner=OwnerActivity(4000.0, word="opted out")),
        node("loaded", load=3.0, owner=OwnerActivity(4000.0)),
    ]
    placed = plan([submission(1, 99, idle=Idle())], offers, nothing, {}, NOW)
    assert {one.node for one in placed} == {"away", "unknown"}


def test_no_more_of_an_array_run_than_its_limit() -> None:
    large = asking(submission(1, 100, running=3), at_once=8)
    placed = plan([large, submission(2, 9)], [node("a", 32)], nothing, {}, NOW)
    assert Counter(one.id.number for one in placed) == {1: 5, 2: 9}
    assert Counter(one.id.number for one in plan_round_robin([large, submission(2, 9)], 99)) == {1: 5, 2: 9}
    full = replace(large, running=8)
    assert plan([full], [node("a", 32)], nothing, {}, NOW) == plan_round_robin([full], 99) == []
    assert limit_obstacle(full, {}) == "array limit reached: 8 of 8 running" and not limit_obstacle(large, {})


def test_a_limit_counts_those_that_start_not_those_that_wait_for_another_node() -> None:
    failed: dict[int | None, frozenset[str]] = {1: frozenset({"a"})}
    one = asking(submission(1, 3, avoid=failed), at_once=1)
    assert [it.id.index for it in plan([one], [node("a"), node("b", cpus_placed=4)], nothing, {}, NOW)] == [2]


def test_licences_are_shared_by_all() -> None:
    units = {"matlab": LicenceUnits(4, 1), "none": LicenceUnits(0)}
    two = asking(submission(1, 9), licences={"matlab": 2})
    one = asking(submission(2, 9, user="bob"), licences={"matlab": 1})
    placed = plan([two, one, submission(3, 2)], [node("a", 32)], nothing, {}, NOW, licences=units)
    assert Counter(it.id.number for it in placed) == {1: 1, 2: 1, 3: 2}
    assert Counter(it.id.number for it in plan_round_robin([two, one], 99, units)) == {1: 1, 2: 1}
    for asked, used, why in (
        ({"matlab": 1}, 4, "licence matlab: 4 of 4 in use"),
        ({"matlab": 2}, 3, "licence matlab: 3 of 4 in use, needs 2"),
        ({"matlab": 5}, 0, "licence matlab: needs 5, 4 configured"),
        ({"abaqus": 1}, 0, "licence abaqus: not in the settings"),
        ({"matlab": 1}, 3, ""),
    ):
        many = asking(submission(1, 2), licences=asked)
        units = {"matlab": LicenceUnits(4, used)}
        assert limit_obstacle(many, units) == why
        assert len(plan([many], [node("a", 32)], nothing, {}, NOW, licences=units)) == (not why)


def test_licences_are_reserved_after_a_long_wait() -> None:
    large = asking(submission(1, user="ann", submitted=NOW - 400), licences={"matlab": 4})
    small = asking(submission(2, 9, user="bob"), licences={"matlab": 1})
    for units, usage, numbers in ((LicenceUnits(4, 3), {"bob": 3.0}, []), (LicenceUnits(4), {}, [1])):
        placed = plan([large, small], [node("a", 32)], nothing, usage, NOW, licences={"matlab": units})
        assert [it.id.number for it in placed] == numbers
    never = asking(large, licences={"matlab": 5})
    assert len(plan([never, small], [node("a", 32)], nothing, {}, NOW, licences={"matlab": LicenceUnits(4)})) == 4
    nowhere = asking(large, needs=Needs(cpus=99))
    assert (
        len(plan([nowhere, small], [node("a", 32)], nothing, {"bob": 3}, NOW, licences={"matlab": LicenceUnits(4, 3)}))
        == 1
    )


def test_licences_are_reserved_with_the_node() -> None:
    """Otherwise a small job takes the licence while the node empties, which cancels the reservation."""
    units = {"matlab": LicenceUnits(3)}
    planner = Planner()
    large = asking(submission(1, user="ann", needs=Needs(cpus=4), submitted=NOW - 400), licences={"matlab": 2})
    small = asking(submission(2, 9, user="bob"), licences={"matlab": 1})
    for _ in range(2):
        nodes = [node("a", 4, cpus_placed=2), node("b", 3)]
        placed = planner.plan([large, small], nodes, nothing, {"bob": 9}, NOW, licences=units)
        assert [(one.id.number, one.node) for one in placed] == [(2, "b")], "the third unit is free for others"
        assert planner.kept == {1: "a"}


def test_jobs_that_differ_only_in_the_preferred_sandbox_get_different_levels() -> None:
    weak = asking(submission(2), sandbox=replace(submission().spec.sandbox, weakest=True))
    placed = plan([submission(1), weak], [node("a", 4)], nothing, {}, NOW)
    assert placed[0].level > placed[1].level
