"""The unit list and the page of one unit."""

from __future__ import annotations

import asyncio
import re
from dataclasses import replace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from textual.pilot import Pilot

from gridtui.exec import ExecResult, ExecStatus
from gridtui.model import Layer, Reason, State
from gridtui.monitor.probes.services import Service
from gridtui.ops.docker_units import DockerUnit, LinkedContainer, find_attached_units
from gridtui.ops.services import ChangeUnit
from gridtui.sim.services import SimUnit
from gridtui.tui.kit.dialogs import SecretScreen
from gridtui.tui.services import unit_screen
from gridtui.tui.services.changes import preview_change

from ..fakes.fleet import FakeFleet
from ..fakes.services import wait_for_replies
from ..screens import WIDE, make_dashboard, notices, screen_text, until, wait_for_start

UNIT = "nginx.service"


@pytest.fixture
def fleet(monkeypatch: pytest.MonkeyPatch) -> FakeFleet:
    """db04, db01 (without systemd), gpu02, and web03 (where nginx has failed)."""
    monkeypatch.setattr(unit_screen, "PREVIEW_WAIT", 600)
    fleet = FakeFleet(4)
    fleet.advance(1)
    fleet.services.states["web03"][UNIT].state = "failed"
    return fleet


def states(fleet: FakeFleet) -> list[str]:
    return [fleet.services.states[node][UNIT].state for node in ("db04", "gpu02", "web03")]


async def press(pilot: Pilot[int], keys: str, *expected: str) -> None:
    await pilot.press(*keys.split())
    await until(pilot, lambda: all(text in screen_text(pilot.app) for text in expected))


async def test_stop_on_all_nodes_and_undo(fleet: FakeFleet) -> None:
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await press(pilot, "S", "on 3 of 4 nodes", "no systemd: db01")
        await wait_for_replies(pilot)
        assert "✖ failed nginx.service 1 2 enabled" in " ".join(screen_text(app).split())
        await press(pilot, "K", f"Stop {UNIT} on 2 nodes?", "active → inactive: db04,gpu02", "skipped, failed: web03")
        await press(pilot, "n * K", f"Stop {UNIT} on 2 nodes?")
        assert states(fleet) == ["active", "active", "failed"]
        await press(pilot, "y", "2 inactive", "stop: done", "u undo")
        assert states(fleet) == ["inactive", "inactive", "failed"]
        await press(pilot, "escape", "inactive db04,gpu02")
        await press(pilot, "enter", "u undo")
        await press(pilot, "u", f"Undo: start {UNIT} on 2 nodes?")
        await press(pilot, "y", "2 active", "start: done")
        assert states(fleet) == ["active", "active", "failed"]
        await press(pilot, "A", f"stop {UNIT}", f"start {UNIT}")


async def test_a_unit_that_was_repaired_during_the_question_is_not_restarted(fleet: FakeFleet) -> None:
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        app.navigator.open_services(["web03"], UNIT, verb="restart")
        page = app.screen
        await until(pilot, lambda: "failed → active" in screen_text(app))
        fleet.services.states["web03"][UNIT].state = "active"
        page.reload(["web03"])
        await until(pilot, lambda: "web03" in page.replies and page.replies["web03"].running)
        await pilot.press("y")
        await until(pilot, lambda: "nothing was restarted" in notices(app))
        assert not fleet.services.changes(UNIT)


async def test_a_key_before_the_question_of_a_slow_node_says_that_nothing_was_restarted(fleet: FakeFleet) -> None:
    async def never_answer(*arguments, **options):
        await asyncio.Event().wait()

    fleet.services.show = never_answer
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        app.navigator.open_services(["web03"], UNIT, verb="restart")
        await pilot.press("y")
        await until(pilot, lambda: "no restart yet" in notices(app) and "press r " in notices(app))


async def test_the_question_waits_for_the_only_node(fleet: FakeFleet, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gridtui.tui.services.unit_screen.PREVIEW_WAIT", 0.01)
    show = fleet.services.show

    async def show_late(*arguments, **options):
        await asyncio.sleep(0.5)
        return await show(*arguments, **options)

    fleet.services.show = show_late
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        app.navigator.open_services(["web03"], UNIT, verb="restart")
        await until(pilot, lambda: "failed → active" in screen_text(app))


async def test_no_restart_is_proposed_for_a_failure_that_is_over(fleet: FakeFleet) -> None:
    fleet.fakes["web03"].reasons = (Reason("units.failed", State.WARNING, "failed", fleet.now, object=UNIT),)
    fleet.services.states["web03"][UNIT].state = "active"
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        app.navigator.open_services(["web03"], UNIT, verb="restart")
        await until(pilot, lambda: "nothing was restarted" in notices(app))
        assert "y yes" not in screen_text(app)


async def test_a_restart_that_is_no_longer_needed_has_not_failed(fleet: FakeFleet) -> None:
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        app.navigator.open_services(["web03"], UNIT, verb="restart")
        await until(pilot, lambda: "failed → active" in screen_text(app))
        fleet.services.states["web03"][UNIT].state = "active"
        await press(pilot, "y", "restart: was not needed")
        assert "nothing was restarted" in notices(app) and "failed on" not in notices(app)


async def test_a_repair_reads_the_unit_again_just_before_it_restarts(fleet: FakeFleet) -> None:
    failed = await fleet.services.show("web03", UNIT)
    fleet.services.states["web03"][UNIT].state = "active"
    change = await fleet.services.change("restart", UNIT, {"web03": failed})
    assert change.results["web03"].error == "nothing was changed: it runs again"


async def test_a_restart_does_not_stay_done_beside_a_unit_that_fails_again(fleet: FakeFleet) -> None:
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        app.navigator.open_services(["web03"], UNIT, verb="restart")
        await until(pilot, lambda: "failed → active" in screen_text(app))
        await press(pilot, "y", "restart: done")
        fleet.services.states["web03"][UNIT].state = "failed"
        app.screen.reload(["web03"])
        await until(pilot, lambda: "restart: done, but it has failed since" in screen_text(app))


async def test_a_restart_is_no_success_while_the_unit_keeps_crashing(fleet: FakeFleet) -> None:
    loop = Reason("units.restarts", State.WARNING, "nginx keeps restarting", fleet.now, object=UNIT)
    fleet.fakes["db04"].reasons = (loop,)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        app.navigator.open_services(["db04"], UNIT, verb="restart")
        await press(pilot, "", f"Restart {UNIT}")
        await press(pilot, "y", "alert not over yet; restart: done", "alert: nginx keeps restarting")
        await until(pilot, lambda: "its alert is not over yet on db04" in notices(app))


async def test_the_selected_node_is_changed_with_sudo(fleet: FakeFleet) -> None:
    fleet.services.uid = 1000
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        app.commands.run(app.commands.parse("services nginx"))
        await wait_for_replies(pilot)
        assert "K stop" not in screen_text(app)
        await pilot.press("K", "u")
        await until(pilot, lambda: f"cannot stop {UNIT}: failed\nnothing to undo" in notices(app))
        for password, outcome, state in (
            ("w r o n g", "sudo: the password was refused", "failed"),
            ("r i g h t", "done", "active"),
        ):
            await press(pilot, "r", f"Restart {UNIT} on web03?", "sudo systemctl restart")
            await pilot.press("y")
            await until(pilot, lambda: isinstance(app.screen, SecretScreen))
            await press(pilot, f"{password} enter", f"restart: {outcome}")
            assert states(fleet)[2] == state
        await press(pilot, "u", f"Undo: stop {UNIT} on web03?", "sudo systemctl stop")
        await press(pilot, "n", "u undo")
        app.navigator.open_services(["db04"], UNIT)
        assert not (await wait_for_replies(pilot)).applies("undo_change")


@pytest.mark.quick
async def test_frozen_unreachable_and_removed_nodes_are_skipped(fleet: FakeFleet) -> None:
    fleet.services.frozen.add("db04")
    fleet.fail("gpu02", Layer.TCP, "refused")
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await press(pilot, "S", "no reply yet: db04", "unreachable: gpu02", UNIT)
        await press(pilot, "a", "exit 4", "no systemd")
        await press(pilot, "* a", f"Start {UNIT} on web03?", "skipped, no reply yet: db04")
        await press(pilot, "y", "start: done")
        await press(pilot, "K", f"Stop {UNIT} on web03?")
        del fleet.nodes["web03"]
        await press(pilot, "y", "stop: no longer in the inventory", "4 unknown")
        assert states(fleet)[2] == "active"


async def test_the_node_page_opens_the_selected_unit_or_container(monkeypatch: pytest.MonkeyPatch) -> None:
    app = make_dashboard()
    opened: list[object] = []
    monkeypatch.setattr(
        app.navigator, "open_logs", lambda nodes, unit, container="": opened.append((nodes, unit, container))
    )
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        app.navigator.open_node("web03")
        await press(pilot, "", "Failed units")
        app.screen.set_focus(app.screen.query_one("#panel-units"))
        await press(pilot, "L S", "web03 › certbot.service", "1 inactive")
        await press(pilot, "enter escape c", "nginx:1.27")
        await pilot.press("L")
        await until(
            pilot, lambda: opened == [(["web03"], "certbot.service", "")] * 2 + [(["web03"], "", "web-[b]1[/]")]
        )


@pytest.mark.parametrize(
    ("verb", "fields", "warning"),
    [
        ("stop", {"affects_access": True}, "may cut SSH access"),
        ("stop", {"dependants": ("b.service",)}, "Also stops dependent units: b.service"),
        ("stop", {"triggers": ("a.socket",)}, "a.socket can start it again"),
        ("stop", {"boot": "transient"}, "cannot be undone"),
        ("disable", {"linked": True}, "cannot be undone"),
    ],
)
def test_warnings(verb: str, fields: dict[str, Any], warning: str) -> None:
    plain = Service("a.service", "active", boot="enabled")
    assert warning not in str(preview_change(verb, {"a": plain}, {}, ",".join))
    assert warning in str(preview_change(verb, {"a": plain, "b": replace(plain, **fields)}, {}, ",".join))


@pytest.mark.parametrize(
    ("command", "is_attached"),
    [
        ("/usr/bin/docker compose up", True),
        ("/usr/local/bin/docker-compose -f /srv/shop/compose.yaml up", True),
        ("/usr/bin/podman run --rm --name=db postgres", True),
        ("/usr/bin/docker start -a db-backup", False),
        ("/usr/bin/docker compose logs -f", False),
    ],
)
def test_a_unit_may_run_a_container_in_the_foreground(command: str, is_attached: bool) -> None:
    properties = f"ExecStart={{ path=docker ; argv[]={command} ; ignore_errors=no ; pid=252 }}\nId=shop.service\n"
    assert find_attached_units("db", properties) == (("shop.service",) if is_attached else ())


JOB = "gridtui-0123abcd.12.-.1"


@pytest.mark.parametrize(
    ("verb", "has_live_restore", "expected"),
    [
        ("restart", False, ["ends job 12", "(--rm): scratch", "restarts containers: web", "start again: db"]),
        ("stop", False, ["ends job 12", "(--rm): scratch", "start again: db", "until Docker starts: web"]),
        ("stop", None, ["ends job 12", "scratch", "db", "web", "if Docker has live-restore"]),
        ("restart", True, ["ends job 12"]),
        ("reload", False, []),
    ],
)
def test_a_change_of_docker_names_its_containers(verb: str, has_live_restore: bool | None, expected: list[str]) -> None:
    policies = {"web": "always", "db": "no", "scratch": "transient", JOB: "no"}
    running = tuple(Service(f"container:{name}", "active", boot=policy) for name, policy in policies.items())
    docker = DockerUnit("docker.service", "active", containers=running, has_live_restore=has_live_restore)
    warnings = [line for line, role in preview_change(verb, {"a": docker}, {}, ",".join) if role == "warning"]
    for warning, part in zip(warnings, expected, strict=True):
        assert part in warning


@pytest.mark.parametrize(
    ("service", "warning"),
    [
        (Service(f"container:{JOB}", "active", engine="podman"), "This ends job 12."),
        (LinkedContainer("container:db", "active", engine="docker", units=("shop.service",)), "If shop.service runs"),
        (LinkedContainer("container:vpn", "active", engine="docker", network_sharers=("side",)), "them too: side"),
        (LinkedContainer("container:vpn", "active", engine="docker", pid_sharers=("debugger",)), "--rm: debugger"),
        (Service("gridtui-0123abcd.12.7.1-3.service", "active"), "To end job 12.7, use gridtui job cancel"),
        (DockerUnit("docker.service", "active", listing_error="docker: permission denied"), "any running containers"),
    ],
)
def test_warnings_of_lost_work(service: Service, warning: str) -> None:
    assert warning in str(preview_change("restart", {"a": service}, {}, ",".join))


async def test_jobs_are_labelled_and_named_before_docker_restarts(fleet: FakeFleet) -> None:
    fleet.services.containers["web03"] = (
        f"0123456789ab\t{JOB}\tbusybox\tUp 2 hours\t\n"
        "123456789abc\tweb\tnginx:1\tUp 2 hours\t\n= 123456789abc false always\n"
        "23456789abcd\told\tnginx:1\tExited (0) 2 days ago\t\n= 23456789abcd false always\n"
    )
    fleet.services.states["web03"]["docker.service"] = SimUnit("Docker Application Container Engine", fleet.now)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await press(pilot, "S", f"job 12 (container:{JOB})")
        await wait_for_replies(pilot)
        await press(pilot, "/ d o c k e r enter r", "This ends job 12.", "Also restarts containers: web.")


async def test_docker_is_not_restarted_over_a_container_that_the_question_did_not_name(fleet: FakeFleet) -> None:
    fleet.services.containers["web03"] = "123456789abc\tweb\tnginx:1\tUp 2 hours\t\n= 123456789abc false always\n"
    fleet.services.states["web03"]["docker.service"] = SimUnit("Docker Application Container Engine", fleet.now)
    confirmed = await fleet.services.show("web03", "docker.service")
    fleet.services.containers["web03"] += "23456789abcd\tlate\tbusybox\tUp 1 second\t\n= 23456789abcd true no\n"
    change = await fleet.services.change("restart", "docker.service", {"web03": confirmed})
    assert "nothing was changed: further containers have started meanwhile (late)" in change.results["web03"].error

    confirmed = await fleet.services.show("web03", "docker.service")
    change = await fleet.services.change("restart", "docker.service", {"web03": confirmed})
    assert not change.results["web03"].error


async def test_a_container_that_has_taken_the_name_is_not_deleted(fleet: FakeFleet) -> None:
    listing = "123456789abc\ttrain\tbusybox\tUp 2 hours\t\n= 123456789abc {} no\n"
    fleet.services.containers["web03"] = listing.format("false")
    confirmed = await fleet.services.show("web03", "container:train")
    fleet.services.containers["web03"] = listing.format("true")
    change = await fleet.services.change("stop", "container:train", {"web03": confirmed})
    assert "nothing was changed: another container" in change.results["web03"].error


async def test_success_is_reported_only_if_observed() -> None:
    async def change(verb: str, reply: ExecResult) -> str:
        node = Mock(execute=AsyncMock(return_value=reply))
        node.name = "a"
        outcome = await ChangeUnit(verb, {"a": Service("a.service", "active")}).apply(node, Mock())
        assert not outcome.ok
        return outcome.message

    show = b"Id=a.service\nActiveState=activating\nSubState=auto-restart\n"
    crashed = ExecResult("a", ExecStatus.OK, 0, show + b"@\n0\n@\n" + show + b"@end\n")
    assert await change("start", crashed) == "the unit exited after the start (auto-restart)"
    unmet = b"Id=a.service\nActiveState=inactive\nConditionResult=no\nConditionTimestampMonotonic=812\n"
    skipped = ExecResult("a", ExecStatus.OK, 0, unmet + b"@\n0\n@\n" + unmet + b"@end\n")
    assert "a condition of the unit is not met" in await change("restart", skipped)
    lost = ExecResult("a", ExecStatus.UNREACHABLE, stdout=show + b"@\n", error="connection lost")
    assert await change("stop", lost) == "result unknown: connection lost"


async def test_containers_are_listed_and_a_stop_warns_of_removal(fleet):
    fleet.services.containers["web03"] = "0123456789ab\tscratch\tnginx:1\tUp 2 hours\t\n= 0123456789ab true no\n"
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await press(pilot, "S", "1 container", "container:scratch", "nginx:1")
        await wait_for_replies(pilot)
        await press(pilot, "/ s c r a t enter K", "Stop container:scratch on web03?", "This removes the container")


def run_containers(fleet: FakeFleet, node: str, **usages: tuple[int, int] | None) -> None:
    """Let containers run, each with a name of hexadecimal digits, and its per cent of a CPU and MiB of memory."""
    listing = ""
    readings = ["/proc/uptime:10.00 0.00\n", "/proc/uptime:11.00 0.00\n"]
    for name, usage in usages.items():
        id = name.ljust(64, "0")
        listing += f"{id}\t{name}\tbusybox\tUp 2 hours\t\n+ {id} 812 false\n"
        if usage:
            cpu, memory = usage
            cgroup = f"/sys/fs/cgroup/system.slice/docker-{id}.scope"
            readings[0] += f"{cgroup}/cpu.stat:usage_usec 0\n"
            readings[1] += f"{cgroup}/cpu.stat:usage_usec {cpu * 10_000}\n{cgroup}/memory.current:{memory << 20}\n"
            readings[1] += f"{cgroup}/memory.stat:inactive_file 0\n"
    fleet.services.containers[node] = listing
    fleet.services.usage[node] = "".join(readings)


async def test_containers_show_their_highest_usage_and_sort_by_it(fleet):
    run_containers(fleet, "web03", ace=None, bee=(0, 900), cafe=(20, 30))
    run_containers(fleet, "gpu02", cafe=(150, 10))
    run_containers(fleet, "db04", cafe=None)
    app = make_dashboard(fleet)
    async with app.run_test(size=(80, 24)) as pilot:
        await wait_for_start(app, pilot)
        await press(pilot, "S", "3 containers")
        await wait_for_replies(pilot)

        def list_figures() -> list[str]:
            return [" ".join(row) for row in re.findall(r"container:(\w+) +(\S+) +(\S+)", screen_text(app))]

        assert list_figures() == ["ace ? ?", "bee 0% 900M", "cafe 150% 30.0M"]
        await press(pilot, "> >", "▼CPU", "most CPU gpu02", "not measured db04")
        assert list_figures() == ["cafe 150% 30.0M", "bee 0% 900M", "ace ? ?"]
        await press(pilot, ">", "▼MEM")
        assert list_figures()[0] == "bee 0% 900M"

        await press(pilot, "down enter", "150%")
        page = await wait_for_replies(pilot)
        await press(pilot, "> >", "▼MEM")
        await until(pilot, lambda: [row.node for row in page.rows[:3]] == ["web03", "gpu02", "db04"])
