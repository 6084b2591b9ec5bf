"""A running fleet over real servers that die, hang, refuse and come back."""

from __future__ import annotations

import asyncio
import contextlib
import math
import socket
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from gridtui import sim
from gridtui.errors import ConnectError
from gridtui.events import FactsReceived, MessageLogged, NodeRebooted, StatusUpdated, VerdictChanged
from gridtui.fleet import Fleet
from gridtui.model import Layer, MuteKind, Node, PingMethod, ReasonPhase, State
from gridtui.monitor import monitor, oneshot, watcher
from gridtui.settings import Settings, SshSettings
from gridtui.sim.services import get_units
from gridtui.ssh import pool, throttle

from ..ssh.openssh import Sshd, keygen
from ..thresholds import CALM
from .fleets import QUICK, inventory_of, quick, watching

pytestmark = [pytest.mark.slow, pytest.mark.timeout(120), pytest.mark.needs("sshd")]

NONE = SshSettings(config="none")


def node_of(sshd: Sshd, name: str, **values: object) -> Node:
    options = {"userknownhostsfile": str(sshd.known_hosts)}
    return sshd.node(name, ssh_options=options, **values)


@pytest.fixture
def servers(tmp_path: Path) -> Iterator[list[Sshd]]:
    """Four servers behind one client key."""
    with contextlib.ExitStack() as stack:
        first = stack.enter_context(Sshd(tmp_path / "0"))
        more = [stack.enter_context(Sshd(tmp_path / str(number), identity=first.identity)) for number in (1, 2, 3)]
        yield [first, *more]


async def test_a_simulated_node_dies_comes_back_and_has_rebooted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watcher, "MIN_BATCH_NODES", 5)
    async with sim.start_process(5, tmp_path, cycle=(6, 4)) as running:
        fleet = Fleet.open([running.inventory], Settings(intervals=QUICK, thresholds=CALM))
        # The fifth is the one that dies.
        mortal = list(fleet.nodes)[4]
        others = [name for name in fleet.nodes if name != mortal]
        async with watching(fleet) as watched:
            await watched.all_up([*others, mortal])
            await watched.until(lambda: fleet.status(mortal).verdict.layer is not None, 15, "node down")
            assert fleet.status(mortal).verdict.layer is Layer.TCP
            assert all(fleet.status(name).reach.up for name in others)
            await watched.all_up([mortal], 15)
            await watched.until(
                lambda: any(isinstance(event, NodeRebooted) and event.node == mortal for event in watched.events),
                5,
                "reboot event",
            )
            down, up = watched.changes(mortal)[-2:]
            assert (down.after.state, down.after.layer) == (State.CRITICAL, Layer.TCP)
            assert (up.before.layer, up.after.layer) == (Layer.TCP, None)
            assert any(isinstance(event, FactsReceived) and event.node == mortal for event in watched.events)
            assert any(isinstance(event, StatusUpdated) and event.node == mortal for event in watched.events)


async def test_a_unit_that_fails_again_soon_after_its_restart_has_not_recovered(tmp_path):
    intervals = replace(QUICK, slow=600)
    async with sim.serve(1, tmp_path, calm=True) as simulation:
        backup = get_units(simulation.hosts[0].machine)["backup.service"]
        backup.state = "failed"
        thresholds = {**CALM, "units.failed": {"warn": 0}}
        fleet = Fleet.open([simulation.folder.inventory], Settings(intervals=intervals, thresholds=thresholds))
        [name] = fleet.nodes

        def list_phases():
            return [reason.phase for reason in fleet.status(name).verdict.reasons]

        async with watching(fleet) as watched:
            await watched.until(lambda: list_phases() == [ReasonPhase.PRESENT], 30, "failed")
            backup.state = "active"
            fleet.refresh([name])
            await watched.until(lambda: list_phases() != [ReasonPhase.PRESENT], 30, "runs")
            backup.state = "failed"
            await watched.until(lambda: list_phases() != [ReasonPhase.RECOVERING], 30, "measured again")
            assert list_phases() == [ReasonPhase.PRESENT]
            assert State.OK not in [change.after.state for change in watched.changes(name)]

            backup.state = "active"
            fleet.refresh([name])
            await watched.until(lambda: fleet.status(name).verdict.state is State.OK, 30, "repaired")


async def test_a_gateway_and_its_children_die_together_and_it_is_one_alert(servers: list[Sshd]) -> None:
    children = ("c1", "c2", "c3")
    nodes = [node_of(servers[0], "gw")]
    nodes += [node_of(server, name, parent="gw") for server, name in zip(servers[1:], children, strict=True)]
    fleet = Fleet(inventory_of(*nodes), quick(NONE))
    names = ["gw", *children]
    async with watching(fleet) as watched:
        await watched.all_up(names)
        # The children go first: for a moment it looks as if they alone were gone.
        for server in reversed(servers):
            await asyncio.to_thread(server.stop)
        await watched.until(lambda: all(fleet.status(name).verdict.layer for name in names), 20, "all down")
        alerts = [event for event in watched.events if isinstance(event, VerdictChanged) and event.after.alert]
        # Perhaps twice: the layer at which it fails may be another one a moment later. Never a child.
        assert {event.node for event in alerts} == {"gw"}, alerts
        reported = len(alerts)
        assert {fleet.status(name).verdict.blamed for name in children} == {"gw"}
        for server in servers:
            await asyncio.to_thread(server.start)
        await watched.all_up(names)
        alerts = [event for event in watched.events if isinstance(event, VerdictChanged) and event.after.alert]
        assert len(alerts) == reported, "coming back is no alert either"
        assert {fleet.status(name).verdict.blamed for name in names} == {None}


async def test_a_stopped_sshd_is_down_although_the_connection_lasts(servers, monkeypatch):
    monkeypatch.setattr(watcher, "PORT_INTERVAL", 0.2)
    monkeypatch.setattr(watcher, "PORT_RETRY", 0.2)
    sshd = servers[0]
    fleet = Fleet(inventory_of(node_of(sshd, "n1")), quick(NONE))
    async with watching(fleet) as watched:
        await watched.all_up(["n1"])
        sshd.stop_listening()
        await watched.until(lambda: fleet.status("n1").verdict.layer is Layer.TCP, 15, "n1 down")
        assert "connection refused" in fleet.status("n1").reach.error
        await asyncio.to_thread(sshd.start)
        await watched.all_up(["n1"])
    assert sshd.logins() == 1


async def test_a_muted_parent_does_not_hide_a_node_that_answers(servers, tmp_path):
    with Sshd(tmp_path / "child", address="127.0.0.2", identity=servers[0].identity) as child:
        fleet = Fleet(inventory_of(node_of(servers[0], "gw"), node_of(child, "c1", parent="gw")), quick(NONE))
        async with watching(fleet) as watched:
            await watched.all_up(["gw", "c1"])
            for server in (servers[0], child):
                await asyncio.to_thread(server.stop)
            await watched.until(lambda: fleet.status("c1").verdict.blamed == "gw", 15, "c1 blamed on gw")
            await fleet.mute(["gw"], MuteKind.MAINTENANCE)
            await watched.until(lambda: fleet.status("c1").verdict.alert, 20, "c1 alert")


async def test_a_muted_parent_does_not_hide_a_node_that_has_outlived_it(servers, monkeypatch):
    monkeypatch.setattr("gridtui.monitor.health.causes._TOGETHER", 0.0)
    fleet = Fleet(inventory_of(node_of(servers[0], "gw"), node_of(servers[1], "c1", parent="gw")), quick(NONE))
    async with watching(fleet) as watched:
        await watched.all_up(["gw", "c1"])
        await fleet.mute(["gw"], MuteKind.MAINTENANCE)
        await asyncio.to_thread(servers[0].stop)
        await watched.until(lambda: fleet.status("gw").verdict.layer is Layer.TCP, 15, "gw down")
        down_at = time.time()
        await watched.until(lambda: fleet.status("c1").sample.time > down_at, 15, "c1 still up")
        await asyncio.to_thread(servers[1].stop)
        await watched.until(lambda: fleet.status("c1").verdict.layer, 15, "c1 down")
        assert fleet.status("c1").verdict.alert


async def test_a_child_that_dies_alone_is_an_alert_of_its_own(servers: list[Sshd]) -> None:
    nodes = [node_of(servers[0], "gw"), node_of(servers[1], "c1", parent="gw")]
    fleet = Fleet(inventory_of(*nodes), quick(NONE))
    async with watching(fleet) as watched:
        await watched.all_up(["gw", "c1"])
        await asyncio.to_thread(servers[1].stop)
        await watched.until(lambda: any(change.after.layer for change in watched.changes("c1")), 15, "event")
        change = watched.changes("c1")[-1]
        assert change.after.alert
        assert change.after.blamed is None
        assert fleet.status("gw").reach.up


async def test_a_child_that_stays_away_when_its_gateway_is_back(
    servers: list[Sshd], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(monitor, "CHILD_GRACE", 2.0)
    nodes = [node_of(servers[0], "gw"), node_of(servers[1], "c1", parent="gw")]
    fleet = Fleet(inventory_of(*nodes), quick(NONE))
    async with watching(fleet) as watched:
        await watched.all_up(["gw", "c1"])
        for server in servers[:2]:
            await asyncio.to_thread(server.stop)
        await watched.until(lambda: fleet.status("c1").verdict.blamed == "gw", 15, "c1 blamed on gw")
        await asyncio.to_thread(servers[0].start)
        await watched.all_up(["gw"])
        await watched.until(lambda: watched.changes("c1")[-1].after.alert, 15, "c1 alert")
        assert fleet.status("c1").verdict.layer is Layer.TCP


async def test_a_frozen_server_is_down_and_thaws(servers: list[Sshd]) -> None:
    """Nothing is closed and nothing is refused: the kernel goes on to accept."""
    settings = quick(SshSettings(config="none", keepalive=0.3, connect_timeout=1, login_timeout=2, backoff=0.2))
    fleet = Fleet(inventory_of(node_of(servers[0], "n1"), node_of(servers[1], "n2")), settings)
    async with watching(fleet) as watched:
        await watched.all_up(["n1", "n2"])
        servers[0].freeze()
        try:
            await watched.until(lambda: fleet.status("n1").verdict.layer is not None, 20, "n1 down")
            assert fleet.status("n1").verdict.layer in (Layer.BANNER, Layer.LOGIN, Layer.SHELL)
            assert fleet.status("n2").reach.up
        finally:
            servers[0].thaw()
        await watched.all_up(["n1"])


async def test_verification_uses_the_open_channel(servers: list[Sshd]) -> None:
    fleet = Fleet(inventory_of(node_of(servers[0], "n1")), quick(NONE))
    async with watching(fleet) as watched:
        await watched.all_up(["n1"])
        before = servers[0].log().count("Connection from")
        assert fleet.monitor
        watch = fleet.monitor.watch("n1")
        assert isinstance(watch, watcher.NodeWatcher)
        for _ in range(3):
            watch._on_ping("n1", 0.001)
            watch._on_ping("n1", None)
            assert watch._verification, "a lost ping starts a verification"
            await asyncio.wait([watch._verification])
        assert fleet.status("n1").reach.up
        assert servers[0].log().count("Connection from") == before
        assert [change for change in watched.changes("n1") if change.after.alert] == []


async def test_a_silent_node_does_not_look_alive_before_its_first_pings_are_lost(servers):
    fleet = Fleet(inventory_of(node_of(servers[0], "n1", ping_interval=600.0)), quick(NONE))
    async with watching(fleet) as watched:
        await watched.all_up(["n1"])
        watch = fleet.monitor.watch("n1")
        watch.method = PingMethod.ICMP
        watch.mark_down(Layer.ICMP, "no reply")
        for has_answered, layer in [(False, Layer.ICMP), (True, Layer.TCP)]:
            watch._ping_answered = has_answered
            await watch._on_connect_error(ConnectError("no route to host"))
            assert watch.reach.failed is layer


async def test_a_node_that_filters_pings_is_verified_only_at_first(servers: list[Sshd]) -> None:
    """It may have failed in its first second. Further losses mean that ICMP is filtered."""
    fleet = Fleet(inventory_of(node_of(servers[0], "n1", ping_interval=600.0)), quick(NONE))
    async with watching(fleet) as watched:
        await watched.all_up(["n1"])
        assert fleet.monitor
        watch = fleet.monitor.watch("n1")
        assert isinstance(watch, watcher.NodeWatcher)
        watch._ping_answered = False
        watch._pings_lost = 0
        doubted = []
        for _ in range(5):
            watch._on_ping("n1", None)
            doubted.append(watch._verification is not None)
            if watch._verification:
                await asyncio.wait([watch._verification])
        assert doubted == [True] * 3 + [False] * 2
        assert fleet.status("n1").reach.up


@pytest.mark.parametrize("why", ["refused", "unknown", "changed"])
async def test_a_setup_error_is_not_retried_automatically(servers: list[Sshd], tmp_path: Path, why: str) -> None:
    server = servers[0]
    node = node_of(server, "n1")
    match why:
        case "refused":
            server.authorized_keys.write_text("")
        case "unknown":
            server.known_hosts.write_text("")
        case "changed":
            server.known_hosts.write_text(server.known_hosts_line(keygen(tmp_path / "other")))
    connections = server.log().count("Connection from")
    fleet = Fleet(inventory_of(node, node_of(servers[1], "n2")), quick(NONE))
    async with watching(fleet) as watched:
        await watched.until(lambda: fleet.status("n1").verdict.layer is Layer.LOGIN, 20, "n1 down")
        await watched.all_up(["n2"])
        pings = fleet.status("n1").trips.sent
        await watched.until(lambda: fleet.status("n1").trips.sent >= pings + 10, 20, "ten more echoes")
        tried = server.log().count("Connection from") - connections
        assert tried <= 2, f"{tried} logins at a server that refuses us"
        # The user fixes it and retries.
        server.authorized_keys.write_text("")
        server.authorize(server.identity)
        server.known_hosts.write_text(server.known_hosts_line())
        fleet.retry("n1")
        await watched.all_up(["n1"])


HANGS = """#!/bin/sh
# A machine whose systemd does not answer: the section begins, and nothing follows.
sh -c "$SSH_ORIGINAL_COMMAND" | while IFS= read -r line; do
    printf '%s\\n' "$line"
    case $line in @*' units') exec sleep 60 ;; esac
done
"""


@pytest.fixture
def hanging(servers: list[Sshd], tmp_path: Path) -> Node:
    script = tmp_path / "hangs"
    script.write_text(HANGS)
    script.chmod(0o755)
    key = keygen(tmp_path / "hanging")
    servers[0].authorize(key, f'command="{script}"')
    node = node_of(servers[0], "n1")
    return Node("n1", node.address, port=node.port, user=node.user, identity=str(key), ssh_options=node.ssh_options)


async def test_a_hung_probe_is_skipped(servers: list[Sshd], hanging: Node) -> None:
    fleet = Fleet(inventory_of(hanging), quick(NONE))
    async with watching(fleet) as watched:
        await watched.until(lambda: any(isinstance(event, MessageLogged) for event in watched.events), 15, "event")
        (note,) = [event for event in watched.events if isinstance(event, MessageLogged)]
        assert (note.node, note.alarm) == ("n1", True)
        assert "continuing without units" in note.text
        await watched.until(lambda: len(fleet.history("n1", "cpu")) > 8, 20, "samples go on")
        status = fleet.status("n1")
        assert status.reach.up
        assert status.sample
        assert "disk" in status.sample.metrics, "the other slow probes are there"
        assert "units.failed" not in status.sample.metrics
        assert len([event for event in watched.events if isinstance(event, MessageLogged)]) == 1


@pytest.mark.slow
async def test_a_hung_probe_is_soon_tried_again_but_only_once(hanging: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gridtui.monitor.watcher.FIRST_SKIP_DURATION", 0.5)
    fleet = Fleet(inventory_of(hanging), quick(NONE))
    async with watching(fleet) as watched:

        def count_hangs():
            return sum(isinstance(event, MessageLogged) for event in watched.events)

        await watched.until(lambda: count_hangs() == 2, 30, "the second attempt")
        await asyncio.sleep(fleet.settings.intervals.overdue + 2)
        assert count_hangs() == 2


async def test_examine_skips_a_hung_probe(hanging: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(oneshot, "SAMPLE_TIMEOUT", 1.5)
    exam = (await Fleet(inventory_of(hanging), quick(NONE)).examine())["n1"]
    assert exam and exam.reach.up and exam.sample, exam
    assert "disk" in exam.sample.metrics
    assert "units.failed" not in exam.sample.metrics


async def test_a_suspend_is_logged_and_marks_no_node_down(servers: list[Sshd], monkeypatch: pytest.MonkeyPatch) -> None:
    ahead = 0.0
    monkeypatch.setattr(monitor, "HEARTBEAT", 0.1)
    monkeypatch.setattr(monitor, "time", SimpleNamespace(time=lambda: time.time() + ahead))
    fleet = Fleet(inventory_of(node_of(servers[0], "n1"), Node("here", "here", local=True)), quick(NONE))
    async with watching(fleet) as watched:
        await watched.all_up(["n1", "here"])
        ahead = 3600.0
        await watched.until(lambda: any(isinstance(event, MessageLogged) for event in watched.events), 10, "event")
        (note,) = [event for event in watched.events if isinstance(event, MessageLogged)]
        assert note.node is None
        assert "slept" in note.text
        assert "1 h" in note.text or "60 min" in note.text
        before = len(fleet.history("n1", "cpu"))
        await watched.until(lambda: len(fleet.history("n1", "cpu")) > before + 3, 10, "samples go on")
        assert [change for name in ("n1", "here") for change in watched.changes(name) if change.after.alert] == []


async def test_a_pause_without_echoes_is_a_gap_of_its_length_and_no_loss(servers: list[Sshd]) -> None:
    fleet = Fleet(inventory_of(node_of(servers[0], "n1")), quick(NONE))
    async with watching(fleet) as watched:
        await watched.until(lambda: fleet.status("n1").trips.received >= 5, 20, "five echoes")
        assert fleet.monitor
        watch = fleet.monitor.watch("n1")
        watch._last_ping_at -= 20  # as if this machine had slept
        assert 95 <= sum(value != value for value in fleet.history("n1", "echoes")) <= 101
        sent = fleet.status("n1").trips.sent
        await watched.until(lambda: fleet.status("n1").trips.sent >= sent + 3, 20, "three more")
        echoes = fleet.history("n1", "echoes")
        assert 95 <= sum(value != value for value in echoes) <= 101
        assert math.inf not in echoes and echoes[0] > 0 and echoes[-1] > 0
        await watched.all_up(["n1"])
        assert watch.sample
        seen = watch.sample = replace(watch.sample, time=watch.sample.time - 20)
        await watched.until(lambda: watch.sample is not seen, 20, "a sample")
        memory = fleet.history("n1", "mem")
        assert 60 <= sum(value != value for value in memory) <= 67 and memory[-1] > 0


async def test_this_machine_needs_no_ping_and_no_server() -> None:
    fleet = Fleet(inventory_of(Node("here", "here", local=True)), quick(NONE))
    async with watching(fleet) as watched:
        await watched.all_up(["here"])
        status = fleet.status("here")
        assert status.reach.method is PingMethod.LOCAL
        assert status.trips.sent == 0
        assert fleet.ping_method is PingMethod.LOCAL
        await watched.until(lambda: fleet.status("here").facts is not None, 10, "facts")
        assert (await fleet.top("here", 5))[0].pid > 0


async def test_a_name_that_does_not_resolve_is_down_and_the_rest_up(servers: list[Sshd]) -> None:
    lost = Node("lost", "no-such-host.invalid", port=22, user="x")
    fleet = Fleet(inventory_of(lost, node_of(servers[0], "n1")), quick(NONE))
    async with watching(fleet) as watched:
        await watched.all_up(["n1"])
        await watched.until(lambda: fleet.status("lost").reach.failed is not None, 20, "lost named")
        assert fleet.status("lost").reach.failed is Layer.ICMP
        assert "no-such-host.invalid" in fleet.status("lost").reach.error


async def test_closing_in_the_middle_leaves_no_task(servers: list[Sshd]) -> None:
    servers[0].freeze()
    try:
        fleet = Fleet(inventory_of(node_of(servers[0], "n1"), node_of(servers[1], "n2")), quick(NONE))
        async with watching(fleet) as watched:
            await watched.all_up(["n2"])
    finally:
        servers[0].thaw()
    left = [task for task in asyncio.all_tasks() if task is not asyncio.current_task()]
    assert left == []


async def test_nodes_that_answer_pings_but_refuse_ssh_share_a_retry_rate(monkeypatch):
    monkeypatch.setattr(throttle, "EARLY_RETRIES", 20)
    attempts = Counter()
    login = pool.login

    async def count(route, *args, **options):
        attempts[route.endpoint.host] += 1
        return await login(route, *args, **options)

    monkeypatch.setattr(pool, "login", count)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        nodes = [Node(f"n{at}", f"127.0.0.{at}", port=closed.getsockname()[1]) for at in range(1, 41)]
        fleet = Fleet(inventory_of(*nodes), quick(replace(NONE, backoff=600, backoff_max=600)))
        started = time.time()
        async with watching(fleet) as watched:
            await watched.until(lambda: len(attempts) == 40 and min(attempts.values()) > 3, 60, "retries of each node")
            # Each node has a first attempt, one without a turn, and one after each lost ping.
            lost = sum(math.isinf(rtt) for node in nodes for rtt in fleet.monitor.watch(node.name).echoes())
            assert attempts.total() <= 2 * 40 + lost + 20 * (time.time() - started)


@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.parametrize("is_asked", [True, False])
async def test_a_new_host_key_is_an_outage_only_if_nobody_is_asked(
    servers: list[Sshd], monkeypatch: pytest.MonkeyPatch, workers: int, is_asked: bool
) -> None:
    monkeypatch.setattr(monitor, "choose_worker_count", lambda *_: workers)
    by_name = dict(zip("abc", servers, strict=False))
    for sshd in by_name.values():
        sshd.known_hosts.write_text("")
    nodes = [node_of(sshd, name) for name, sshd in by_name.items()]
    fleet = Fleet(inventory_of(*nodes), quick(servers[0].settings()))
    fleet.live.asks_about_host_keys = is_asked
    async with watching(fleet) as watched:
        await watched.until(lambda: all(fleet.status(name).reach.needs_login for name in by_name), 30, "new keys")
        for name in by_name:
            fleet.live.get_setup_error(name).new_key.trust()
            fleet.retry(name)
        await watched.all_up(list(by_name))
        outages = {event.node for event in fleet.log() if isinstance(event, VerdictChanged) and event.after.layer}
    assert outages == (set() if is_asked else set(by_name))
