"""How the nodes of one inventory are reached. The SSH code is imported on first use.

A *front end* is the command line, the dashboard or a server. The *monitor* samples the nodes continuously. An *alarm*
is a message that the user should see, such as a changed host key. The *controller* is this machine. An inventory's
*origin* is the paths after which its state files are named.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Container, Iterable, Mapping, Sequence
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
ConfirmPrompt = Callable[[str, Sequence[tuple[str, str]]], Awaitable[bool]]
"""Asks the user a yes-or-no question. It gets a title, and lines that are each a text and the name of its style."""


class NodeAccess:
    """An inventory with its settings, the prompts for secrets, and the connections that all operations share."""

    def __init__(self, inventory: Inventory, settings: Settings, ask: SecretPrompt | None = None) -> None:
        settings = apply_read_only_variable(settings)
        self.inventory = inventory
        self.warnings: Sequence[str] = inventory.warnings
        """Warnings about the inventory and settings, one line each."""
        self.configured = settings
        """`settings` before they were adapted to the size of the fleet."""
        self.settings = scale_intervals(settings, len(inventory.nodes))
        self.prometheus: PrometheusReader | None = None
        """Set if the samples come from Prometheus instead of SSH."""
        self.ask = ask
        self.ask_sudo: SudoPrompt | None = None
        """Set by a front end that can ask for the sudo password."""
        self.confirm: ConfirmPrompt | None = None
        """Set by a front end that can ask a yes-or-no question."""
        self.note: Callable[[str, str], None] | None = None
        """Called with (node, text) for connection notices, such as a pinned host key, while no monitor runs."""
        self.on_alarm: Callable[[str | None, str], None] | None = None
        """Takes the place of `note` while a monitor runs."""
        self.on_warning: Callable[[str], None] | None = None
        """Set by a front end whose user would miss a warning that is only in the event log."""
        self.on_news: Callable[[str], None] | None = None
        """Set while a monitor runs, for messages that are no alarms."""
        self.pool: Pool | None = None
        self.holders = 0
        """How many users the pool has: one for each `hold_connections` context, and one for a running monitor."""
        self.lifecycle = ShieldedSteps()
        """Runs each step that starts, changes or stops the monitor, or closes the connections: one at a time."""

    @property
    def nodes(self) -> Mapping[str, Node]:
        """All nodes by name, in inventory order."""
        return self.inventory.nodes

    def require_writable(self) -> None:
        """Raise UsageError in read-only mode."""
        self.settings.guard.allow_changes()

    @asynccontextmanager
    async def hold_connections(self) -> AsyncIterator[Pool]:
        """Keep connections open between calls, without monitoring.

        The last context to exit closes them, unless a monitor runs.
        """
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
        """Create a new pool of connections. Notices go to `on_notice`, or else to `alarm`.

        `until` is the caller's deadline, in the event loop's time. The nodes named in `last` log in after all others.
        """
        from ..ssh import Pool

        return Pool(self.settings.ssh, ask=self.ask, note=on_notice or self.alarm, until=until, last=last)

    async def close_pool(self, *, force: bool = False) -> None:
        """Close the shared connections if nobody holds them any more. With `force`, close them in any case."""
        if self.pool and (force or not self.holders):
            pool = self.pool
            self.pool = None
            await pool.close()

    def create_runner(self, sudo: SudoSession | None = None) -> ScriptRunner:
        """Return a runner of scripts on the shared connections. Needs a running monitor, or `hold_connections`."""
        from ..exec.scripts import ScriptRunner, SudoSession

        if self.pool is None:
            raise ShellError("not connected")
        return ScriptRunner(self.pool, sudo or SudoSession(self.ask_sudo), self.inventory.sources)

    @asynccontextmanager
    async def run_scripts(self, nodes: Sequence[Node], sudo: SudoSession | None = None) -> AsyncIterator[ScriptRunner]:
        """Hold the connections, and yield a runner of scripts.

        `nodes` are those on which the scripts need root. Their sudo passwords are read from the inventory first, which
        may ask for the vault's password. `sudo` has the passwords of earlier runs; without it, a new session begins.
        """
        async with self.hold_connections():
            runner = self.create_runner(sudo)
            await runner.sudo.unlock(nodes, self.inventory.sources)
            yield runner

    async def unlock_sudo_passwords(self, nodes: Sequence[Node]) -> list[Node]:
        """Return the nodes with the inventory's sudo passwords decrypted and evaluated."""
        from ..inventory.become import unlock_passwords

        return await asyncio.to_thread(unlock_passwords, nodes, self.inventory.sources)

    async def find_sudo_password(self, nodes: Sequence[Node]) -> str | None:
        """Ask for the sudo password if one of the nodes wants it, and return it. Return None if none wants it.

        Raises GridtuiError if a node has refused its password, and no node has accepted the typed one.
        """
        from ..playbooks.remote import verify_password

        async with self.hold_connections() as pool:
            unlocked = await self.unlock_sudo_passwords(nodes)
            accepted_password, refusals = await verify_password(unlocked, pool, self.ask_sudo)
        if refusals and accepted_password is None:
            refusing_node = next(iter(refusals))
            message = f"sudo: the password was refused on {refusing_node}; not tried on other nodes"
            raise GridtuiError(message, cause=Cause.WRONG_SUDO_PASSWORD)
        return accepted_password

    def alarm(self, node: str | None, text: str) -> None:
        """Log an alarm, or pass it to `note` if no monitor runs. `node` is None for the controller."""
        if self.on_alarm:
            self.on_alarm(node, text)
        elif self.note:
            self.note(node or "", text)

    def warn(self, text: str) -> None:
        """Report an alarm that the user must see.

        A Python script has neither a monitor nor a terminal, so it gets the alarm through `logging`.
        """
        if self.on_warning:
            self.on_warning(text)
        if self.on_alarm or self.note:
            self.alarm(None, text)
        else:
            import logging

            logging.getLogger("gridtui").warning("%s", text)

    def inform(self, text: str) -> None:
        """Log that a problem of which `warn` has told is over."""
        if self.on_news:
            self.on_news(text)

    def identify_check(self, where: str = "", exclude: str = "") -> list[str]:
        """Return the words that identify the stored state of `gridtui check` for this inventory and selection.

        `where` and `exclude` are the selection, as in the options `-w` and `-x`.
        """
        words = [str(source) for source in find_origin(self.inventory)]
        words += [where, exclude]
        if self.prometheus:
            words += self.prometheus.identity
        return words

    def locate_recording(self) -> Path:
        """Return where this inventory's history is recorded. Raises StateError."""
        from ..monitor.recorder import path_for

        origin = find_origin(self.inventory)
        # The file is named after `origin`. Only an inventory without any paths is identified by `names` instead.
        names: Iterable[str] = self.prometheus.identity if self.prometheus else self.nodes
        return path_for(origin, names)
