"""Turn a selection, such as `@web & cpu<20`, into nodes.

`where` selects nodes (the option `-w`), and `exclude` takes some of them out again (`-x`). A selection may test *live
values*, which come from the nodes and not from the inventory. A running monitor has them. Otherwise the *candidates*
(the nodes that may match) are *examined* first: gridtui connects to each and measures it once.

A parsed selection has `fields`, the names that it tests, such as `cpu`. Its `needs` are the kinds of live values that
those require: reachability, a sample or facts. `needs` is empty if the nodes do not have to be asked.

A *mute* holds back a node's alerts. `alerts.store.refresh()` reads the mutes from their file.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from .. import inventory as inventories
from ..errors import LoginError, SelectionError
from ..inventory import RequiredData
from ..model import NOTHING, Node, Status, clean, find_nodes, login_key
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
        # Without a monitor, `build_status` gives each node a status that has no measurements.
        get_status = self._live.status if self._live.monitor else self._live.build_status
        return chosen.resolve(self._access.inventory, get_status)

    def candidates(self, chosen: Selection) -> list[str]:
        """Return the nodes that may match a selection; exact if it needs no live values. Raises SelectionError."""
        self.validate(chosen)
        if chosen.needs:
            if "state" in chosen.fields and not self._live.monitor:
                self._live.alerts.store.refresh()  # the stored mutes say which nodes are asleep
            return chosen.candidates(self._access.inventory)

        # No node has to be asked, so the selection can be resolved now.
        matcher = chosen.bind(self._access.inventory)  # looks up its names, groups and labels
        is_decided_by_inventory = matcher.static is not None
        if not is_decided_by_inventory:  # it tests `state=maintenance`, which the user can also set with a mute
            self._live.alerts.store.refresh()
        return matcher.names(self._live.build_status)

    def validate(self, chosen: Selection) -> None:
        """Raise SelectionError if a selection tests an unknown custom check, or a field that Prometheus lacks."""
        for field in chosen.fields:
            if not field.startswith(f"{CHECK}."):
                continue
            name = field.split(".")[1]  # the field is `check.NAME` or `check.NAME.LABEL`
            if not any(_has_check(node, name) for node in self._access.nodes.values()):
                raise SelectionError(f"unknown check `{clean(name, 60)}`", hint="define it in gridtui_checks")

        if self._access.prometheus:  # the samples come from Prometheus instead of SSH
            from ..monitor.prometheus import require_fields

            self._access.prometheus.require_nodes()
            require_fields(chosen.fields)

    async def choose(self, where: str = "", exclude: str = "", *, ping_only: bool = False) -> list[str]:
        """Return the selected names in inventory order, examining nodes first if the selection needs live values.

        Hosts that are only pinged are left out, unless `ping_only` is set. Raises SelectionError if that leaves none.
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
        """Resolve a selection with the monitor's values if it has them, or else by examining the nodes."""
        wanted = where.strip()
        unwanted = exclude.strip()
        has_selection = bool(wanted or unwanted)  # without one, `select_once` returns all nodes and examines none
        uses_monitor = has_selection and self._live.monitor and self._has_values(wanted, unwanted)
        if not uses_monitor:
            return list(await self.select_once(where, exclude))

        excluded = set(self.select(exclude)) if unwanted else set()
        included = self.select(where) if wanted else self._access.nodes
        names = [name for name in included if name not in excluded]
        unmeasured = (name for name in names if not self._live.status(name).reach.up)
        self._require_samples(where, exclude, unmeasured)
        return names

    def _has_values(self, where: str, exclude: str) -> bool:
        """Whether the monitor has the live values for a selection yet.

        Just after its start it has none, and `exclude="cpu>50"` would exclude nothing.
        """
        chosen = inventories.combine_selections(where, exclude, self._access.inventory)
        if not chosen.needs:
            return True
        names = chosen.candidates(self._access.inventory)
        return all(_is_measured(self._live.status(name), chosen) for name in names)

    async def resolve_nodes(self, names: Iterable[str] | None, where: str, exclude: str) -> list[Node]:
        """Return the nodes with these `names`. If `names` is None, return the selected nodes."""
        wanted = await self.choose(where, exclude) if names is None else names
        return find_nodes(self._access.nodes, wanted)

    async def select_once(self, where: str, exclude: str) -> Sequence[str]:
        """Resolve a selection without the monitor. If it needs live values, examine its candidates."""
        chosen = inventories.combine_selections(where, exclude, self._access.inventory)
        if not chosen.needs:
            return self.candidates(chosen)

        # `examine` takes a sample anyway if the selection needs one. It returns only the nodes that match.
        exams = await self.examine(where, exclude, sample=False)
        unmeasured = (name for name, exam in exams.items() if not (exam and exam.reach.up))
        self._require_samples(where, exclude, unmeasured)
        return list(exams)

    def _require_samples(self, where: str, exclude: str, unmeasured: Iterable[str]) -> None:
        """Raise SelectionError if a selection tests a live value, and Prometheus has no data for a selected node.

        A node that Prometheus does not scrape may still accept SSH. It must not slip through `-x cpu>50`.
        """
        if not self._access.prometheus:
            return
        names = list(unmeasured)
        if not names:
            return
        from ..inventory.conditions import is_live

        chosen = inventories.combine_selections(where.strip(), exclude.strip())
        fields = chosen.fields - {"state", "layer"}  # these are known without data
        live_fields = sorted(field for field in fields if is_live(field))
        if live_fields:
            raise SelectionError(
                f"cannot test `{live_fields[0]}` on {inventories.fold(names)}: no data in Prometheus",
                hint="add `state=up` to the selection, or use `gridtui --source ssh`",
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
        """Examine the selected nodes concurrently, or those in `names`. Raises SelectionError.

        Nodes that are not reached within `max_runtime` map to None. A selection by live values is resolved after all
        its candidates have been examined.

        sample, facts   whether to collect these
        counters        each node's counters from an earlier examination, from which rates are computed
        on_result       gets each examination as soon as it is done
        also            an extra query for some nodes, by name
        last            the names of the nodes that log in after all others
        on_notice       gets the node and the text of each connection notice, which is otherwise an alarm
        rules           health rules by node; these nodes also run their custom checks and slow queries
        _rejected       the error of each node whose login has failed before, and is not tried again
        """
        from ..monitor.oneshot import examine_nodes

        if names is None:
            chosen = inventories.combine_selections(where, exclude, self._access.inventory)
            names = self.candidates(chosen)
        else:
            chosen = inventories.combine_selections("", "", self._access.inventory)  # a selection that tests nothing
        nodes = find_nodes(self._access.nodes, names)

        # Also collect whatever the selection tests.
        sample = sample or RequiredData.SAMPLE in chosen.needs
        facts = facts or RequiredData.FACTS in chosen.needs
        rules = self._extend_rules(rules, chosen, nodes)

        def make_pool(until: float) -> Pool:
            """Create a pool for the deadline `until`, which does not repeat the rejected logins."""
            pool = self._access.make_pool(until, last, on_notice)
            for name, error in _rejected.items():
                login = login_key(self._access.nodes[name])
                pool.logins.pause(login, error)
            return pool

        if self._access.prometheus:
            exams = await self._access.prometheus.examine(self._access.nodes, max_runtime)
            results: dict[str, Examination | None] = {node.name: exams[node.name] for node in nodes}
            if on_result:
                for node in nodes:
                    on_result(exams[node.name])
        else:
            ping_timeout = self._access.settings.intervals.ping_timeout
            results = await examine_nodes(
                nodes, make_pool, sample, facts, counters or {}, also, ping_timeout, max_runtime, on_result, rules
            )

        if not chosen.needs:
            return results
        # The examined nodes were only candidates. Their new values now show which of them match.
        selected = chosen.resolve(self._access.inventory, lambda name: self._live.build_status(name, results.get(name)))
        return {name: results[name] for name in selected if name in results}

    def _extend_rules(
        self, rules: Mapping[str, Rules], chosen: Selection, nodes: Sequence[Node]
    ) -> Mapping[str, Rules]:
        """Return rules, by node, that make an examination run the extra commands whose results a selection tests."""
        from ..monitor.health import rules_by_node

        # Fields such as `smart.*` and `check.*` need a command of their own, which runs only for a node with rules.
        # `reboot` needs one on a node with a new kernel.
        if not rules and any(field.startswith(FROM_COMMANDS) or field == "reboot" for field in chosen.fields):
            rules = rules_by_node(nodes, self._access.settings)
        if chosen.fields & UPDATE_COUNTS:  # counting updates takes seconds, so it must be asked for
            rules = {name: replace(node_rules, counts_updates=True) for name, node_rules in rules.items()}
        return rules


def _has_check(node: Node, name: str) -> bool:
    return any(check.name == name for check in node.checks)


def _is_measured(status: Status, chosen: Selection) -> bool:
    """Whether a node's status has all the values that a selection tests, or cannot be expected to get them."""
    if status.reach.pending:  # the node has not been observed yet
        return False
    if not status.reach.up or status.node.ping_only:
        return True

    metrics = status.sample.metrics if status.sample else NOTHING
    if RequiredData.SAMPLE in chosen.needs and "cpu" not in metrics:  # the CPU usage needs two samples
        return False
    if RequiredData.FACTS in chosen.needs and not status.facts:
        return False
    if "reboot" in chosen.fields and status.sample and status.sample.parts.get("pending"):
        return False  # the command that looks at a new kernel may not have run yet
    return all(name in metrics for name in chosen.fields & UPDATE_COUNTS)
