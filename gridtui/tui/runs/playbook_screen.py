"""The screen for a live or stored playbook run: the node × task grid, the log, failures and changes.

A plan with `check` is a dry run. A playbook that `cuts` may cut SSH access, so each node gets a "guard": a timer that
rolls the change back unless gridtui confirms it in time. A "stored" run was loaded from disk, without its variables.
"Losses" are what a run would take away from the nodes. `self.names` are the nodes of the next run, and `_known` keeps
the names that are in the inventory.

A span is a text with its role, such as `dim`, which the theme turns into a colour. A `StyledText` or "chunk" is a tuple
of spans.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import ClassVar, NamedTuple

from textual import events, on
from textual.app import ComposeResult
from textual.binding import BindingType

from ..._base.fanout import Stop
from ...errors import GridtuiError
from ...inventory.become import QUESTION as SUDO_QUESTION
from ...playbooks import PlaybookEvent, PlaybookLoss, PlaybookNotice, TaskStarted
from ...playbooks.losses import format_losses
from ...playbooks.model import PlaybookOutcome, PlaybookPlan
from ..actions import BY_NAME, bindings
from ..kit import text
from ..kit.bars import TextLine
from ..kit.key_bar import KeyBar, key_bar_actions
from ..kit.lines import Lines
from ..kit.output import OutputLines, OutputText
from ..kit.text import Span, StyledText, plural
from . import playbook_text
from .operations import Operation, PlaybookOperation
from .pane import TitledPane
from .playbook_grid import TaskGrid, TaskGridTitles
from .playbook_state import PlaybookRunState
from .run_screen import RunScreen

REBUILD_BACKOFF = 20
"""Wait this many times a page's build time before rebuilding it: 10,000 different diffs take longer than a tick."""

# The views of the lower pane.
LOG = "log"
FAILURES = "failures"
CHANGES = "changes"
NODE = "node"

_MAX_LOSSES = 6
"""The number of lines about losses in the confirmation."""


class _PaneSubject(NamedTuple):
    """What the lower pane shows. `node` is empty unless the view is `NODE`."""

    run_state: PlaybookRunState
    view: str
    node: str


def _may_cut_ssh(plan: PlaybookPlan) -> bool:
    return any(playbook.cuts for playbook in plan.playbooks)


def _can_be_undone(plan: PlaybookPlan) -> bool:
    """Whether all playbooks have undo tasks, and the plan is not an undo itself."""
    return not plan.undo and all(playbook.undoable for playbook in plan.playbooks)


def _has_guards(operation: PlaybookOperation) -> bool:
    return operation.guarded or _may_cut_ssh(operation.plan)


class PlaybookScreen(RunScreen):
    """The grid of a playbook run, above a pane with one of four views. It shows a run until the next starts."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("playbook")]
    NOUN = "playbook"

    def __init__(self) -> None:
        super().__init__()
        self._empty_state = PlaybookRunState(())
        self.result_seen = True
        """Whether the user has seen the result of the last run."""
        self._view = LOG
        self._user_chose_view = False
        """Whether the user has selected a view, which then stays when the run ends."""
        self._inspected = ""
        """The node that the view `NODE` shows."""
        # What the page in the lower pane was built from, when that was, and how long it took.
        self._shown_subject: _PaneSubject | None = None
        self._shown_version = 0
        self._built_at = 0.0
        self._build_seconds = 0.0
        self._dry_run_of: tuple[PlaybookPlan, tuple[str, ...]] | None = None
        """The plan and the nodes of the last run, if it was a successful dry run."""

    @property
    def _playbook_operation(self) -> PlaybookOperation | None:
        return self.operation if isinstance(self.operation, PlaybookOperation) else None

    @property
    def run_state(self) -> PlaybookRunState:
        return self._playbook_operation.state if self._playbook_operation is not None else self._empty_state

    @property
    def plan(self) -> PlaybookPlan | None:
        return self._playbook_operation.plan if self._playbook_operation is not None else None

    @property
    def _stored(self) -> bool:
        return self._playbook_operation is not None and self._playbook_operation.stored

    def compose(self) -> ComposeResult:
        yield TextLine(surface="raised", cut=True, id="summary")
        yield TitledPane(TaskGridTitles(id="titles"), TaskGrid(id="grid"), id="results")
        yield TitledPane(OutputLines(id="pane"), id="lower")
        yield TextLine(cut=True, id="detail")
        yield KeyBar(key_bar_actions("playbook"), self.context.keys, id="keys")

    @property
    def _grid(self) -> TaskGrid:
        return self.query_one(TaskGrid)

    @property
    def _pane(self) -> OutputLines:
        return self.query_one(OutputLines)

    # ---- start ----

    def schedule_run(self, plan: PlaybookPlan, names: Sequence[str], dry: bool) -> None:
        """Run a plan as soon as the screen is shown; as a dry run if `dry`."""
        self.set_targets(names)
        plan = replace(plan, check=True, diff=True) if dry else plan
        self.call_when_shown(lambda: self._begin(plan, self.names))

    def show_operation(self, operation: Operation) -> None:
        """Show an earlier run, in the view that fits its result."""
        super().show_operation(operation)
        self.result_seen = True
        self._user_chose_view = False
        self._dry_run_of = None
        self._set_result_view(has_failed=bool(self.run_state.failed()))

    def _set_result_view(self, has_failed: bool) -> None:
        """Select the view that says most about a finished run."""
        if has_failed:
            self._set_view(FAILURES)
        elif self.run_state.changed():
            self._set_view(CHANGES)
        else:
            self._set_view(LOG)

    def on_screen_resume(self) -> None:
        if not self.running:
            self.result_seen = True
        super().on_screen_resume()

    def _begin(self, plan: PlaybookPlan, names: Sequence[str], title: str = "Apply this playbook?") -> None:
        """Start a run, after a confirmation with this title if one is needed."""
        stop = Stop()
        names = tuple(self._known(names))
        lines = [(playbook_text.plan_title(plan), "strong")]
        if plan.undo:
            lines.append(("undo: reverts the playbook's changes", "warning"))
        if _may_cut_ssh(plan):
            warning = f"May cut SSH access: each node rolls back after {plan.window:g} s unless confirmed."
            lines.append((warning, "warning"))
        reboots = any(playbook.reboots for playbook in plan.playbooks)
        if reboots:
            key = self.context.key("reboot")
            warning = f"Reboots nodes even if people are using them. {key} on the fleet screen skips such nodes."
            lines.append((warning, "warning"))

        # Ask before a real run, unless it is not disruptive and the same plan has just passed a dry run on these nodes.
        is_disruptive = reboots or _may_cut_ssh(plan)
        had_dry_run = self._dry_run_of == (replace(plan, check=True, diff=True), names)
        ask: bool | None
        if plan.check:
            ask = False
        elif had_dry_run and not is_disruptive:
            ask = None  # ask only if there are more nodes than the setting `guard.confirm_above`
        else:
            ask = True
        run = partial(self._execute, plan, names, stop)
        # A harmless run is allowed in read-only mode too.
        self.request_run(title, names, lines, stop, run, ask=ask, harmless=plan.check)

    async def _execute(self, plan: PlaybookPlan, names: tuple[str, ...], stop: Stop) -> None:
        """Run a confirmed plan to its end, and then show the result."""
        run_state = self._show_new_run(plan, names)
        prompter = self.context.prompter
        before_first_task = ExitStack()
        before_first_task.enter_context(self.context.expect_sudo_prompt())

        def on_progress(event: PlaybookEvent) -> None:
            if isinstance(event, TaskStarted):
                before_first_task.close()
            run_state.on_progress(event)

        try:
            result = await self.context.fleet.changes.playbook(
                plan,
                names=names,
                on_progress=on_progress,
                on_result=run_state.on_result,
                ask=self.context.ask_sudo,
                stop=stop,
                confirm_losses=lambda losses: self._confirm_losses(run_state, losses),
                confirm_pause=lambda prompt: prompter.confirm("Continue the playbook?", [(prompt, "strong")]),
            )
            run_state.finish(result)
        except GridtuiError as error:
            run_state.log_error(str(error))
            raise
        finally:
            before_first_task.close()
            self.result_seen = self.is_active  # the user may have left the screen during the run

        if not plan.check:
            # The nodes may have changed, so their security reports are out of date.
            self.context.posture.invalidate(names)
        self._dry_run_of = (plan, names) if plan.check and not run_state.failed() else None
        if not self._user_chose_view:
            self._set_result_view(has_failed=bool(run_state.failed() or result.error))
            self.set_focus(self._pane)
        self.set_message("")

    def _show_new_run(self, plan: PlaybookPlan, names: tuple[str, ...]) -> PlaybookRunState:
        """Reset the screen for a run that starts, and return the run's empty state."""
        run_state = PlaybookRunState(names, self.context.clock, dry=plan.check)
        self.track_operation(PlaybookOperation(plan, run_state, names, self.context.clock()))
        self.result_seen = False
        self.names = names
        self._set_view(LOG)
        self._user_chose_view = False
        self._grid.move_cursor(0)
        self.show()
        return run_state

    async def _confirm_losses(self, run_state: PlaybookRunState, losses: Sequence[PlaybookLoss]) -> bool:
        """Log what the run would take away from the nodes, and ask whether to continue. A dry run does not ask."""
        lines = format_losses(losses, self.context.fleet.fold)
        for line in lines:
            run_state.on_progress(PlaybookNotice(line, alarm=True))
        if run_state.dry:
            return True

        if len(lines) > _MAX_LOSSES:
            shown = lines[: _MAX_LOSSES - 1]
            lines = [*shown, f"… and {len(lines) - len(shown)} more, which the log lists"]
        question = "The nodes will lose this. Continue?"
        return await self.context.prompter.confirm(question, [(line, "text") for line in lines])

    # ---- display ----

    def unfinished_count(self) -> int:
        return len(self.run_state.running())

    def headline(self) -> str:
        return playbook_text.format_headline(self.run_state, self.elapsed)

    def focus_results(self) -> None:
        self.set_focus(self._grid)

    def applies(self, action: str) -> bool:
        """Whether an action is available now."""
        operation = self._playbook_operation
        run_state = self.run_state
        if operation is None:
            # There is no run, so the only useful actions of this screen are the two that leave it.
            if action in ("background", "runs"):
                return True
            belongs_to_this_screen = "playbook" in BY_NAME[action].scopes
            return not belongs_to_this_screen
        plan = operation.plan
        repeatable = not self.running and not operation.stored
        match action:
            case "inspect":
                return self.focused is self._grid
            case "apply":
                return repeatable and plan.check
            case "rerun":  # a run that was aborted has no result
                return repeatable and (run_state.result is None or bool(run_state.failed()))
            case "failures":
                run_error = run_state.result.error if run_state.result else ""
                return bool(run_state.failures or self.failed_nodes() or run_error)
            case "changes":
                return bool(run_state.changed())
            case "next_part" | "previous_part":  # these jump between headings
                return self._view != LOG
            case "roll_back":
                if self.running or plan.check or run_state.result is None:
                    return False
                return _has_guards(operation) or (repeatable and _can_be_undone(plan))
        return super().applies(action)

    def show(self) -> None:
        """Redraw the grid, the counts in the top line, and the lower pane."""
        self._show_grid()

        run_state = self.run_state
        counts = playbook_text.format_counts(run_state)
        batch = run_state.batch
        if batch is not None and batch.of > 1:  # `of` is the number of batches
            counts.append(((f"batch {batch.number} of {batch.of}", "accent"),))
        after_title = playbook_text.format_guards(run_state)
        if self.plan is not None:
            after_title += playbook_text.format_options(self.plan)
        self.show_lines(counts + self.elapsed_chunks(), more=after_title)

        self._update_pane()

    def _show_grid(self) -> None:
        """Show all nodes in the grid, the failed ones first."""
        run_state = self.run_state
        names = run_state.names
        failed = run_state.failed()
        if failed:
            failed_set = set(failed)
            names = failed + [name for name in names if name not in failed_set]

        title_lines = 1
        self.query_one("#results", TitledPane).fit_height(max(1, len(names)) + title_lines)
        grid = self._grid
        grid.set_run(run_state, names)
        self.query_one(TaskGridTitles).show(grid.titles())

    def default_detail(self) -> list[StyledText]:
        """The line below the panes: the selected node's error and, after the run, the key for the next step.

        If the run has just ended and there is no error and no next step, the line has the run's summary.
        """
        if self.plan is None:
            return []
        name = self._grid.node
        outcome = self.run_state.outcomes.get(name) if name is not None else None
        chunks: list[StyledText] = []
        if name is not None and outcome is not None and outcome.error:
            role = playbook_text.ROLES[outcome.status]
            chunks.append(((f"{text.plain(name)} {outcome.status}", role),))
            chunks.append(((outcome.error, "text"),))
        if self.running or self.run_state.result is None or self._stored:
            return chunks

        key = self.context.key
        failed = self.run_state.failed()
        if self.plan.check and not failed:
            chunks.insert(0, (("nothing was changed yet: ", "text"), (key("apply"), "key"), (" to apply", "text")))
        elif failed:
            chunks.append(((key("rerun"), "key"), (f" retry on {len(failed)}", "text")))
        return chunks or [((self.headline(), "dim"),)]

    def _update_pane(self) -> None:
        """Rebuild the lower pane if its content has changed. During a run, a slow page is rebuilt less often."""
        pane = self._pane
        started = time.monotonic()
        self._show_pane_title()

        subject = _PaneSubject(self.run_state, self._view, self._inspected)
        version = self._content_version()
        is_new_subject = subject != self._shown_subject
        is_at_end = pane.cursor >= pane.count - 1
        # The log scrolls with its new lines, unless the user has moved up to read.
        scroll_to_end = self._view == LOG and (is_new_subject or is_at_end)

        if is_new_subject or version != self._shown_version:
            is_too_soon = started < self._built_at + REBUILD_BACKOFF * self._build_seconds
            if self.running and is_too_soon and not is_new_subject:
                return
            self._shown_subject = subject
            self._shown_version = version
            page = self._build_page()
            self._built_at = time.monotonic()
            self._build_seconds = self._built_at - started
            pane.set_output(page, rewind=is_new_subject)
        if scroll_to_end:
            pane.follow()

    def _content_version(self) -> int:
        """A number that changes whenever the current view has something new to show."""
        run_state = self.run_state
        if self._view == LOG:
            return run_state.log_count
        if self._view == NODE:
            return run_state.node_version(self._inspected)
        # The failures and the changes: `version` grows with each of them, and a node that ends can add an error.
        return run_state.version + len(run_state.outcomes)

    def _build_page(self) -> OutputText:
        """The text of the current view."""
        run_state = self.run_state

        def fold(names: Iterable[str]) -> str:
            """Shorten names to a node set such as `web[01-03]`. The base class caches that, and so needs a tuple."""
            return self._folded(tuple(names))

        if self._view == FAILURES:
            return playbook_text.failures_page(run_state, fold)
        if self._view == CHANGES:
            return playbook_text.changes_page(run_state, fold)
        if self._view == NODE:
            return playbook_text.node_page(run_state, self._inspected)
        return playbook_text.log_page(run_state)

    def _show_pane_title(self) -> None:
        """Name the current view, followed by the number of its nodes or by the selected task."""
        run_state = self.run_state
        title = text.plain(self._inspected) if self._view == NODE else self._view.capitalize()
        chunks: list[StyledText]
        if self._view == FAILURES:
            nodes = plural(len(run_state.failed()), "node")
            chunks = [((f"{nodes} failed", "text"),)]
        elif self._view == CHANGES:
            nodes = plural(len(run_state.changed()), "node")
            label = playbook_text.status_label("changed", run_state.dry)
            chunks = [((f"{nodes} {label}", "text"),)]
        else:
            chunks = playbook_text.task_line(run_state, self._grid.column)
        self.query_one("#lower", TitledPane).set_title(title, chunks)

    def _set_view(self, view: str, name: str = "") -> None:
        self._view = view
        self._inspected = name

    @on(Lines.Moved)
    def _moved(self) -> None:
        """Redraw after a cursor has moved. The view `NODE` follows the grid's cursor."""
        if self._view == NODE and self.focused is self._grid and self._grid.node is not None:
            self._inspected = self._grid.node
        self.show()

    @on(Lines.Chosen)
    def _chosen(self) -> None:
        if self.focused is self._grid:
            self.action_inspect()

    def on_descendant_focus(self, event: events.DescendantFocus) -> None:
        # The focused pane gets more space.
        self.set_class(event.widget is self._pane, "-reading")

    # ---- keys ----

    def _toggle_view(self, view: str) -> None:
        """Show and focus a view. If it already has the focus, go back to the grid."""
        self._user_chose_view = True
        if self._view == view and self.focused is self._pane:
            self.focus_results()
        else:
            self._set_view(view)
            self.set_focus(self._pane)
        self.show()

    def action_failures(self) -> None:
        self._toggle_view(FAILURES)

    def action_changes(self) -> None:
        self._toggle_view(CHANGES)

    def action_show_log(self) -> None:
        self._toggle_view(LOG)

    def action_inspect(self) -> None:
        """In the grid, show the selected node's tasks. In the lower pane after a dry run, apply the plan."""
        is_finished_dry_run = self.plan is not None and self.plan.check and not self.running
        if self.focused is self._pane and is_finished_dry_run:
            # Enter now does the work of the action `apply`, so it needs that permission. A refusal shows its reason.
            if not self.context.refuses("apply"):
                self.action_apply()  # the user has reviewed the dry run
            return

        name = self._grid.node
        if self.focused is self._grid and name is not None:
            self._user_chose_view = True
            self._set_view(NODE, name)
            self.set_focus(self._pane)
            self.show()

    def action_next_part(self) -> None:
        self._go_to_part(1)

    def action_previous_part(self) -> None:
        self._go_to_part(-1)

    def _go_to_part(self, step: int) -> None:
        """Go to the next (`step` 1) or previous (-1) heading in the lower pane."""
        pane = self._pane
        self.set_focus(pane)
        heading_line = pane.page.heading(pane.cursor, step)
        if heading_line is not None:
            pane.move_cursor(heading_line)
            pane.scroll_to(y=heading_line, animate=False)  # heading at the top, so that its text is visible

    def action_task_left(self) -> None:
        """Scroll the lower pane to the left if it has the focus. Otherwise, select the previous task in the grid."""
        if self.focused is self._pane:
            self._pane.shift(-1)
        else:
            self._grid.move_column(-1)

    def action_task_right(self) -> None:
        """Scroll the lower pane to the right if it has the focus. Otherwise, select the next task in the grid."""
        if self.focused is self._pane:
            self._pane.shift(1)
        else:
            self._grid.move_column(1)

    def _explain_stored_run(self) -> None:
        """Tell the user that a stored run cannot be repeated. Say nothing while it is being rolled back."""
        if not self.running:
            key = self.context.key("playbooks")
            self.show_message(f"cannot repeat a stored run: select the playbook with {key}", "text")

    def repeat(self, plan: PlaybookPlan, names: Sequence[str]) -> None:
        """Run an earlier plan again, after confirmation."""
        self._begin(plan, names, title="Run this again?")

    def action_apply(self) -> None:
        """Run the plan of the dry run for real."""
        if self._stored:
            self._explain_stored_run()
        elif self.plan is None or not self.plan.check:
            self.show_message("not a dry run", "text")
        else:
            self._begin(replace(self.plan, check=False), self.names)

    def action_rerun(self) -> None:
        """Run the plan again on the failed nodes, or on all nodes if the run ended without a result."""
        if self._stored:
            self._explain_stored_run()
            return
        names: Sequence[str] = self.run_state.failed()
        if not names and self.run_state.result is None:
            names = self.names
        if self.plan is None or not names:
            self.show_message("no failed nodes", "text")
        else:
            self._begin(self.plan, names, title="Run this again?")

    def action_roll_back(self) -> None:
        """Revert the run: with the nodes' guards if it had them, otherwise with the playbooks' undo tasks."""
        operation = self._playbook_operation
        result = self.run_state.result
        if operation is None or result is None or self.running or operation.plan.check:
            self.set_message("nothing to roll back", "text")
        elif _has_guards(operation):
            self._request_rollback(operation.plan, run_id=result.run)
        elif self._stored:  # an undo runs the playbook again, and so needs its variables
            self._explain_stored_run()
        elif _can_be_undone(operation.plan):
            self._begin(replace(operation.plan, undo=True), self.names, title="Undo this playbook?")
        else:
            self.set_message("this playbook cannot be undone")
        self.show()

    def _request_rollback(self, plan: PlaybookPlan, run_id: str) -> None:
        """Ask for a confirmation, and then let the nodes' guards roll the run back."""
        names = tuple(self._known(self.run_state.names))
        lines = [(playbook_text.plan_title(plan), "strong"), ("The nodes restore their previous state.", "text")]
        roll_back = partial(self._roll_back, run_id, names)
        unused_stop = Stop()  # a rollback cannot be stopped
        self.request_run("Roll back this run?", names, lines, stop=unused_stop, run=roll_back, ask=True)

    async def _roll_back(self, run_id: str, names: tuple[str, ...]) -> None:
        """Let the guards of these nodes restore the state before a run, and record the outcomes."""
        context = self.context
        run_state = self.run_state
        if self.operation is not None:
            self.operation.duration = None  # an operation without a duration counts as running
        self._set_view(LOG)

        password = None
        if self.plan is not None and self.plan.become_password:
            password = await context.ask_sudo(SUDO_QUESTION)
        node_set = context.fleet.fold(names)
        results = await context.fleet.changes.rollback_playbook(
            run_id, node_set, password=password, on_progress=run_state.on_progress
        )

        for name, result in results.items():
            status = playbook_text.ROLLBACK_STATUSES.get(result.status)
            if status is not None:  # after any other result, the node keeps its status
                run_state.on_result(PlaybookOutcome(name, status, error=result.error, layer=result.layer))

    def action_runs(self) -> None:
        self.context.navigator.open_runs()

    def action_close(self) -> None:
        """Go from the lower pane back to the grid. From the grid, stop the run or close the screen."""
        if self.focused is self._pane:
            self.focus_results()
            self.show()
        else:
            super().action_close()

    def stop_effects(self) -> Sequence[Span]:
        return [
            ("No new tasks start; running tasks get a few seconds to finish.", "text"),
            ("Nodes roll back changes that are not confirmed by then.", "text"),
        ]
