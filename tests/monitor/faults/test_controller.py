"""Disconnecting the controller raises one alert, and none for its nodes."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

import pytest

from gridtui.events import MessageLogged, StatusUpdated, VerdictChanged
from gridtui.fleet import Fleet
from gridtui.model import State
from gridtui.monitor.health import CONTROLLER

from ...ssh.openssh import Sshd
from ..fleets import inventory_of, quick, watching
from .namespace import Namespace

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(120),
    pytest.mark.needs("sshd"),
    pytest.mark.skipif(os.geteuid() != 0, reason="a network namespace of its own needs root"),
]


def test_a_cable_is_one_alert(tmp_path: Path) -> None:
    async def work(network: Namespace) -> None:
        more = [f"ListenAddress 198.18.128.{number}" for number in range(2, 6)]
        with (
            network.router() as inside,
            Sshd(tmp_path, address="198.18.128.1", port=2222, inside=inside, options=more) as sshd,
        ):
            nodes = {f"n{number}": sshd.node(f"n{number}") for number in range(1, 6)}
            nodes = {name: replace(node, address=f"198.18.128.{name[1:]}") for name, node in nodes.items()}
            [key] = sshd.known_hosts.read_text().splitlines()
            sshd.known_hosts.write_text(key.replace("[198.18.128.1]", "[198.18.128.*]") + "\n")
            fleet = Fleet(inventory_of(*nodes.values()), quick(sshd.settings()))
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
