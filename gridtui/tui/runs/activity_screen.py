"""The activity screen: list, open and repeat running and past operations."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Hashable, Sequence
from typing import TYPE_CHECKING, ClassVar, cast

from textual import on
from textual.app import ComposeResult
from textual.binding import BindingType

from ...errors import GridtuiError
from ...exec import Task
from ...exec.log import LoggedRun
from ...jobs.model import JobId
from ..actions import bindings
from ..jobs.controls import confirm_change
from ..kit import text
from ..kit.bars import KeyBar, TextLine, key_bar_actions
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


class ActivityLines(NodeLines):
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
        return format_entry(self._entries[index], self._now, max(1, self.scrollable_content_region.width - 2))


class ActivityScreen(NodeListPage):
    BINDINGS: ClassVar[list[BindingType]] = [*bindings("activity")]

    def __init__(self) -> None:
        super().__init__()
        self._entries: list[Activity] = []
        self._tab = 0
        self._details_cache: tuple[Activity, int, Sequence[StyledText]] | None = None
        self._details_valid_until = 0.0

    @property
    def breadcrumb(self) -> str:
        return "activity"

    def compose(self) -> ComposeResult:
        yield TextLine("raised", cut=True, id="summary")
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
        context = self.context
        now = self.context.clock()
        entries = context.activity.entries()
        self._entries = activity.select_entries(entries, TABS[self._tab])
        self._lines.set_entries(self._entries, now)
        running = sum(entry.running for entry in entries)
        waiting = sum(entry.waiting for entry in entries)
        failed = sum(not (entry.running or entry.waiting or entry.ok) for entry in entries)
        counts: list[StyledText] = [
            ((content.format(count), role),)
            for content, count, role in (
                ("▸ {} running", running, "accent"),
                ("○ {} waiting", waiting, "text"),
                ("{} ended", len(entries) - running - waiting, "text"),
                ("✖ {} failed", failed, "critical"),
            )
            if count
        ]
        self.query_one("#summary", TextLine).show(([(("activity", "title"),), *counts], self.status_chunks()))
        tabs: list[StyledText] = [
            ((f"[{word}]", "title") if at == self._tab else (word, "dim"),) for at, word in enumerate(TABS)
        ]
        self.query_one("#tabs", TextLine).show((tabs, ()))
        self.query_one("#about").visible = bool(self._entries)
        self.query_one(Panel).show(self._details)
        self.show_detail()

    def _details(self, width: int) -> Sequence[StyledText]:
        """The details of the selected entry. Cached, and throttled while it runs, because folding 5,000 names takes 10 ms."""
        entry = self._selected_entry()
        if entry is None:
            return []
        now = time.perf_counter()
        cached = self._details_cache if self._details_cache is not None and self._details_cache[1] == width else None
        recent = entry.running and now < self._details_valid_until
        if cached is not None and (cached[0] == entry or (recent and cached[0].id == entry.id)):
            return cached[2]
        activity_log = self.context.activity
        fold = self.context.fleet.fold
        lines = activity.format_details(entry, fold, activity_log.nodes_by_status(entry), width)
        self._details_cache = entry, width, lines
        self._details_valid_until = now + DETAILS_BACKOFF * (time.perf_counter() - now)
        return lines

    def default_detail(self) -> list[StyledText]:
        error = self.context.activity.error
        return [((text.plain(error), "critical"),)] if error else []

    def applies(self, action: str) -> bool:
        if action not in ("open_entry", "repeat", "rerun"):
            return action != "activity" and super().applies(action)
        entry = self._selected_entry()
        if entry is None:
            return False
        if action == "open_entry":
            return entry.source is not None or super().applies("show_node")
        if entry.kind is ActivityKind.JOB:
            return action == "rerun" and any(
                state in ("failed", "lost", "cancelled") for state, _ in entry.status_counts
            )
        source = entry.source
        repeatable = isinstance(source, Operation) or (isinstance(source, LoggedRun) and not source.stdin)
        return (entry.kind is ActivityKind.SHELL or (repeatable and not entry.running)) and super().applies(action)

    def _selected_entry(self) -> Activity | None:
        at = self._lines.cursor
        return self._entries[at] if at < len(self._entries) else None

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

    def _step_tab(self, step: int) -> None:
        self._tab = (self._tab + step) % len(TABS)
        self.set_message("")
        self._lines.move_cursor(0)
        self.show()

    @on(Lines.Chosen)
    def _chosen(self) -> None:
        self.action_open_entry()

    def action_open_entry(self) -> None:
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
                progress = cast("SubmissionProgress", source)
                if progress.array:
                    self.context.navigator.open_array(progress.number)
                else:
                    self.context.navigator.open_job(JobId(progress.number))
            elif len(entry.names) == 1 and self._known(entry.names):
                self.context.navigator.open_node(entry.names[0])
            else:
                self.show_message("no further details", "text")
        except GridtuiError as error:
            self.show_message(str(error))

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
        entry = self._selected_entry()
        if entry is not None:
            if entry.kind is ActivityKind.JOB:
                self._retry(cast("SubmissionProgress", entry.source))
            elif not entry.failed:
                self._refuse("no failed nodes")
            else:
                self._repeat(entry, entry.failed)

    def action_repeat(self) -> None:
        entry = self._selected_entry()
        if entry is not None:
            if entry.kind is ActivityKind.JOB:
                self._refuse("cannot repeat a job here: use `gridtui job submit`")
            else:
                self._repeat(entry, entry.names)

    def _refuse(self, message: str) -> None:
        self.show_message(message, "text")

    def _repeat(self, entry: Activity, names: Collection[str]) -> None:
        """Repeat an entry on its own screen, which asks for confirmation."""
        known = self._known(sorted(names, key=list(entry.names).index))
        source = entry.source
        context = self.context
        if isinstance(source, ExecOperation) and isinstance(source.task, CustomTask) and source.task.local:
            self._exec(source.task, list(names))
        elif not known:
            self._refuse("none of its nodes is in this inventory")
        elif entry.kind is ActivityKind.SHELL:
            context.shells.open(known)
        elif isinstance(source, ExecOperation):
            self._exec(source.task, known)
        elif isinstance(source, LoggedRun):
            if source.stdin:
                self._refuse("cannot repeat: standard input was not stored")
            else:
                self._exec(Task(source.command, sudo=source.sudo, timeout=source.timeout), known)
        elif isinstance(source, PushOperation):
            push = self.context.navigator.singleton(PushScreen)
            self._open_run_screen(push, known, lambda: push.repeat(source, known))
        elif isinstance(source, PlaybookOperation) and not source.stored:
            if "playbook" in self.context.navigator.running():
                self._refuse("cannot repeat: another playbook is still running")
            else:
                plan = source.plan
                playbook = self.context.navigator.singleton(PlaybookScreen)
                self._open_run_screen(playbook, known, lambda: playbook.repeat(plan, known))
        elif entry.kind is ActivityKind.PLAYBOOK:
            self._refuse("cannot repeat: the variables were not stored; select the playbook again")
        else:
            self._refuse("cannot repeat: the parameters were not stored")

    def _exec(self, task: Task, names: Sequence[str]) -> None:
        screen = self.context.navigator.singleton(ExecScreen)
        self._open_run_screen(screen, names, lambda: screen.run_task(task, names, ask=True))

    def _open_run_screen(self, screen: RunScreen, names: Sequence[str], call: Callable[[], None]) -> None:
        """Open a run screen and call `call` there, unless an operation is in progress on it."""
        screen.set_targets(self._known(names))
        if not screen.running:
            screen.call_when_shown(call)
        self.context.navigator.show(screen)

    def _retry(self, progress: SubmissionProgress) -> None:
        """Retry the failed jobs of a submission."""
        lines = [(f"job {progress.number}{'[]' if progress.array else ''} {progress.name}".rstrip(), "strong")]

        def change() -> str:
            count = len(self.context.queue.jobs.retry([JobId(progress.number)]))
            return f"{count:,} job{'' if count == 1 else 's'} queued again" if count else "nothing to retry"

        confirm_change(self.context, "Retry the failed jobs?", lines, change, self.show_message)

    def action_back(self) -> None:
        if self.is_active:  # the key may repeat before the screen closes
            self.app.pop_screen()
