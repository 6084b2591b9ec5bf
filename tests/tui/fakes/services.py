"""The real `Services` over simulated units, without SSH, and the gallery's scenes that query many nodes."""

from __future__ import annotations

import asyncio
import re
from collections import defaultdict
from types import SimpleNamespace
from typing import Any

from gridtui.ops.services import Services
from gridtui.sim.services import SimUnit, simulate_systemctl
from gridtui.ssh.connection import Completed


class FakeServices(Services):
    def __init__(self, fleet: Any) -> None:
        super().__init__(fleet, self._open, fleet.operations)
        self.fleet = fleet
        self.description = "A [b]web[/] server"
        self.states: dict[str, dict[str, SimUnit]] = defaultdict(self._create_units)
        self.without_systemd = {"db01"}
        self.frozen: set[str] = set()
        self.uid = 0
        self.containers: dict[str, str] = {}
        self.usage: dict[str, str] = {}

    def _create_units(self) -> dict[str, SimUnit]:
        since = self.fleet.now - 7200
        return {
            "nginx.service": SimUnit(self.description, since),
            "ssh.service": SimUnit("OpenBSD Secure Shell server", since),
            "certbot.service": SimUnit("Certbot", since, "inactive", "static"),
        }

    async def answer(self, node: str, command: str, sudo: bool = False) -> Completed:
        if node in self.frozen:
            await asyncio.Event().wait()
        if nonce := re.search(r"nonce=(\w{16});", command):
            return Completed(
                0, f"@{nonce[1]} docker own 0\n{self.containers.get(node, '')}@{nonce[1]} end\n".encode(), b""
            )
        if "--state=running" in command and "ExecStart" in command:
            return Completed(0, b"", b"")
        if "LiveRestoreEnabled" in command:
            return Completed(0, b"live-restore=false,26.1.5+dfsg1\n", b"")
        if "/proc/uptime" in command and "cpu.stat" in command:
            return Completed(0, self.usage.get(node, "").encode(), b"")
        output = (
            "no systemd"
            if node in self.without_systemd
            else simulate_systemctl(command, self.states[node], self.fleet.now)
        )
        assert output
        return Completed(0, output.replace("Uid=0", f"Uid={0 if sudo else self.uid}").encode(), b"")

    async def _open(self, node: str) -> Any:
        return SimpleNamespace(run=lambda command, **limits: self.answer(node, command))


async def wait_for_replies(pilot: Any) -> Any:
    """Return the top page once it shows the replies of all nodes."""
    from gridtui.tui.node.survey import WAITING, SurveyPage

    from ..screens import screen_text, until  # imports this module

    await until(pilot, lambda: isinstance(pilot.app.screen, SurveyPage))
    page = pilot.app.screen
    await until(pilot, lambda: WAITING not in page.problems.values())
    await until(pilot, lambda: page.rows == page.build_rows(page.replies, page.problems))
    await until(pilot, lambda: WAITING not in screen_text(pilot.app))
    page.table.set_columns(page.table.columns)  # forget the widths of partial results
    page.set_rows(page.rows, page.EMPTY)
    page.table.pin_cursor()  # tests press keys faster than a user can react to moving rows
    return page


async def show_services(app: Any, pilot: Any) -> None:
    app.context.fleet.services.states["web03"]["nginx.service"].state = "failed"
    await pilot.press("S")
    await wait_for_replies(pilot)


async def show_unit(app: Any, pilot: Any) -> None:
    await show_services(app, pilot)
    await pilot.press("enter")
    await wait_for_replies(pilot)


async def show_processes(app: Any, pilot: Any) -> None:
    await pilot.press("p")
    await wait_for_replies(pilot)
