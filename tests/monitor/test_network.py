"""Interfaces, the choice of addresses, and the state `asleep`."""

import time
from dataclasses import replace

import pytest

from gridtui.model import Facts, Layer, MuteKind, Node, Reason, State, Verdict
from gridtui.monitor.health import mutes
from gridtui.monitor.network import MachineStore, choose_addresses, split_interfaces
from gridtui.monitor.probes.facts import parse_interfaces
from gridtui.ops.network.links import choose_pairs

LISTING = rb"""login 192.0.2.9 50000 10.0.0.5 22
1: lo    inet 127.0.0.1/8 scope host lo\       valid_lft forever preferred_lft forever
2: eth0    inet 192.168.1.5/24 metric 100 brd 192.168.1.255 scope global dynamic eth0\       valid_lft 86000sec
2: eth0    inet6 2001:db8::77/64 scope global temporary dynamic \       valid_lft 600sec
2: eth0    inet6 fe80::1/64 scope link \       valid_lft forever
3: tun0    inet 10.0.0.5 peer 10.0.0.1/32 scope global tun0\       valid_lft forever
/sys/class/net/eth0/address:02:00:00:00:00:05
"""
NODE = Node("a", "192.168.1.5")


def test_interfaces_begin_with_that_of_the_login():
    assert parse_interfaces(LISTING) == ("tun0 - 10.0.0.5", "eth0 02:00:00:00:00:05 192.168.1.5/24")
    assert parse_interfaces(LISTING.splitlines()[0]) == ("- - 10.0.0.5",)


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ("eth0 10.0.0.1/24, gridtui0 fd00::1/64", "eth0 10.0.0.2/24, gridtui0 fd00::2/64", "fd00::1 fd00::2"),
        ("eth0 10.0.0.1/24, gridtui0 fd00::1/64", "eth0 10.0.0.2/24", "10.0.0.1 10.0.0.2"),
        ("eth0 192.0.2.1/32, eth1 10.0.0.1/24", "eth0 192.0.2.2/32, ens4 10.0.0.2/24", "10.0.0.1 10.0.0.2"),
        ("eth0 10.0.0.1/24, docker0 172.17.0.1/16", "eth0 10.0.1.2/24, docker0 172.17.0.1/16", "10.0.0.1 10.0.1.2"),
    ],
)
def test_addresses_are_of_the_mesh_or_of_a_shared_network(first, second, expected):
    interfaces = [
        split_interfaces(tuple(part.strip().replace(" ", " - ") for part in text.split(",")))
        for text in (first, second)
    ]
    assert [own.ip for own in choose_addresses([NODE, NODE], interfaces)] == expected.split()


@pytest.mark.parametrize(("count", "partners"), [(2, 1), (16, 15), (17, 8), (1000, 8)])
def test_each_node_pings_and_is_pinged_equally_often(count, partners):
    pairs = choose_pairs(count)
    assert len(set(pairs)) == count * partners
    assert all(source != target for source, target in pairs)
    assert sorted(source for source, _ in pairs) == sorted(target for _, target in pairs)


def test_an_encrypted_address_is_not_stored():
    node = replace(NODE, encrypted=frozenset({"address"}))
    MachineStore().remember([(node, Facts("a", cpus=4, interfaces=parse_interfaces(LISTING)))])
    machine = MachineStore().refresh().get(node)
    assert (machine.cpus, machine.interfaces) == (4, ("eth0 02:00:00:00:00:05 192.168.1.1/24",))


def test_sleep_covers_only_the_outage_that_it_causes():
    now = time.time()
    mute = mutes.create_mute(NODE, MuteKind.ASLEEP, now - 10, None, "ada", "")

    def verdict(rule, since, layer=None):
        return Verdict("a", State.CRITICAL, since, layer, (Reason(rule, State.CRITICAL, "", since),))

    down = mutes.apply_mutes(verdict("reach", now, Layer.ICMP), [mute], now)
    assert (down.asleep, down.alert) == (True, False)
    assert mutes.apply_mutes(verdict("disk", now), [mute], now).alert
    assert not mutes.find_resolved(mute, Verdict("a", State.OK, now - 99)), "it is still shutting down"
    resolved = mutes.find_resolved(mute, Verdict("a", State.OK, now))
    ended = mutes.from_json(mutes.to_json(mutes.mark_ended(mute, dict.fromkeys(resolved, now))))
    assert mutes.apply_mutes(verdict("reach", now + 5, Layer.ICMP), ended, now + 5).alert
