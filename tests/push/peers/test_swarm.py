"""Initial chains, and simulated broadcasts with slow, dead and firewalled relays."""

from __future__ import annotations

import itertools

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gridtui.push.peers.payload import MAX_PART_SIZE, MIN_PART_SIZE, part_size
from gridtui.push.peers.swarm import CONTROLLER, Attach, Drop, Swarm, build_chains

from .simulation import LINK, World

NAMES = [f"n{number}" for number in range(1, 9)]
AIM = 2.2


@pytest.mark.slow
@settings(deadline=None)
@given(st.integers(1, 40), st.integers(1, 60))
def test_a_healthy_chain_takes_the_parts_and_one_more_for_each_link(nodes: int, parts: int) -> None:
    names = [f"n{number}" for number in range(nodes)]
    done = World([names], parts).run()
    assert set(done) == set(names)
    assert max(done.values()) == pytest.approx(LINK + parts + nodes - 1)


@settings(deadline=None)
@given(st.integers(2, 64), st.integers(24 << 20, 1 << 40))
def test_the_parts_are_small_enough_for_the_aim(nodes: int, size: int) -> None:
    each = part_size(size, nodes)
    assert MIN_PART_SIZE <= each <= MAX_PART_SIZE
    parts = -(-size // each)
    if each > MIN_PART_SIZE:
        assert (parts + nodes - 1) / parts <= 1.5


@pytest.mark.slow
@settings(deadline=None)
@given(st.sampled_from(NAMES), st.floats(0.02, 0.4))
def test_a_slow_relay_does_not_delay_others(slow: str, rate: float) -> None:
    done = World([NAMES], 48, rates={slow: rate}).run()
    assert set(done) == set(NAMES)
    assert max(done[name] for name in NAMES if name != slow) <= AIM * 48


@pytest.mark.slow
@settings(deadline=None)
@given(st.sampled_from(NAMES[1:]), st.floats(0.02, 0.3))
def test_a_slow_receiver_does_not_delay_others(slow: str, rate: float) -> None:
    done = World([NAMES], 48, downs={slow: rate}).run()
    others = [name for name in NAMES if name != slow]
    assert set(others) <= set(done)
    assert max(done[name] for name in others) <= (AIM + 0.6) * 48


@pytest.mark.slow
@settings(deadline=None)
@given(st.dictionaries(st.sampled_from(NAMES), st.floats(0, 55), max_size=5))
def test_when_relays_die_the_others_get_all(deaths: dict[str, float]) -> None:
    done = World([NAMES], 48, deaths=deaths).run()
    assert set(NAMES) - set(deaths) <= set(done)
    # each death costs the time until it is noticed, and what the parts on the way take again
    alive = [done[name] for name in NAMES if name not in deaths]
    assert max(alive) <= 48 + len(NAMES) + 14 * (len(deaths) + 1)


@pytest.mark.slow
@settings(deadline=None)
@given(st.sets(st.tuples(st.sampled_from(NAMES), st.sampled_from(NAMES)), max_size=30))
def test_unexpected_firewalls_are_routed_around(walls: set[tuple[str, str]]) -> None:
    done = World([NAMES], 24, walls=frozenset(walls)).run()
    assert set(done) == set(NAMES)


def test_a_frozen_relay_is_passed_by() -> None:
    done = World([NAMES], 48, deaths={"n3": 10.0}, notice=1e9).run(until=400)
    assert {name for name in NAMES if name != "n3"} <= set(done)
    assert max(done.values()) <= AIM * 48


def test_a_node_that_no_feeder_reaches_fails() -> None:
    swarm = Swarm([["a", "b"]], {("a", "b"): None, ("b", "a"): None})
    swarm.produce(3)
    instructions = swarm.on_link_failed("a", "b", 1.0, "refused")
    assert Attach(CONTROLLER, "b") in instructions
    swarm.on_link_failed(CONTROLLER, "b", 2.0, "refused here too")
    assert swarm.failed == {"b": "refused here too"}
    assert swarm.nodes == ["a"]


def test_a_receiver_that_moves_gets_only_what_it_lacks() -> None:
    swarm = Swarm([["a", "b", "c"]], {})
    swarm.produce(6)
    for part in range(6):
        swarm.on_part("a", part, part)
    for part in (0, 1, 3):
        swarm.on_part("b", part, part)
    assert swarm.remove("a", 7.0)[-1] == Attach(CONTROLLER, "b", 2, (3,))
    assert swarm.feeders == {"b": CONTROLLER, "c": "b"}


def test_a_part_is_dropped_when_all_remaining_nodes_have_it() -> None:
    swarm = Swarm([["a", "b"]], {})
    swarm.produce(2)
    assert swarm.on_part("a", 0, 1.0) == []
    assert swarm.on_part("b", 0, 2.0) == [Drop(0)]
    assert swarm.on_part("a", 1, 3.0) == []
    assert Drop(1) in swarm.remove("b", 4.0)


def test_events_of_unknown_nodes_are_ignored() -> None:
    swarm = Swarm([["a"]], {})
    assert swarm.on_part("x", 0, 1.0) == []
    assert swarm.remove("x", 1.0) == []
    assert swarm.on_link_failed("x", "y", 1.0) == []
    assert swarm.nodes == ["a"]


CHAIN_NAMES = [f"n{number}" for number in range(7)]
PAIRS = [(one, other) for one in CHAIN_NAMES for other in CHAIN_NAMES if one != other]


@pytest.mark.slow
@settings(deadline=None)
@given(st.dictionaries(st.sampled_from(PAIRS), st.one_of(st.none(), st.floats(0, 1))))
def test_every_node_appears_once_after_a_feeder_that_reaches_it(latencies: dict[tuple[str, str], float | None]) -> None:
    made = build_chains(CHAIN_NAMES, latencies)
    assert sorted(name for chain in made for name in chain) == CHAIN_NAMES
    for chain in made:
        for one, other in itertools.pairwise(chain):
            assert latencies.get((one, other), 0.0) is not None


@settings(deadline=None)
@given(st.permutations(CHAIN_NAMES))
def test_full_reachability_gives_one_chain(names: list[str]) -> None:
    assert len(build_chains(names, {})) == 1


def test_near_nodes_are_adjacent() -> None:
    here = {"a1", "a2", "a3"}
    there = {"b1", "b2", "b3"}
    latencies: dict[tuple[str, str], float | None] = {
        (one, other): 0.001 if one[0] == other[0] else 0.2
        for one in here | there
        for other in here | there
        if one != other
    }
    (chain,) = build_chains(sorted(here | there), latencies)
    assert sum(one[0] != other[0] for one, other in itertools.pairwise(chain)) == 1


def test_two_sites_that_do_not_see_each_other_are_two_chains() -> None:
    names = ["a1", "a2", "b1", "b2"]
    latencies = {
        (one, other): None if one[0] != other[0] else 0.001 for one in names for other in names if one != other
    }
    assert sorted(map(sorted, build_chains(names, latencies))) == [["a1", "a2"], ["b1", "b2"]]


def test_a_node_without_outgoing_links_is_last() -> None:
    latencies = {("b", other): None for other in "acd"}
    (chain,) = build_chains(["a", "b", "c", "d"], latencies)
    assert chain[-1] == "b"


def test_a_node_without_incoming_links_is_first() -> None:
    latencies = {(other, "b"): None for other in "acd"}
    (chain,) = build_chains(["a", "b", "c", "d"], latencies)
    assert chain[0] == "b"


def test_an_isolated_node_is_fed_by_the_controller() -> None:
    latencies: dict[tuple[str, str], float | None] = dict.fromkeys([("b", "a"), ("b", "c"), ("a", "b"), ("c", "b")])
    assert sorted(map(sorted, build_chains(["a", "b", "c"], latencies))) == [["a", "c"], ["b"]]
