"""Turn a selection into nodes. If it tests live values that no monitor has, the candidates are examined first."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from .. import inventory as inventories
from ..errors import LoginError, SelectionError
from ..inventory import RequiredData
from ..model import NOTHING, Node, clean, find_nodes, login_key
from ..model.metrics import CHECK, FROM_COMMANDS, UPDATE_COUNTS
from .access import NodeAccess
from .live import LiveState

if TYPE_CHECKING:
    from ..inventory.selections import Selection
    from ..monitor import Examination
    from ..monitor.health import Rules
    from ..monitor.oneshot import ExtraQuery
    from ..ssh import Pool


class NodeSelector:
    """Resolves selections such as `@web & cpu<20`, and examines nodes once."""

    def __init__(self, access: NodeAccess, live: LiveState) -> None:
        self._access = access
        self._live = live

    def select(self, text: str) -> list[str]:
        """Resolve a selection against current values, in inventory order. Raises SelectionError."""
        chosen = inventories.select(text, self._access.inventory)
        self.validate(chosen)
        live = self._live
        return chosen.resolve(self._access.inventory, live.status if live.monitor else live.build_status)

    def candidates(self, chosen: Selection) -> list[str]:
        """Return the nodes that may match a selection; exact if it needs no live values. Raises SelectionError."""
        self.validate(chosen)
        if chosen.needs:
            if "state" in chosen.fields and not self._live.monitor:  # depends on sleep
                self._live.alerts.store.refresh()
            return chosen.candidates(self._access.inventory)
        matcher = chosen.bind(self._access.inventory)
        if matcher.static is None:  # depends on maintenance
            self._live.alerts.store.refresh()
        return matcher.names(self._live.build_status)

    def validate(self, chosen: Selection) -> None:
        for name in (field.split(".")[1] for field in chosen.fields if field.startswith(f"{CHECK}.")):
            if not any(check.name == name for node in self._access.nodes.values() for check in node.checks):
                raise SelectionError(f"unknown check `{clean(name, 60)}`", hint="define it in gridtui_checks")
        if self._access.prometheus:
            from ..monitor.prometheus import require_fields

            self._access.prometheus.require_nodes()
            require_fields(chosen.fields)

    async def choose(self, where: str = "", exclude: str = "", *, ping_only: bool = False) -> list[str]:
        """Return the selected names in inventory order, examining nodes first if the selection needs live values.

        Without `ping_only`, such hosts are left out, and a selection of nothing else raises SelectionError.
        """
        names = await self._choose(where, exclude)
        return names if ping_only else self.keep_logins(names)

    def keep_logins(self, names: Sequence[str]) -> list[str]:
        """Leave out the hosts that are only pinged. Raises SelectionError if nothing else remains."""
        logins = [name for name in names if not self._access.nodes[name].ping_only]
        if names and not logins:
            raise SelectionError(f"cannot log in to {inventories.fold(names)}: gridtui_ping_only is set")
        return logins

    async def _choose(self, where: str, exclude: str) -> list[str]:
        wanted = where.strip()
        unwanted = exclude.strip()
        if self._live.monitor and (wanted or unwanted) and self._has_values(wanted, unwanted):
            excluded = set(self.select(exclude)) if unwanted else set()
            names = [name for name in (self.select(where) if wanted else self._access.nodes) if name not in excluded]
            self._require_samples(where, exclude, (name for name in names if not self._live.status(name).reach.up))
            return names
        return list(await self.select_once(where, exclude))

    def _has_values(self, where: str, exclude: str) -> bool:
        """Whether the monitor can answer yet. Just after the start, `exclude="cpu>50"` would exclude nothing."""
        chosen = inventories.combine_selections(where, exclude, self._access.inventory)
        for status in map(self._live.status, chosen.candidates(self._access.inventory) if chosen.needs else ()):
            has_sample = RequiredData.SAMPLE not in chosen.needs or (status.sample and "cpu" in status.sample.metrics)
            has_sample = has_sample and all(
                status.sample and name in status.sample.metrics for name in chosen.fields & UPDATE_COUNTS
            )
            has_facts = RequiredData.FACTS not in chosen.needs or status.facts
            if status.reach.pending or (status.reach.up and not (status.node.ping_only or (has_sample and has_facts))):
                return False
        return True

    async def resolve_nodes(self, names: Iterable[str] | None, where: str, exclude: str) -> list[Node]:
        wanted = await self.choose(where, exclude) if names is None else names
        return find_nodes(self._access.nodes, wanted)

    async def select_once(self, where: str, exclude: str) -> Sequence[str]:
        chosen = inventories.combine_selections(where, exclude, self._access.inventory)
        if not chosen.needs:
            return self.candidates(chosen)
        exams = await self.examine(where, exclude, sample=False)
        self._require_samples(where, exclude, (name for name, exam in exams.items() if not (exam and exam.reach.up)))
        return list(exams)

    def _require_samples(self, where: str, exclude: str, unmeasured: Iterable[str]) -> None:
        """A node that Prometheus does not scrape may accept SSH, and must not slip through `-x cpu>50`."""
        if self._access.prometheus and (names := list(unmeasured)):
            from ..inventory.conditions import is_live

            fields = inventories.combine_selections(where.strip(), exclude.strip()).fields - {"state", "layer"}
            field = min(filter(is_live, fields), default="")
            if field:
                hint = "add `state=up` to the selection, or use `gridtui --source ssh`"
                raise SelectionError(
                    f"cannot test `{field}` on {inventories.fold(names)}: no data in Prometheus", hint=hint
                )

    async def examine(
        self,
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

        chosen = inventories.combine_selections(
            *((where, exclude) if names is None else ("", "")), self._access.inventory
        )
        nodes = find_nodes(self._access.nodes, self.candidates(chosen) if names is None else names)
        sample = sample or RequiredData.SAMPLE in chosen.needs
        facts = facts or RequiredData.FACTS in chosen.needs
        if not rules and any(name.startswith(FROM_COMMANDS) for name in chosen.fields):
            rules = rules_by_node(nodes, self._access.settings)
        if chosen.fields & UPDATE_COUNTS:
            rules = {name: replace(own, counts_updates=True) for name, own in rules.items()}

        def make_pool(until: float) -> Pool:
            pool = self._access.make_pool(until, last, on_notice)
            for name, error in _rejected.items():
                pool.logins.reject(login_key(self._access.nodes[name]), error)
            return pool

        timeout = self._access.settings.intervals.ping_timeout
        if self._access.prometheus:
            exams = await self._access.prometheus.examine(self._access.nodes, max_runtime)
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
        names = chosen.resolve(self._access.inventory, lambda name: self._live.build_status(name, results.get(name)))
        return {name: results[name] for name in names if name in results}
