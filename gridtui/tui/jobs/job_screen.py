"""The screen for one job: its state, output, attempts, placement and requirements.

An attempt is one run of a job; a retry is a further attempt. The placement is a table that says for each node whether
the job fits there. The dispatcher is the process that places queued jobs on nodes. A `StyledText` is a sequence of
texts, each with the name of its style; a summary line consists of several such "chunks". A `TextLine` shows each of its
lines as a pair: (chunks on the left, chunks on the right).

The screen has two views: the output, and the table of nodes. An attempt's number is `key.attempt`, counted from 1.
`selected_attempt` is the number of the attempt that the user has chosen, or None for the newest.
"""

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
from ..kit.bars import TextLine
from ..kit.dialogs import wrap_styled
from ..kit.key_bar import KeyBar, key_bar_actions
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
PLACEMENT_INTERVAL = 3.0
"""Seconds between updates of the table of nodes, if this dashboard's own dispatcher has the data."""
POLLED_PLACEMENT_INTERVAL = 30.0
"""Seconds between updates of the table of nodes, if every node or a scheduler must be asked."""
_NEVER_DRAWN = -1
_OUTPUT_ACTIONS = frozenset({"search", "next_match", "previous_match", "shift_left", "shift_right"})


class JobScreen(JobPage):
    """The screen for one job.

    It shows the table of nodes while the job waits, and otherwise the output of the newest or the selected attempt.
    """

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("job")]

    def __init__(self, id: JobId) -> None:
        super().__init__()
        self._search = OutputSearch(self, self._find)
        self.job_id = id
        self._details: JobDetails | None = None
        self._streamed_attempt: int | None = None
        """The attempt whose output is read."""
        self._tail = OutputTail()
        """The output that has arrived so far. Its `changes` grows with every change."""
        self._drawn = _NEVER_DRAWN
        """The value of `_tail.changes` when the output was last drawn."""
        self._following = True
        """Whether the cursor stays at the end of the growing output."""
        self._table = Table(placement.COLUMNS, key=lambda row: row.nodes[0], id="nodes")
        self._is_querying_nodes = False
        """Whether a query for the table of nodes is running."""
        self._next_query_at = 0.0
        """The monotonic time at which the next such query is due."""
        self._placement_error = ""

    @property
    def breadcrumb(self) -> str:
        return f"job {self.job_id}"

    def controllers(self) -> Sequence[object]:
        return (*super().controllers(), self._search)

    def compose(self) -> ComposeResult:
        yield TextLine(surface="raised", cut=True, id="summary")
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
        yield TextLine(surface="raised", cut=True, id="detail")
        yield KeyBar(key_bar_actions("job"), self.context.keys, id="keys")

    def on_mount(self) -> None:
        self.set_focus(self._search.output)
        self.set_interval(REDRAW_INTERVAL, self._tick)

    def on_screen_resume(self) -> None:
        self.context.queue.invalidate()
        self.call_after_refresh(self.update_view, changed=True)  # the first paint does not wait for the queue

    # ---- display ----

    def update_view(self, changed: bool) -> None:
        """Read the job again if a read is due, and redraw.

        When the job's state changes, switch to the table of nodes if it now waits, and otherwise to the output.
        """
        queue = self.context.queue
        # `read` reads the queue's totals, but only if a read is due. It returns whether one was.
        is_read_due = queue.read()
        if is_read_due:
            old_states = self.selected_states()  # this job's state, or nothing before the first read
            with queue.reading():  # stores an error in `queue.error`, instead of raising it
                self._details = queue.jobs.show(self.job_id)
            queue.schedule_next_read()
            self._select_output()
            states = self.selected_states()
            if states != old_states:
                is_waiting = any(state in WAITING for state in states)
                self._switch_view(nodes=is_waiting)
        self._update_placement()
        self.show()

    def _shown_attempt(self) -> Attempt | None:
        """Return the attempt that is shown, or None if the job has not started or has not been read yet."""
        if self._details is None:
            return None
        number = self.selected_attempt
        if number is None:
            number = self._details.job.attempt
        for attempt in self._details.attempts:
            if attempt.key.attempt == number:
                return attempt
        return None

    def show(self) -> None:
        now = self.context.clock()
        self._show_summary(now)
        if self._details is not None:
            self._show_panels(self._details, now)
            self._show_sentence(self._details)
        self._show_output_title()
        self.show_detail()
        self.show_keys()

    def _show_summary(self, now: float) -> None:
        """Draw the two lines at the top: the job's name and state, and who submitted it when."""
        first_line: list[StyledText] = [((f"job {self.job_id}", "strong"),)]
        second_line: list[StyledText] = []
        if self._details is not None:
            job = self._details.job
            first_line = [details.format_headline(job), *details.format_state(job, now)]
            age = text.age(now - job.submitted)
            second_line = [
                (("by ", "dim"), (text.plain(job.user), "text")),
                (("submitted ", "dim"), (f"{age} ago", "text")),
                *format_engine_id(job),
            ]
            if job.priority:
                second_line.append((("priority ", "dim"), (str(job.priority), "text")))
            if job.item:
                second_line.append((("item ", "dim"), (text.plain(job.item), "accent")))
        self.query_one("#summary", TextLine).show((first_line, self.status_chunks()), (second_line, ()))

    def default_detail(self) -> list[StyledText]:
        error = self._placement_error or self.context.queue.error
        return [((text.plain(error), "critical"),)] if error else []

    def _show_panels(self, job_details: JobDetails, now: float) -> None:
        """Fill the panels about the job. Each gets a function that builds its lines for the width that it has."""
        attempt = self._shown_attempt()
        chosen = attempt.key.attempt if attempt is not None else 0  # no attempt has the number 0
        self._panel("attempts").show(lambda width: details.format_attempts(job_details.attempts, chosen, now, width))
        self._panel("after").show(lambda width: details.format_dependencies(job_details, width))
        self._panel("row").show(self._format_selected_row)
        self._panel("why").show(lambda width: details.format_reasons(job_details.job, width))
        self._panel("command").show(lambda width: details.format_command(job_details.spec, job_details.job.item, width))
        self._panel("asks").show(
            lambda width: details.format_requirements(job_details.spec, width, job_details.job.engine)
        )
        self._panel("outputs").show(lambda width: details.format_outputs(job_details, attempt, width))

    def _panel(self, name: str) -> Panel:
        return self.query_one(f"#{name}", Panel)

    def _show_output_title(self) -> None:
        """Draw the line above the output.

        It names the attempt if the job has several. While the attempt runs, it says whether the cursor follows.
        """
        attempt = self._shown_attempt()
        title = ("Output", "title")
        chunks: list[StyledText] = [(title,)]
        if attempt is None:
            chunks.append((("none: the job has not started", "dim"),))
        elif self._has_several_attempts():
            origin = f" of attempt {attempt.key.attempt} on {text.plain(attempt.node)}"
            chunks = [(title, (origin, "text")), (details.format_result(attempt),)]
        can_follow = self.applies("follow")  # whether the output of a running attempt is shown
        if can_follow:
            mode = ("following", "dim") if self._following else ("paused", "warning")
            chunks.append((mode,))
        self.query_one("#head", TextLine).show((chunks, ()))

    def _has_several_attempts(self) -> bool:
        """Return whether the user can step from the shown attempt to another one."""
        return self.applies("older_attempt") or self.applies("newer_attempt")

    # ---- output ----

    def _select_output(self) -> None:
        """Start streaming the output if another attempt is shown."""
        attempt = self._shown_attempt()
        number = attempt.key.attempt if attempt is not None else None
        if number == self._streamed_attempt:
            return

        self._streamed_attempt = number
        self._tail = OutputTail()
        self._drawn = _NEVER_DRAWN
        self._following = True
        if number is not None:
            self.run_worker(self._stream_output(self._tail, number), group="output", exclusive=True)

    async def _stream_output(self, tail: OutputTail, number: int) -> None:
        """Stream the output of the attempt `number` into `tail`, until it ends.

        After an error, show it as a note, and retry from the beginning unless the attempt has ended.
        """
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
        """Return whether the attempt with this number has ended."""
        attempts = self._details.attempts if self._details is not None else ()
        return any(attempt.key.attempt == number and attempt.ended is not None for attempt in attempts)

    def _tick(self) -> None:
        """Draw any new output, and keep the cursor at its end while following."""
        if not self.is_active or self._streamed_attempt is None:
            return
        output = self._search.output  # the widget that shows the output
        # `_following` alone is not enough: if a key has just moved the cursor up, `_moved` has not cleared it yet.
        at_end = self._drawn == _NEVER_DRAWN or output.cursor >= output.count - 1
        if self._tail.changes != self._drawn:
            self._drawn = self._tail.changes
            output.set_output(self._tail.page(), rewind=False)
        if self._following and at_end:
            output.follow()  # also needed after a resize

    @on(Lines.Moved)
    def _moved(self) -> None:
        """React to a move of the cursor: follow the output only while the cursor is on its last line."""
        output = self._search.output
        self._following = output.cursor >= output.count - 1
        self._show_output_title()
        if self._shows_nodes:  # so the cursor has moved in the table of nodes
            self.show_message("")  # clears the message and redraws, including the panel about the selected row

    def copy_choices(self) -> Sequence[tuple[str, str | Callable[[], str]]]:
        """Return what the user can copy: each label with its text, or with a function that makes the text."""
        if self._details is None:
            return ()
        return [
            ("output", self._tail.page().to_text if self._shown_attempt() else ""),
            ("command", self._details.spec.command),
            ("reason", text.plain(self._details.job.why)),
            ("job", str(self.job_id)),
        ]

    # ---- search ----

    def action_search(self) -> None:
        if self._shown_attempt() is None:
            self.show_message("no output to search: the job has not started", "text")
        else:
            self._switch_view(nodes=False)
            self._search.action_search()

    def _find(self, step: int, including: bool) -> None:
        """Go to the next match in the output, wrapping around.

        `step` is 1 to search forwards and -1 to search backwards. With `including`, the cursor's own line can match.
        """
        lines = self._search.output  # the widget; its `needle` is the text to search for
        page = self._search.output.page  # the text in that widget
        if not lines.needle:
            self.show_message("no search text", "text")
            return
        line = page.find(lines.needle, lines.cursor, step, including)
        if line is None:
            other_end = 0 if step > 0 else page.count - 1
            line = page.find(lines.needle, other_end, step, including=True)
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
        # The focused pane gets more space. The CSS class `-reading` gives it to the panels about the job.
        self.set_class(not isinstance(event.widget, Lines), "-reading")

    # ---- placement ----

    @property
    def _shows_nodes(self) -> bool:
        return self.has_class("-nodes")

    def _switch_view(self, nodes: bool) -> None:
        """Show the table of nodes if `nodes` is true, and otherwise the output."""
        self._next_query_at = 0.0  # due at once
        self._placement_error = ""
        if nodes == self._shows_nodes:
            return

        self.set_class(nodes, "-nodes")  # the stylesheet shows one view or the other by this class
        if self.focused is self._search.box:
            self._search.close()
            self.context.app.drop_typing()  # or the rest of the search text would act as shortcuts
        if not isinstance(self.focused, Input):
            self.set_focus(self._table if nodes else self._search.output)

    def _show_sentence(self, job_details: JobDetails) -> None:
        """Draw the sentence above the table of nodes, which says why the job waits."""
        context = self.context
        widget = self.query_one("#sentence", Static)
        release_key = "" if context.read_only else context.key("release")
        has_dispatcher = context.queue.holder is not None
        sentence = text.plain(placement.describe_wait(job_details, has_dispatcher, release_key))
        if sentence != widget.content:
            widget.update(sentence)

    def _format_selected_row(self, width: int) -> list[StyledText]:
        """Return the full text of the selected row of nodes, or nothing unless the table truncates it."""
        table = self._table
        row = table.selected
        if row is None or not self._shows_nodes:
            return []
        is_truncated = any("…" in cell for cell, _ in table.parts(table.cursor))
        if not is_truncated:
            return []
        nodes = wrap_styled(text.plain(row.folded), width, "strong")
        reason = wrap_styled(text.plain(row.reason), width, "text")
        return [*nodes, *reason]

    def _update_placement(self) -> None:
        """Start a query for the table of nodes, if the table is shown and a query is due."""
        if not self._details or not self._shows_nodes:
            return
        if self._is_querying_nodes or time.monotonic() < self._next_query_at:
            return
        self._is_querying_nodes = True
        self._table.placeholder = (("asking the nodes…", "dim"),)
        self.run_worker(self._query_nodes(self._details.spec.where), group="placement")

    async def _query_nodes(self, where: str) -> None:
        """Ask where the job fits, fill the table of nodes, and schedule the next query.

        `where` is the job's selection of nodes.
        """
        queue = self.context.queue
        rows = []
        try:
            explanations = await queue.jobs.explain(self.job_id)
            rows = placement.group_nodes(explanations, where, self.context.fleet.fold)
            self._placement_error = ""
        except GridtuiError as error:
            self._placement_error = str(error)
        finally:
            self._is_querying_nodes = False

        job = self.selected_job()
        dispatcher = queue.holder
        is_dispatched_here = dispatcher is not None and dispatcher.pid == os.getpid()
        is_in_scheduler = job and format_engine_id(job)  # only a scheduler, such as Slurm, gives a job its own id
        interval = PLACEMENT_INTERVAL if is_dispatched_here and not is_in_scheduler else POLLED_PLACEMENT_INTERVAL
        self._next_query_at = time.monotonic() + interval

        if self.is_mounted:
            self._table.placeholder = (("no nodes", "dim"),)
            self._table.set_rows(rows)
            # Room for the sentence and the titles; the panels get the rest.
            self.query_one("#placement").styles.max_height = len(rows) + 6
            self.show()

    # ---- keys ----

    def applies(self, action: str) -> bool:
        """Return whether an action makes sense now, so that its key is offered."""
        attempt = self._shown_attempt()
        if action in _OUTPUT_ACTIONS:
            return attempt is not None and not self._shows_nodes
        if action == "why" and attempt is None:
            return False  # this action switches between the two views, but there is no output
        if action == "follow":
            return attempt is not None and attempt.ended is None and not self._shows_nodes
        if action == "older_attempt":
            return attempt is not None and attempt.key.attempt > 1
        if action == "newer_attempt":
            return self.selected_attempt is not None
        return super().applies(action)

    def action_why(self) -> None:
        """Switch between the output and the table of nodes. A job without output stays on the table."""
        if self._details is not None and self._details.job.state in ENDED:
            self.show_message("no placement: the job has ended", "text")
            return
        has_no_output = self._shown_attempt() is None
        self._switch_view(nodes=not self._shows_nodes or has_no_output)
        self._update_placement()
        self.show()

    def action_follow(self) -> None:
        self._following = not self._following
        if self._following:
            self._search.output.follow()
        self.show()

    def action_older_attempt(self) -> None:
        self._step_attempt(-1)

    def action_newer_attempt(self) -> None:
        self._step_attempt(1)

    def _step_attempt(self, step: int) -> None:
        """Show the next newer (1) or older (-1) attempt, if there is one."""
        attempt = self._shown_attempt()
        if attempt is None or self._details is None:
            return
        numbers = sorted(other.key.attempt for other in self._details.attempts)
        position = numbers.index(attempt.key.attempt) + step
        if not 0 <= position < len(numbers):
            return

        is_newest = position == len(numbers) - 1
        self.selected_attempt = None if is_newest else numbers[position]
        self._switch_view(nodes=False)
        self._select_output()
        self.show()

    def selected_subject(self) -> tuple[JobId, str, int] | None:
        job = self.selected_job()
        return (job.id, job.name, job.priority) if job is not None else None

    def selected_node(self) -> str:
        """Return the node of the selected row, or "" if it has several. Without a row, return the job's node."""
        row = self._table.selected if self._shows_nodes else None
        if row is None:
            return super().selected_node()
        return row.nodes[0] if len(row.nodes) == 1 else ""

    def explain_no_node(self) -> str:
        if self._shows_nodes and self._table.selected:
            return "this row has several nodes"
        return super().explain_no_node()

    def selected_job(self) -> Job | None:
        return self._details.job if self._details is not None else None
