"""The jobs screen: submissions or the elements of one array, with CPU usage and the dispatcher's status.

A submission is a single job or an array of jobs (its elements). The dispatcher is the process that places queued jobs
on nodes. Each tab shows some segments of the list, such as the running and the waiting jobs. A `StyledText` is a
sequence of texts, each with the name of its style; a summary line consists of several such "chunks". Marks select nodes
for later actions, on all screens.
"""

from __future__ import annotations

import math
import os
from collections.abc import Collection
from typing import TYPE_CHECKING, ClassVar

from textual import on
from textual.app import ComposeResult
from textual.binding import BindingType
from textual.widgets import Input

from ...jobs.model import Job, JobId, JobState
from ...jobs.summaries import overall_state
from ...monitor.timeline import Track, Window
from ..actions import bindings
from ..context import DashboardContext
from ..fleet.controls import LARGE_FILTER_DELAY
from ..kit import text
from ..kit.bars import KeyBar, TextLine, key_bar_actions
from ..kit.breadcrumbs import ForwardStep
from ..kit.chart import MARGIN, Chart, Curve, TimeAxis
from ..kit.completion import Word
from ..kit.inputs import CompletingInput
from ..kit.lines import ColumnTitles, Lines
from ..kit.plot import Plot
from ..kit.text import StyledText
from . import text as job_text
from .controls import JobPage
from .job_list import (
    ElementSource,
    JobLines,
    JobListSource,
    PagedRows,
    SubmissionRow,
    SubmissionSource,
    complete_filter,
    filter_suggestions,
)

if TYPE_CHECKING:
    from ...jobs.queue import SubmissionProgress


MAX_FAILED_JOBS = 500
"""`mark_failed` considers this many of an array's latest failures."""


def _format_cpus(value: float | None) -> str:
    """Format a number of CPUs, with one decimal only below 10."""
    if value is None or math.isnan(value):
        return text.UNKNOWN
    if value >= 10:
        return f"{value:.0f}"
    return f"{value:.1f}".removesuffix(".0")


class JobsScreen(JobPage):
    """Lists all submissions, or the elements of the array `number`."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("jobs")]

    def __init__(self, context: DashboardContext, number: int | None = None) -> None:
        super().__init__()
        self.number = number
        self._tab = 0
        self._suggestions: list[Word] = []
        """Completions for the filter."""
        self._selected_id: JobId | None = None
        queue = context.queue
        clock = context.clock
        self._list: JobListSource
        if number is None:
            self._list = SubmissionSource(queue, clock)
        else:
            self._list = ElementSource(queue, clock, number)
        self._pages = PagedRows(self._list.load)
        self._lines = JobLines(self._pages, self._list, id="list")

    @property
    def breadcrumb(self) -> str:
        return "jobs" if self.number is None else f"job {self.number}[]"

    @property
    def subview(self) -> str:
        return self._filter_text

    def close_subview(self) -> None:
        self._clear_filter()

    def compose(self) -> ComposeResult:
        yield TextLine("raised", cut=True, id="summary")
        if self.number is None:
            yield Plot(Chart("CPUs", _format_cpus, latest=math.inf), id="use")
        yield TextLine(cut=True, id="tabs")
        yield ColumnTitles(self._list.titles)
        yield self._lines
        yield TextLine("raised", cut=True, id="detail")
        context = self.context
        yield CompletingInput(
            lambda text: complete_filter(text, self._suggestions),
            self._filter_submitted,
            self._clear_filter,
            lambda: context.storage.history("jobs"),
            "filter by name, user, label or state, e.g.  ada failed project=titles",
            id="filter",
        )
        yield KeyBar(key_bar_actions("jobs"), self.context.keys, id="keys")

    def on_mount(self) -> None:
        self._lines.marked = self.context.marks.all
        self.set_focus(self._lines)

    def on_screen_resume(self) -> None:
        self.context.queue.invalidate()
        self.call_after_refresh(self.update_view, True)  # the first paint does not wait for the queue

    # ---- display ----

    def update_view(self, changed: bool) -> None:
        queue = self.context.queue
        if queue.read():
            with queue.reading():
                self._list.read()
                self._reload()
            queue.schedule_next_read()
        self._lines.update_lines()  # update the ages
        self.show()

    def _reload(self) -> None:
        """Reload the list. The cursor follows its job if that is among the loaded rows."""
        lines = self._lines
        pages = self._pages
        self._selected_id = None if lines.row is None else self._list.id(lines.row)
        self._reset_pages()
        pages.load_range(*lines.prefetch_range())
        lines.reload_lines(pages.count)
        pages.load_range(*lines.prefetch_range())  # following the job may have scrolled the list

    def _reset_pages(self) -> None:
        """Discard the cached rows, and give the cache the segment sizes of the current tab."""
        tab = self._list.views[self._tab]
        self._pages.reset([(segment, self._list.size(segment)) for segment in tab.segments])

    @on(JobLines.Wanted)
    def _wanted(self) -> None:
        self.call_after_refresh(self._load_visible)

    def _load_visible(self) -> None:
        """Load the rows that became visible. Runs after the key's effect is painted."""
        queue = self.context.queue
        with queue.reading():
            self._pages.load_range(*self._lines.prefetch_range())
        self._lines.update_lines()
        self.show()

    def show(self) -> None:
        now = self.context.clock()
        if self.number is None:
            first_line, second_line = self._queue_summary(now)
        else:
            first_line, second_line = self._array_summary(now)
        self.query_one("#summary", TextLine).show((first_line, self.status_chunks()), (second_line, ()))

        self._show_tabs()
        if self.number is None:
            self._show_usage(now)
        self._lines.placeholder = ((self._empty_message(), "dim"),)
        self.show_detail()
        self.show_keys()

    def _show_tabs(self) -> None:
        """Draw the line above the list: the filter, the number of marked nodes, and the tabs."""
        chunks: list[StyledText] = []
        if self._list.words:
            chunks.append((("filter ", "dim"), (self._filter_text, "accent")))
        marked = len(self.context.marks)
        if marked:
            chunks.append(((f"{marked} marked", "accent"),))

        tabs = self._list.views
        sizes = [sum(map(self._list.size, tab.segments)) for tab in tabs]
        chunks += job_text.format_tabs(tabs, self._tab, sizes)
        self.query_one("#tabs", TextLine).show((chunks, ()))

    def _show_usage(self, now: float) -> None:
        """Draw the chart of the free CPUs and those that jobs use."""
        queue = self.context.queue
        points_per_cell = 2
        cells = max(1, self.size.width - MARGIN)
        used, free, seconds_per_point = queue.usage.chart(now, points_per_cell * cells)

        plot = self.query_one("#use", Plot)
        plot.set_class(not any(queue.counts.values()), "-unused")
        curves = [Curve("free", Track(free, free), "second"), Curve("used by jobs", Track(used, used))]
        window = Window.ending(now, seconds_per_point * len(used), cells, points_per_cell)
        plot.show(curves, TimeAxis(window))

    def _queue_summary(self, now: float) -> tuple[list[StyledText], list[StyledText]]:
        """Return the two summary lines for the whole queue: the job counts, and the dispatcher with any obstacles."""
        queue = self.context.queue
        first_line: list[StyledText] = [(("jobs", "title"),), *job_text.format_counts(queue.counts)]
        second_line = job_text.format_dispatcher(
            queue.holder, os.getpid(), now, self.context.dispatcher.error, self.context.dispatch_disabled
        )

        feed = self.context.feed
        needing_login = [name for name in feed.fleet.nodes if feed.live_status(name).reach.needs_login]
        if needing_login:
            nodes = text.plain(feed.fleet.fold(needing_login))
            second_line.insert(0, ((f"no news from {nodes}: needs login", "warning"),))

        excluded = [name for name, restriction in queue.availability.items() if restriction.closed(now)]
        if excluded:
            nodes = text.plain(self.context.fleet.fold(excluded))
            second_line.append(((f"{len(excluded)} excluded: ", "warning"), (nodes, "accent")))
        return first_line, second_line

    def _array_summary(self, now: float) -> tuple[list[StyledText], list[StyledText]]:
        """Return the two summary lines for an array: its name and job counts, and its progress and origin."""
        array = self._list
        assert isinstance(array, ElementSource)
        progress = array.progress
        if progress is None:
            return [((f"job {self.number}[]", "strong"),)], []
        first_line: list[StyledText] = [
            ((f"job {self.number}[] ", "strong"), (text.plain(progress.name), "title")),
            *job_text.format_counts(progress.counts),
        ]

        bar_width = max(8, min(40, self.size.width // 4))
        bar = job_text.progress_bar(progress.counts, bar_width)
        share = text.percent(job_text.percent_ended(progress.counts))
        second_line: list[StyledText] = [(*bar, (f" {share}", "strong"))]
        remaining = job_text.estimate_remaining(progress, now)
        if remaining is not None:
            second_line.append(((f"about {text.age(remaining)} left", "text"),))
        second_line.append((("by ", "dim"), (text.plain(progress.user), "text")))
        if progress.priority:
            second_line.append((("priority ", "dim"), (str(progress.priority), "text")))
        age = text.age(now - progress.submitted)
        second_line.append(((f"{age} ago", "dim"),))
        second_line.append(((array.command, "dim"),))
        return first_line, second_line

    def default_detail(self) -> list[StyledText]:
        """Describe the row under the cursor."""
        error = self.context.queue.error
        if error:
            return [((text.plain(error), "critical"),)]
        row = self._lines.row
        if row is None:
            return []
        if isinstance(row, SubmissionRow):
            return self._describe_submission(row.progress, row.job)
        return self._describe_element(row)

    def _describe_element(self, job: Job) -> list[StyledText]:
        """Return the detail line for one element of an array."""
        state = job.state
        chunks: list[StyledText] = [((f"{job_text.GLYPHS[state]} {job.id} {state}", job_text.ROLES[state]),)]
        description, role = job_text.describe_job(job)
        if description:
            chunks.append(((description, role),))
        if job.item:
            chunks.append(((text.plain(job.item), "accent"),))
        return chunks + job_text.format_engine_id(job)

    def _empty_message(self) -> str:
        """Return the text that an empty list shows."""
        tab = self._list.views[self._tab].label
        if self.number is not None:
            return f"no elements in `{tab}`"
        if self._list.words:
            return f"no job in `{tab}` matches: {self._filter_text}"
        if tab != "all":
            return f"no jobs in `{tab}`"
        if self.context.read_only:
            return "no jobs yet"
        key = self.context.key("submit")
        return f"no jobs yet: press {key} to submit one"

    def _describe_submission(self, progress: SubmissionProgress, job: Job | None) -> list[StyledText]:
        """Return the detail line for a submission. `job` is None for an array."""
        state = overall_state(progress.counts)
        brackets = "[]" if progress.array else ""
        title = f"{progress.number}{brackets} {text.plain(progress.name)}".rstrip()
        chunks: list[StyledText] = [((f"{job_text.GLYPHS[state]} ", job_text.ROLES[state]), (title, "strong"))]
        if job is not None:
            description, role = job_text.describe_job(job)
            return [
                *chunks,
                ((str(job.state), job_text.ROLES[job.state]),),
                ((description, role),),
                *job_text.format_engine_id(job),
            ]
        chunks += job_text.format_counts(progress.counts)
        if progress.why:
            chunks.append(((text.plain(progress.why), "dim"),))
        return chunks

    # ---- filter ----

    @property
    def _filter_text(self) -> str:
        return text.plain(" ".join(self._list.words))

    def action_filter_lines(self) -> None:
        if self.number is not None:
            self.show_message("cannot filter array elements: use the tabs to select a state", "text")
            return
        with self.context.queue.reading():
            self._suggestions = filter_suggestions(self.context.queue.jobs)
        self._box.display = True
        self.set_focus(self._box)
        self._box.start(" ".join(self._list.words))

    @property
    def _box(self) -> CompletingInput:
        return self.query_one("#filter", CompletingInput)

    @on(Input.Changed, "#filter")
    def _typing(self, event: Input.Changed) -> None:
        """Apply the filter after a delay, so that not every letter causes a query."""
        value = event.value
        self.set_timer(LARGE_FILTER_DELAY, lambda: self._typed(value))

    def _typed(self, value: str) -> None:
        if self._box.value == value and self._box.display:  # otherwise the user kept typing
            self._set_filter(value)

    def _filter_submitted(self, line: str) -> None:
        self._box.history.remember(line)
        self._set_filter(line)
        self._close_filter()

    def _clear_filter(self) -> None:
        """Clear the filter, and add it to the forward history, from which the user can restore it."""
        self._close_filter()
        if self._list.words:
            words = " ".join(self._list.words)
            self._set_filter("")
            self.context.navigator.forward.push(ForwardStep(text.plain(words), lambda: self._set_filter(words)))

    def _set_filter(self, value: str) -> None:
        words = tuple(value.split())
        if words != self._list.words:
            self.context.navigator.forward.clear()
            self._list.words = words
            with self.context.queue.reading():
                self._list.read()
            self._first_page()

    def _close_filter(self) -> None:
        self._box.display = False
        self.set_focus(self._lines)

    def action_back(self) -> None:
        if self._list.words or self._box.display:
            self._clear_filter()
        else:
            super().action_back()

    # ---- keys ----

    def applies(self, action: str) -> bool:
        if action == "nodes":
            return self.context.queue.has_cluster(self.context.fleet)
        if action == "filter_lines" and self.number is not None:
            return False
        if action in ("filter_lines", "next_tab", "previous_tab"):
            return any(self.context.queue.counts.values())
        return super().applies(action)

    def selected_states(self) -> Collection[JobState]:
        row = self._lines.row
        if isinstance(row, SubmissionRow):
            return row.progress.counts  # its keys are the states
        return super().selected_states()

    @on(Lines.Moved)
    def _moved(self) -> None:
        """Redraw after the cursor has moved. If it is now on another job, clear the last message."""
        row = self._lines.row
        selected = None if row is None else self._list.id(row)
        if selected != self._selected_id:  # otherwise the job moved and the cursor only followed
            self.set_message("")
        self._selected_id = selected
        self.show()

    @on(Lines.Chosen)
    def _chosen(self) -> None:
        self.action_open_job()

    def action_next_tab(self) -> None:
        self._step_view(1)

    def action_previous_tab(self) -> None:
        self._step_view(-1)

    def _step_view(self, step: int) -> None:
        self._tab = (self._tab + step) % len(self._list.views)
        self._first_page()

    def _first_page(self) -> None:
        """Show another tab or filter from the top."""
        self.set_message("")
        lines = self._lines
        self._reset_pages()
        lines.reload_lines(self._pages.count, 0)
        lines.scroll_to(y=0, animate=False)
        self.show()
        self.call_after_refresh(self._load_visible)

    def action_open_job(self) -> None:
        row = self._lines.row
        if row is None:
            return
        if isinstance(row, SubmissionRow) and row.progress.array:
            self.context.navigator.open_array(row.progress.number)
        else:
            self.context.navigator.open_job(self._list.id(row))

    def selected_subject(self) -> tuple[JobId, str, int] | None:
        row = self._lines.row
        if row is None:
            return None
        if isinstance(row, SubmissionRow):
            return JobId(row.progress.number), row.progress.name, row.progress.priority
        return row.id, row.name, row.priority

    def describe_id(self, id: JobId) -> str:
        """Return the name of a job in confirmation dialogs. It says so if a whole array is meant."""
        row = self._lines.row
        if id.index is None and isinstance(row, SubmissionRow) and row.progress.array:
            return f"all of {id}[], {row.progress.jobs:,} jobs,"
        if id.index is None and self.number is not None:
            return f"all of {id}[]"
        return f"job {id}"

    def selected_job(self) -> Job | None:
        row = self._lines.row
        return None if row is None else self._list.job(row)

    # ---- marks ----

    def action_mark(self) -> None:
        name = self._require_node()
        if name is not None:
            self.context.marks.toggle(name)
            self._lines.action_down()
            self._lines.refresh()
            self.show()

    def action_mark_failed(self) -> None:
        """Mark the nodes on which the selected submission has failed, in place of the current marks."""
        row = self._lines.row
        queue = self.context.queue
        # The lines of an array may not have been read yet.
        number = self.number if row is None else self._list.id(row).number
        if number is None:
            return
        with queue.reading():
            jobs = queue.jobs.list(
                numbers=[number], states=sorted(job_text.FAILED_STATES), limit=MAX_FAILED_JOBS, newest=True
            )
            failed_nodes = dict.fromkeys(job.node for job in jobs)  # in order, without duplicates
            names = [name for name in failed_nodes if name in self.context.fleet.nodes]
            if names:
                self.context.marks.set(names)
                self._lines.refresh()
                self.show_message(f"marked: {self.context.fleet.fold(names)}", "text")
            else:
                self.show_message(f"job {number} has no failed nodes in this inventory", "text")
