"""The nodes of all job engines, including those outside the inventory, with their free resources."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import ClassVar

from textual import on
from textual.app import ComposeResult
from textual.binding import BindingType

from ...errors import GridtuiError
from ...jobs.model import Closure, EngineNode, JobId
from ...jobs.summaries import format_free, format_options, summarise_offer
from ...model.engines import SSH_ENGINE, features_of
from ..actions import BY_NAME, bindings
from ..fleet.usage import is_loaded
from ..kit import text
from ..kit.bars import KeyBar, TextLine, key_bar_actions
from ..kit.forms import MenuEntry, MenuScreen
from ..kit.lines import Lines
from ..kit.table import TableColumn
from ..kit.text import Span, StyledText
from ..node.query import REST_FACTOR
from ..page import TablePage
from .controls import toggle_drain

MIN_INTERVAL, MAX_INTERVAL = 5.0, 60.0
"""Seconds between queries of one engine. A slow engine is asked less often."""
MAX_MENU_JOBS = 100
JobsByNode = Mapping[tuple[str, str], Sequence[JobId]]
_NUMBER = re.compile(r"[0-9]+")


@dataclass(frozen=True, slots=True)
class EngineListing:
    """An engine's last successful reply, and the error of the last query."""

    nodes: Sequence[EngineNode] = ()
    time: float | None = None
    error: str = ""


@dataclass(frozen=True, slots=True)
class EngineNodeRow:
    node: EngineNode
    state: str
    closed: str
    """The reason of the engine, or else of this queue."""
    jobs: Sequence[JobId]
    stale: bool
    labels: str

    def span(self, content: str, role: str = "text") -> Span:
        return content, "faint" if self.stale else role


def _format_count(value: float) -> str:
    return f"{value:,.1f}".removesuffix(".0")


def _format_state(row: EngineNodeRow) -> Span:
    glyph, role = ("▲", "warning") if row.closed else ("●", "ok")
    return row.span(f"stale: {row.state}" if row.stale else f"{glyph} {row.state}", role)


def _resource_column(title: str, name: str) -> TableColumn[EngineNodeRow]:
    unit = text.amount if name == "memory" else _format_count

    def cell(row: EngineNodeRow) -> Span:
        free = getattr(row.node, f"free_{name}")
        content = format_free(free, getattr(row.node, name), unit, "/")
        return row.span(content, "text" if free and not row.closed else "dim")

    return TableColumn(title, cell, right=True, optional=True)


COLUMNS: Sequence[TableColumn[EngineNodeRow]] = (
    TableColumn("NODE", lambda row: row.span(row.node.name), min_width=24),
    TableColumn("ENGINE", lambda row: row.span(row.node.engine, "dim"), min_width=6, optional=True),
    TableColumn("STATE", _format_state, min_width=10),
    TableColumn("JOBS", lambda row: row.span(str(len(row.jobs) or ""), "accent"), right=True, optional=True),
    _resource_column("FREE CPU", "cpus"),
    _resource_column("FREE GPU", "gpus"),
    _resource_column("FREE MEM", "memory"),
    TableColumn("WHY CLOSED", lambda row: row.span(row.closed), min_width=17),
    TableColumn("LABELS", lambda row: row.span(row.labels, "dim"), min_width=30, optional=True),
)


def build_rows(
    listings: Mapping[str, EngineListing], jobs: JobsByNode, restricted: Mapping[str, str], busy: Container[str] = ()
) -> list[EngineNodeRow]:
    """Sort by engine and name, so that no row moves when its state changes. `restricted` has this queue's reasons by node."""
    rows = []
    for listing in listings.values():
        for node in listing.nodes:
            is_new = node.closure is Closure.NOT_CONTACTED  # watching installs no runner
            closed = ("" if is_new else node.closed) or restricted.get(node.name, "")
            opened = "busy" if node.name in busy else "standby" if is_new else "ready"
            unavailable = "down" if node.closure is Closure.DOWN else "closed"
            state = node.state or (unavailable if closed else opened)
            on_node = jobs.get((node.engine, node.name), ())
            rows.append(EngineNodeRow(node, state, closed, on_node, bool(listing.error), format_options(node.labels)))
    return sorted(
        rows,
        key=lambda row: (
            features_of(row.node.engine).uses_runner,
            row.node.engine,
            _NUMBER.sub(lambda match: match[0].zfill(9), row.node.name),
        ),
    )


def format_totals(rows: Sequence[EngineNodeRow]) -> list[StyledText]:
    """Closed nodes offer nothing, and stale ones are not counted. A machine in two engines counts once, with the lower offer."""
    current = [row for row in rows if not row.stale]
    counts = {"closed": sum(bool(row.closed) for row in current), "stale": len(rows) - len(current)}
    chunks: list[StyledText] = [((f"{count:,} {word}", "warning"),) for word, count in counts.items() if count]
    for label, name in (("CPUs", "cpus"), ("GPUs", "gpus")):
        machines: dict[str, tuple[float, float]] = {}
        for row in current:
            free = getattr(row.node, f"free_{name}")
            if free is not None:
                offer = 0 if row.closed else free, getattr(row.node, name) or 0
                machines[row.node.name] = min(offer, machines.get(row.node.name, offer))
        total = sum(total for _, total in machines.values())
        if total:
            free = sum(free for free, _ in machines.values())
            chunks.append(((f"{int(free):,}/{_format_count(total)}", "text"), (f" {label} free", "dim")))
    return chunks


class EngineNodesScreen(TablePage[EngineNodeRow]):
    """Engines are queried independently of each other, and only while the page is visible."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("nodes")]
    DEFAULT_CSS = "EngineNodesScreen { #notes { height: 0; } &.-tiny #notes { display: none; } }"
    breadcrumb = "nodes"

    def __init__(self) -> None:
        super().__init__(COLUMNS, lambda row: (row.node.engine, row.node.name))
        self.listings: dict[str, EngineListing] = {}
        self._due: dict[str, float] = {}
        self._asking: set[str] = set()
        self._outdated = asyncio.Event()
        self._totals: list[StyledText] = []
        self._titles = {"NODE", "STATE"}
        """Columns appear with their first value, and then stay."""
        self._notes = TextLine("raised", cut=True, id="notes")

    def compose(self) -> ComposeResult:
        summary, *rest = super().compose()
        yield from (summary, self._notes, *rest)

    def on_mount(self) -> None:
        keys = key_bar_actions("nodes")
        self.query_one(KeyBar).set_actions([keys[0], BY_NAME["drain"], *keys[1:]])
        self._outdated.set()
        self.run_worker(self._merge, group="engines")  # type: ignore[arg-type]

    # ---- queries ----

    def update_view(self, changed: bool) -> None:
        self._poll()
        self.show()

    def _poll(self) -> None:
        if not self.is_current or self.context.feed.replay is not None:
            return
        for engine in self.listings.keys() - self._asking:
            if self._due.get(engine, 0.0) <= time.monotonic():
                self._asking.add(engine)
                self.run_worker(partial(self._ask, engine), group="engines")  # type: ignore[arg-type]

    async def _ask(self, engine: str) -> None:
        jobs = self.context.queue.jobs
        before = self.listings.get(engine, EngineListing())
        started = self._due[engine] = time.monotonic()
        try:
            nodes = (
                [*map(summarise_offer, await jobs.offers(contact=False))]
                if features_of(engine).uses_runner
                else await jobs.engine_nodes(engine)
            )
            self.listings[engine] = EngineListing(nodes, self.context.clock())
        except GridtuiError as error:
            self.listings[engine] = replace(before, error=str(error))
        if engine in self._due:  # otherwise a refresh was requested meanwhile
            now = time.monotonic()
            self._due[engine] = now + min(MAX_INTERVAL, max(MIN_INTERVAL, REST_FACTOR * (now - started)))
        self._asking.discard(engine)
        self._outdated.set()

    async def _read_queue(self) -> JobsByNode:
        """Update the engines and the restrictions, and return the jobs that are on nodes."""
        queue = self.context.queue
        try:
            names = (*queue.jobs.engine_names(), SSH_ENGINE)
            self.listings = {name: self.listings.get(name, EngineListing()) for name in names}
            queue.availability = queue.jobs.node_restrictions()
            return await queue.jobs.by_node()
        except GridtuiError as error:
            self.set_message(str(error))
            return {}

    async def _merge(self) -> None:
        while await self._outdated.wait():
            self._outdated.clear()
            jobs = await self._read_queue()
            now = self.context.clock()
            self._poll()
            restricted = {
                name: restriction.closed(now) for name, restriction in self.context.queue.availability.items()
            }
            listings = dict(self.listings)
            feed = self.context.feed
            busy = {name for name in feed.fleet.nodes if is_loaded(feed.status(name))}
            rows = await asyncio.to_thread(build_rows, listings, jobs, restricted, busy)
            self._totals = await asyncio.to_thread(format_totals, rows)
            columns = await asyncio.to_thread(self._choose_columns, rows)
            if len(self.query("#summary, #notes, #detail")) < 3:
                return  # the page is being removed
            if columns != self.table.columns:
                self.table.set_columns(columns)
            waiting = any(listing == EngineListing() for listing in listings.values())
            empty = f"no engine has listed a node: press {self.context.key('refresh_nodes')} to ask again"
            self.set_rows(rows, "loading …" if waiting else empty)

    def _choose_columns(self, rows: Sequence[EngineNodeRow]) -> list[TableColumn[EngineNodeRow]]:
        self._titles |= {column.title for column in COLUMNS if any(column.cell(row)[0] for row in rows)}
        if len({row.node.engine for row in rows}) < 2:
            self._titles.discard("ENGINE")
        return [column for column in COLUMNS if column.title in self._titles]

    # ---- display ----

    def summary(self) -> list[StyledText]:
        count = f"{len(self.table.rows):,} of " * bool(self.filter) + f"{len(self.rows):,}"
        engines = text.plain(", ".join(listing.nodes[0].engine for listing in self.listings.values() if listing.nodes))
        return [(("nodes ", "title"), (count, "text")), *self._totals, ((engines, "dim"),)]

    def show(self) -> None:
        notes: list[Span] = []
        for engine, listing in self.listings.items():
            if listing.error:
                age = (
                    "" if listing.time is None else f" (last reply {text.age(self.context.clock() - listing.time)} ago)"
                )
                lines = text.wrap(text.plain(listing.error + age), max(8, self.size.width - 2))
                notes += [(line, "warning") for line in (*lines[:2], " ".join(lines[2:])) if line]
            elif listing.time is None and self.rows:
                notes.append((f"asking {text.plain(engine)} …", "dim"))
        self._notes.styles.height = len(notes)
        self._notes.show(*(([(note,)], ()) for note in notes))
        super().show()

    def search_text(self, row: EngineNodeRow) -> str:
        flags = "closed " * bool(row.closed) + "stale " * row.stale + "gpus " * bool(row.node.gpus)
        return f"{row.node.name} {row.node.engine} {row.state} {flags}{row.closed} {row.labels}"

    def default_detail(self) -> list[StyledText]:
        row = self.table.selected
        if row is None:
            return []
        ids = " ".join(map(str, row.jobs[:5])) + " …" * (len(row.jobs) > 5)
        spans = (
            (row.node.name, "strong"),
            _format_state(row),
            (row.closed, "warning"),
            (ids and f"our jobs: {ids}", "accent"),
            (row.labels, "dim"),
        )
        return [((text.plain(content), role),) for content, role in spans if content]

    # ---- keys ----

    @property
    def selected_nodes(self) -> Sequence[str]:
        row = self.table.selected
        return [row.node.name] if row else []

    def applies(self, action: str) -> bool:
        row = self.table.selected
        if action == "open":
            return row is not None and (bool(row.jobs) or row.node.name in self.context.fleet.nodes)
        return row is not None or action != "drain"

    @on(Lines.Chosen)
    def action_open(self) -> None:
        """A node outside the inventory has no page, so offer its jobs."""
        row = self.table.selected
        navigator = self.context.navigator
        if row is None:
            return
        if row.node.name in self.context.fleet.nodes:
            navigator.open_node(row.node.name)
        elif row.jobs:
            entries = [MenuEntry(f"job {id}", partial(navigator.open_job, id)) for id in row.jobs[:MAX_MENU_JOBS]]
            self.app.push_screen(MenuScreen(f"Jobs on {row.node.name}", entries))
        else:
            self.show_message(f"{row.node.name} is not in the inventory and has no jobs of this queue", "text")

    def action_refresh_nodes(self) -> None:
        self._due.clear()
        self._outdated.set()

    def action_drain(self) -> None:
        def report(message: str, role: str) -> None:
            self.show_message(message, role)
            self.action_refresh_nodes()

        row = self.table.selected
        if row:
            toggle_drain(self.context, row.node.name, report)
