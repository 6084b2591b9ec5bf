"""Jobs on several nodes, the time to send inputs, and backlogs."""

from collections import Counter
from dataclasses import replace

import pytest

from gridtui.jobs.model import Idle, Needs
from gridtui.jobs.placement import OfferedGpu, Planner, explain, explain_wait, plan
from gridtui.jobs.placement.backlog import plan_backlog
from gridtui.jobs.placement.offers import NetworkPlace

from .builders import NOW, node, nothing, submission

MB = 1 << 20


def on_nodes(nodes, number=1, **more):
    ready = submission(number, **more)
    return replace(ready, spec=replace(ready.spec, nodes=nodes))


def at(name, **place):
    return node(name, network=NetworkPlace(**place))


def list_nodes(placement):
    return sorted(rank.node for rank in (placement, *placement.peers))


@pytest.mark.parametrize(
    ("offers", "expected"),
    [
        ([at("a", subnet="x"), at("b", subnet="y"), at("c", subnet="y")], ["b", "c"]),
        ([at("a", subnet="x", latency={"b": 0.04, "c": 0.003}), at("b", subnet="x"), at("c")], ["a", "c"]),
        ([at("a", rtt=0.08), at("b", rtt=0.001), at("c", rtt=0.002)], ["b", "c"]),
        ([at("a", subnet="x"), at("b", subnet="x", blocked=frozenset("a")), at("c")], ["a", "c"]),
    ],
)
def test_the_closest_nodes_are_chosen_and_explained(offers, expected):
    (placement,) = plan([on_nodes(2)], offers, nothing, {}, NOW)
    assert list_nodes(placement) == expected
    chosen = [own for own in explain(on_nodes(2), offers, nothing, NOW) if own.answer == "chosen"]
    assert sorted(own.node for own in chosen) == expected
    assert all(" ms to " in own.reason for own in chosen)


def test_a_job_gets_all_its_nodes_or_none():
    offers = [node("a"), node("b"), node("c", cpus_placed=4)]
    assert not plan([on_nodes(3)], offers, nothing, {}, NOW)
    assert explain_wait(on_nodes(3), offers, nothing, NOW) == "needs 3 nodes, 2 free; jobs hold 4 of 4 cpus on c"
    placements = plan([on_nodes(2, count=9, needs=Needs(cpus=2))], offers, nothing, {}, NOW)
    assert [list_nodes(placement) for placement in placements] == [["a", "b"]] * 2


def test_a_job_waits_for_a_node_that_it_can_reach():
    offers = [at("a", blocked=frozenset("b")), at("b"), node("c", cpus_placed=4)]
    assert not plan([on_nodes(2)], offers, nothing, {}, NOW)
    assert plan([on_nodes(2)], offers[:2], nothing, {}, NOW), "the test before its start then fails it"


def test_small_jobs_do_not_starve_a_job_on_several_nodes():
    offers = [node(name, cpus_placed=1) for name in "abc"]
    ready = [on_nodes(2, needs=Needs(cpus=4), submitted=NOW - 1000), submission(2, 100)]
    assert len({placement.node for placement in Planner().plan(ready, offers, nothing, {}, NOW)}) == 1


@pytest.mark.parametrize(("rate", "expected"), [(1 * MB, "b"), (50 * MB, "a")])
def test_a_cache_behind_a_thin_link_counts_for_less(rate, expected):
    offers = [replace(at("a", rate=rate), holds=frozenset({"large"})), at("b")]
    inputs = {1: {"large": 900 * MB, "new": 100 * MB}}
    assert plan([submission()], offers, nothing, {}, NOW, inputs)[0].node == expected
    assert explain(submission(), offers, nothing, NOW, None, inputs[1])[0].node == expected


def test_backlogs_follow_capacity_and_ignore_what_will_pass():
    offers = [node("a", 2, load=2.0), node("b", 6), node("c", closed="drained"), node("d", 0.5)]
    placements, reasons = plan_backlog([submission(1, 80, idle=Idle())], offers, lambda _: "abcd", NOW)
    assert (Counter(placement.node for placement in placements), reasons) == ({"a": 20, "b": 60}, {})


def test_a_backlog_spreads_over_the_cards_and_says_what_remains():
    offers = [node("a", gpus=(OfferedGpu(0), OfferedGpu(1, 24 << 30, 1 << 30, taken=True)))]
    ready = [submission(1, 1200, needs=Needs(gpus=1)), on_nodes(2, 2), submission(3, needs=Needs(cpus=64))]
    placements, reasons = plan_backlog(ready, offers, lambda _: "a", NOW)
    assert Counter(placement.gpus for placement in placements) == {(0,): 500, (1,): 500}
    assert reasons == {
        1: "a node takes 1,000 jobs",
        2: "the nodes cannot apply --nodes by themselves",
        3: None,
    }
