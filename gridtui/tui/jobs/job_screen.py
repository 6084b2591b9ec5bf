"""The screen for one job: its state, output, attempts, placement and requirements."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, ClassVar

from textual import events, on
from textual.app import ComposeResult
from textual.binding import BindingType
from textual.containers import Horizontal, Vertical, VerticalScroll
from textual.widgets import Input, Static

from ...errors import GridtuiError
from ...jobs.model import ENDED, Attempt, Job, JobId
from ..actions import bindings
from ..kit import text
from ..kit.bars import KeyBar, TextLine, key_bar_actions
from ..kit.dialogs import wrap_styled
from ..kit.lines import Lines
from ..kit.output import OutputLines, OutputTail
from ..kit.panel import Panel
from ..kit.table import Table
from ..kit.text import StyledText
from ..page import OutputSearch
from . import details, placement
from .controls import JobPage
from .text import WAITING, format_engine_id

if TYPE_CHECKING:
    from ...jobs.jobs import JobDetails

REDRAW_INTERVAL = 0.2
"""Seconds between redraws of growing output."""
OUTPUT_RETRY_DELAY = 5.0
"""Seconds before a failed read of the output is retried."""
PLACEMENT_INTERVAL, POLLED_PLACEMENT_INTERVAL = 3.0, 30.0
"""Seconds between updates of the table of nodes: from this dashboard's dispatcher, or by asking every node or a scheduler."""
_OUTPUT_ACTIONS = frozenset({"search", "next_match", "previous_match", "shift_left", "shift_right"})


class JobScreen(JobPage):
    """Shows the table of nodes while the job waits, otherwise the output of the newest or the selected attempt."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("job")]

    def __init__(self, id: JobId) -> None:
        super().__init__()
        self._search = OutputSearch(self, self._find)
        self.job_id = id
        self._details: JobDetails | None = None
        self._streamed_attempt: int | None = None
        """The attempt whose output is read."""
        self._tail = OutputTail()
        self._drawn = -1
        self._following = True
        self._table = Table(placement.COLUMNS, lambda row: row.nodes[0], id="nodes")
        self._explaining = False
        self._next_explanation = 0.0
        self._placement_error = ""

    @property
    def breadcrumb(self) -> str:
        return f"job {self.job_id}"

    def controllers(self) -> Sequence[object]:
        return (*super().controllers(), self._search)

    def compose(self) -> ComposeResult:
        yield TextLine("raised", cut=True, id="summary")
        with Horizontal(id="body"):
            with Vertical(id="placement"):
                yield Static(markup=False, id="sentence")
                yield self._table
            with Vertical(id="log"):
                yield TextLine(cut=True, id="head")
                yield OutputLines(id="output")
                yield self._search.build_box()
            with VerticalScroll(id="facts"):
                yield Panel("Selected nodes", id="row")
                yield Panel("Dependencies", id="after")
                yield Panel("Command", id="command")
                yield Panel("Attempts", id="attempts")
                yield Panel("Outputs", id="outputs")
                yield Panel("Requirements", id="asks")
                yield Panel("Reasons", id="why")
        yield TextLine("raised", cut=True, id="detail")
        yield KeyBar(key_bar_actions("job"), self.context.keys, id="keys")

    def on_mount(self) -> None:
        self.set_focus(self._search.output)
        self.set_interval(REDRAW_INTERVAL, self._tick)

    def on_screen_resume(self) -> None:
        self.context.queue.invalidate()
        self.call_after_refresh(self.update_view, True)  # the first paint does not wait for the queue

    # ---- display ----

    def update_view(self, changed: bool) -> None:
        queue = self.context.queue
        if queue.read():
            before = self.selected_states()
            with queue.reading():
                self._details = queue.jobs.show(self.job_id)
            queue.schedule_next_read()
            self._select_output()
            states = self.selected_states()
            if states != before:
                self._switch_view(not WAITING.isdisjoint(states))
        self._update_placement()
        self.show()

    def _attempt(self) -> Attempt | None:
        """The attempt that is shown."""
        if self._details is None:
            return None
        number = self._details.job.attempt if self.selected_attempt is None else self.selected_attempt
        return next((attempt for attempt in self._details.attempts if attempt.key.attempt == number), None)

    def show(self) -> None:
        now = self.context.clock()
        shown = self._details
        first: list[StyledText] = [((f"job {self.job_id}", "strong"),)]
        second: list[StyledText] = []
        if shown is not None:
            job = shown.job
            first = [details.format_headline(job), *details.format_state(job, now)]
            second = [
                (("by ", "dim"), (text.plain(job.user), "text")),
                (("submitted ", "dim"), (f"{text.age(now - job.submitted)} ago", "text")),
                *format_engine_id(job),
            ]
            if job.priority:
                second.append((("priority ", "dim"), (str(job.priority), "text")))
            if job.item:
                second.append((("item ", "dim"), (text.plain(job.item), "accent")))
        self.query_one("#summary", TextLine).show((first, self.status_chunks()), (second, ()))
        if shown is not None:
            self._show_panels(shown, now)
            self._show_sentence(shown)
        self._show_head()
        self.show_detail()
        self.show_keys()

    def default_detail(self) -> list[StyledText]:
        error = self._placement_error or self.context.queue.error
        return [((text.plain(error), "critical"),)] if error else []

    def _show_panels(self, shown: JobDetails, now: float) -> None:
        attempt = self._attempt()
        chosen = attempt.key.attempt if attempt is not None else 0
        self._panel("attempts").show(lambda width: details.format_attempts(shown.attempts, chosen, now, width))
        self._panel("after").show(lambda width: details.format_dependencies(shown, width))
        self._panel("row").show(self._format_selected_row)
        self._panel("why").show(lambda width: details.format_reasons(shown.job, width))
        self._panel("command").show(lambda width: details.format_command(shown.spec, shown.job.item, width))
        self._panel("asks").show(lambda width: details.format_requirements(shown.spec, width, shown.job.engine))
        self._panel("outputs").show(lambda width: details.format_outputs(shown, attempt, width))

    def _panel(self, name: str) -> Panel:
        return self.query_one(f"#{name}", Panel)

    def _show_head(self) -> None:
        attempt = self._attempt()
        chunks: list[StyledText] = [(("Output", "title"),)]
        if attempt is None:
            chunks.append((("none: the job has not started", "dim"),))
        elif self.applies("older_attempt") or self.applies("newer_attempt"):
            chunks[0] += ((f" of attempt {attempt.key.attempt} on {text.plain(attempt.node)}", "text"),)
            chunks.append((details.format_result(attempt),))
        if self.applies("follow"):
            chunks.append((("following", "dim") if self._following else ("paused", "warning"),))
        self.query_one("#head", TextLine).show((chunks, ()))

    # ---- output ----

    def _select_output(self) -> None:
        """Start streaming the output if another attempt is shown."""
        attempt = self._attempt()
        number = attempt.key.attempt if attempt is not None else None
        if number != self._streamed_attempt:
            self._streamed_attempt = number
            self._tail = OutputTail()
            self._drawn = -1
            self._following = True
            if number is not None:
                self.run_worker(self._stream_output(self._tail, number), group="output", exclusive=True)

    async def _stream_output(self, tail: OutputTail, number: int) -> None:
        """Stream an attempt's output until it ends. After an error, retry from the beginning."""
        while True:
            try:
                begun = False
                async for data in self.context.queue.jobs.logs(self.job_id, number, follow=True):
                    if not begun:
                        tail.restart()  # keep the old output on screen until new data arrives
                        begun = True
                    tail.feed(data)
                tail.end()
                return
            except GridtuiError as error:
                tail.set_note(text.plain(str(error)))
            if self._has_ended(number):
                return
            await asyncio.sleep(OUTPUT_RETRY_DELAY)

    def _has_ended(self, number: int) -> bool:
        attempts = self._details.attempts if self._details is not None else ()
        return any(attempt.key.attempt == number and attempt.ended is not None for attempt in attempts)

    def _tick(self) -> None:
        if not self.is_active or self._streamed_attempt is None:
            return
        output = self._search.output
        # A key may have moved the cursor before `_moved` got the message.
        at_end = self._drawn < 0 or output.cursor >= output.count - 1
        if self._tail.changes != self._drawn:
            self._drawn = self._tail.changes
            output.set_output(self._tail.page(), rewind=False)
        if self._following and at_end:
            output.follow()  # also needed after a resize

    @on(Lines.Moved)
    def _moved(self) -> None:
        output = self._search.output
        self._following = output.cursor >= output.count - 1
        self._show_head()
        if self._shows_nodes:
            self.show_message("")

    def copy_choices(self) -> Sequence[tuple[str, str | Callable[[], str]]]:
        if self._details is None:
            return ()
        return [
            ("output", self._tail.page().to_text if self._attempt() else ""),
            ("command", self._details.spec.command),
            ("reason", text.plain(self._details.job.why)),
            ("job", str(self.job_id)),
        ]

    # ---- search ----

    def action_search(self) -> None:
        if self._attempt() is None:
            self.show_message("no output to search: the job has not started", "text")
        else:
            self._switch_view(False)
            self._search.action_search()

    def _find(self, step: int, including: bool) -> None:
        """Go to the next match, wrapping around."""
        lines = self._search.output
        page = self._search.output.page
        if not lines.needle:
            self.show_message("no search text", "text")
            return
        line = page.find(lines.needle, lines.cursor, step, including)
        if line is None:
            line = page.find(lines.needle, 0 if step > 0 else page.count - 1, step, including=True)
        if line is None:
            self.show_message(f"{lines.needle!r} not found", "warning")
            return
        self._following = False
        lines.move_cursor(line)
        self.show_message("")

    def action_back(self) -> None:
        if self._search.box.display:
            self._search.close()
        else:
            super().action_back()

    def on_descendant_focus(self, event: events.DescendantFocus) -> None:
        if isinstance(event.widget, Input):
            return  # the search box belongs to the output pane
        # The focused pane gets more space.
        self.set_class(not isinstance(event.widget, Lines), "-reading")

    # ---- placement ----

    @property
    def _shows_nodes(self) -> bool:
        return self.has_class("-nodes")

    def _switch_view(self, nodes: bool) -> None:
        self._next_explanation = 0.0
        self._placement_error = ""
        if nodes != self._shows_nodes:
            self.set_class(nodes, "-nodes")
            if self.focused is self._search.box:
                self._search.close()
                self.context.app.drop_typing()
            if not isinstance(self.focused, Input):
                self.set_focus(self._table if nodes else self._search.output)

    def _show_sentence(self, shown: JobDetails) -> None:
        context = self.context
        widget = self.query_one("#sentence", Static)
        key = "" if context.read_only else context.key("release")
        sentence = text.plain(placement.describe_wait(shown, context.queue.holder is not None, key))
        if sentence != widget.content:
            widget.update(sentence)

    def _format_selected_row(self, width: int) -> list[StyledText]:
        """The whole row, if the table truncates it."""
        table = self._table
        row = self._table.selected
        if row is None or not self._shows_nodes or not any("…" in span for span, _ in table.parts(table.cursor)):
            return []
        spans = ((row.folded, "strong"), (row.reason, "text"))
        return [line for content, role in spans for line in wrap_styled(text.plain(content), width, role)]

    def _update_placement(self) -> None:
        if self._details and self._shows_nodes and not self._explaining and time.monotonic() >= self._next_explanation:
            self._explaining = True
            self._table.placeholder = (("asking the nodes…", "dim"),)
            self.run_worker(self._explain(self._details.spec.where), group="placement")

    async def _explain(self, where: str) -> None:
        queue = self.context.queue
        rows = []
        try:
            rows = placement.group_nodes(await queue.jobs.explain(self.job_id), where, self.context.fleet.fold)
            self._placement_error = ""
        except GridtuiError as error:
            self._placement_error = str(error)
        finally:
            self._explaining = False
        job = self.selected_job()
        own = queue.holder is not None and queue.holder.pid == os.getpid() and not (job and format_engine_id(job))
        self._next_explanation = time.monotonic() + (PLACEMENT_INTERVAL if own else POLLED_PLACEMENT_INTERVAL)
        if self.is_mounted:
            self._table.placeholder = (("no nodes", "dim"),)
            self._table.set_rows(rows)
            # Room for the sentence and the titles; the panels get the rest.
            self.query_one("#placement").styles.max_height = len(rows) + 6
            self.show()

    # ---- keys ----

    def applies(self, action: str) -> bool:
        attempt = self._attempt()
        if action in _OUTPUT_ACTIONS:
            return attempt is not None and not self._shows_nodes
        if action == "why" and attempt is None:
            return False  # there is no output to switch to
        if action == "follow":
            return attempt is not None and attempt.ended is None and not self._shows_nodes
        if action == "older_attempt":
            return attempt is not None and attempt.key.attempt > 1
        if action == "newer_attempt":
            return self.selected_attempt is not None
        return super().applies(action)

    def action_why(self) -> None:
        if self._details is not None and self._details.job.state in ENDED:
            self.show_message("no placement: the job has ended", "text")
            return
        self._switch_view(not self._shows_nodes or self._attempt() is None)
        self._update_placement()
        self.show()

    def action_follow(self) -> None:
        self._following = not self._following
        if self._following:
            self._search.output.follow()
        self.show()

    def action_older_attempt(self) -> None:
        self._step(-1)

    def action_newer_attempt(self) -> None:
        self._step(1)

    def _step(self, step: int) -> None:
        attempt = self._attempt()
        if attempt is None or self._details is None:
            return
        numbers = sorted(other.key.attempt for other in self._details.attempts)
        at = numbers.index(attempt.key.attempt) + step
        if 0 <= at < len(numbers):
            self.selected_attempt = numbers[at] if at < len(numbers) - 1 else None
            self._switch_view(False)
            self._select_output()
            self.show()

    def selected_subject(self) -> tuple[JobId, str, int] | None:
        job = self.selected_job()
        return (job.id, job.name, job.priority) if job is not None else None

    def selected_node(self) -> str:
        row = self._table.selected if self._shows_nodes else None
        if row is None:
            return super().selected_node()
        return row.nodes[0] if len(row.nodes) == 1 else ""

    def explain_no_node(self) -> str:
        return "this row has several nodes" if self._shows_nodes and self._table.selected else super().explain_no_node()

    def selected_job(self) -> Job | None:
        return self._details.job if self._details is not None else None
