"""The job list: its data sources, a paged row cache, filter completion and the widget.

The queue may hold 100,000 jobs that keep changing, so only the visible pages are read, and every refresh discards the
whole cache.

A submission is a single job or an array of jobs (its elements). A list consists of segments, one after the other, and
each has its own query. In the list of submissions, a segment is a stage: running, waiting or ended. In the list of an
array's elements, it is a job state. The queue calls a stage a "group", and `jobs.progress` lists submissions with
their numbers of jobs in each state.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from textual.message import Message

from ...errors import GridtuiError
from ...jobs.model import Job, JobId, JobState, SubmissionStage
from ...jobs.summaries import overall_state
from ...model import clean
from ..kit import text
from ..kit.completion import Completion, Word, best_matches
from ..kit.lines import NodeLines
from ..kit.text import StyledText
from . import text as job_text
from .state import QueueSnapshot
from .text import PENDING, JobTab

if TYPE_CHECKING:
    from ...jobs import Jobs
    from ...jobs.queue import SubmissionProgress

PAGE_SIZE = 64
MAX_COMMAND_LENGTH = 1000
"""Only so many characters of an array's command are prepared for the summary line."""
COMPLETION_LIMIT = 60
"""Submissions per group (running, waiting, ended) whose names and users are suggested."""
LABEL_COMPLETION_LIMIT = 6
"""Submissions per group whose labels are suggested. Each needs its own query."""


class JobListSource:
    """The data source of a job list. Call `read` before `size`. Rows come from `load` and are opaque to callers."""

    views: Sequence[JobTab]
    """The tabs above the list."""
    words: tuple[str, ...] = ()
    """The filter: a row must match all of these words."""

    def read(self) -> None:
        """Read the totals that `size` needs."""

    def size(self, segment: Any) -> int:
        """The number of rows in a segment."""
        raise NotImplementedError

    def load(self, segment: Any, first: int, count: int) -> Sequence[Any]:
        """Read up to `count` rows of a segment from the queue, after skipping `first` rows."""
        raise NotImplementedError

    def id(self, row: Any) -> JobId:
        raise NotImplementedError

    def job(self, row: Any) -> Job | None:
        """The row's job; None for a whole array."""
        raise NotImplementedError

    def node(self, row: Any) -> str:
        """The current or last node of a row's job; empty for an array or a job that never ran."""
        job = self.job(row)
        return job.node if job is not None else ""

    def titles(self, cells: int) -> StyledText:
        """Format the column titles for a line of this width."""
        raise NotImplementedError

    def row(self, row: Any, cells: int) -> StyledText:
        """Format a row for a line of this width."""
        raise NotImplementedError


@dataclass(frozen=True, slots=True)
class SubmissionRow:
    """A submission. `job` is set unless it is an array."""

    progress: SubmissionProgress
    job: Job | None = None


class SubmissionSource(JobListSource):
    """All submissions: running, waiting, then ended."""

    views = job_text.SUBMISSION_TABS

    def __init__(self, queue: QueueSnapshot, clock: Callable[[], float]) -> None:
        self._queue = queue
        self._clock = clock
        self._filtered_counts: Mapping[SubmissionStage, int] = {}

    def read(self) -> None:
        if self.words:
            self._filtered_counts = self._queue.jobs.groups(self.words)

    def size(self, segment: Any) -> int:
        stage: SubmissionStage = segment
        counts = self._filtered_counts if self.words else self._queue.groups
        return counts.get(stage, 0)

    def load(self, segment: Any, first: int, count: int) -> Sequence[SubmissionRow]:
        """Read some rows with two queries: the submissions, then the jobs of those that are not arrays."""
        jobs = self._queue.jobs
        submissions = jobs.progress(group=segment, limit=count, skip=first, words=self.words)
        single_numbers = [submission.number for submission in submissions if not submission.array]
        job_by_number = {}
        if single_numbers:
            job_by_number = {job.id.number: job for job in jobs.list(numbers=single_numbers)}
        return [SubmissionRow(submission, job_by_number.get(submission.number)) for submission in submissions]

    def id(self, row: Any) -> JobId:
        entry: SubmissionRow = row
        return JobId(entry.progress.number)

    def job(self, row: Any) -> Job | None:
        entry: SubmissionRow = row
        return entry.job

    def titles(self, width: int) -> StyledText:
        return job_text.submission_titles(job_text.submission_layout(width))

    def row(self, row: Any, width: int) -> StyledText:
        return job_text.format_submission(row.progress, row.job, self._clock(), job_text.submission_layout(width))


class ElementSource(JobListSource):
    """The elements of one array, by state and then by index."""

    views = job_text.ELEMENT_TABS

    def __init__(self, queue: QueueSnapshot, clock: Callable[[], float], number: int) -> None:
        self._queue = queue
        self._clock = clock
        self.number = number
        self.progress: SubmissionProgress | None = None
        self.command = ""
        """The command of the array's jobs, as one line. It is empty until `load` has found an element."""

    def read(self) -> None:
        submissions = self._queue.jobs.progress(numbers=[self.number])
        self.progress = submissions[0] if submissions else None

    def size(self, segment: Any) -> int:
        state: JobState = segment
        return self.progress.counts.get(state, 0) if self.progress is not None else 0

    def load(self, segment: Any, first: int, count: int) -> Sequence[Job]:
        """Read up to `count` of the elements that are in the state `segment`, after skipping `first` of them.

        The first load that finds an element also sets `command`.
        """
        jobs = self._queue.jobs
        size = self.size(segment)
        if first > size // 2:
            # Count from the end: skipping rows is slow, and users often jump to the end.
            rows_after = max(0, size - first - count)
            backwards = jobs.list(numbers=[self.number], states=[segment], limit=count, skip=rows_after, newest=True)
            elements = backwards[::-1]
        else:
            elements = jobs.list(numbers=[self.number], states=[segment], limit=count, skip=first)

        if elements and not self.command:  # all elements have the same command
            command = jobs.show(elements[0].id).spec.command
            one_line = " ".join(command[:MAX_COMMAND_LENGTH].split())
            self.command = text.plain(one_line)
        return elements

    def id(self, row: Any) -> JobId:
        job: Job = row
        return job.id

    def job(self, row: Any) -> Job | None:
        job: Job = row
        return job

    def titles(self, width: int) -> StyledText:
        return job_text.element_titles(job_text.element_layout(width))

    def row(self, row: Any, width: int) -> StyledText:
        return job_text.format_element(row, self._clock(), job_text.element_layout(width))


class PagedRows[Segment: Hashable, Row]:
    """A cache for the rows of consecutive segments, which is filled one page at a time.

    `load(segment, first, count)` reads rows, where `first` counts from the start of that segment. It may return fewer
    rows than requested. All other indexes count from the start of the whole list.
    """

    def __init__(self, load: Callable[[Segment, int, int], Sequence[Row]]) -> None:
        self._load = load
        self._segments: list[tuple[Segment, int]] = []
        self._rows: dict[int, Row] = {}
        self._loaded_pages: set[int] = set()
        self.count = 0

    def reset(self, sizes: Sequence[tuple[Segment, int]]) -> None:
        """Set the segment sizes and discard all cached rows."""
        self._segments = [(segment, size) for segment, size in sizes if size > 0]
        self.count = sum(size for _, size in self._segments)
        self._rows.clear()
        self._loaded_pages.clear()

    def row(self, index: int) -> Row | None:
        """A row, or None if it is not loaded."""
        return self._rows.get(index)

    def missing(self, first: int, last: int) -> bool:
        """Whether any page of the rows from `first` to `last` (exclusive) is not loaded."""
        return any(page not in self._loaded_pages for page in self._pages(first, last))

    def load_range(self, first: int, last: int) -> None:
        """Load the missing pages of the rows from `first` to `last` (exclusive)."""
        for page in self._pages(first, last):
            if page not in self._loaded_pages:
                self._loaded_pages.add(page)
                self._read_page(page * PAGE_SIZE, min(self.count, (page + 1) * PAGE_SIZE))

    def find(self, matches: Callable[[Row], bool]) -> int | None:
        """The index of the first loaded row that matches."""
        for index, row in self._rows.items():
            if matches(row):
                return index
        return None

    def _pages(self, first: int, last: int) -> range:
        """Return the numbers of the pages that hold the rows from `first` to `last` (exclusive)."""
        first = max(0, first)
        last = min(self.count, last)
        if first >= last:
            return range(0)
        first_page = first // PAGE_SIZE
        last_page = (last - 1) // PAGE_SIZE
        return range(first_page, last_page + 1)

    def _read_page(self, first: int, last: int) -> None:
        """Load the rows from `first` to `last` (exclusive), with one query for each segment that has some of them."""
        segment_start = 0
        for segment, size in self._segments:
            segment_end = segment_start + size
            begin = max(first, segment_start)
            count = min(last, segment_end) - begin
            if count > 0:
                rows = self._load(segment, begin - segment_start, count)
                for index, row in enumerate(rows[:count], start=begin):
                    self._rows[index] = row
            if segment_end >= last:
                break
            segment_start = segment_end


def complete_filter(line: str, words: Iterable[Word]) -> list[Completion]:
    """Complete the last word of a filter, leaving out words that are already present."""
    before, blank, last = line.rpartition(" ")
    given = set(before.split())
    unused = [(word, about) for word, about in words if word not in given]
    matches = best_matches(last, unused)
    return [Completion(text=f"{before}{blank}{word}", word=word, help=about) for word, about in matches]


def filter_suggestions(jobs: Jobs) -> list[Word]:
    """Return the words that the filter suggests, each with its kind. Raises GridtuiError.

    They are the job states, and the users, names and labels of the newest submissions.
    """
    states = {state.value: "state" for state in JobState}
    users: dict[str, str] = {}
    names: dict[str, str] = {}
    labels: dict[str, str] = {}
    for stage in SubmissionStage:
        submissions = jobs.progress(group=stage, limit=COMPLETION_LIMIT)
        for submission in submissions:
            users[submission.user] = "user"
            names[submission.name] = "name"
        for submission in submissions[:LABEL_COMPLETION_LIMIT]:
            for label in _read_labels(jobs, submission):
                labels[label] = "label"

    # The merge sets the order of the suggestions. A word that has two kinds is listed once, with the later kind.
    kinds = states | users | names | labels
    return [(word, kind) for word, kind in kinds.items() if _can_be_typed(word)]


def _read_labels(jobs: Jobs, submission: SubmissionProgress) -> list[str]:
    """Return a submission's labels as `NAME=VALUE`."""
    index = 0 if submission.array else None  # for an array, read its first element
    try:
        spec = jobs.show(JobId(submission.number, index)).spec
    except GridtuiError:
        return []  # pruned in the meantime
    return [f"{name}={value}" for name, value in spec.labels.items()]


def _can_be_typed(word: str) -> bool:
    """Return whether a text can be one word of the filter: not empty, and without spaces or control characters."""
    return bool(word) and word == clean(word) and " " not in word


class JobLines(NodeLines):
    """The widget that shows the job list.

    It requests missing rows with a message, so that a key press never waits for the queue.
    """

    class Wanted(Message, bubble=True):
        """Rows that are not loaded became visible."""

        def can_replace(self, message: Message) -> bool:
            return isinstance(message, JobLines.Wanted)

    def __init__(self, pages: PagedRows[Any, Any], source: JobListSource, *, id: str | None = None) -> None:
        super().__init__(id=id)
        self._pages = pages
        self._source = source

    def cells(self, index: int) -> list[tuple[str, str]]:
        """Return the title and the full text of each value in a row, for the clipboard."""
        row = self._pages.row(index)
        if row is None:
            return []
        job = self._source.job(row)
        subject = job or row.progress  # a row without a job is the `SubmissionRow` of a whole array
        values = {
            "state": job.state if job else overall_state(row.progress.counts),
            "job": str(self._source.id(row)),
            "name": subject.name,
            "user": subject.user,
            "node": self._source.node(row),
            "item": job.item if job else "",
            "reason": subject.why,
        }
        return [(title, text.plain(value)) for title, value in values.items()]

    def line_key(self, index: int) -> Hashable:
        row = self._pages.row(index)
        return None if row is None else self._source.id(row)

    def find(self, subject: Hashable) -> int | None:
        """Return the index of the row with this job id, or None if it is not among the loaded rows."""
        return self._pages.find(lambda row: self._source.id(row) == subject)

    def nodes(self, index: int) -> Collection[str]:
        row = self._pages.row(index)
        name = "" if row is None else self._source.node(row)
        return (name,) if name else ()

    def prefetch_range(self) -> tuple[int, int]:
        """Return the first and last (exclusive) row to load: those visible, and one screen above and below."""
        first = max(0, self.scroll_offset.y)
        height = max(1, self.size.height)
        return max(0, first - height), min(self._pages.count, first + 2 * height)

    @property
    def row(self) -> Any:
        """The row under the cursor; None if it is not loaded or the list is empty."""
        return self._pages.row(self.cursor)

    def parts(self, index: int) -> StyledText:
        """Return the text of a row, or a placeholder if it is not loaded yet."""
        row = self._pages.row(index)
        if row is None:
            return PENDING
        width = max(1, self.scrollable_content_region.width - 2)  # the cursor and the mark take the first two cells
        return self._source.row(row, width)

    def watch_scroll_y(self, old_value: float, new_value: float) -> None:
        super().watch_scroll_y(old_value, new_value)
        if self._pages.missing(*self.prefetch_range()):
            self.post_message(self.Wanted())
