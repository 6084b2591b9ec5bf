"""The jobs screen: submissions or the elements of one array, with CPU usage and the dispatcher's status.

A submission is a single job or an array of jobs (its elements). The dispatcher is the process that places queued jobs
on nodes. Each tab shows some segments of the list, such as the running and the waiting jobs. A `StyledText` is a
sequence of texts, each with the name of its style; a summary line consists of several such "chunks". Marks select nodes
for later actions, on all screens.

A row of the list is a `SubmissionRow`, or a `Job` in the list of an array's elements. A `TextLine` shows each of its
lines as a pair: (chunks on the left, chunks on the right). Within `with queue.reading():`, an error is stored in
`queue.error`, instead of being raised.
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
from ..kit.bars import TextLine
from ..kit.breadcrumbs import ForwardStep
from ..kit.chart import MARGIN, Chart, Curve, TimeAxis
from ..kit.completion import Word
from ..kit.inputs import CompletingInput
from ..kit.key_bar import KeyBar, key_bar_actions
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
        """The number of the array whose elements are listed, or None for the list of all submissions."""
        self._tab = 0
        """The index of the current tab."""
        self._suggestions: list[Word] = []
        """Completions for the filter."""
        self._selected_id: JobId | None = None
        queue = context.queue
        clock = context.clock
        self._source: JobListSource
        if number is None:
            self._source = SubmissionSource(queue, clock)
        else:
            self._source = ElementSource(queue, clock, number)
        self._pages = PagedRows(self._source.load)
        self._lines = JobLines(self._pages, self._source, id="list")

    @property
    def breadcrumb(self) -> str:
        return "jobs" if self.number is None else f"job {self.number}[]"

    @property
    def subview(self) -> str:
        return self._filter_text

    def close_subview(self) -> None:
        self._clear_filter()

    def compose(self) -> ComposeResult:
        yield TextLine(surface="raised", cut=True, id="summary")
        if self.number is None:
            # With `latest=math.inf`, the legend shows the latest values, however long the plotted period is.
            yield Plot(Chart("CPUs", _format_cpus, latest=math.inf), id="use")
        yield TextLine(cut=True, id="tabs")
        yield ColumnTitles(self._source.titles)
        yield self._lines
        yield TextLine(surface="raised", cut=True, id="detail")
        context = self.context
        yield CompletingInput(
            complete=lambda text: complete_filter(text, self._suggestions),
            on_submit=self._filter_submitted,
            on_cancel=self._clear_filter,
            history=lambda: context.storage.history("jobs"),
            placeholder="filter by name, user, label or state, e.g.  ada failed project=titles",
            id="filter",
        )
        yield KeyBar(key_bar_actions("jobs"), self.context.keys, id="keys")

    def on_mount(self) -> None:
        self._lines.marked = self.context.marks.all
        self.set_focus(self._lines)

    def on_screen_resume(self) -> None:
        self.context.queue.invalidate()
        self.call_after_refresh(self.update_view, changed=True)  # the first paint does not wait for the queue

    # ---- display ----

    def update_view(self, changed: bool) -> None:
        """Read the queue again if a read is due, and redraw. `changed` is about nodes, and does not matter here."""
        queue = self.context.queue
        has_read_totals = queue.read()  # does nothing until the next read is due
        if has_read_totals:  # then read the rows of this list too
            with queue.reading():
                self._source.read()
                self._reload()
            queue.schedule_next_read()
        self._lines.update_lines()  # update the ages
        self.show()

    def _reload(self) -> None:
        """Reload the list. The cursor follows its job if that is among the loaded rows."""
        lines = self._lines
        pages = self._pages
        # `_moved` compares with this id, to tell whether the cursor has only followed its job.
        self._selected_id = None if lines.row is None else self._source.id(lines.row)
        self._reset_pages()
        pages.load_range(*lines.prefetch_range())  # the visible rows, and one screen above and below them
        lines.reload_lines(pages.count)  # moves the cursor to its job, which may scroll the list
        pages.load_range(*lines.prefetch_range())  # the rows that are missing after that scrolling

    def _reset_pages(self) -> None:
        """Discard the cached rows, and give the cache the segment sizes of the current tab."""
        tab = self._source.views[self._tab]
        self._pages.reset([(segment, self._source.size(segment)) for segment in tab.segments])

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
        if self._source.words:
            chunks.append((("filter ", "dim"), (self._filter_text, "accent")))
        marked = len(self.context.marks)
        if marked:
            chunks.append(((f"{marked} marked", "accent"),))

        self.query_one("#tabs", TextLine).show(([*chunks, *self._format_tabs()], ()))

    def _format_tabs(self) -> list[StyledText]:
        tabs = self._source.views
        sizes = [sum(map(self._source.size, tab.segments)) for tab in tabs]
        return job_text.format_tabs(tabs, self._tab, sizes)

    @on(TextLine.Clicked)
    def _choose_tab(self, event: TextLine.Clicked) -> None:
        tabs = self._format_tabs()
        if event.chunk in tabs:
            self._switch_tab(tabs.index(event.chunk) - self._tab)

    def _show_usage(self, now: float) -> None:
        """Draw the chart of the free CPUs and those that jobs use."""
        queue = self.context.queue
        points_per_cell = 2
        cells = max(1, self.size.width - MARGIN)
        used, free, seconds_per_point = queue.usage.chart(now, points_per_cell * cells)

        plot = self.query_one("#use", Plot)
        is_queue_empty = not any(queue.counts.values())
        plot.set_class(is_queue_empty, "-unused")  # the stylesheet hides the plot then
        # There is only one value for each point, so it is both the mean and the peak.
        curves = [
            Curve("free", Track(means=free, peaks=free), role="curve1", letter="f"),
            Curve("used by jobs", Track(means=used, peaks=used), role="curve0", letter="u"),
        ]
        window = Window.ending(now, seconds_per_point * len(used), cells, points_per_cell)
        plot.show(curves, TimeAxis(window))

    def _queue_summary(self, now: float) -> tuple[list[StyledText], list[StyledText]]:
        """Return the two summary lines for the whole queue: the job counts, and the dispatcher with any obstacles."""
        queue = self.context.queue
        first_line: list[StyledText] = [(("jobs", "title"),), *job_text.format_counts(queue.counts)]
        second_line = job_text.format_dispatcher(
            dispatcher=queue.holder,
            own_pid=os.getpid(),
            now=now,
            error=self.context.dispatcher.error,
            disabled=self.context.dispatch_disabled,
        )

        feed = self.context.feed
        # The login to these nodes waits for a person, as for a password.
        needing_login = [name for name in feed.fleet.nodes if feed.live_status(name).reach.needs_login]
        if needing_login:
            nodes = text.plain(feed.fleet.fold(needing_login))
            second_line.insert(0, ((f"no news from {nodes}: needs login", "warning"),))

        # These nodes get no new jobs, for example because they are drained.
        excluded = [name for name, restriction in queue.availability.items() if restriction.closed(now)]
        if excluded:
            nodes = text.plain(self.context.fleet.fold(excluded))
            second_line.append(((f"{len(excluded)} excluded: ", "warning"), (nodes, "accent")))
        return first_line, second_line

    def _array_summary(self, now: float) -> tuple[list[StyledText], list[StyledText]]:
        """Return the two summary lines for an array: its name and job counts, and its progress and origin."""
        array = self._source
        assert isinstance(array, ElementSource)
        progress = array.progress
        if progress is None:  # not read yet, or no longer in the queue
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
        tab = self._source.views[self._tab].label
        if self.number is not None:
            return f"no elements in `{tab}`"
        if self._source.words:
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
        return text.plain(" ".join(self._source.words))

    def action_filter_lines(self) -> None:
        if self.number is not None:
            self.show_message("cannot filter array elements: use the tabs to select a state", "text")
            return
        with self.context.queue.reading():
            self._suggestions = filter_suggestions(self.context.queue.jobs)
        self._filter_box.display = True
        self.set_focus(self._filter_box)
        self._filter_box.start(" ".join(self._source.words))

    @property
    def _filter_box(self) -> CompletingInput:
        return self.query_one("#filter", CompletingInput)

    @on(Input.Changed, "#filter")
    def _typing(self, event: Input.Changed) -> None:
        """Apply the filter after a delay, so that not every letter causes a query."""
        value = event.value
        self.set_timer(LARGE_FILTER_DELAY, lambda: self._filter_if_unchanged(value))

    def _filter_if_unchanged(self, value: str) -> None:
        if self._filter_box.value == value and self._filter_box.display:  # otherwise the user kept typing
            self._set_filter(value)

    def _filter_submitted(self, line: str) -> None:
        self._filter_box.history.remember(line)
        self._set_filter(line)
        self._close_filter()

    def _clear_filter(self) -> None:
        """Clear the filter, and add it to the forward history, from which the user can restore it."""
        self._close_filter()
        if self._source.words:
            words = " ".join(self._source.words)
            self._set_filter("")
            self.context.navigator.forward.push(ForwardStep(text.plain(words), lambda: self._set_filter(words)))

    def _set_filter(self, value: str) -> None:
        """Show the jobs that match all words of `value`, from the top.

        Like any other navigation, a new filter clears the history for going forward.
        """
        words = tuple(value.split())
        if words != self._source.words:
            self.context.navigator.forward.clear()
            self._source.words = words
            with self.context.queue.reading():
                self._source.read()
            self._show_from_top()

    def _close_filter(self) -> None:
        self._filter_box.display = False
        self.set_focus(self._lines)

    def action_back(self) -> None:
        if self._source.words or self._filter_box.display:
            self._clear_filter()
        else:
            super().action_back()

    # ---- keys ----

    def applies(self, action: str) -> bool:
        """Return whether an action makes sense now, so that its key is offered."""
        if action == "nodes":  # the list of the engines' nodes is offered only if a scheduler is configured
            return self.context.queue.has_cluster(self.context.fleet)
        if action == "filter_lines" and self.number is not None:  # the elements of an array cannot be filtered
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
        selected = None if row is None else self._source.id(row)
        if selected != self._selected_id:  # otherwise the job moved and the cursor only followed
            self.set_message("")
        self._selected_id = selected
        self.show()

    @on(Lines.Chosen)
    def _chosen(self) -> None:
        self.action_open_job()

    def action_next_tab(self) -> None:
        self._switch_tab(1)

    def action_previous_tab(self) -> None:
        self._switch_tab(-1)

    def _switch_tab(self, step: int) -> None:
        self._tab = (self._tab + step) % len(self._source.views)
        self._show_from_top()

    def _show_from_top(self) -> None:
        """Show another tab or filter from the top."""
        self.set_message("")
        lines = self._lines
        self._reset_pages()
        lines.reload_lines(self._pages.count, cursor=0)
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
            self.context.navigator.open_job(self._source.id(row))

    def selected_subject(self) -> tuple[JobId, str, int] | None:
        """Return the id, name and priority of the selected submission or element, or None if there is none."""
        row = self._lines.row
        if row is None:
            return None
        if isinstance(row, SubmissionRow):
            return JobId(row.progress.number), row.progress.name, row.progress.priority
        return row.id, row.name, row.priority

    def describe_id(self, id: JobId) -> str:
        """Return how a confirmation dialog refers to a job: `job 7`, or `all of 7[], 500 jobs,` for a whole array.

        The dialog appends the job's name.
        """
        row = self._lines.row
        is_whole_submission = id.index is None
        if is_whole_submission and isinstance(row, SubmissionRow) and row.progress.array:
            return f"all of {id}[], {row.progress.jobs:,} jobs,"
        is_array_screen = self.number is not None
        if is_whole_submission and is_array_screen:  # as for a new priority, which applies to all elements
            return f"all of {id}[]"
        return f"job {id}"

    def selected_job(self) -> Job | None:
        row = self._lines.row
        return None if row is None else self._source.job(row)

    # ---- marks ----

    def action_mark(self) -> None:
        """Mark or unmark the selected job's node, and move to the next row."""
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
        # On the screen of an array, its number is known even if no row has been loaded yet.
        number = self.number if row is None else self._source.id(row).number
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
