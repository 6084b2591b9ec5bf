"""The logs of many nodes in one stream. Nodes are read only while the page is open."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from contextlib import aclosing
from dataclasses import replace
from functools import partial
from typing import ClassVar

from textual import on
from textual.app import ComposeResult
from textual.binding import BindingType
from textual.widgets import Input

from ...errors import GridtuiError, UsageError
from ...ops.logs.model import PRIORITIES, LogLine, LogNotice, LogQuery, count_backlog, format_time
from ..actions import bindings
from ..kit.bars import KeyBar, TextLine, key_bar_actions
from ..kit.completion import complete_path
from ..kit.forms import FormField, FormScreen, FormValues, MenuEntry, MenuScreen
from ..kit.inputs import CompletingInput
from ..kit.lines import Lines
from ..kit.storage import InputHistory
from ..kit.text import StyledText, fit, plain, plural, strip_address
from ..page import DetailPage
from . import sources
from .buffer import MAX_ROWS, LogBuffer, LogFilter, format_rows, save_rows
from .view import LogLines

REDRAW_INTERVAL = 0.25
BACKLOG_LINES = 300
PROBLEM_LINES = 3
_HINTS = {"search": 'filter: word  one|other  !excluded  "a phrase"', "highlight": 'highlight: word  "a phrase"'}


class LogsScreen(DetailPage):
    BINDINGS: ClassVar[list[BindingType]] = [*bindings("logs")]
    DEFAULT_CSS = """
    LogsScreen {
        #summary, #detail, #keys { height: 1; }
        #list { height: 1fr; }
        #search, #highlight { display: none; height: 1; border: none; padding: 0 1; background: $panel; }
        #search:focus, #highlight:focus { border: none; background-tint: $foreground 0%; }
        &.-tiny #detail, &.-tiny #keys, &.-tiny #problems { display: none; }
    }
    """

    def __init__(self, nodes: Sequence[str], query: LogQuery) -> None:
        super().__init__()
        self.names = list(nodes)
        self.log_query = query
        self.buffer, self.lines = LogBuffer(), LogLines(lambda: self.context.clock())
        self._highlight = LogFilter()
        self._states: dict[tuple[str, str], LogNotice] = {}
        self._problems: list[tuple[str, str]] = []
        """Node and message."""
        self._reading = self._stale = False
        self._node_set = ""

    def compose(self) -> ComposeResult:
        history = InputHistory()  # not stored: search terms may contain secrets
        yield TextLine("raised", cut=True, id="summary")
        yield TextLine("raised", cut=True, id="problems")
        yield self.lines
        for name, hint in _HINTS.items():
            close = partial(self._close_box, name)
            yield CompletingInput(lambda text: (), close, partial(close, ""), lambda: history, hint, id=name)
        yield TextLine("raised", cut=True, id="detail")
        yield KeyBar(key_bar_actions("logs"), self.context.keys, id="keys")

    @property
    def breadcrumb(self) -> str:
        return "logs"

    @property
    def selected_nodes(self) -> Sequence[str]:
        row = self.lines.selected
        return [row.line.node] if row and row.line.node in self.context.fleet.nodes else []

    @property
    def selected_time(self) -> float | None:
        return row.line.time if self.lines.paused and (row := self.lines.selected) else None

    def copy_choices(self) -> Sequence[tuple[str, str | Callable[[], str]]]:
        return [("all listed lines", lambda: format_rows(self.buffer.shown))] if self.buffer.shown else []

    def applies(self, action: str) -> bool:
        if action in ("next_match", "previous_match"):
            return bool(self._highlight.words)
        if action in ("log_problems", "reload_log"):
            return bool(self._problems)
        if action in ("save_log", "wrap_lines", "show_node", "highlight_words"):
            return bool(self.lines.count)
        return True

    # ---- reading ----

    def on_mount(self) -> None:
        self.set_focus(self.lines)
        self.set_interval(REDRAW_INTERVAL, self._redraw)

    def on_screen_resume(self) -> None:
        if not self._reading:
            self._start()

    def on_screen_suspend(self) -> None:
        if self not in self.app.screen_stack:
            self._reading = False
            self.workers.cancel_group(self, "logs")

    def _start(self) -> None:
        if self.context.refuses("logs"):
            return
        self._reading = True
        self._states = {}
        self.lines.paused = False
        self._node_set = plain(self.context.fleet.fold(self.names))
        self.buffer.clear()
        self.lines.set_nodes(self.names)
        self.run_worker(self._read, group="logs", exclusive=True)  # type: ignore[arg-type]
        self.show_message("")

    async def _read(self) -> None:
        fleet = self.context.fleet
        query = replace(self.log_query, follow=self.log_query.until is None, merge_backlog=False)
        if query.lines is None and query.since is None:
            query = replace(query, lines=min(BACKLOG_LINES, MAX_ROWS // len(self.names)))
        try:
            if query.files and (reason := self.context.browser_refusal("follow_file")):
                raise UsageError(reason)
            async with aclosing(fleet.queries.logs(query, names=self.names, on_notice=self._on_notice)) as batches:
                async for batch in batches:
                    self.buffer.add(batch)
                    self._stale = True
                    while self.buffer.is_full:  # noqa: ASYNC110 - until `_redraw`; further lines wait on the nodes
                        await asyncio.sleep(REDRAW_INTERVAL)
        except GridtuiError as error:
            for name in self.names:
                self._on_notice(LogNotice(name, "", "failed", str(error)))

    def _on_notice(self, notice: LogNotice) -> None:
        self._stale = True
        if notice.kind != "info":
            self._states[notice.node, notice.source] = notice
            return
        self.buffer.dropped += notice.dropped
        if not self.buffer.is_full:
            self.buffer.add([LogLine(self.context.clock(), notice.node, "gridtui", notice.text, 4)])

    # ---- drawing ----

    def _redraw(self) -> None:
        if self._stale and self.is_active:
            self.show()

    def show(self) -> None:
        self._stale = False
        if not self.lines.paused:
            self.buffer.flush()
        ready = {notice.node for notice in self._states.values() if notice.kind == "ready"}
        connecting = self._show_problems()
        if self.buffer.rows:
            empty = f"nothing matches `{self.subview}`"
        elif connecting:
            empty = "connecting…"
        else:
            empty = f"{'no lines' + ' yet' * (self.log_query.until is None) if ready else 'cannot read this log'}; {self.context.key('log_source')} changes the source"
        self.lines.placeholder = ((plain(empty), "dim"),)
        self.lines.set_rows(self.buffer.shown)
        self.query_one("#summary", TextLine).show((self._summary(len(ready), connecting), self.status_chunks()))
        self.show_detail()
        self.show_keys()

    def _show_problems(self) -> int:
        """Return the number of nodes that are still connecting."""
        fleet = self.context.fleet
        reported = {
            (notice.node, f"unreachable: {strip_address(notice.text)}" if notice.kind == "unreachable" else notice.text)
            for notice in self._states.values()
            if notice.text
        }
        silent = set(self.names) - {node for node, _ in self._states}
        down = {name for name in silent if name in fleet.nodes and fleet.live.status(name).reach.failed}
        problems: dict[str, set[str]] = {}
        self._problems = sorted(reported | {(name, "unreachable") for name in down})
        unreachable = set(down)
        for notice in sorted(self._states.values(), key=lambda notice: (notice.node, notice.text)):
            if notice.text and notice.kind == "unreachable":
                unreachable.add(notice.node)
            elif notice.text:
                problems.setdefault(notice.text, set()).add(notice.node)
        if unreachable:
            problems["unreachable"] = unreachable
        rows: list[list[StyledText]] = []
        for text, names in list(problems.items())[:PROBLEM_LINES]:
            label = plain(fleet.fold(names))
            rows.append(
                [((f"▲ {label if len(label) <= 30 else plural(len(names), 'node')}", "warning"),), ((text, "text"),)]
            )
        if len(problems) > PROBLEM_LINES:
            more = len(problems) - PROBLEM_LINES + 1
            rows[-1] = [((f"▲ {more} more problems; {self.context.key('log_problems')} lists them", "warning"),)]
        panel = self.query_one("#problems", TextLine)
        panel.styles.height = len(rows)
        panel.show(*((row, ()) for row in rows))
        return len(silent - down)

    def _summary(self, ready: int, connecting: int) -> list[StyledText]:
        query = self.log_query
        waiting = len(self.buffer.waiting)
        total = len(self.names)
        state = ("▸ following", "ok") if ready and query.until is None else ("", "text")
        if self.lines.paused:
            state = (f"‖ paused, {waiting:,}{'+' * self.buffer.is_full} new" if waiting else "‖ paused", "warning")
        spans = [
            (fit(sources.describe_query(query), self.size.width // 3).rstrip(), "title"),
            state,
            (query.priority and f"{query.priority} or worse", "accent"),
            ("" if query.since is None else f"since {format_time(query.since)[5:16]}", "accent"),
            ("" if query.until is None else f"until {format_time(query.until)[5:19]}", "accent"),
            ("" if total == 1 else f"{ready} of {total} nodes" if ready < total else f"{total} nodes", "text"),
            (f"{connecting} connecting" if connecting else "", "dim"),
            (self._node_set, "dim"),
        ]
        return [(span,) for span in spans if span[0]]

    def default_detail(self) -> list[StyledText]:
        buffer = self.buffer
        matching = f"{len(buffer.shown):,} of " if self.subview else ""
        spans = [(f"{matching}{len(buffer.rows):,} line{'s' * (len(buffer.rows) != 1)}", "text")]
        spans += [(f"{buffer.dropped:,} dropped", "warning")] if buffer.dropped else []
        spans += [(f"{self.context.key('pause_log')} resumes", "accent")] if self.lines.paused else []
        row = self.lines.selected
        if row:
            line = row.line
            level = "" if line.priority is None else PRIORITIES[line.priority]
            spans.append((plain(f"{format_time(line.time)}  {line.node}  {line.source}  {level}"), "dim"))
        return [(span,) for span in spans]

    @on(Lines.Moved)
    def _clear_message(self) -> None:
        self.show_message("")

    # ---- filter and highlight ----

    @property
    def subview(self) -> str:
        return self.buffer.filter.text

    def close_subview(self) -> None:
        self._close_box("search", "")

    def action_filter_lines(self) -> None:
        self._open_box("search", self.subview)

    def action_highlight_words(self) -> None:
        self._open_box("highlight", self._highlight.text)

    def _open_box(self, name: str, text: str) -> None:
        box = self.query_one(f"#{name}", CompletingInput)
        box.display = True
        self.set_focus(box)
        box.start(text)

    def _close_box(self, name: str, text: str) -> None:
        box = self.query_one(f"#{name}", CompletingInput)
        box.display = False
        box.history.remember(text, kept=False)
        self.set_focus(self.lines)
        self._set_words(name, text)

    @on(Input.Changed, "#search, #highlight")
    def _typed(self, event: Input.Changed) -> None:
        if event.input.display:
            self._set_words(event.input.id, event.input.value)

    def _set_words(self, name: str | None, text: str) -> None:
        if name == "highlight":
            self._highlight = LogFilter(text.strip())
        elif text.strip() != self.subview:
            self.buffer.set_filter(text.strip())
        self.lines.set_marks(self.buffer.filter, self._highlight)
        self.show_message("")
        self.show_breadcrumbs()

    def action_next_match(self, step: int = 1) -> None:
        rows = self.lines.rows
        start = self.lines.row_index(self.lines.cursor)
        words = self._highlight.words
        for distance in range(1, len(rows) + 1):
            at = (start + step * distance) % len(rows)
            if any(word in rows[at].searched for word in words):
                self.lines.select_row(at)
                return
        self.show_message("no highlighted line", "warning")

    def action_previous_match(self) -> None:
        self.action_next_match(-1)

    # ---- other actions ----

    def action_pause_log(self) -> None:
        self.lines.paused = not self.lines.paused
        self.show_message("")

    @on(Lines.Chosen)
    def action_wrap_lines(self) -> None:
        self.lines.wrapped = not self.lines.wrapped
        self.show()

    def action_shift_left(self) -> None:
        self.lines.shift(-1)

    def action_shift_right(self) -> None:
        self.lines.shift(1)

    def action_show_node(self) -> None:
        for name in self.selected_nodes:
            self._open_node(name)

    def _open_node(self, name: str) -> None:
        if name in self.context.fleet.nodes:
            self.context.navigator.open_node(name)

    def action_log_problems(self) -> None:
        entries = [MenuEntry(name, partial(self._open_node, name), text) for name, text in self._problems]
        if entries:
            self.app.push_screen(MenuScreen("Problems", entries))

    def action_reload_log(self) -> None:
        self._start()

    def command_logs(self, arguments: str) -> None:
        self.log_query = sources.parse_sources(arguments)
        self._start()

    def action_log_source(self) -> None:
        async def submit(values: FormValues) -> None:
            query = sources.parse_fields(values, self.context.clock())
            selection = values["nodes"]
            names = self.names if selection in ("", self._node_set) else self.context.fleet.selector.select(selection)
            if not names:
                raise UsageError(f"no node matches `{selection}`")
            count_backlog(query, len(names))
            self.names, self.log_query, self._reading = names, query, False  # starts when the form closes

        self.app.push_screen(FormScreen("Log source", sources.build_fields(self.log_query, self._node_set), submit))

    def action_save_log(self) -> None:
        rows = list(self.buffer.shown)

        async def submit(values: FormValues) -> None:
            path = await asyncio.to_thread(save_rows, rows, values["file"])
            self.show_message(f"saved {plural(len(rows), 'line')} to {path}", "ok")

        if rows:
            name = time.strftime("logs-%Y%m%d-%H%M%S.log", time.localtime(self.context.clock()))
            field = FormField("file", name, complete=complete_path)
            self.app.push_screen(FormScreen(f"Save {plural(len(rows), 'line')}", [field], submit))

    def action_back(self) -> None:
        if self.subview:
            self.close_subview()
        elif self.is_active:  # the key may repeat before the screen closes
            self.dismiss(None)
