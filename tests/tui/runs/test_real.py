"""A custom command and a previewed push over a real sshd."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from gridtui.fleet import Fleet
from gridtui.settings import Settings
from gridtui.tui.app import Dashboard
from gridtui.tui.custom.model import parse_command
from gridtui.tui.custom.tasks import build_task
from gridtui.tui.kit.inputs import Prompt
from tests.ssh.openssh import Sshd

from ..screens import WIDE, screen_text, until, wait_for_start

pytestmark = pytest.mark.needs("sshd")


@pytest.fixture(scope="module")
def sshd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sshd]:
    with Sshd(tmp_path_factory.mktemp("sshd")) as running:
        yield running


@pytest.fixture
def fleet(sshd: Sshd, tmp_path: Path) -> Fleet:
    path = tmp_path / "inventory.ini"
    path.write_text(sshd.inventory_line("far[1:2]"))
    return Fleet.open([path], Settings())


async def test_each_node_gets_its_own_values(fleet: Fleet, sshd: Sshd) -> None:
    text = "printf '%s|' {node} {user}@{address}:{port} {nodeset} '{v}'"
    value = "it's $(id) \\ ! é"
    command = parse_command("c", {"command": text, "parameters": {"v": ""}})
    results = await fleet.exec(build_task(command, {"v": value}, list(fleet.nodes), fleet))
    for name in ("far1", "far2"):
        assert results[name].stdout.decode() == f"{name}|{sshd.user}@{sshd.address}:{sshd.port}|far[1-2]|{value}|"


@pytest.mark.needs("rsync")
async def test_complete_preview_and_apply_a_push(fleet: Fleet, tmp_path: Path) -> None:
    for path, content in {"my site/a": "new", "my site/b": "longer", "web root/b": "old"}.items():
        (tmp_path / path).parent.mkdir(exist_ok=True)
        (tmp_path / path).write_text(content)
    app = Dashboard(fleet)
    async with contextlib.AsyncExitStack() as stack, app.run_test(size=WIDE) as pilot:
        stack.push_async_callback(fleet.close)
        await wait_for_start(app, pilot)
        await until(pilot, lambda: all(app.context.feed.status(name).sample for name in fleet.nodes))
        await pilot.press("P")

        async def complete(field: str, name: str, then: str) -> None:
            await until(pilot, lambda: app.focused is app.screen.query_one(field))
            app.screen.query_one(field, Prompt).insert_text_at_cursor(f"{tmp_path}/{name[:2]}")
            await until(pilot, lambda: name in screen_text(app))
            await pilot.press("tab", then)

        await complete("#sources", "my site/", "tab")
        await complete("#destination", "web root/", "f3")
        await until(pilot, lambda: "nothing was changed yet: r to apply" in screen_text(app))
        assert "+ new         a" in screen_text(app) and "~ replace     b  (size" in screen_text(app)
        assert (tmp_path / "web root/b").read_text() == "old"
        await pilot.press("r")
        await until(pilot, lambda: "● 1 ok" in screen_text(app) and not app.navigator.running())
        assert (tmp_path / "web root/b").read_text() == "longer" and "r apply" not in screen_text(app)
        assert [entry.status_counts for entry in app.context.activity.entries()] == [
            (("would change", 1),),
            (("ok", 1),),
        ]
