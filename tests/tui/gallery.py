"""A scene for every screen, used for snapshots and for tests with extreme sizes and hostile text.

A scene opens its screen and waits until it is stable.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

from textual.pilot import Pilot
from textual.screen import Screen
from textual.widgets import Input

from gridtui._base.store import files
from gridtui.jobs.model import Closure
from gridtui.jobs.placement import NodeOffer
from gridtui.model import MuteKind, State
from gridtui.monitor.probes.gpus import Gpu, GpuProcess
from gridtui.ops.forwards import PortForward
from gridtui.ops.network.links import Link, choose_pairs
from gridtui.playbooks.artefacts import StoredRun
from gridtui.settings import GuardSettings, Settings
from gridtui.tui.actions import BY_NAME
from gridtui.tui.alerts.events_screen import EventsScreen
from gridtui.tui.alerts.mute_dialog import MuteScreen
from gridtui.tui.alerts.screen import AlertsScreen
from gridtui.tui.app import Dashboard
from gridtui.tui.custom.screen import CustomScreen
from gridtui.tui.fleet.compare import CompareScreen
from gridtui.tui.fleet.dialogs import ColumnsScreen, ViewsScreen
from gridtui.tui.fleet.screen import FleetScreen
from gridtui.tui.forwards.screen import ForwardsScreen
from gridtui.tui.gpus import GpusScreen
from gridtui.tui.help_screen import HelpScreen
from gridtui.tui.history.controls import Playhead
from gridtui.tui.inventory.checklist import Checklist
from gridtui.tui.inventory.dialogs import PatchScreen
from gridtui.tui.jobs.job_list import JobLines
from gridtui.tui.jobs.job_screen import JobScreen
from gridtui.tui.jobs.nodes_screen import EngineNodesScreen
from gridtui.tui.jobs.screen import JobsScreen
from gridtui.tui.kit.dialogs import ConfirmScreen, SecretScreen
from gridtui.tui.kit.forms import FormField, FormScreen, MenuScreen
from gridtui.tui.kit.inputs import Prompt
from gridtui.tui.kit.lines import Lines
from gridtui.tui.kit.output import OutputLines
from gridtui.tui.logs.screen import LogsScreen
from gridtui.tui.network import NetworkScreen
from gridtui.tui.node.process_search import ProcessSearchScreen
from gridtui.tui.node.processes import SignalScreen
from gridtui.tui.node.screen import NodeScreen
from gridtui.tui.node.widgets import ExpandedLines
from gridtui.tui.page import Page
from gridtui.tui.palette import PaletteScreen
from gridtui.tui.posture.screen import PostureScreen
from gridtui.tui.runs.activity_screen import ActivityLines, ActivityScreen
from gridtui.tui.runs.catalog_screen import PlaybooksScreen
from gridtui.tui.runs.exec_screen import ExecScreen
from gridtui.tui.runs.history_screen import RunsScreen
from gridtui.tui.runs.playbook_screen import PlaybookScreen
from gridtui.tui.runs.push_screen import PushScreen
from gridtui.tui.services.screen import ServicesScreen
from gridtui.tui.services.unit_screen import UnitScreen

from .fakes.chores import CHORE_SCENES, CHORE_SCREENS
from .fakes.fleet import FakeFleet, mixed_fleet
from .fakes.inventory import form_scene, patch_scene
from .fakes.jobs import CLUSTERS, fill_queue
from .fakes.recording import OUTAGE, recording
from .fakes.services import show_processes, show_services, show_unit
from .files.scenes import FILE_SCENES, FILE_SCREENS
from .screens import screen_text, until, wait_for_start

Scene = Callable[[Dashboard, "Pilot[int]"], Awaitable[None]]


def gallery_fleet(fleet: FakeFleet | None = None) -> FakeFleet:
    """A fleet with data for every screen."""
    fleet = fleet or mixed_fleet(settings=Settings(guard=GuardSettings(confirm_above=1000)))
    fill_queue(fleet.jobs, fleet.now)
    outcomes = {"web06": "changed", "web07": "failed", "web03": "locked-out"}
    fleet.stored_runs = [
        StoredRun("20260921T141300-aaaa", Path("/x/1"), fleet.now - 9000, ("base",), ("db01",), True, (), None),
        StoredRun(
            "20260921T141320-0f3a", Path("/x/2"), fleet.now - 60, ("ssh", "motd"), ("a", "b"), False, (), outcomes
        ),
    ]
    return fleet


def gallery_app(fleet: FakeFleet, theme: str = "gridtui-dark") -> Dashboard:
    """A dashboard with a fixed clock and no animations."""
    app = Dashboard(fleet, "SIMULATED NODES", clock=lambda: fleet.now)
    app.theme = theme
    app.animation_level = "none"
    return app


async def open_scene(app: Dashboard, pilot: Pilot[int], name: str) -> None:
    await wait_for_start(app, pilot)
    app.fleet_screen.nodes.order()  # a covered screen is not updated again
    await SCENES[name](app, pilot)
    await settle(app, pilot)
    assert name not in SCREEN_CLASSES or type(app.screen) is SCREEN_CLASSES[name]


async def settle(app: Dashboard, pilot: Pilot[int]) -> None:
    """Apply pending updates and stop cursors from blinking."""
    for box in app.screen.query(Input):
        box.cursor_blink = False
    await pilot.pause()
    app.on_data_changed()
    await pilot.pause()
    # A pause ends when the process seems idle, which also happens when it is starved.
    before = ""
    while (
        (now := screen_text(app)) != before
        or is_loading(app)
        or any(lines._unpainted for lines in app.screen.query(Lines))
    ):
        before = now
        await pilot.pause()


def is_loading(app: Dashboard) -> bool:
    plots = (getattr(screen, "plots", None) for screen in app.screen_stack)
    return bool(app.context.usage.list_awaited()) or any(own.is_loading for own in plots if own)


async def act(pilot: Pilot[int], *names: str) -> None:
    """Press the keys of actions."""
    for name in names:
        await pilot.press(BY_NAME[name].key.split(",")[0])
    await pilot.pause()


# ---- the fleet ----


async def _fleet(app: Dashboard, pilot: Pilot[int]) -> None:
    app.fleet_screen.update_totals()


async def _grouped(app: Dashboard, pilot: Pilot[int]) -> None:
    app.fleet_screen.update_totals()
    await act(pilot, "group", "first", "down")


async def _marked(app: Dashboard, pilot: Pilot[int]) -> None:
    await act(pilot, "down", "mark", "mark", "mark")


async def _folded(app: Dashboard, pilot: Pilot[int]) -> None:
    app.fleet_screen.update_totals()
    await act(pilot, "group", "first", "fold_all", "fold")


async def _map(app: Dashboard, pilot: Pilot[int]) -> None:
    app.fleet_screen.update_totals()
    await pilot.press("2", "right", "space", "down")


async def _map_grouped(app: Dashboard, pilot: Pilot[int]) -> None:
    app.fleet_screen.update_totals()
    await pilot.press("2")
    app.fleet_screen.nodes.command_layout("map rtt")
    await act(pilot, "group")


async def _board(app: Dashboard, pilot: Pilot[int]) -> None:
    app.fleet_screen.update_totals()
    await pilot.press("3", "down", "space")


async def _compare(app: Dashboard, pilot: Pilot[int]) -> None:
    app.context.marks.set(list(app.context.fleet.nodes)[5:9])
    await act(pilot, "compare")
    await until(pilot, lambda: isinstance(app.screen, CompareScreen) and app.screen.is_mounted)
    await pilot.press("right")


async def _columns(app: Dashboard, pilot: Pilot[int]) -> None:
    await act(pilot, "columns", "down", "toggle_column", "down", "move_column_right")


async def _views(app: Dashboard, pilot: Pilot[int]) -> None:
    app.fleet_screen.views.command_save("everything")
    app.fleet_screen.nodes.command_sort("cpu")
    app.fleet_screen.views.command_save("busiest")
    await act(pilot, "views")


async def _filtered(app: Dashboard, pilot: Pilot[int]) -> None:
    await _fleet(app, pilot)
    await pilot.press("slash", "at", *"web", "enter")
    assert app.fleet_screen.subview == "@web"


async def _wrong_filter(app: Dashboard, pilot: Pilot[int]) -> None:
    await act(pilot, "filter")
    await pilot.press(*"@wbe")
    await until(pilot, lambda: app.fleet_screen.nodes.filter_error)


async def _command(app: Dashboard, pilot: Pilot[int]) -> None:
    await act(pilot, "command_line")
    await pilot.press(*"the")


# ---- nodes, events, help, questions ----


async def _node(app: Dashboard, pilot: Pilot[int]) -> None:
    await act(pilot, "down")
    await _page(app, pilot)


async def _down(app: Dashboard, pilot: Pilot[int]) -> None:
    await _page(app, pilot)


async def _page(app: Dashboard, pilot: Pilot[int]) -> None:
    await act(pilot, "open")
    await until(pilot, lambda: isinstance(app.screen, NodeScreen))
    await until(pilot, lambda: not any(worker.group == "inquiry" for worker in app.workers))


async def _unhealthy(app: Dashboard, pilot: Pilot[int]) -> None:
    """Open a reachable node with a failed unit."""
    statuses = map(app.context.fleet.status, app.context.fleet.nodes)
    app.navigator.open_node(next(one.node.name for one in statuses if one.reach.up and one.verdict.reasons))
    await until(pilot, lambda: any(panel.display for panel in app.screen.query("#panel-units")))


async def _processes(app: Dashboard, pilot: Pilot[int]) -> None:
    await _unhealthy(app, pilot)
    await act(pilot, "processes")
    await until(pilot, lambda: app.screen.query_one(ExpandedLines).count > 1)


async def _signal(app: Dashboard, pilot: Pilot[int]) -> None:
    await _processes(app, pilot)
    await act(pilot, "signal")
    await until(pilot, lambda: isinstance(app.screen, SignalScreen))


async def _journal(app: Dashboard, pilot: Pilot[int]) -> None:
    await _unhealthy(app, pilot)
    app.screen.set_focus(app.screen.query_one("#panel-units"))
    await act(pilot, "expand")
    await until(pilot, lambda: app.screen.query_one(ExpandedLines).count)
    await act(pilot, "expand")
    await until(pilot, lambda: isinstance(app.screen, NodeScreen) and app.screen.subview.startswith("journal"))
    await until(pilot, lambda: not any(worker.group == "inquiry" for worker in app.workers))


async def _containers(app: Dashboard, pilot: Pilot[int]) -> None:
    await _unhealthy(app, pilot)
    await act(pilot, "containers")
    await until(pilot, lambda: app.screen.query_one(ExpandedLines).count > 1)


async def _events(app: Dashboard, pilot: Pilot[int]) -> None:
    await act(pilot, "events")
    await until(pilot, lambda: isinstance(app.screen, EventsScreen))


async def _alerts(app: Dashboard, pilot: Pilot[int]) -> None:
    fleet = app.context.fleet
    ill = [name for name in fleet.nodes if fleet.status(name).verdict.alert]
    await fleet.mute(ill[:1], MuteKind.ACKNOWLEDGED, comment="a new disk is on its way")
    await fleet.mute(ill[1:2], MuteKind.SILENCED, seconds=7200, comment="[b]fans[/]")
    await until(pilot, lambda: app.context.notifier.count == len(ill) - 2)
    await act(pilot, "alerts")
    await until(pilot, lambda: isinstance(app.screen, AlertsScreen) and app.screen.rows.count)


async def _silence(app: Dashboard, pilot: Pilot[int]) -> None:
    await _alerts(app, pilot)
    await act(pilot, "silence")
    await until(pilot, lambda: isinstance(app.screen, MuteScreen))


async def _help(app: Dashboard, pilot: Pilot[int]) -> None:
    await act(pilot, "help")
    await until(pilot, lambda: isinstance(app.screen, HelpScreen))


async def _palette(app: Dashboard, pilot: Pilot[int]) -> None:
    await act(pilot, "command_palette")
    await until(pilot, lambda: isinstance(app.screen, PaletteScreen))


async def _confirm(app: Dashboard, pilot: Pilot[int]) -> None:
    names = ", ".join(app.context.fleet.nodes)
    app.push_screen(ConfirmScreen("Restart?", [("systemctl restart nginx", "accent"), (names, "text")], "y", "n"))
    await until(pilot, lambda: isinstance(app.screen, ConfirmScreen))


async def _secret(app: Dashboard, pilot: Pilot[int]) -> None:
    app.push_screen(SecretScreen("Passphrase of /home/ada/.ssh/id_ed25519:"))
    await until(pilot, lambda: isinstance(app.screen, SecretScreen))


# ---- operations ----


async def _exec(app: Dashboard, pilot: Pilot[int]) -> None:
    fleet = app.context.fleet
    assert isinstance(fleet, FakeFleet)
    fleet.held = {"gpu05", "web06"}
    await _type_command(app, pilot)
    await until(pilot, lambda: fleet.ran)
    await pilot.pause()
    app.navigator.run_screen("exec").show()


async def _diff(app: Dashboard, pilot: Pilot[int]) -> None:
    await _type_command(app, pilot)
    await until(pilot, lambda: not app.navigator.run_screen("exec").running)
    await pilot.pause()
    await pilot.press("d", "down", "enter")
    app.navigator.run_screen("exec").show()


async def _type_command(app: Dashboard, pilot: Pilot[int]) -> None:
    await act(pilot, "mark_all", "exec")
    await until(pilot, lambda: isinstance(app.focused, Prompt))
    app.screen.query_one(Prompt).value = "cat /etc/thing"
    await pilot.press("f3", "enter", "tab")


async def _custom(app: Dashboard, pilot: Pilot[int]) -> None:
    for name, document in {
        "reload": {"command": "systemctl reload nginx", "description": "Reload the web server", "sudo": True},
        "errors": {"command": "journalctl -p err -u {unit}", "parameters": {"unit": "nginx"}},
        "東京": {"command": "echo '[red]x[/]\x1b[2J'\necho {node}", "description": "[b]y[/b] \u202e\x1b[31m"},
    }.items():
        app.context.custom.update({name: document}, name)
    await act(pilot, "custom")
    await until(pilot, lambda: isinstance(app.screen, CustomScreen) and app.screen.rows)


async def _push(app: Dashboard, pilot: Pilot[int]) -> None:
    fleet = app.context.fleet
    assert isinstance(fleet, FakeFleet)
    fleet.held = {"gpu05", "web06"}
    await act(pilot, "mark_all", "push")
    await until(pilot, lambda: isinstance(app.focused, Input))
    app.screen.query_one("#sources", Input).value = "/etc/hostname"
    app.screen.query_one("#destination", Input).value = "/srv/www"
    await pilot.press("f2", "enter", "enter")
    await until(pilot, lambda: fleet.pushed)
    await pilot.pause()
    app.navigator.run_screen("push").show()


async def _activity(app: Dashboard, pilot: Pilot[int]) -> None:
    fleet = app.context.fleet
    assert isinstance(fleet, FakeFleet)
    app.navigator.run_command("systemctl is-active nginx", list(fleet.nodes)[:9])
    await until(pilot, lambda: not app.navigator.run_screen("exec").running)
    app.context.activity.record_change("TERM to 4711 ([b]python[/])", ["gpu05"])
    app.context.activity.record_change("HUP to 22 (sshd)", ["web06"], error="there is no such process any more")
    await act(pilot, "activity")
    await until(pilot, lambda: isinstance(app.screen, ActivityScreen) and app.screen.query_one(ActivityLines).count > 6)


# ---- replay ----


async def _replay(app: Dashboard, pilot: Pilot[int]) -> None:
    fleet = app.context.fleet
    assert isinstance(fleet, FakeFleet)
    fleet.recording = recording(files.ensure_state_dir() / "recorded.db", fleet.nodes)
    await act(pilot, "history")
    await until(pilot, lambda: app.history.replay)
    await act(pilot, "play")
    app.history.command_history("8m")
    await until(
        pilot, lambda: app.history.replay and app.screen.query(Playhead) and app.history.replay.time == fleet.now - 480
    )


async def _replay_alarm(app: Dashboard, pilot: Pilot[int]) -> None:
    await _replay(app, pilot)
    await act(pilot, "previous_alert")
    await until(pilot, lambda: app.history.replay and app.history.replay.time == OUTAGE)
    await _page(app, pilot)


# ---- playbooks and posture ----


async def _playbooks(app: Dashboard, pilot: Pilot[int]) -> None:
    await act(pilot, "mark_all", "playbooks")
    await until(pilot, lambda: isinstance(app.screen, PlaybooksScreen))
    await pilot.press("down", "down")


async def _dry_run(app: Dashboard, pilot: Pilot[int]) -> None:
    await _playbooks(app, pilot)
    await pilot.press("up", "enter")
    await _play(app, pilot, dry=True)


async def _run(app: Dashboard, pilot: Pilot[int]) -> None:
    await _playbooks(app, pilot)
    await pilot.press("r", "y")
    await _play(app, pilot)


async def _failures(app: Dashboard, pilot: Pilot[int]) -> None:
    await _run(app, pilot)
    await pilot.press("f")
    app.navigator.playbook_screen.show()


async def _play(app: Dashboard, pilot: Pilot[int], dry: bool = False) -> None:
    run = app.navigator.playbook_screen
    fleet = app.context.fleet
    assert isinstance(fleet, FakeFleet)
    await until(pilot, lambda: fleet.played and run.run_state.tasks and not (run.running and dry))
    assert run.operation is not None
    run.operation.started = fleet.now - 12
    run.operation.duration = None if run.running else 12.0
    await pilot.pause()
    run.show()


async def _runs(app: Dashboard, pilot: Pilot[int]) -> None:
    await _playbooks(app, pilot)
    await act(pilot, "runs")
    await until(pilot, lambda: isinstance(app.screen, RunsScreen))


async def _posture(app: Dashboard, pilot: Pilot[int]) -> None:
    fleet = app.context.fleet
    assert isinstance(fleet, FakeFleet)
    await act(pilot, "posture")
    await until(pilot, lambda: isinstance(app.screen, PostureScreen) and fleet.posture_checks)


# ---- jobs ----


async def _jobs(app: Dashboard, pilot: Pilot[int]) -> None:
    fleet = app.context.fleet
    assert isinstance(fleet, FakeFleet)
    for step in reversed(range(120)):
        app.context.queue.usage.record_free(fleet.now - 10 * step, 90.0 - abs(60 - step) / 2)
    took = app.context.queue.usage.adapt_query_size
    app.context.queue.usage.adapt_query_size = lambda first, _: took(first, 0.0)  # type: ignore[method-assign]  # else nothing older is asked on a busy machine
    await act(pilot, "jobs")
    await until(pilot, lambda: isinstance(app.screen, JobsScreen) and app.context.queue.holder)

    def complete() -> bool:
        if missing := app.context.queue.usage.missing(fleet.now):
            app.context.queue.invalidate()
            app.on_data_changed()
        return not missing

    await until(pilot, complete)


async def _array(app: Dashboard, pilot: Pilot[int]) -> None:
    await _jobs(app, pilot)
    await pilot.press("enter")
    await until(
        pilot,
        lambda: isinstance(app.screen, JobsScreen) and app.screen.number and app.screen.query_one(JobLines).row,
    )


async def _job(app: Dashboard, pilot: Pilot[int]) -> None:
    await _array(app, pilot)
    await pilot.press("enter")
    await until(pilot, lambda: isinstance(app.screen, JobScreen) and app.screen.selected_job())
    screen = app.screen
    lines = app.screen.query_one(OutputLines)
    assert isinstance(screen, JobScreen)
    await until(
        pilot,
        lambda: lines.count == 48 and lines.is_vertical_scroll_end and screen._drawn == screen._tail.changes,
    )


async def _waiting_job(app: Dashboard, pilot: Pilot[int]) -> None:
    await _jobs(app, pilot)
    await pilot.press("down", "down", "enter")
    await until(pilot, lambda: isinstance(app.screen, JobScreen) and app.screen._table.rows)


async def _engine_nodes(app: Dashboard, pilot: Pilot[int]) -> None:
    fleet = app.context.fleet
    assert isinstance(fleet, FakeFleet)
    fleet.jobs.clusters = {**CLUSTERS}
    down = NodeOffer(list(fleet.nodes)[-1], "down: tcp", closure=Closure.DOWN)
    fleet.jobs.offered = [NodeOffer("db02", cpus=8, cpus_placed=2), down]
    await act(pilot, "nodes")
    await until(pilot, lambda: isinstance(app.screen, EngineNodesScreen) and len(app.screen.rows) == 7)


async def _gpus(app: Dashboard, pilot: Pilot[int]) -> None:
    fleet = app.context.fleet
    assert isinstance(fleet, FakeFleet)
    card = Gpu("NVIDIA RTX A5000", "", 0.0, 24 << 30, 0, 24 << 30, 35.0)
    train = GpuProcess(4711, 11 << 30, "ada", 7200, "0abcdef0.12.3.1", "python train.py [bold]--token=secret12")
    cards = (
        replace(card, share=97.0, memory_used=11 << 30, processes=(train, GpuProcess(9, 1 << 28))),
        replace(card, index=1, processes=(GpuProcess(31, 8 << 30, "bo", 200_000, command="jupyter-lab"),)),
        replace(card, index=2),
        Gpu("NVIDIA GPU", index=-1, bus="0000:0b:00.0", state=State.CRITICAL, problem="does not respond; fix: reboot"),
    )
    fake = next(one for one in fleet.fakes.values() if one.sample and not one.failed)
    fake.sample = replace(fake.sample, parts={"gpus": cards, "idle": {"1": (0, 10800, "31")}})
    await act(pilot, "gpus")
    await until(pilot, lambda: isinstance(app.screen, GpusScreen) and bool(app.screen.rows))


async def _network(app: Dashboard, pilot: Pilot[int]) -> None:
    names = list(app.context.fleet.nodes)[:5]
    await app.push_screen(screen := NetworkScreen(names))
    await until(pilot, lambda: not screen._is_measuring)
    links = [
        Link(names[a], names[b], f"192.0.2.{b}", 5, 5 - (a == 3), 0.031 if 4 in (a, b) else 0.0002)
        for a, b in choose_pairs(5)
    ]
    screen.set_links(sorted(links, key=lambda link: names.index(link.source)))
    await pilot.pause()


async def _cancel(app: Dashboard, pilot: Pilot[int]) -> None:
    await _jobs(app, pilot)
    await act(pilot, "cancel")
    await until(pilot, lambda: not isinstance(app.screen, JobsScreen))


async def _node_with_jobs(app: Dashboard, pilot: Pilot[int]) -> None:
    app.navigator.open_node("gpu05")
    await until(pilot, lambda: app.context.queue.on_node)


async def _jobs_narrowed(app: Dashboard, pilot: Pilot[int]) -> None:
    await _jobs(app, pilot)
    await pilot.press("slash", *"ada", "enter")
    assert isinstance(app.screen, Page) and app.screen.subview == "ada"


async def _forwards(app: Dashboard, pilot: Pilot[int]) -> None:
    *_, first, second = app.context.fleet.nodes
    app.context.fleet.forwards += [
        PortForward(first, "localhost", 8888, 8888, True, "", 2, 81_000, 5_400_000),
        PortForward(second, "::1", 80, 40123, False, f"{second}: connection refused"),
    ]
    await act(pilot, "forwards")


async def _logs(app: Dashboard, pilot: Pilot[int]) -> None:
    await act(pilot, "mark_all", "logs")
    await until(pilot, lambda: isinstance(app.screen, LogsScreen) and app.screen.lines.count)


async def _menu(app: Dashboard, pilot: Pilot[int]) -> None:
    await act(pilot, "menu")


async def _form(app: Dashboard, pilot: Pilot[int]) -> None:
    name = list(app.context.fleet.nodes)[-1]
    app.push_screen(FormScreen(name, [FormField("level", "low", choices=("low", name)), FormField(name, hint=name)]))
    await until(pilot, lambda: "← →" in screen_text(app))


async def _past(app: Dashboard, pilot: Pilot[int]) -> None:
    fleet = app.context.fleet
    assert isinstance(fleet, FakeFleet)
    fleet.recording = recording(files.ensure_state_dir() / "recorded.db", fleet.nodes)
    app.fleet_screen.update_totals()
    await act(pilot, "zoom_out")


async def _node_past(app: Dashboard, pilot: Pilot[int]) -> None:
    await _past(app, pilot)
    app.navigator.open_node(next(iter(app.context.fleet.nodes)))
    await until(pilot, lambda: isinstance(app.screen, NodeScreen) and app.screen.plots.timeline.marks)
    await act(pilot, "next_mark")


async def _host_keys(app: Dashboard, pilot: Pilot[int]) -> None:
    rows = [(name, "ED25519 SHA256:" + "3xoF0c+" * 6 + "A") for name in list(app.context.fleet.nodes)[:4]]
    app.push_screen(Checklist("Trust 4 new host keys?", rows[2][0], rows, "trust", ticked=True))
    await until(pilot, lambda: "SHA256" in screen_text(app))


SCENES: dict[str, Scene] = {
    "fleet": _fleet,
    "fleet-grouped": _grouped,
    "fleet-marked": _marked,
    "fleet-folded": _folded,
    "map": _map,
    "map-grouped": _map_grouped,
    "board": _board,
    "compare": _compare,
    "columns": _columns,
    "views": _views,
    "fleet-filtered": _filtered,
    "fleet-wrong-filter": _wrong_filter,
    "command": _command,
    "node": _node,
    "services": show_services,
    "unit": show_unit,
    "processes": show_processes,
    "node-down": _down,
    "node-processes": _processes,
    "node-signal": _signal,
    "node-journal": _journal,
    "node-containers": _containers,
    "node-jobs": _node_with_jobs,
    "events": _events,
    "alerts": _alerts,
    "alerts-silence": _silence,
    "help": _help,
    "palette": _palette,
    "confirm": _confirm,
    "secret": _secret,
    "exec": _exec,
    "exec-diff": _diff,
    "push": _push,
    "custom": _custom,
    "playbooks": _playbooks,
    "dry-run": _dry_run,
    "run": _run,
    "run-failures": _failures,
    "runs": _runs,
    "posture": _posture,
    "jobs": _jobs,
    "jobs-narrowed": _jobs_narrowed,
    "array": _array,
    "job": _job,
    "job-waiting": _waiting_job,
    "cancel": _cancel,
    "activity": _activity,
    "replay": _replay,
    "replay-node": _replay_alarm,
    **FILE_SCENES,
    "forwards": _forwards,
    "logs": _logs,
    "menu": _menu,
    "form": _form,
    "inventory-form": form_scene,
    "inventory-diff": patch_scene,
    "engine-nodes": _engine_nodes,
    "gpus": _gpus,
    "network": _network,
    "past": _past,
    "node-past": _node_past,
    "host-keys": _host_keys,
    **CHORE_SCENES,
}
"""Scenes by name. Add new ones at the end: the position chooses the theme of a snapshot."""

DIALOG_SCENES = (
    "inventory-form",
    "inventory-diff",
    "columns",
    "views",
    "node-signal",
    "alerts-silence",
    "help",
    "palette",
    "confirm",
    "secret",
    "cancel",
    "menu",
    "form",
    "host-keys",
)
"""Scenes that show a dialog."""

SCREEN_CLASSES: dict[str, type[Screen[Any]]] = {
    "fleet": FleetScreen,
    "compare": CompareScreen,
    "columns": ColumnsScreen,
    "views": ViewsScreen,
    "node": NodeScreen,
    "services": ServicesScreen,
    "unit": UnitScreen,
    "processes": ProcessSearchScreen,
    "node-signal": SignalScreen,
    "events": EventsScreen,
    "alerts": AlertsScreen,
    "alerts-silence": MuteScreen,
    "help": HelpScreen,
    "palette": PaletteScreen,
    "confirm": ConfirmScreen,
    "secret": SecretScreen,
    "exec": ExecScreen,
    "push": PushScreen,
    "custom": CustomScreen,
    "activity": ActivityScreen,
    "playbooks": PlaybooksScreen,
    "run": PlaybookScreen,
    "runs": RunsScreen,
    "posture": PostureScreen,
    "jobs": JobsScreen,
    "job": JobScreen,
    "engine-nodes": EngineNodesScreen,
    "inventory-diff": PatchScreen,
    **FILE_SCREENS,
    **CHORE_SCREENS,
    "forwards": ForwardsScreen,
    "gpus": GpusScreen,
    "network": NetworkScreen,
    "logs": LogsScreen,
    "menu": MenuScreen,
    "form": FormScreen,
    "host-keys": Checklist,
}
"""One scene for each screen class."""
