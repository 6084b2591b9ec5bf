"""Roles, sites and faults of the simulated fleet."""

from __future__ import annotations

import ipaddress
from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gridtui.sim.population import MAX_NODES, SimFault, generate_population


@pytest.mark.slow
@settings(max_examples=40)
@given(count=st.integers(1, 1500), seed=st.integers(0, 5), calm=st.booleans())
def test_every_population_is_consistent(count: int, seed: int, calm: bool) -> None:
    profiles = generate_population(count, seed, calm)
    assert len(profiles) == count
    names = {profile.name for profile in profiles}
    assert len(names) == count
    addresses = [ipaddress.IPv4Address(profile.address) for profile in profiles]
    assert len(set(addresses)) == count
    for address in addresses:
        assert address in ipaddress.IPv4Network("127.77.0.0/16")
        assert address.packed[3] not in (0, 255)
    for profile in profiles:
        assert profile.parent is None or profile.parent in names
        assert profile.hardware.cpus > 0
        assert not calm or not profile.faults


def test_the_same_seed_gives_the_same_population() -> None:
    assert generate_population(300, 7) == generate_population(300, 7)
    assert generate_population(300, 7) != generate_population(300, 8)


@pytest.mark.parametrize(
    ("count", "faults"),
    [
        (5, {SimFault.DISK, SimFault.HOT, SimFault.LOAD, SimFault.DIES}),
        (
            12,
            {
                SimFault.DISK,
                SimFault.HOT,
                SimFault.LOAD,
                SimFault.DIES,
                SimFault.SLOW,
                SimFault.UNIT,
                SimFault.CLOCK,
                SimFault.MAINTENANCE,
                SimFault.REBOOT,
            },
        ),
        (40, set(SimFault)),
    ],
)
def test_small_fleets_have_the_same_faults_as_large_ones(count: int, faults: set[SimFault]) -> None:
    assert set().union(*(profile.faults for profile in generate_population(count))) == faults


def test_most_of_a_large_fleet_is_healthy() -> None:
    profiles = generate_population(1000)
    assert 0.9 < sum(not profile.faults for profile in profiles) / 1000 < 0.99
    assert {
        role: count > 20 for role, count in Counter(profile.role for profile in profiles).items() if role != "gw"
    } == dict.fromkeys(("web", "db", "render", "gpu", "pi"), True) | {"storage": False}


def test_an_outage_takes_the_gateway_and_all_behind_it() -> None:
    profiles = generate_population(200)
    [gateway] = [profile for profile in profiles if SimFault.OUTAGE in profile.faults]
    behind = [profile for profile in profiles if profile.parent == gateway.name]
    assert behind
    assert all(SimFault.BEHIND in profile.faults for profile in behind)
    assert not any(SimFault.BEHIND in profile.faults for profile in profiles if profile.parent != gateway.name)


@pytest.mark.parametrize("count", [-1, 0, MAX_NODES + 1])
def test_impossible_numbers_are_refused(count: int) -> None:
    with pytest.raises(ValueError, match="from 1 to"):
        generate_population(count)
