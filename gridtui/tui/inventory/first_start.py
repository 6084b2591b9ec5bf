"""The two questions of a first start: which hosts of ssh_config to watch, and whether to trust their host keys.

A node's "setup error" is what the user must fix before gridtui can log in to it, such as an unknown host key.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, cast

from ...errors import GridtuiError, HostKeyChanged, HostKeyUnknown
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


def _measure_known_hosts(keys: Iterable[NewHostKey]) -> set[int]:
    """Return the sizes of the known_hosts files that these keys would be added to."""
    return {key.file.stat().st_size for key in keys if key.file.exists()}


class FirstStart:
    """Offers the hosts of ssh_config if there is no inventory, and asks about every unknown host key."""

    def __init__(self, context: DashboardContext, reload: Callable[[Sequence[Path]], Awaitable[None]]) -> None:
        self._context = context
        self._app = context.app
        self._reload = reload
        self._fleet = cast("FleetCore", context.feed.fleet)
        self._asked: set[NewHostKey] = set()
        """The keys that the dialog has already shown."""
        self.changed = asyncio.Event()
        """The app sets it when the state of a node has changed."""

    async def run(self) -> None:
        """Offer hosts if there is no inventory, and from then on every new host key once. Runs until cancelled.

        It sleeps until a node's state changes. When it finds a new key, it polls until all nodes have answered, or for
        `MAX_WAIT` polls, so that one dialog can list all keys.
        """
        has_inventory = self._fleet.inventory.sources or self._fleet.prometheus
        if not has_inventory and not self._context.read_only:
            try:
                await self._offer_hosts()
            except GridtuiError as error:
                self._app.warn(plain(str(error)))

        polls = 0  # how many polls in a row have found keys that were not offered yet
        while True:
            if not polls:
                await self.changed.wait()
            await asyncio.sleep(POLL_INTERVAL)
            self.changed.clear()

            statuses = list(map(self._context.feed.live_status, self._fleet.nodes))
            needing_login = [status.node.name for status in statuses if status.reach.needs_login]
            new_keys = self._list_keys(needing_login).keys() - self._asked
            if not new_keys:
                polls = 0
                continue

            polls += 1
            have_all_answered = all(status.reach.needs_login for status in statuses if status.reach.pending)
            if have_all_answered or polls > MAX_WAIT:
                # This adds the keys to `_asked`. So the next poll resets `polls`, unless further keys have appeared.
                await self.offer_keys()

    async def _offer_hosts(self) -> None:
        """Ask which hosts of ssh_config to watch, and write them to a new inventory.

        If that file has appeared in the meantime, load it instead, and warn about chosen hosts that it lacks.
        """
        from ...inventory.from_ssh import list_aliases
        from ...inventory.patch import FilePatch, InventoryPatch
        from .checklist import Checklist

        # This maps each alias to `[USER@]HOST[:PORT]`.
        hosts = await asyncio.to_thread(list_aliases, self._fleet.settings.ssh.config)
        if not hosts:
            return
        path = config_folder() / "inventory.yaml"
        names = list(hosts)
        short_path = Path("~", path.relative_to(Path.home())) if path.is_relative_to(Path.home()) else path
        self._app.clear_notifications()
        note = (
            "These hosts are in your ssh_config. "
            f"gridtui connects only to those that you tick, and saves them in {short_path}."
        )
        title = "Which machines do you want to see?"
        create_dialog = partial(Checklist, title, note, rows=list(hosts.items()), verb="watch")
        ticked_indexes = await self._context.prompter.ask(create_dialog)
        if not ticked_indexes:
            return

        chosen_names = [names[index] for index in ticked_indexes]
        if await asyncio.to_thread(path.exists):  # another dashboard has asked too
            await self._reload((path,))
            missing = [name for name in chosen_names if name not in self._fleet.nodes]
            if missing:
                problem = f"another program has created {short_path} without {self._fleet.fold(missing)}"
                key = self._context.key("add_node")
                self._app.warn(plain(f"{problem}; {key} adds a node"))
        else:
            host_lines = [f'    "{name}":\n' for name in chosen_names]  # ssh_config has the rest
            text = "all:\n  hosts:\n" + "".join(host_lines)
            new_file = FilePatch(path, before=None, after=text.encode())
            patch = InventoryPatch("add hosts", files=(new_file,), sources=(path,))
            await asyncio.to_thread(patch.write, self._fleet.settings.guard)
            await self._reload(patch.sources)

    def _list_keys(self, names: Sequence[str]) -> dict[NewHostKey, list[str]]:
        """Return the unknown host keys of these nodes, each with the nodes that wait for it.

        Several nodes can wait for the key of one jump host.
        """
        keys: dict[NewHostKey, list[str]] = {}
        for name in names:
            error = self._fleet.live.get_setup_error(name)
            if isinstance(error, HostKeyUnknown) and error.new_key:
                keys.setdefault(error.new_key, []).append(name)
        return keys

    def _name_host(self, key: NewHostKey, node: str) -> str:
        """Return the name for a key in the dialog: the node or its jump host, with the address if that differs."""
        error = self._fleet.live.get_setup_error(node)
        jump_host = error.jump_host if isinstance(error, HostKeyMissing) else ""
        name = jump_host or node
        return key.host if name == key.host else f"{name} ({key.host})"

    def ask_again(self, name: str) -> bool:
        """Open the dialog if this node waits for its host key to be trusted, and return whether it does."""
        is_waiting = bool(self._list_keys([name]))
        if is_waiting:
            self._app.run_worker(self.offer_keys(), group="host-keys", exclusive=True)
        return is_waiting

    async def _follow_known_hosts(self) -> None:
        """Log in once the user has trusted a key elsewhere, with ssh or in another dashboard.

        It watches the sizes of the known_hosts files for as long as any key is unknown.
        """
        previous_sizes = None
        while True:
            keys = self._list_keys(list(self._fleet.nodes))
            if not keys:
                return

            sizes = await asyncio.to_thread(_measure_known_hosts, keys)
            if previous_sizes is not None and sizes != previous_sizes:
                waiting_nodes = set().union(*keys.values())
                for name in self._fleet.nodes.keys() & waiting_nodes:
                    self._fleet.live.retry(name)
            previous_sizes = sizes
            await asyncio.sleep(4 * POLL_INTERVAL)

    async def offer_keys(self) -> None:
        """Ask which of the unknown host keys to trust, save those, and let their nodes log in again.

        It also starts to watch known_hosts, because the user may trust the keys elsewhere. Keys that have changed are
        only mentioned.
        """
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
        count = plural(len(rows), "new host key")
        create_dialog = partial(Checklist, f"Trust {count}?", note, rows, verb="trust", ticked=True)
        ticked_indexes = await self._context.prompter.ask(create_dialog)

        offered_keys = list(keys)
        for index in ticked_indexes or ():
            key = offered_keys[index]
            try:
                await asyncio.to_thread(key.trust)
            except GridtuiError as error:
                self._app.warn(plain(str(error)))
            waiting_nodes = keys[key]
            for name in fleet.nodes.keys() & waiting_nodes:  # some may have left the inventory during the dialog
                fleet.live.retry(name)
