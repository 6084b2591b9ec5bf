"""The activity screen: list, open and repeat running and past operations.

Each row is an entry of the activity log. An entry's `source` is the object that it was built from: an operation of this
dashboard, a command from the joblog, a stored playbook run, a shell, a job's submission or an audit record. The
joblog holds the results of earlier commands, and a submission is one job or an array of jobs.

`StyledText` is a tuple of (text, role) pairs, and a role names a style. `TextLine.show` takes each line as a list of
such texts for its left side, and one for its right side. The inherited `_known` drops names that the inventory lacks.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Hashable, Sequence
from typing import TYPE_CHECKING, ClassVar, NamedTuple, cast

from textual import on
from textual.app import ComposeResult
from textual.binding import BindingType

from ...errors import GridtuiError
from ...exec import Task
from ...exec.log import LoggedRun
from ...jobs.model import JobId
from ..actions import bindings
from ..jobs.controls import RETRY_KEEPS_INPUTS, confirm_change
from ..kit import text
from ..kit.bars import TextLine
from ..kit.key_bar import KeyBar, key_bar_actions
from ..kit.lines import ColumnTitles, Lines, NodeLines
from ..kit.panel import Panel
from ..kit.text import StyledText
from ..shells import ShellSession
from . import activity
from .activity import TABS, Activity, ActivityKind, format_entry, format_titles
from .exec_screen import ExecScreen
from .operations import CustomTask, ExecOperation, Operation, PlaybookOperation, PushOperation
from .pane import TitledPane
from .playbook_screen import PlaybookScreen
from .push_screen import PushScreen
from .run_screen import NodeListPage, RunScreen

if TYPE_CHECKING:
    from ...jobs.queue import SubmissionProgress
    from ...playbooks.artefacts import StoredRun

DETAILS_BACKOFF = 200
"""Wait this many times the formatting time before updating a running entry's details: 0.5 % of a core."""


class _CachedDetails(NamedTuple):
    """The formatted details of an entry, for one width."""

    entry: Activity
    width: int
    lines: Sequence[StyledText]


def _format_totals(entries: Sequence[Activity]) -> list[StyledText]:
    """The numbers of running, waiting, ended and failed entries. Zeros are omitted."""
    running = sum(entry.running for entry in entries)
    waiting = sum(entry.waiting for entry in entries)
    ended = len(entries) - running - waiting
    failed = sum(not (entry.running or entry.waiting or entry.ok) for entry in entries)

    totals: list[StyledText] = []
    if running:
        totals.append(((f"▸ {running} running", "accent"),))
    if waiting:
        totals.append(((f"○ {waiting} waiting", "text"),))
    if ended:
        totals.append(((f"{ended} ended", "text"),))
    if failed:
        totals.append(((f"✖ {failed} failed", "critical"),))
    return totals


def _is_repeatable(entry: Activity) -> bool:
    """Whether an entry can be run again."""
    if entry.kind is ActivityKind.SHELL:
        return True
    if entry.running:
        return False
    if isinstance(entry.source, LoggedRun):
        return not entry.source.stdin  # the joblog notes that there was standard input, but not its content
    return isinstance(entry.source, Operation)


def _format_tab(tab: str, is_selected: bool) -> StyledText:
    if is_selected:
        return ((f"[{tab}]", "title"),)
    return ((tab, "dim"),)


class ActivityLines(NodeLines):
    """The list with one row per entry."""

    def __init__(self, *, id: str | None = None) -> None:
        super().__init__(id=id)
        self._entries: Sequence[Activity] = ()
        self._now = 0.0
        self.placeholder = (("no activity yet", "dim"),)

    def set_entries(self, entries: Sequence[Activity], now: float) -> None:
        self._entries = entries
        self._now = now
        self.reload_lines(len(entries))

    def line_key(self, index: int) -> Hashable:
        return self._entries[index].id

    def nodes(self, index: int) -> Collection[str]:
        return self._entries[index].names

    def cells(self, index: int) -> list[tuple[str, str]]:
        return activity.entry_cells(self._entries[index])

    def parts(self, index: int) -> StyledText:
        width = max(1, self.scrollable_content_region.width - 2)  # without the cursor and the mark
        return format_entry(self._entries[index], self._now, width)


class ActivityScreen(NodeListPage):
    """The entries of the activity log in tabs, with the details of the selected one."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("activity")]

    def __init__(self) -> None:
        super().__init__()
        self._entries: list[Activity] = []
        self._tab = 0
        """The index of the current tab in `TABS`."""
        self._details_cache: _CachedDetails | None = None
        self._details_valid_until = 0.0

    @property
    def breadcrumb(self) -> str:
        return "activity"

    def compose(self) -> ComposeResult:
        yield TextLine(surface="raised", cut=True, id="summary")
        yield TextLine(cut=True, id="tabs")
        yield ColumnTitles(format_titles)
        yield ActivityLines(id="list")
        yield TitledPane(Panel(""), title="Details", id="about")
        yield TextLine(cut=True, id="detail")
        yield KeyBar(key_bar_actions("activity"), self.context.keys, id="keys")

    def on_mount(self) -> None:
        self._lines.marked = self.context.marks.all
        self.set_focus(self._lines)

    def on_screen_resume(self) -> None:
        super().on_screen_resume()
        self.show()
        self._poll()

    @property
    def _lines(self) -> ActivityLines:
        return self.query_one(ActivityLines)

    # ---- display ----

    def update_view(self, changed: bool) -> None:
        self._poll()
        self.show()

    def _poll(self) -> None:
        self.run_worker(self._read(), group="activity", exclusive=False)

    async def _read(self) -> None:
        if await self.context.activity.poll() and self.is_active:
            self.show()

    def show(self) -> None:
        now = self.context.clock()
        entries = self.context.activity.entries()
        current_tab = TABS[self._tab]
        self._entries = activity.select_entries(entries, current_tab)
        self._lines.set_entries(self._entries, now)

        summary = [(("activity", "title"),), *_format_totals(entries)]
        alerts_and_clock = self.status_chunks()
        self.query_one("#summary", TextLine).show((summary, alerts_and_clock))
        tabs = [_format_tab(tab, is_selected=tab == current_tab) for tab in TABS]
        self.query_one("#tabs", TextLine).show((tabs, ()))

        self.query_one("#about").visible = bool(self._entries)
        self.query_one(Panel).show(self._format_details)  # the panel calls it with its width
        self.show_detail()  # the line above the key bar, which has the latest message or error

    def _format_details(self, width: int) -> Sequence[StyledText]:
        """The details of the selected entry.

        They are cached, and updated less often while the entry runs, because folding 5,000 names takes 10 ms.
        """
        entry = self._selected_entry()
        if entry is None:
            return []

        now = time.perf_counter()
        cached = self._details_cache
        if cached is not None and cached.width == width:
            is_recent_enough = entry.running and cached.entry.id == entry.id and now < self._details_valid_until
            if cached.entry == entry or is_recent_enough:
                return cached.lines

        groups = self.context.activity.nodes_by_status(entry)
        lines = activity.format_details(entry, self.context.fleet.fold, groups, width)
        self._details_cache = _CachedDetails(entry, width, lines)
        self._details_valid_until = now + DETAILS_BACKOFF * (time.perf_counter() - now)
        return lines

    def default_detail(self) -> list[StyledText]:
        error = self.context.activity.error
        return [((text.plain(error), "critical"),)] if error else []

    def applies(self, action: str) -> bool:
        """Whether an action is available for the selected entry."""
        if action == "activity":  # this screen is open already
            return False
        if action not in ("open_entry", "repeat", "rerun"):
            return super().applies(action)

        entry = self._selected_entry()
        if entry is None:
            return False
        if action == "open_entry":  # without a source, it opens the entry's node, if there is exactly one
            return entry.source is not None or super().applies("show_node")
        # "repeat" runs an entry again on all of its nodes, and "rerun" only where it has failed.
        if entry.kind is ActivityKind.JOB:
            has_jobs_to_retry = any(state in ("failed", "lost", "cancelled") for state, _ in entry.status_counts)
            return action == "rerun" and has_jobs_to_retry
        # For "rerun", the base class requires a failed node that is still in the inventory.
        return _is_repeatable(entry) and super().applies(action)

    def _selected_entry(self) -> Activity | None:
        index = self._lines.cursor
        return self._entries[index] if index < len(self._entries) else None

    @on(Lines.Moved)
    def _moved(self) -> None:
        self.show_message("")

    def failed_nodes(self) -> Sequence[str]:
        entry = self._selected_entry()
        return entry.failed if entry is not None else ()

    # ---- keys ----

    def action_next_tab(self) -> None:
        self._step_tab(1)

    def action_previous_tab(self) -> None:
        self._step_tab(-1)

    @on(TextLine.Clicked)
    def _choose_tab(self, event: TextLine.Clicked) -> None:
        tabs = [_format_tab(tab, is_selected=False) for tab in TABS]
        if event.chunk in tabs:
            self._step_tab(tabs.index(event.chunk) - self._tab)

    def _step_tab(self, step: int) -> None:
        self._tab = (self._tab + step) % len(TABS)
        self.set_message("")
        self._lines.move_cursor(0)
        self.show()

    @on(Lines.Chosen)
    def _chosen(self) -> None:
        self.action_open_entry()

    def action_open_entry(self) -> None:
        """Open the screen that shows the selected entry in full."""
        entry = self._selected_entry()
        if entry is None:
            return
        source = entry.source
        try:
            if isinstance(source, Operation):
                self.context.navigator.open_operation(source)
            elif isinstance(source, LoggedRun):
                from .activity_log import operation_from_log

                self.context.navigator.open_operation(operation_from_log(source))
            elif isinstance(source, ShellSession):
                self.context.shells.reopen(source)
            elif entry.kind is ActivityKind.PLAYBOOK:
                self._open_stored_run(cast("StoredRun", source))
            elif entry.kind is ActivityKind.JOB:
                self._open_submission(cast("SubmissionProgress", source))
            elif len(entry.names) == 1 and self._known(entry.names):
                self.context.navigator.open_node(entry.names[0])
            else:
                self.show_message("no further details", role="text")
        except GridtuiError as error:
            self.show_message(str(error))

    def _open_submission(self, submission: SubmissionProgress) -> None:
        if submission.array:
            self.context.navigator.open_array(submission.number)
        else:
            self.context.navigator.open_job(JobId(submission.number))

    def _open_stored_run(self, run: StoredRun) -> None:
        if "playbook" in self.context.navigator.running():
            self.show_message("cannot open this run: another playbook is still running")
            return
        self.context.app.run_worker(self._load_run(run), group="stored-run", exclusive=True)

    async def _load_run(self, run: StoredRun) -> None:
        try:
            await self.context.navigator.open_stored_run(run)
        except GridtuiError as error:
            self.show_message(str(error))

    def action_rerun(self) -> None:
        """Run the selected entry again where it failed."""
        entry = self._selected_entry()
        if entry is None:
            return
        if entry.kind is ActivityKind.JOB:
            self._retry(cast("SubmissionProgress", entry.source))
        elif not entry.failed:
            self._refuse("no failed nodes")
        else:
            self._repeat(entry, entry.failed)

    def action_repeat(self) -> None:
        """Run the selected entry again on all of its nodes."""
        entry = self._selected_entry()
        if entry is None:
            return
        if entry.kind is ActivityKind.JOB:
            self._refuse("cannot repeat a job here: use `gridtui job submit`")
        else:
            self._repeat(entry, entry.names)

    def _refuse(self, message: str) -> None:
        self.show_message(message, role="text")

    def _repeat(self, entry: Activity, names: Collection[str]) -> None:
        """Repeat an entry on the nodes `names`. The screen for its kind opens, and asks for confirmation."""
        in_original_order = sorted(names, key=entry.names.index)
        known = self._known(in_original_order)
        source = entry.source
        if isinstance(source, ExecOperation) and isinstance(source.task, CustomTask) and source.task.local:
            self._repeat_task(source.task, list(names))  # it runs on this machine, so it needs no known node
        elif not known:
            self._refuse("none of its nodes is in this inventory")
        elif entry.kind is ActivityKind.SHELL:
            self.context.shells.open(known)
        elif isinstance(source, ExecOperation):
            self._repeat_task(source.task, known)
        elif isinstance(source, LoggedRun):
            self._repeat_logged_command(source, known)
        elif isinstance(source, PushOperation):
            screen = self.context.navigator.singleton(PushScreen)
            self._open_run_screen(screen, known, lambda: screen.repeat(source, known))
        elif isinstance(source, PlaybookOperation) and not source.stored:  # it was started here, not loaded from disk
            self._repeat_playbook(source, known)
        elif entry.kind is ActivityKind.PLAYBOOK:
            self._refuse("cannot repeat: the variables were not stored; select the playbook again")
        else:
            self._refuse("cannot repeat: the parameters were not stored")

    def _repeat_logged_command(self, logged: LoggedRun, names: Sequence[str]) -> None:
        if logged.stdin:
            self._refuse("cannot repeat: standard input was not stored")
        else:
            self._repeat_task(Task(logged.command, sudo=logged.sudo, timeout=logged.timeout), names)

    def _repeat_playbook(self, operation: PlaybookOperation, names: Sequence[str]) -> None:
        if "playbook" in self.context.navigator.running():
            self._refuse("cannot repeat: another playbook is still running")
            return
        screen = self.context.navigator.singleton(PlaybookScreen)
        self._open_run_screen(screen, names, lambda: screen.repeat(operation.plan, names))

    def _repeat_task(self, task: Task, names: Sequence[str]) -> None:
        screen = self.context.navigator.singleton(ExecScreen)
        self._open_run_screen(screen, names, lambda: screen.run_task(task, names, ask=True))

    def _open_run_screen(self, screen: RunScreen, names: Sequence[str], start: Callable[[], None]) -> None:
        """Open the screen for commands, pushes or playbooks, with the nodes `names` as its targets.

        `start` is called once the screen is shown, unless another operation is in progress on it.
        """
        screen.set_targets(self._known(names))
        if not screen.running:
            screen.call_when_shown(start)
        self.context.navigator.show(screen)

    def _retry(self, submission: SubmissionProgress) -> None:
        """Retry the failed jobs of a submission, after confirmation."""

        def retry_jobs() -> str:
            """Queue the jobs again, and return the message for the user."""
            count = len(self.context.queue.jobs.retry([JobId(submission.number)]))
            if not count:
                return "nothing to retry"
            noun = "job" if count == 1 else "jobs"
            return f"{count:,} {noun} queued again"

        array_mark = "[]" if submission.array else ""
        lines = [(f"job {submission.number}{array_mark} {submission.name}".rstrip(), "strong")]
        lines.append((RETRY_KEEPS_INPUTS, "text"))
        confirm_change(self.context, "Retry the failed jobs?", lines, retry_jobs, self.show_message)

    def action_back(self) -> None:
        if self.is_active:  # the key may repeat before the screen closes
            self.app.pop_screen()
