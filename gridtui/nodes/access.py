"""How the nodes of one inventory are reached. The connections load on first use."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Container, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from .._base.cancellation import ShieldedSteps
from ..errors import Cause, GridtuiError, ShellError
from ..inventory.identity import find_origin
from ..model import Node
from ..settings import Settings, apply_read_only_variable, scale_intervals

if TYPE_CHECKING:
    from ..exec.scripts import ScriptRunner, SudoSession
    from ..inventory import Inventory
    from ..inventory.become import SudoPrompt
    from ..monitor.prometheus.reader import PrometheusReader
    from ..ssh import Pool

SecretPrompt = Callable[[str], Awaitable["str | None"]]
"""Prompts the user for a secret, such as a passphrase. Returns None if no user is present."""


class NodeAccess:
    """An inventory with its settings, the prompts for secrets, and one pool of connections that all operations share."""

    def __init__(self, inventory: Inventory, settings: Settings, ask: SecretPrompt | None = None) -> None:
        settings = apply_read_only_variable(settings)
        self.inventory = inventory
        self.warnings: Sequence[str] = inventory.warnings
        """Warnings about the inventory and settings, one line each."""
        self.configured = settings
        """`settings` before they were adapted to the size of the fleet."""
        self.settings = scale_intervals(settings, len(inventory.nodes))
        self.prometheus: PrometheusReader | None = None
        """The source of samples, unless that is SSH."""
        self.ask = ask
        self.ask_sudo: SudoPrompt | None = None
        """Set by a front end that can ask for the sudo password."""
        self.note: Callable[[str, str], None] | None = None
        """Called with (node, text) for connection notices, such as a pinned host key, while no monitor runs."""
        self.on_alarm: Callable[[str | None, str], None] | None = None
        """Takes the place of `note` while a monitor runs."""
        self.on_warning: Callable[[str], None] | None = None
        """Set by a front end whose user would miss a warning that is only in the event log."""
        self.pool: Pool | None = None
        self.holders = 0
        """The `hold_connections` contexts and the running monitor."""
        self.lifecycle = ShieldedSteps()
        """Everything that starts, changes or stops the monitor, or closes the connections."""

    @property
    def nodes(self) -> Mapping[str, Node]:
        """All nodes by name, in inventory order."""
        return self.inventory.nodes

    def require_writable(self) -> None:
        """Raise UsageError in read-only mode."""
        self.settings.guard.allow_changes()

    @asynccontextmanager
    async def hold_connections(self) -> AsyncIterator[Pool]:
        """Keep connections open between calls, without monitoring. The last context to exit closes them, unless a monitor runs."""
        self.pool = self.pool or self.make_pool()
        self.holders += 1
        try:
            yield self.pool
        finally:
            self.holders -= 1
            if not self.holders:
                await self.lifecycle.run(self.close_pool())

    def make_pool(
        self, until: float = math.inf, last: Container[str] = (), on_notice: Callable[[str, str], None] | None = None
    ) -> Pool:
        from ..ssh import Pool

        return Pool(self.settings.ssh, ask=self.ask, note=on_notice or self.alarm, until=until, last=last)

    async def close_pool(self, *, force: bool = False) -> None:
        if self.pool and (force or not self.holders):
            pool = self.pool
            self.pool = None
            await pool.close()

    def create_runner(self, sudo: SudoSession | None = None) -> ScriptRunner:
        """Needs a running monitor, or `hold_connections`."""
        from ..exec.scripts import ScriptRunner, SudoSession

        if self.pool is None:
            raise ShellError("not connected")
        return ScriptRunner(self.pool, sudo or SudoSession(self.ask_sudo), self.inventory.sources)

    @asynccontextmanager
    async def run_scripts(self, nodes: Sequence[Node], sudo: SudoSession | None = None) -> AsyncIterator[ScriptRunner]:
        """Hold connections for some scripts. `nodes` are those on which they need root."""
        async with self.hold_connections():
            runner = self.create_runner(sudo)
            await runner.sudo.unlock(nodes, self.inventory.sources)
            yield runner

    async def unlock_sudo_passwords(self, nodes: Sequence[Node]) -> list[Node]:
        from ..inventory.become import unlock_passwords

        return await asyncio.to_thread(unlock_passwords, nodes, self.inventory.sources)

    async def find_sudo_password(self, nodes: Sequence[Node]) -> str | None:
        """Ask for the sudo password if one of the nodes wants it. Raises GridtuiError if it is wrong."""
        from ..playbooks.remote import verify_password

        async with self.hold_connections() as pool:
            secret, refusals = await verify_password(await self.unlock_sudo_passwords(nodes), pool, self.ask_sudo)
        if refusals and secret is None:
            message = f"sudo: the password was refused on {next(iter(refusals))}; not tried on other nodes"
            raise GridtuiError(message, cause=Cause.WRONG_SUDO_PASSWORD)
        return secret

    def alarm(self, node: str | None, text: str) -> None:
        """Log an alarm, or pass it to `note` if no monitor runs. `node` is None for the controller."""
        if self.on_alarm:
            self.on_alarm(node, text)
        elif self.note:
            self.note(node or "", text)

    def warn(self, text: str) -> None:
        """Raise an alarm that the user must see. A script has no monitor or terminal, and gets it through `logging`."""
        if self.on_warning:
            self.on_warning(text)
        if self.on_alarm or self.note:
            self.alarm(None, text)
        else:
            import logging

            logging.getLogger("gridtui").warning("%s", text)

    def identify_check(self, where: str = "", exclude: str = "") -> list[str]:
        """Return what the stored state of a check is named after."""
        sources = map(str, find_origin(self.inventory))
        return [*sources, where, exclude, *(self.prometheus.identity if self.prometheus else ())]

    def locate_recording(self) -> Path:
        """Return where this inventory's history is recorded. Raises StateError."""
        from ..monitor.recorder import path_for

        return path_for(find_origin(self.inventory), self.prometheus.identity if self.prometheus else self.nodes)
