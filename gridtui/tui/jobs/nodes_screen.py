"""The nodes of all job engines, including those outside the inventory, with their free resources.

An engine runs jobs: a scheduler such as Slurm, or gridtui itself, which installs a script (the runner) on each node
over SSH. A closed node accepts no new jobs. A node is stale if the last query of its engine failed, so that its data
comes from an earlier reply. A `Span` is a text with its role, which names a style such as "dim".

A node's `closed` is the reason as a text, or empty if it is open. Its `closure` is the same reason as an enum. The
queue's restrictions are its own reasons to give a node no jobs, such as a drain.
"""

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
from ..actions import bindings
from ..fleet.usage import is_loaded
from ..kit import text
from ..kit.bars import TextLine
from ..kit.forms import MenuEntry, MenuScreen
from ..kit.lines import Lines
from ..kit.table import TableColumn
from ..kit.text import Span, StyledText
from ..node.query import REST_FACTOR
from ..page import TablePage
from .controls import toggle_drain

# The range of seconds between queries of one engine. A slow engine is asked less often.
MIN_INTERVAL = 5.0
MAX_INTERVAL = 60.0
MAX_MENU_JOBS = 100
MAX_DETAIL_JOBS = 5
JobsByNode = Mapping[tuple[str, str], Sequence[JobId]]
"""This queue's jobs for each pair of engine and node."""
_NUMBER = re.compile(r"[0-9]+")


@dataclass(frozen=True, slots=True)
class EngineListing:
    """An engine's last successful reply, and the error of the last query."""

    nodes: Sequence[EngineNode] = ()
    time: float | None = None
    error: str = ""


@dataclass(frozen=True, slots=True)
class EngineNodeRow:
    """A row of the table: one node of one engine."""

    node: EngineNode
    state: str
    closed: str
    """Why the engine, or else this queue, gives the node no jobs. It is empty for an open node."""
    jobs: Sequence[JobId]
    stale: bool
    labels: str

    def span(self, content: str, role: str = "text") -> Span:
        """Return a cell's text with its role. All cells of a stale row are faint."""
        return content, "faint" if self.stale else role


def _format_count(value: float) -> str:
    """Format a number with at most one decimal, as in `1,024` or `0.5`."""
    return f"{value:,.1f}".removesuffix(".0")


def _format_state(row: EngineNodeRow) -> Span:
    glyph, role = ("▲", "warning") if row.closed else ("●", "ok")
    prefix = "stale:" if row.stale else glyph
    return row.span(f"{prefix} {row.state}", role)


def _resource_column(title: str, name: str) -> TableColumn[EngineNodeRow]:
    """Return a column that shows `free/total` of the resource `name`: "cpus", "gpus" or "memory"."""
    unit = text.amount if name == "memory" else _format_count

    def cell(row: EngineNodeRow) -> Span:
        free = getattr(row.node, f"free_{name}")
        total = getattr(row.node, name)
        content = format_free(free, total, unit, separator="/")
        return row.span(content, "text" if free and not row.closed else "dim")

    return TableColumn(title, cell, right=True, optional=True)


COLUMNS: Sequence[TableColumn[EngineNodeRow]] = (
    TableColumn("NODE", lambda row: row.span(row.node.name), min_width=24, has_names=True),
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
    """Build the table's rows. They are sorted by engine and name, so that no row moves when its state changes.

    `restricted` has the reasons why this queue gives a node no jobs. `busy` holds the nodes with a high load.
    """
    rows = []
    for listing in listings.values():
        for node in listing.nodes:
            # A node is NOT_CONTACTED until its runner has been asked, which this screen never does. Nothing is wrong
            # with such a node, so it is not shown as closed.
            if node.closed and node.closure is not Closure.NOT_CONTACTED:
                closed = node.closed
            else:
                closed = restricted.get(node.name, "")
            state = node.state or _derive_state(node, is_closed=bool(closed), is_busy=node.name in busy)
            on_node = jobs.get((node.engine, node.name), ())
            labels = format_options(node.labels)
            rows.append(EngineNodeRow(node, state, closed, jobs=on_node, stale=bool(listing.error), labels=labels))
    return sorted(rows, key=_rank_row)


def _derive_state(node: EngineNode, is_closed: bool, is_busy: bool) -> str:
    """Return a word for the state of a node whose engine reports none."""
    if is_closed:
        return "down" if node.closure is Closure.DOWN else "closed"
    if is_busy:
        return "busy"
    if node.closure is Closure.NOT_CONTACTED:
        return "standby"  # the node is up, but its runner has not been asked
    return "ready"


def _rank_row(row: EngineNodeRow) -> tuple[bool, str, str]:
    """Return a key that sorts the schedulers' nodes first, then by engine, then by name with `n2` before `n10`."""
    node = row.node
    padded_name = _NUMBER.sub(lambda match: match[0].zfill(9), node.name)
    is_run_by_gridtui = features_of(node.engine).uses_runner
    return is_run_by_gridtui, node.engine, padded_name


def format_totals(rows: Sequence[EngineNodeRow]) -> list[StyledText]:
    """Return the summary's numbers: closed and stale nodes, and the free CPUs and GPUs of those that are not stale."""
    current = [row for row in rows if not row.stale]
    closed_count = sum(1 for row in current if row.closed)
    stale_count = len(rows) - len(current)

    chunks: list[StyledText] = []
    if closed_count:
        chunks.append(((f"{closed_count:,} closed", "warning"),))
    if stale_count:
        chunks.append(((f"{stale_count:,} stale", "warning"),))
    for label, resource in (("CPUs", "cpus"), ("GPUs", "gpus")):
        free, total = _sum_resource(current, resource)
        if total:
            amount = f"{int(free):,}/{_format_count(total)}"
            chunks.append(((amount, "text"), (f" {label} free", "dim")))
    return chunks


def _sum_resource(rows: Sequence[EngineNodeRow], resource: str) -> tuple[float, float]:
    """Return the free and the total amount of "cpus" or "gpus".

    Closed nodes have nothing free. A machine that is in two engines counts once, with the lower offer.
    """
    offers: dict[str, tuple[float, float]] = {}
    for row in rows:
        free = getattr(row.node, f"free_{resource}")
        if free is None:
            continue
        if row.closed:
            free = 0
        total = getattr(row.node, resource) or 0
        offer = (free, total)
        name = row.node.name
        if name not in offers or offer < offers[name]:
            offers[name] = offer

    all_free = sum(free for free, _ in offers.values())
    all_total = sum(total for _, total in offers.values())
    return all_free, all_total


class EngineNodesScreen(TablePage[EngineNodeRow]):
    """The screen that lists the nodes of all engines.

    The engines are queried independently of each other, and only while the page is visible.
    """

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("nodes")]
    DEFAULT_CSS = "EngineNodesScreen { #notes { height: 0; } &.-tiny #notes { display: none; } }"
    breadcrumb = "nodes"

    def __init__(self) -> None:
        super().__init__(COLUMNS, key=lambda row: (row.node.engine, row.node.name))
        self.listings: dict[str, EngineListing] = {}
        self._due: dict[str, float] = {}
        """The monotonic time of each engine's next query. An engine without an entry is due at once."""
        self._asking: set[str] = set()
        """The engines with a running query."""
        self._outdated = asyncio.Event()
        """Set when the rows must be built anew."""
        self._totals: list[StyledText] = []
        self._shown_titles = {"NODE", "STATE"}
        """The columns that are shown. A column appears with its first value, and then stays."""
        self._notes = TextLine(surface="raised", cut=True, id="notes")

    def compose(self) -> ComposeResult:
        summary, *rest = super().compose()
        yield from (summary, self._notes, *rest)

    def on_mount(self) -> None:
        self._outdated.set()
        self.run_worker(self._keep_table_current, group="engines")  # type: ignore[arg-type]

    # ---- queries ----

    def update_view(self, changed: bool) -> None:
        self._poll()
        self.show()

    def _poll(self) -> None:
        """Start a query for each engine that is due."""
        if not self.is_current:  # another screen covers this one
            return
        shows_recording = self.context.feed.replay is not None
        if shows_recording:
            return
        for engine in self.listings.keys() - self._asking:
            if self._due.get(engine, 0.0) <= time.monotonic():
                self._asking.add(engine)
                self.run_worker(partial(self._ask, engine), group="engines")  # type: ignore[arg-type]

    async def _ask(self, engine: str) -> None:
        """Query one engine for its nodes, store the reply or the error, and schedule the next query."""
        jobs = self.context.queue.jobs
        before = self.listings.get(engine, EngineListing())
        started = time.monotonic()
        # If the user asks for a refresh during the query, `action_refresh_nodes` removes this entry.
        self._due[engine] = started
        nodes: Sequence[EngineNode]
        try:
            if features_of(engine).uses_runner:
                # An offer has the free resources of a node. Without `contact`, no runner gets installed for it.
                offers = await jobs.offers(contact=False)
                nodes = [summarise_offer(offer) for offer in offers]
            else:
                nodes = await jobs.engine_nodes(engine)
            self.listings[engine] = EngineListing(nodes, self.context.clock())
        except GridtuiError as error:
            self.listings[engine] = replace(before, error=str(error))

        was_refresh_requested = engine not in self._due
        if not was_refresh_requested:
            now = time.monotonic()
            rest = REST_FACTOR * (now - started)  # the slower the engine, the longer the pause
            self._due[engine] = now + min(MAX_INTERVAL, max(MIN_INTERVAL, rest))
        self._asking.discard(engine)
        self._outdated.set()

    async def _read_queue(self) -> JobsByNode:
        """Update the list of engines and the queue's restrictions, and return the jobs that are on nodes.

        The dashboard keeps the restrictions in `queue.availability`. If the queue cannot be read, set the page's
        message and return no jobs.
        """
        queue = self.context.queue
        try:
            names = (*queue.jobs.engine_names(), SSH_ENGINE)  # gridtui's own engine is listed even if it is not in use
            self.listings = {name: self.listings.get(name, EngineListing()) for name in names}
            queue.availability = queue.jobs.node_restrictions()
            return await queue.jobs.by_node()
        except GridtuiError as error:
            self.set_message(str(error))
            return {}

    async def _keep_table_current(self) -> None:
        """Build the table anew from all replies whenever it is outdated. Runs as long as the page exists."""
        while True:
            await self._outdated.wait()
            self._outdated.clear()
            jobs = await self._read_queue()
            now = self.context.clock()
            self._poll()  # `_read_queue` may have found new engines

            restrictions = self.context.queue.availability
            restricted = {name: restriction.closed(now) for name, restriction in restrictions.items()}
            listings = dict(self.listings)
            feed = self.context.feed
            busy = {name for name in feed.fleet.nodes if is_loaded(feed.status(name))}
            rows = await asyncio.to_thread(build_rows, listings, jobs, restricted, busy)
            self._totals = await asyncio.to_thread(format_totals, rows)
            columns = await asyncio.to_thread(self._choose_columns, rows)

            # The page may have been closed while the threads ran. Then some of these three widgets are gone.
            is_being_removed = len(self.query("#summary, #notes, #detail")) < 3
            if is_being_removed:
                return
            if columns != self.table.columns:
                self.table.set_columns(columns)
            awaits_first_reply = any(listing.time is None and not listing.error for listing in listings.values())
            key = self.context.key("refresh_nodes")
            empty = f"no engine has listed a node: press {key} to ask again"
            self.set_rows(rows, "loading …" if awaits_first_reply else empty)

    def _choose_columns(self, rows: Sequence[EngineNodeRow]) -> list[TableColumn[EngineNodeRow]]:
        """Return the columns that have ever had a value. ENGINE is shown only with several engines."""
        for column in COLUMNS:
            cells = map(column.cell, rows)
            if any(content for content, _role in cells):
                self._shown_titles.add(column.title)
        engines = {row.node.engine for row in rows}
        if len(engines) < 2:
            self._shown_titles.discard("ENGINE")
        return [column for column in COLUMNS if column.title in self._shown_titles]

    # ---- display ----

    def summary(self) -> list[StyledText]:
        """Return the top line: the number of nodes, the totals, and the engines that have listed nodes."""
        count = f"{len(self.rows):,}"
        if self.filter:
            count = f"{len(self.table.rows):,} of {count}"  # the table has only the matching rows
        # All nodes of a listing have the same engine.
        engine_names = [listing.nodes[0].engine for listing in self.listings.values() if listing.nodes]
        engines = text.plain(", ".join(engine_names))
        return [(("nodes ", "title"), (count, "text")), *self._totals, ((engines, "dim"),)]

    def show(self) -> None:
        """Redraw the page, with a note above the table for each engine that has failed or not answered yet."""
        notes: list[Span] = []
        for engine, listing in self.listings.items():
            if listing.error:
                notes += self._format_error(listing)
            elif listing.time is None and self.rows:
                notes.append((f"asking {text.plain(engine)} …", "dim"))

        self._notes.styles.height = len(notes)
        styled_notes: list[StyledText] = [(note,) for note in notes]
        # Each line of the widget is a pair: the styled texts on its left, and those on its right (here none).
        lines = [([styled], ()) for styled in styled_notes]
        self._notes.show(*lines)
        super().show()

    def _format_error(self, listing: EngineListing) -> list[Span]:
        """Wrap an engine's error to at most three lines. The third holds all the rest."""
        message = listing.error
        if listing.time is not None:
            age = text.age(self.context.clock() - listing.time)
            message += f" (last reply {age} ago)"
        wrapped = text.wrap(text.plain(message), max(8, self.size.width - 2))
        lines = [*wrapped[:2], " ".join(wrapped[2:])]
        return [(line, "warning") for line in lines if line]

    def search_text(self, row: EngineNodeRow) -> str:
        """Return the text in which the filter searches for a row."""
        flags = ""
        if row.closed:
            flags += "closed "
        if row.stale:
            flags += "stale "
        if row.node.gpus:
            flags += "gpus "
        return f"{row.node.name} {row.node.engine} {row.state} {flags}{row.closed} {row.labels}"

    def default_detail(self) -> list[StyledText]:
        """Return the line below the table: the selected node's name, state, why it is closed, its jobs and labels."""
        row = self.table.selected
        if row is None:
            return []
        jobs = ""
        if row.jobs:
            jobs = "our jobs: " + " ".join(map(str, row.jobs[:MAX_DETAIL_JOBS]))
        if len(row.jobs) > MAX_DETAIL_JOBS:
            jobs += " …"
        spans = (
            (row.node.name, "strong"),
            _format_state(row),
            (row.closed, "warning"),
            (jobs, "accent"),
            (row.labels, "dim"),
        )
        return [((text.plain(content), role),) for content, role in spans if content]

    # ---- keys ----

    @property
    def selected_nodes(self) -> Sequence[str]:
        row = self.table.selected
        return [row.node.name] if row else []

    def applies(self, action: str) -> bool:
        """Return whether an action makes sense for the selected row, so that its key is offered."""
        row = self.table.selected
        if action == "open":
            return row is not None and (bool(row.jobs) or row.node.name in self.context.fleet.nodes)
        if action == "drain":
            return row is not None
        return True

    @on(Lines.Chosen)
    def action_open(self) -> None:
        """Open the selected node. A node outside the inventory has no page, so offer its jobs instead."""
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
