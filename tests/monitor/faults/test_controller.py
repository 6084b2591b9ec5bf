"""Disconnecting the controller raises one alert, and none for its nodes."""

from __future__ import annotations

import os
import time
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from gridtui.events import MessageLogged, StatusUpdated, VerdictChanged
from gridtui.fleet import Fleet
from gridtui.model import State
from gridtui.monitor.health import CONTROLLER
from gridtui.monitor.recorder import Recording

from ...ssh.openssh import Sshd
from ..fleets import inventory_of, quick, watching
from .namespace import Namespace

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(120),
    pytest.mark.needs("sshd"),
    pytest.mark.skipif(os.geteuid() != 0, reason="a network namespace of its own needs root"),
]


@contextmanager
def serve_nodes(network: Namespace, folder: Path):
    """Yield the router's namespace, and a function that creates a fleet of the five nodes behind it."""
    more = [f"ListenAddress 198.18.128.{number}" for number in range(2, 6)]
    with (
        network.router() as inside,
        Sshd(folder, address="198.18.128.1", port=2222, inside=inside, options=more) as sshd,
    ):
        nodes = [replace(sshd.node(f"n{number}"), address=f"198.18.128.{number}") for number in range(1, 6)]
        [key] = sshd.known_hosts.read_text().splitlines()
        sshd.known_hosts.write_text(key.replace("[198.18.128.1]", "[198.18.128.*]") + "\n")
        yield inside, lambda: Fleet(inventory_of(*nodes), quick(sshd.settings()))


def test_a_cable_is_one_alert(tmp_path: Path) -> None:
    async def work(network: Namespace) -> None:
        with serve_nodes(network, tmp_path) as (inside, create_fleet):
            fleet = create_fleet()
            nodes = fleet.nodes
            async with watching(fleet) as watched:
                await watched.all_up(list(nodes))
                seen = len(watched.events)
                network.pull_out()
                await watched.until(lambda: fleet.controller is not None, 20, "that this machine is cut off")
                verdicts = {name: fleet.status(name).verdict for name in nodes}
                await watched.until(
                    lambda: all(fleet.status(name).verdict.blamed == CONTROLLER for name in nodes),
                    20,
                    f"{verdicts} explained",
                )
                assert fleet.controller is not None and fleet.controller.state is State.CRITICAL
                assert "5 nodes" in fleet.controller.reasons[0].text
                assert [
                    event
                    for event in watched.events[seen:]
                    if isinstance(event, VerdictChanged) and event.after.state is not State.OK
                ] == []
                alarms = [
                    event.text for event in watched.events[seen:] if isinstance(event, MessageLogged) and event.alarm
                ]
                assert len(alarms) == 1 and alarms[0].startswith(CONTROLLER), alarms
                network.plug_in()
                await watched.all_up(list(nodes))
                await watched.until(lambda: fleet.controller is None, 20, "recovery")
                # A single failed node raises its own alert.
                network.run_there(inside, "ip", "route", "add", "blackhole", "198.18.128.3/32", "table", "local")
                await watched.until(lambda: fleet.status("n3").verdict.alert, 20, "n3's own death")

                # It returns while the cable is out. Each node's return is stored, and this one is an event.
                stored = []
                fleet.monitor.bus.listener = stored.append
                network.pull_out()
                await watched.until(
                    lambda: all(fleet.status(name).verdict.blamed for name in nodes), 20, "the second cut"
                )
                network.run_there(inside, "ip", "route", "del", "blackhole", "198.18.128.3/32", "table", "local")
                network.plug_in()
                await watched.until(lambda: not any(fleet.status(name).verdict.layer for name in nodes), 30, "returns")
                changes = [event for event in stored if isinstance(event, VerdictChanged)]
                assert "n3" in {change.node for change in changes if not change.after.layer}
                statuses = [event.status for event in stored if isinstance(event, StatusUpdated)]
                verdicts = [*(status.verdict for status in statuses), *(change.after for change in changes)]
                assert {verdict.node for verdict in verdicts if not verdict.layer} == set(nodes)

    Namespace().run(work)


def test_an_outage_gets_its_end_from_the_next_monitor_even_if_the_cable_was_out(tmp_path: Path) -> None:
    async def work(network: Namespace) -> None:
        with serve_nodes(network, tmp_path) as (inside, create_fleet):
            first = create_fleet()
            async with watching(first) as watched:
                await watched.all_up(list(first.nodes))
                network.run_there(inside, "ip", "route", "add", "blackhole", "198.18.128.3/32", "table", "local")
                await watched.until(lambda: first.status("n3").verdict.alert, 20, "n3's own death")
                network.pull_out()
                await watched.until(lambda: first.status("n3").verdict.blamed, 20, "the cut")

            network.run_there(inside, "ip", "route", "del", "blackhole", "198.18.128.3/32", "table", "local")
            network.plug_in()
            restarted_at = time.time()
            second = create_fleet()
            async with watching(second) as watched:
                await watched.all_up(list(second.nodes))
            with Recording.open(second.live.recording) as recording:
                events = recording.events(restarted_at, time.time())
                changes = [event for event in events if isinstance(event, VerdictChanged)]
            assert [change.node for change in changes if change.before.layer and not change.before.blamed] == ["n3"]

    Namespace().run(work)
