"""Remember the nodes that a reboot has broken, so that the next run does not break one more.

Each such node is stored with the keys of the problems that it already had *before*, which are not the reboot's fault,
and those of the services that it ran. Its *damage* is its other problems and its lost services, unless someone has
accepted them. In a team, the failed reboots of all members count.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from .._base import store
from ..errors import GridtuiError
from ..model import Mute, Node, duration
from ..settings import state_folder
from . import boot_services

if TYPE_CHECKING:
    from .handles import NodeHandle

_FILE = "failed-reboots.json"


class Damage(NamedTuple):
    """What remains of a failed reboot of a node."""

    node: str
    problems: Mapping[str, str]
    """The text of each problem, by its key."""
    before: Collection[str]
    reboot: Mute | None = None
    """The reboot, if we know of it only through the team."""

    def describe(self) -> str:
        reboot = "its reboot"
        if self.reboot:
            age = max(0.0, time.time() - self.reboot.since)
            reboot += f" by {self.reboot.who} {duration(age)} ago"
        return f"{self.node} has had a problem since {reboot}: {'; '.join(self.problems.values())}"

    def describe_fix(self) -> str:
        if all(key.startswith(boot_services.STOPPED) for key in self.problems):  # no alert, so nothing to acknowledge
            return "start it, or accept that with `systemctl disable`"
        return f"repair it, or run `gridtui ack {self.node}`"


async def find_damage(any_node: NodeHandle) -> dict[str, Damage]:
    """Return the damage of earlier failed reboots, by node, and forget the nodes that have recovered.

    This covers the whole inventory, which it reaches through `any_node`, and not only the selected nodes. Raises
    StateError.
    """
    inventory = any_node.inventory
    team = any_node.team
    own = await asyncio.to_thread(_read_earlier_problems, inventory.values())
    shared: dict[str, list[Mute]] = {}
    for reboot in await team.list_failed_reboots() if team else ():
        shared.setdefault(reboot.node, []).append(reboot)

    damages = {}
    for name in own | shared:
        suspect = any_node.reach(inventory[name])  # a handle on that other node
        damage = await _find_node_damage(suspect, own.get(name), shared.get(name, ()))
        if damage is None:
            continue
        if damage.problems:
            damages[name] = damage
        elif not suspect.is_dry_run and not suspect.is_stopped:  # a stop cuts the watch of its services short
            await _forget(suspect, shared.get(name, ()))
    return damages


async def _find_node_damage(suspect: NodeHandle, own: Sequence[str] | None, shared: Sequence[Mute]) -> Damage | None:
    """Return the damage of the first failed reboot that has left any. None means that we see none, but may miss it.

    `own` is what this machine has stored about the node, and `shared` are the team's failed reboots of it. Each counts,
    because the node may have been repaired, and have got new services, between two of them.
    """
    damage: Damage | None = Damage(suspect.name, problems={}, before=())
    checked = set()
    if own is not None:
        checked.add(frozenset(own))
        problems = await _find_new_problems(suspect, own)
        if problems:
            return Damage(suspect.name, problems, own)

    for reboot in shared:
        before = frozenset(dict(reboot.rules))
        if before in checked:
            continue
        checked.add(before)
        shared_damage = await _find_shared_damage(suspect, reboot)
        if shared_damage is None:
            damage = None
        elif shared_damage.problems:
            return shared_damage
    return damage


async def _find_shared_damage(suspect: NodeHandle, reboot: Mute) -> Damage | None:
    """Return the damage of a reboot that we know of through the team. None means that we see none, but may miss it."""
    before = dict(reboot.rules)
    problems = await _find_new_problems(suspect, before)
    if not problems:
        # A lost file system, for example, is noticed only by a machine that has seen the node before the reboot.
        seen_by_watcher = await suspect.list_watchers_problems(reboot.since)
        if seen_by_watcher is None:
            return None
        for key, text in select_new_problems(seen_by_watcher, before).items():
            problems[key] = f"the watcher reports: {text}"
    return Damage(suspect.name, problems, before, reboot)


async def _find_new_problems(suspect: NodeHandle, before: Collection[str]) -> dict[str, str]:
    """Return the problems that a node did not have `before`, and that nobody has accepted."""
    is_steady = await boot_services.wait_until_steady(suspect, before)
    problems = await _look_for_new_problems(suspect, before)
    if problems or is_steady:
        return problems
    has_come_up = await boot_services.wait_until_steady(suspect, before)
    return await _look_for_new_problems(suspect, before) if has_come_up else {}


async def _look_for_new_problems(suspect: NodeHandle, before: Collection[str]) -> dict[str, str]:
    problems = await suspect.list_problems(only_unaccepted=True)
    try:
        lost = await boot_services.find_lost(suspect, before)
    except GridtuiError as error:
        is_down = error.cause.is_connection  # that is among its problems, or someone has accepted it
        lost = {} if is_down else boot_services.describe_failure(error)
    if lost.keys() - problems.keys():  # the health check has not seen these yet, or they are accepted
        accepted = (await suspect.list_problems()).keys() - problems.keys()
        problems = select_new_problems(lost, accepted) | problems
    return select_new_problems(problems, before)


def select_new_problems(problems: Mapping[str, str], before: Collection[str]) -> dict[str, str]:
    """Return the problems whose keys are not in `before`. Each key maps to a text for people."""
    return {key: text for key, text in problems.items() if key not in before}


async def _forget(node: NodeHandle, shared_reboots: Sequence[Mute]) -> None:
    await asyncio.to_thread(_remove_entry, node.entry)
    if node.team:
        await node.team.forget_reboots(shared_reboots)


# ---- the file; these functions block, and raise StateError ----


def _read_earlier_problems(nodes: Iterable[Node]) -> dict[str, list[str]]:
    """Return the names of the `nodes` whose reboot has failed, each with the problems that it had before."""
    entries = _read_entries()
    return {node.name: entries[_identify(node)] for node in nodes if _identify(node) in entries}


def remember(node: Node, earlier_problems: Iterable[str]) -> None:
    """Record a failed reboot. After several, the problems from before the first one count."""
    with store.lock("failed-reboots", timeout=10):
        entries = _read_entries()
        entries.setdefault(_identify(node), list(earlier_problems))
        _write_entries(entries)


def _remove_entry(node: Node) -> None:
    with store.lock("failed-reboots", timeout=10):
        entries = _read_entries()
        entries.pop(_identify(node), None)
        _write_entries(entries)


def _identify(node: Node) -> str:
    """Return a node's key in the file. It has the address, because two inventories may share a name."""
    return f"{node.name} {node.address} {node.port or ''}".strip()


def _read_entries() -> dict[str, list[str]]:
    """Return the earlier problems by each node's key. Parts of the file that have another form are ignored."""
    document = store.read_json(state_folder() / _FILE)
    entries = document.get("nodes") if isinstance(document, dict) else None
    if not isinstance(entries, dict):
        return {}
    return {key: list(map(str, problems)) for key, problems in entries.items() if isinstance(problems, list)}


def _write_entries(entries: dict[str, list[str]]) -> None:
    store.write_json(store.ensure_state_dir() / _FILE, {"schema": 1, "nodes": entries})
