"""Turn a selection into nodes. If it tests live values that no monitor has, the candidates are examined first.

The functions that take `self` are also methods of `Fleet`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from .. import inventory as inventories
from ..errors import GridtuiError, LoginError, SelectionError
from ..model import (
    NOTHING,
    Node,
    find_nodes,
    login_key,
)
from ..model.metrics import FROM_COMMANDS, UPDATE_COUNTS
from .core import FleetCore

if TYPE_CHECKING:
    from ..monitor import Examination
    from ..monitor.health import Rules
    from ..monitor.oneshot import ExtraQuery
    from ..ssh import Pool


async def choose(self: FleetCore, where: str = "", exclude: str = "", *, ping_only: bool = False) -> list[str]:
    """Return the selected names in inventory order, examining nodes first if the selection needs live values.

    Without `ping_only`, such hosts are left out, and a selection of nothing else raises SelectionError.
    """
    names = await _choose(self, where, exclude)
    return names if ping_only else keep_logins(self, names)


def keep_logins(fleet: FleetCore, names: Sequence[str]) -> list[str]:
    """Leave out the hosts that are only pinged. Raises SelectionError if nothing else remains."""
    logins = [name for name in names if not fleet.nodes[name].ping_only]
    if names and not logins:
        raise SelectionError(f"cannot log in to {fleet.fold(names)}: gridtui_ping_only is set")
    return logins


async def _choose(fleet: FleetCore, where: str, exclude: str) -> list[str]:
    if fleet.monitor and (where.strip() or exclude.strip()) and _has_values(fleet, where.strip(), exclude.strip()):
        left = set(fleet.select(exclude)) if exclude.strip() else set()
        found = fleet.select(where) if where.strip() else list(fleet.nodes)
        names = [name for name in found if name not in left]
        _require_samples(fleet, where, exclude, (name for name in names if not fleet.status(name).reach.up))
        return names
    return list(await select_once(fleet, where, exclude))


def _has_values(fleet: FleetCore, where: str, exclude: str) -> bool:
    """Whether the monitor can answer yet. Just after the start, `exclude="cpu>50"` would exclude nothing."""
    chosen, required = inventories.combine_selections(where, exclude, fleet.inventory), inventories.RequiredData
    for status in map(fleet.status, chosen.candidates(fleet.inventory) if chosen.needs else ()):
        has_sample = required.SAMPLE not in chosen.needs or (status.sample and "cpu" in status.sample.metrics)
        has_sample = has_sample and all(
            status.sample and name in status.sample.metrics for name in chosen.fields & UPDATE_COUNTS
        )
        has_facts = required.FACTS not in chosen.needs or status.facts
        if status.reach.pending or (status.reach.up and not (status.node.ping_only or (has_sample and has_facts))):
            return False
    return True


async def resolve_nodes(fleet: FleetCore, names: Iterable[str] | None, where: str, exclude: str) -> list[Node]:
    wanted = await choose(fleet, where, exclude) if names is None else names
    return find_nodes(fleet.nodes, wanted)


async def unlock_sudo_passwords(fleet: FleetCore, nodes: Sequence[Node]) -> list[Node]:
    from ..inventory.become import unlock_passwords

    return await asyncio.to_thread(unlock_passwords, nodes, fleet.inventory.sources)


async def find_sudo_password(fleet: FleetCore, nodes: Sequence[Node]) -> str | None:
    """Ask for the sudo password if one of the nodes wants it. Raises GridtuiError if it is wrong."""
    from ..playbooks.remote import verify_password

    async with fleet.hold_connections() as pool:
        secret, refusals = await verify_password(await unlock_sudo_passwords(fleet, nodes), pool, fleet._ask_sudo)
    if refusals and secret is None:
        raise GridtuiError(f"sudo: the password was refused on {next(iter(refusals))}; not tried on other nodes")
    return secret


async def select_once(fleet: FleetCore, where: str, exclude: str) -> Sequence[str]:
    chosen = inventories.combine_selections(where, exclude, fleet.inventory)
    if not chosen.needs:
        return fleet.candidates(chosen)
    exams = await examine(fleet, where, exclude, sample=False)
    _require_samples(fleet, where, exclude, (name for name, exam in exams.items() if not (exam and exam.reach.up)))
    return list(exams)


def _require_samples(fleet: FleetCore, where: str, exclude: str, unmeasured: Iterable[str]) -> None:
    """A node that Prometheus does not scrape may accept SSH, and must not slip through `-x cpu>50`."""
    if fleet.prometheus and (names := list(unmeasured)):
        from ..inventory.conditions import is_live

        fields = inventories.combine_selections(where.strip(), exclude.strip()).fields - {"state", "layer"}
        if field := min(filter(is_live, fields), default=""):
            hint = "add `state=up` to the selection, or use `gridtui --source ssh`"
            raise SelectionError(f"cannot test `{field}` on {fleet.fold(names)}: no data in Prometheus", hint=hint)


async def examine(
    self: FleetCore,
    where: str = "",
    exclude: str = "",
    *,
    names: Iterable[str] | None = None,
    sample: bool = True,
    facts: bool = False,
    counters: Mapping[str, Mapping[str, Any]] | None = None,
    max_runtime: float | None = None,
    on_result: Callable[[Examination], None] | None = None,
    also: Mapping[str, ExtraQuery] = NOTHING,
    last: Container[str] = (),
    on_notice: Callable[[str, str], None] | None = None,
    rules: Mapping[str, Rules] = NOTHING,
    _rejected: Mapping[str, LoginError] = NOTHING,
) -> dict[str, Examination | None]:
    """Examine the selected nodes concurrently. Nodes not reached within `max_runtime` map to None. Raises SelectionError.

    A selection by live values is resolved after examining all its candidates. `also` maps names to an extra query; nodes in `last` log
    in after all others. `on_notice` gets the connection notices of this call in place of `note`. Nodes with `rules` also run their custom
    checks and slow queries.
    """
    from ..monitor.health import rules_by_node
    from ..monitor.oneshot import examine_nodes

    chosen = inventories.combine_selections(*((where, exclude) if names is None else ("", "")), self.inventory)
    nodes = find_nodes(self.nodes, self.candidates(chosen) if names is None else names)
    sample, facts = (
        sample or inventories.RequiredData.SAMPLE in chosen.needs,
        facts or inventories.RequiredData.FACTS in chosen.needs,
    )
    if not rules and any(name.startswith(FROM_COMMANDS) for name in chosen.fields):
        rules = rules_by_node(nodes, self.settings)
    if chosen.fields & UPDATE_COUNTS:
        rules = {name: replace(own, counts_updates=True) for name, own in rules.items()}

    def make_pool(until: float) -> Pool:
        pool = self._make_pool(until, last, on_notice)
        for name, error in _rejected.items():
            pool.logins.reject(login_key(self.nodes[name]), error)
        return pool

    timeout = self.settings.intervals.ping_timeout
    if self.prometheus:
        exams = await self.prometheus.examine(self.nodes, max_runtime)
        results: dict[str, Examination | None] = {node.name: exams[node.name] for node in nodes}
        if on_result:
            for node in nodes:
                on_result(exams[node.name])
    else:
        results = await examine_nodes(
            nodes, make_pool, sample, facts, counters or {}, also, timeout, max_runtime, on_result, rules
        )
    if not chosen.needs:
        return results
    names = chosen.resolve(self.inventory, lambda name: self.build_status(name, results.get(name)))
    return {name: results[name] for name in names if name in results}
