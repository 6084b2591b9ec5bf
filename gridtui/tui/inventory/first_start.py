"""The two questions of a first start: which hosts of ssh_config to watch, and whether to trust their host keys."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, cast

from ...errors import GridtuiError, HostKeyChanged, HostKeyUnknown
from ...model import Layer
from ...settings import config_folder
from ...ssh.errors import HostKeyMissing
from ..context import DashboardContext
from ..kit.text import plain, plural

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from ...ssh.hostkeys import NewHostKey

POLL_INTERVAL = 0.5
MAX_WAIT = 6
"""Polls for which the dialog waits for nodes that have not answered yet, so that it can list all keys at once."""


class FirstStart:
    def __init__(self, context: DashboardContext, reload: Callable[[Sequence[Path]], Awaitable[None]]) -> None:
        self._context = context
        self._app = context.app
        self._reload = reload
        self._fleet = cast("FleetCore", context.feed.fleet)
        self._asked: set[NewHostKey] = set()
        self.changed = asyncio.Event()
        """The app sets it when the state of a node has changed."""

    async def run(self) -> None:
        """Offer hosts, and from then on every new host key once."""
        if not (self._fleet.inventory.sources or self._fleet.prometheus or self._context.read_only):
            try:
                await self._offer_hosts()
            except GridtuiError as error:
                self._app.warn(plain(str(error)))
        waited = 0
        while True:
            if not waited:
                await self.changed.wait()
            await asyncio.sleep(POLL_INTERVAL)
            self.changed.clear()
            statuses = list(map(self._context.feed.live_status, self._fleet.nodes))
            names = [status.node.name for status in statuses if status.reach.failed is Layer.LOGIN]
            waited = waited + 1 if self._list_keys(names).keys() - self._asked else 0
            if waited > MAX_WAIT or (waited and not any(status.reach.pending for status in statuses)):
                await self.offer_keys()

    async def _offer_hosts(self) -> None:
        from ...inventory.from_ssh import list_aliases
        from ...inventory.patch import FilePatch, InventoryPatch
        from .checklist import Checklist

        hosts = await asyncio.to_thread(list_aliases, self._fleet.settings.ssh.config)
        if not hosts:
            return
        path = config_folder() / "inventory.yaml"
        names = list(hosts)
        shown = Path("~", path.relative_to(Path.home())) if path.is_relative_to(Path.home()) else path
        self._app.clear_notifications()
        note = f"These hosts are in your ssh_config. gridtui connects only to those that you tick, and saves them in {shown}."
        create = partial(Checklist, "Which machines do you want to see?", note, list(hosts.items()), "watch")
        chosen = await self._context.prompter.ask(create)
        if not chosen:
            return
        if await asyncio.to_thread(path.exists):  # another dashboard has asked too
            await self._reload((path,))
            missing = [names[at] for at in chosen if names[at] not in self._fleet.nodes]
            if missing:
                lack = f"another program has created {shown} without {self._fleet.fold(missing)}"
                self._app.warn(plain(f"{lack}; {self._context.key('add_node')} adds a node"))
        else:
            text = "all:\n  hosts:\n" + "".join(f'    "{names[at]}":\n' for at in chosen)  # ssh_config has the rest
            patch = InventoryPatch("add hosts", (FilePatch(path, None, text.encode()),), (path,))
            await asyncio.to_thread(patch.write, self._fleet.settings.guard)
            await self._reload(patch.sources)

    def _list_keys(self, names: Sequence[str]) -> dict[NewHostKey, list[str]]:
        """Return the unknown keys with the nodes that wait for each. That of a jump host holds up several."""
        keys: dict[NewHostKey, list[str]] = {}
        for name in names:
            error = self._fleet.live.get_setup_error(name)
            if isinstance(error, HostKeyUnknown) and error.new_key:
                keys.setdefault(error.new_key, []).append(name)
        return keys

    def _name_host(self, key: NewHostKey, node: str) -> str:
        error = self._fleet.live.get_setup_error(node)
        jump_host = error.jump_host if isinstance(error, HostKeyMissing) else ""
        name = jump_host or node
        return key.host if name == key.host else f"{name} ({key.host})"

    def ask_again(self, name: str) -> bool:
        """Open the dialog if this node waits for it. Returns whether it does."""
        is_waiting = bool(self._list_keys([name]))
        if is_waiting:
            self._app.run_worker(self.offer_keys(), group="host-keys", exclusive=True)
        return is_waiting

    async def _follow_known_hosts(self) -> None:
        """Log in once the user has trusted a key elsewhere, with ssh or in another dashboard."""
        before = None
        while keys := self._list_keys(list(self._fleet.nodes)):
            sizes = await asyncio.to_thread(lambda: {key.file.stat().st_size for key in keys if key.file.exists()})
            if before not in (None, sizes):
                for name in self._fleet.nodes.keys() & set().union(*keys.values()):
                    self._fleet.live.retry(name)
            before = sizes
            await asyncio.sleep(4 * POLL_INTERVAL)

    async def offer_keys(self) -> None:
        from .checklist import Checklist

        fleet = self._fleet
        keys = self._list_keys(list(fleet.nodes))
        self._asked.update(keys)
        self._app.run_worker(self._follow_known_hosts(), group="known-hosts", exclusive=True)
        note = "Compare each with `ssh-keygen -lf /etc/ssh/ssh_host_TYPE_key.pub` on the node's console."
        changed = [name for name in fleet.nodes if isinstance(fleet.live.get_setup_error(name), HostKeyChanged)]
        if changed:
            note += f" The key of {fleet.fold(changed)} has CHANGED, and cannot be accepted here."
        rows = [(self._name_host(key, names[0]), f"{key.kind} {key.fingerprint}") for key, names in keys.items()]
        title = f"Trust {plural(len(rows), 'new host key')}?"
        chosen = await self._context.prompter.ask(partial(Checklist, title, note, rows, "trust", ticked=True))
        for key in (list(keys)[at] for at in chosen or ()):
            try:
                await asyncio.to_thread(key.trust)
            except GridtuiError as error:
                self._app.warn(plain(str(error)))
            for name in fleet.nodes.keys() & keys[key]:
                fleet.live.retry(name)
