"""The logs of many nodes in one stream. Nodes are read only while the page is open.

Besides lines, each source of each node reports notices: that it is ready, has failed or is unreachable. The screen has
two text boxes: "search" filters the lines, and "highlight" only marks words. The filter is the page's "subview", which
the breadcrumbs show and Escape closes.

A span is a text and its role, which names a style such as "dim". A chunk is a tuple of spans, and `TextLine.show` takes
each line as (left chunks, right chunks). `fleet.fold` turns names into a node set, such as `web[01-03]`.
"""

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
from ..kit.bars import TextLine
from ..kit.completion import complete_path
from ..kit.forms import FormField, FormScreen, FormValues, MenuEntry, MenuScreen
from ..kit.inputs import CompletingInput
from ..kit.key_bar import KeyBar, key_bar_actions
from ..kit.lines import Lines
from ..kit.storage import InputHistory
from ..kit.text import Span, StyledText, fit, plain, plural, strip_address
from ..page import DetailPage
from . import sources
from .buffer import MAX_ROWS, LogBuffer, LogFilter, format_rows, save_rows
from .view import LogLines

REDRAW_INTERVAL = 0.25
BACKLOG_LINES = 300
PROBLEM_LINES = 3
_MAX_NODE_SET_LENGTH = 30
"""A problem with a longer node set shows the number of its nodes instead."""
_WARNING_PRIORITY = 4
# Parts of a time such as `2026-11-22 14:30:05.123`.
_MONTH_TO_MINUTE = slice(5, 16)
_MONTH_TO_SECOND = slice(5, 19)
_HINTS = {"search": 'filter: word  one|other  !excluded  "a phrase"', "highlight": 'highlight: word  "a phrase"'}


class LogsScreen(DetailPage):
    """The log lines of some nodes, below a summary and the nodes' problems."""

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
        self.buffer = LogBuffer()
        self.lines = LogLines(lambda: self.context.clock())
        self._highlight = LogFilter()
        self._states: dict[tuple[str, str], LogNotice] = {}
        """The latest notice for each node and source."""
        self._problems: list[tuple[str, str]] = []
        """Node and message."""
        self._reading = False
        self._stale = False
        """Whether something has arrived since the last redraw."""
        self._node_set = ""
        """`names` in short form."""

    def compose(self) -> ComposeResult:
        history = InputHistory()  # not stored: search terms may contain secrets
        yield TextLine(surface="raised", cut=True, id="summary")
        yield TextLine(surface="raised", cut=True, id="problems")
        yield self.lines
        for name, hint in _HINTS.items():
            close = partial(self._close_box, name)
            yield CompletingInput(
                complete=lambda text: (),
                on_submit=close,
                on_cancel=partial(close, ""),
                history=lambda: history,
                placeholder=hint,
                id=name,
            )
        yield TextLine(surface="raised", cut=True, id="detail")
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
        """The time of the selected line while the log is paused, otherwise None."""
        if not self.lines.paused:
            return None
        row = self.lines.selected
        return row.line.time if row else None

    def copy_choices(self) -> Sequence[tuple[str, str | Callable[[], str]]]:
        return [("all listed lines", lambda: format_rows(self.buffer.shown))] if self.buffer.shown else []

    def applies(self, action: str) -> bool:
        """Return whether an action would do anything now, so that its key is offered."""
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
        """Stop reading if the screen was closed. Reading continues if another screen only covers this one."""
        if self not in self.app.screen_stack:
            self._reading = False
            self.workers.cancel_group(self, "logs")

    def _start(self) -> None:
        """Clear the screen, and start to read the current query."""
        if self.context.refuses("logs"):  # this also tells the user why it is not allowed
            return
        self._reading = True
        self._states = {}
        self.lines.paused = False
        self._node_set = plain(self.context.fleet.fold(self.names))
        self.buffer.clear()
        self.lines.set_nodes(self.names)
        self.run_worker(self._read, group="logs", exclusive=True)  # type: ignore[arg-type]
        self._clear_message_and_redraw()

    async def _read(self) -> None:
        """Read lines from the nodes into the buffer, until the query ends or the worker is cancelled."""
        fleet = self.context.fleet
        is_open_ended = self.log_query.until is None
        # The query need not merge the earlier lines of all nodes, because the buffer sorts lines by time itself.
        query = replace(self.log_query, follow=is_open_ended, merge_backlog=False)
        if query.lines is None and query.since is None:
            query = replace(query, lines=min(BACKLOG_LINES, MAX_ROWS // len(self.names)))
        try:
            if query.files:
                # A dashboard that is served to a web browser may be forbidden to read files.
                refusal = self.context.browser_refusal("follow_file")
                if refusal:
                    raise UsageError(refusal)
            async with aclosing(fleet.queries.logs(query, names=self.names, on_notice=self._on_notice)) as batches:
                async for batch in batches:
                    self.buffer.add(batch)
                    self._stale = True
                    # Wait until `_redraw` flushes the buffer. Meanwhile, further lines wait on the nodes.
                    while self.buffer.is_full:  # noqa: ASYNC110
                        await asyncio.sleep(REDRAW_INTERVAL)
        except GridtuiError as error:
            for name in self.names:
                self._on_notice(LogNotice(name, source="", kind="failed", text=str(error)))

    def _on_notice(self, notice: LogNotice) -> None:
        """Record the state of a source. A notice that only informs becomes a line of the log instead."""
        self._stale = True
        if notice.kind != "info":
            self._states[notice.node, notice.source] = notice
            return
        self.buffer.dropped += notice.dropped
        if not self.buffer.is_full:
            line = LogLine(
                self.context.clock(), notice.node, source="gridtui", text=notice.text, priority=_WARNING_PRIORITY
            )
            self.buffer.add([line])

    # ---- drawing ----

    def _redraw(self) -> None:
        if self._stale and self.is_active:
            self.show()

    def show(self) -> None:
        """Take in the new lines unless the log is paused, and redraw the whole page."""
        self._stale = False
        if not self.lines.paused:
            self.buffer.flush()

        fleet = self.context.fleet
        ready = {notice.node for notice in self._states.values() if notice.kind == "ready"}
        # A node that has sent no notice yet is still connecting, unless the monitor knows that it is down.
        silent = set(self.names) - {node for node, _source in self._states}
        down = {name for name in silent if name in fleet.nodes and fleet.live.status(name).reach.failed}
        connecting = len(silent - down)
        self._problems = self._list_problems(down)  # the full list, for the menu of `action_log_problems`
        self._show_problems(self._group_problems(down))  # the short form, above the log

        placeholder = self._explain_empty_list(len(ready), connecting)
        self.lines.placeholder = ((plain(placeholder), "dim"),)
        self.lines.set_rows(self.buffer.shown)
        left = self._summary(len(ready), connecting)
        right = self.status_chunks()  # the banner, the alerts and the clock, unless they are beside the breadcrumbs
        self.query_one("#summary", TextLine).show((left, right))
        self.show_detail()
        self.show_keys()

    def _explain_empty_list(self, ready: int, connecting: int) -> str:
        """The text to show if no line is listed. The arguments are numbers of nodes."""
        if self.buffer.rows:
            return f"nothing matches `{self.subview}`"
        if connecting:
            return "connecting…"

        if not ready:
            reason = "cannot read this log"
        elif self.log_query.until is None:
            reason = "no lines yet"
        else:
            reason = "no lines"
        key = self.context.key("log_source")
        return f"{reason}; {key} changes the source"

    def _list_problems(self, down: set[str]) -> list[tuple[str, str]]:
        """Each problem as (node, message), sorted. `down` are unreachable nodes that have sent no notice."""
        problems = {(name, "unreachable") for name in down}
        for notice in self._states.values():
            if not notice.text:
                continue
            if notice.kind == "unreachable":
                problems.add((notice.node, f"unreachable: {strip_address(notice.text)}"))
            else:
                problems.add((notice.node, notice.text))
        return sorted(problems)

    def _group_problems(self, down: set[str]) -> dict[str, set[str]]:
        """Map each problem's message to its nodes.

        All unreachable nodes get the one message "unreachable", which comes last. `down` are the unreachable nodes that
        have sent no notice.
        """
        nodes_by_message: dict[str, set[str]] = {}
        unreachable = set(down)
        for notice in sorted(self._states.values(), key=lambda notice: (notice.node, notice.text)):
            if not notice.text:
                continue
            if notice.kind == "unreachable":
                unreachable.add(notice.node)
            else:
                nodes_by_message.setdefault(notice.text, set()).add(notice.node)
        if unreachable:
            nodes_by_message["unreachable"] = unreachable
        return nodes_by_message

    def _show_problems(self, nodes_by_message: dict[str, set[str]]) -> None:
        """Show one line per problem above the log. If there are too many, the last line counts the rest."""
        rows: list[list[StyledText]] = []
        for message, names in list(nodes_by_message.items())[:PROBLEM_LINES]:
            label = plain(self.context.fleet.fold(names))
            if len(label) > _MAX_NODE_SET_LENGTH:
                label = plural(len(names), "node")
            rows.append([((f"▲ {label}", "warning"),), ((message, "text"),)])

        if len(nodes_by_message) > PROBLEM_LINES:
            rows.pop()
            omitted = len(nodes_by_message) - len(rows)
            key = self.context.key("log_problems")
            rows.append([((f"▲ {omitted} more problems; {key} lists them", "warning"),)])

        panel = self.query_one("#problems", TextLine)
        panel.styles.height = len(rows)
        panel.show(*((row, ()) for row in rows))

    def _summary(self, ready: int, connecting: int) -> list[StyledText]:
        """The top line: the query and the state of reading. The arguments are numbers of nodes."""
        query = self.log_query
        title = fit(sources.describe_query(query), self.size.width // 3).rstrip()
        spans: list[Span] = [(title, "title")]
        if self.lines.paused:
            spans.append((self._describe_pause(), "warning"))
        elif ready and query.until is None:
            spans.append(("▸ following", "ok"))

        if query.priority:
            spans.append((f"{query.priority} or worse", "accent"))
        if query.since is not None:
            spans.append(("since " + format_time(query.since)[_MONTH_TO_MINUTE], "accent"))
        if query.until is not None:
            spans.append(("until " + format_time(query.until)[_MONTH_TO_SECOND], "accent"))

        total = len(self.names)
        if total != 1:
            nodes = f"{ready} of {total} nodes" if ready < total else f"{total} nodes"
            spans.append((nodes, "text"))
        if connecting:
            spans.append((f"{connecting} connecting", "dim"))
        spans.append((self._node_set, "dim"))
        return [((content, role),) for content, role in spans if content]

    def _describe_pause(self) -> str:
        waiting = len(self.buffer.waiting)
        if not waiting:
            return "‖ paused"
        or_more = "+" if self.buffer.is_full else ""
        return f"‖ paused, {waiting:,}{or_more} new"

    def default_detail(self) -> list[StyledText]:
        """The bottom line: the number of lines, and the time and origin of the selected one."""
        buffer = self.buffer
        noun = "line" if len(buffer.rows) == 1 else "lines"
        count = f"{len(buffer.rows):,} {noun}"
        if self.subview:
            count = f"{len(buffer.shown):,} of {count}"

        spans = [(count, "text")]
        if buffer.dropped:
            spans.append((f"{buffer.dropped:,} dropped", "warning"))
        if self.lines.paused:
            key = self.context.key("pause_log")
            spans.append((f"{key} resumes", "accent"))

        row = self.lines.selected
        if row:
            line = row.line
            level = "" if line.priority is None else PRIORITIES[line.priority]
            spans.append((plain(f"{format_time(line.time)}  {line.node}  {line.source}  {level}"), "dim"))
        return [(span,) for span in spans]

    @on(Lines.Moved)
    def _clear_message_and_redraw(self) -> None:
        self.show_message("")  # this calls `show`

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
        """Hide the text box `name` ("search" or "highlight"), and apply `text` as its final value."""
        box = self.query_one(f"#{name}", CompletingInput)
        box.display = False
        box.history.remember(text, kept=False)  # in memory only
        self.set_focus(self.lines)
        self._set_words(name, text)

    @on(Input.Changed, "#search, #highlight")
    def _typed(self, event: Input.Changed) -> None:
        if event.input.display:
            self._set_words(event.input.id, event.input.value)

    def _set_words(self, name: str | None, text: str) -> None:
        """Apply the text of the box `name`: as the words to highlight, or as the filter."""
        if name == "highlight":
            self._highlight = LogFilter(text.strip())
        elif text.strip() != self.subview:
            self.buffer.set_filter(text.strip())
        self.lines.set_marks(filtered=self.buffer.filter, highlighted=self._highlight)
        self._clear_message_and_redraw()
        self.show_breadcrumbs()

    def action_next_match(self, step: int = 1) -> None:
        """Go to the next (`step` 1) or previous (-1) line with a highlighted word, wrapping around."""
        rows = self.lines.rows
        start = self.lines.row_index(self.lines.cursor)  # the cursor counts screen lines, and a wrapped row has several
        words = self._highlight.words
        for distance in range(1, len(rows) + 1):
            index = (start + step * distance) % len(rows)
            row_text = rows[index].searched  # its node, source and text, in lower case
            if any(word in row_text for word in words):
                self.lines.select_row(index)
                return
        self.show_message("no highlighted line", "warning")

    def action_previous_match(self) -> None:
        self.action_next_match(-1)

    # ---- other actions ----

    def action_pause_log(self) -> None:
        self.lines.paused = not self.lines.paused
        self._clear_message_and_redraw()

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
        entries = [MenuEntry(name, run=partial(self._open_node, name), detail=text) for name, text in self._problems]
        if entries:
            self.app.push_screen(MenuScreen("Problems", entries))

    def action_reload_log(self) -> None:
        self._start()

    def command_logs(self, arguments: str) -> None:
        """Switch to the sources of `:logs SOURCE...`."""
        self.log_query = sources.parse_sources(arguments)
        self._start()

    def action_log_source(self) -> None:
        """Open the form that changes the query and the nodes."""

        async def submit(values: FormValues) -> None:
            query = sources.parse_fields(values, self.context.clock())
            selection = values["nodes"]
            is_unchanged = selection in ("", self._node_set)
            names = self.names if is_unchanged else self.context.fleet.selector.select(selection)
            if not names:
                raise UsageError(f"no node matches `{selection}`")
            count_backlog(query, len(names))  # raises UsageError if the query asks for too many lines

            self.names = names
            self.log_query = query
            self._reading = False  # so that reading starts again when the form closes

        fields = sources.build_fields(self.log_query, self._node_set)
        self.app.push_screen(FormScreen("Log source", fields, submit))

    def action_save_log(self) -> None:
        """Ask for a file name, and save the lines that pass the filter."""
        rows = list(self.buffer.shown)
        if not rows:
            return
        count = plural(len(rows), "line")

        async def submit(values: FormValues) -> None:
            path = await asyncio.to_thread(save_rows, rows, values["file"])
            self.show_message(f"saved {count} to {path}", "ok")

        name = time.strftime("logs-%Y%m%d-%H%M%S.log", time.localtime(self.context.clock()))
        field = FormField("file", name, complete=complete_path)
        self.app.push_screen(FormScreen(f"Save {count}", [field], submit))

    def action_back(self) -> None:
        if self.subview:
            self.close_subview()
        elif self.is_active:  # the key may repeat before the screen closes
            self.dismiss(None)
