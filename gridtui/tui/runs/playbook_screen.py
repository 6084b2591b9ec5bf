"""The screen for a live or stored playbook run: the node × task grid, the log, failures and changes."""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import ClassVar

from textual import events, on
from textual.app import ComposeResult
from textual.binding import BindingType

from ..._base.fanout import Stop
from ...errors import GridtuiError
from ...inventory.become import QUESTION
from ...playbooks import PlaybookLoss, PlaybookNotice
from ...playbooks.losses import format_losses
from ...playbooks.model import PlaybookOutcome, PlaybookPlan
from ..actions import BY_NAME, bindings
from ..kit import text
from ..kit.bars import KeyBar, TextLine, key_bar_actions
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
LOG = "log"
FAILURES = "failures"
CHANGES = "changes"
NODE = "node"

_MAX_LOSSES = 6


class PlaybookScreen(RunScreen):
    """Shows one run until the next one starts."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("playbook")]
    NOUN = "playbook"

    def __init__(self) -> None:
        super().__init__()
        self._empty_state = PlaybookRunState(())
        self.result_seen = True
        """Whether the user has seen the result of the last run."""
        self._view = LOG
        self._user_chose_view = False
        self._inspected = ""
        self._shown: tuple[object, ...] = ()
        self._built_at = self._build_seconds = 0.0
        self._dry_run_of: tuple[PlaybookPlan, tuple[str, ...]] | None = None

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
        yield TextLine("raised", cut=True, id="summary")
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
        super().show_operation(operation)
        self.result_seen = True
        self._user_chose_view = False
        self._dry_run_of = None
        run_state = self.run_state
        self._set_view(FAILURES if run_state.failed() else CHANGES if run_state.changed() else LOG)

    def on_screen_resume(self) -> None:
        if not self.running:
            self.result_seen = True
        super().on_screen_resume()

    def _begin(self, plan: PlaybookPlan, names: Sequence[str], title: str = "Apply this playbook?") -> None:
        stop = Stop()
        names = tuple(self._known(names))
        lines = [(playbook_text.plan_title(plan), "strong")]
        if plan.undo:
            lines.append(("undo: reverts the playbook's changes", "warning"))
        if any(playbook.cuts for playbook in plan.playbooks):
            lines.append(
                (
                    f"May cut SSH access: each node rolls back after {plan.window:g} s unless confirmed.",
                    "warning",
                )
            )
        # After a dry run, a plan that cannot cut SSH access needs confirmation only above `guard.confirm_above` nodes.
        reviewed = self._dry_run_of == (replace(plan, check=True, diff=True), names)
        cuts = any(playbook.cuts for playbook in plan.playbooks)
        ask = False if plan.check else None if reviewed and not cuts else True
        self.request_run(
            title, names, lines, stop, lambda: self._execute(plan, names, stop), ask=ask, harmless=plan.check
        )

    async def _execute(self, plan: PlaybookPlan, names: tuple[str, ...], stop: Stop) -> None:
        run_state = PlaybookRunState(names, self.context.clock, plan.check)
        self.track_operation(PlaybookOperation(plan, run_state, names, self.context.clock()))
        self.result_seen = False
        self.names = names
        self._set_view(LOG)
        self._user_chose_view = False
        self._grid.move_cursor(0)
        self.show()
        prompter = self.context.prompter

        async def confirm_losses(losses: Sequence[PlaybookLoss]) -> bool:
            lines = format_losses(losses, self.context.fleet.fold)
            for line in lines:
                run_state.on_progress(PlaybookNotice(line, alarm=True))
            if len(lines) > _MAX_LOSSES:
                lines[_MAX_LOSSES - 1 :] = [f"… and {len(lines) - _MAX_LOSSES + 1} more, which the log lists"]
            return plan.check or await prompter.confirm(
                "The nodes will lose this. Continue?", [(line, "text") for line in lines]
            )

        try:
            result = await self.context.fleet.changes.playbook(
                plan,
                names=names,
                on_progress=run_state.on_progress,
                on_result=run_state.on_result,
                ask=self.context.ask_sudo,
                stop=stop,
                confirm_losses=confirm_losses,
                confirm_pause=lambda prompt: prompter.confirm("Continue the playbook?", [(prompt, "strong")]),
            )
            run_state.finish(result)
        except GridtuiError as error:
            run_state.log_error(str(error))
            raise
        finally:
            self.result_seen = self.is_active
        if not plan.check:
            self.context.posture.invalidate(names)
        self._dry_run_of = (plan, names) if plan.check and not run_state.failed() else None
        if not self._user_chose_view:
            failed = run_state.failed() or (run_state.result is not None and run_state.result.error)
            self._set_view(FAILURES if failed else CHANGES if run_state.changed() else LOG)
            self.set_focus(self._pane)
        self.set_message("")

    # ---- display ----

    def unfinished_count(self) -> int:
        return len(self.run_state.running())

    def headline(self) -> str:
        return playbook_text.format_headline(self.run_state, self.elapsed)

    def focus_results(self) -> None:
        self.set_focus(self._grid)

    def applies(self, action: str) -> bool:
        operation = self._playbook_operation
        run_state = self.run_state
        if operation is None:
            return action in ("background", "runs") or "playbook" not in BY_NAME[action].scopes
        plan = operation.plan
        repeatable = not self.running and not operation.stored
        match action:
            case "inspect":
                return self.focused is self._grid
            case "apply":
                return repeatable and plan.check
            case "rerun":
                return repeatable and (run_state.result is None or bool(run_state.failed()))
            case "failures":
                return bool(run_state.failures or self.failed_nodes() or (run_state.result and run_state.result.error))
            case "changes":
                return bool(run_state.changed())
            case "next_part" | "previous_part":
                return self._view != LOG
            case "roll_back":
                guarded = operation.guarded or any(playbook.cuts for playbook in plan.playbooks)
                undoable = repeatable and not plan.undo and all(playbook.undoable for playbook in plan.playbooks)
                return not (self.running or plan.check or run_state.result is None) and (guarded or undoable)
        return super().applies(action)

    def show(self) -> None:
        run_state = self.run_state
        grid = self._grid
        failed = run_state.failed()
        bad = set(failed)
        names = [*failed, *(name for name in run_state.names if name not in bad)] if failed else run_state.names
        self.query_one("#results", TitledPane).fit_height(max(1, len(names)) + 1)
        grid.set_run(run_state, names)
        self.query_one(TaskGridTitles).show(grid.titles())
        second = playbook_text.format_counts(run_state)
        more = playbook_text.format_guards(run_state)
        if run_state.batch is not None and run_state.batch.of > 1:
            second.append(((f"batch {run_state.batch.number} of {run_state.batch.of}", "accent"),))
        if self.plan is not None:
            more += playbook_text.format_options(self.plan)
        self.show_lines(second + self.elapsed_chunks(), more)
        self._update_pane()

    def default_detail(self) -> list[StyledText]:
        """The selected node's error and, after the run, the possible next step."""
        if self.plan is None:
            return []
        name = self._grid.node
        outcome = self.run_state.outcomes.get(name) if name is not None else None
        chunks: list[StyledText] = []
        if name is not None and outcome is not None and outcome.error:
            role = playbook_text.ROLES[outcome.status]
            chunks += [((f"{text.plain(name)} {outcome.status}", role),), ((outcome.error, "text"),)]
        if self.running or self.run_state.result is None or self._stored:
            return chunks
        key = self.context.key
        if self.plan.check and not self.run_state.failed():
            chunks.insert(0, (("nothing was changed yet: ", "text"), (key("apply"), "key"), (" to apply", "text")))
        elif self.run_state.failed():
            chunks.append(((key("rerun"), "key"), (f" retry on {len(self.run_state.failed())}", "text")))
        return chunks or [((self.headline(), "dim"),)]

    def _update_pane(self) -> None:
        """Rebuild the lower pane if its content has changed. Throttled during a run."""
        run_state = self.run_state
        pane = self._pane
        now = time.monotonic()
        self._head()
        state = run_state.log_count if self._view == LOG else run_state.version + len(run_state.outcomes)
        if self._view == NODE:
            state = run_state.node_version(self._inspected)
        shown = (run_state, self._view, self._inspected, state)
        if shown == self._shown:
            if self._view == LOG and pane.cursor >= pane.count - 1:
                pane.follow()
            return
        replaced = shown[:3] != self._shown[:3]
        if not replaced and now < self._built_at + REBUILD_BACKOFF * self._build_seconds and self.running:
            return
        self._shown = shown
        follow = self._view == LOG and (replaced or pane.cursor >= pane.count - 1)
        page = self._page()
        self._built_at = time.monotonic()
        self._build_seconds = self._built_at - now
        pane.set_output(page, replaced)
        if follow:
            pane.follow()

    def _page(self) -> OutputText:
        run_state = self.run_state

        def fold(names: Iterable[str]) -> str:
            return self._folded(tuple(names))

        if self._view == FAILURES:
            return playbook_text.failures_page(run_state, fold)
        if self._view == CHANGES:
            return playbook_text.changes_page(run_state, fold)
        if self._view == NODE:
            return playbook_text.node_page(run_state, self._inspected)
        return playbook_text.log_page(run_state)

    def _head(self) -> None:
        title = text.plain(self._inspected) if self._view == NODE else self._view.capitalize()
        chunks: list[StyledText] = []
        if self._view in (LOG, NODE):
            chunks += playbook_text.task_line(self.run_state, self._grid.column)
        else:
            count = len(self.run_state.failed()) if self._view == FAILURES else len(self.run_state.changed())
            label = "failed" if self._view == FAILURES else playbook_text.status_label("changed", self.run_state.dry)
            chunks.append(((f"{plural(count, 'node')} {label}", "text"),))
        self.query_one("#lower", TitledPane).set_title(title, chunks)

    def _set_view(self, view: str, name: str = "") -> None:
        self._view = view
        self._inspected = name

    @on(Lines.Moved)
    def _moved(self) -> None:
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
        if self.focused is self._pane and self.plan is not None and self.plan.check and not self.running:
            if not self.context.refuses("apply"):
                self.action_apply()  # the user has reviewed the dry run
        elif self.focused is self._grid and (name := self._grid.node) is not None:
            self._user_chose_view = True
            self._set_view(NODE, name)
            self.set_focus(self._pane)
            self.show()

    def action_next_part(self) -> None:
        self._go_to_part(1)

    def action_previous_part(self) -> None:
        self._go_to_part(-1)

    def _go_to_part(self, step: int) -> None:
        pane = self._pane
        self.set_focus(pane)
        place = pane.page.heading(pane.cursor, step)
        if place is not None:
            pane.move_cursor(place)
            pane.scroll_to(y=place, animate=False)  # heading at the top, so that its text is visible

    def action_task_left(self) -> None:
        if self.focused is self._pane:
            self._pane.shift(-1)
        else:
            self._grid.move_column(-1)

    def action_task_right(self) -> None:
        if self.focused is self._pane:
            self._pane.shift(1)
        else:
            self._grid.move_column(1)

    def _can_repeat(self) -> bool:
        """Whether the run can be repeated. If not, show the reason."""
        if self._stored and not self.running:
            self.show_message(
                f"cannot repeat a stored run: select the playbook with {self.context.key('playbooks')}", "text"
            )
        return not self._stored

    def repeat(self, plan: PlaybookPlan, names: Sequence[str]) -> None:
        """Run an earlier plan again, after confirmation."""
        self._begin(plan, names, "Run this again?")

    def action_apply(self) -> None:
        if not self._can_repeat():
            return
        if self.plan is None or not self.plan.check:
            self.show_message("not a dry run", "text")
        else:
            self._begin(replace(self.plan, check=False), self.names)

    def action_rerun(self) -> None:
        if not self._can_repeat():
            return
        failed = self.run_state.failed() or (self.names if self.run_state.result is None else ())
        if self.plan is None or not failed:
            self.show_message("no failed nodes", "text")
        else:
            self._begin(self.plan, failed, "Run this again?")

    def action_roll_back(self) -> None:
        """Use the nodes' guards if the run had them, otherwise the playbook's undo tasks."""
        plan = self.plan
        result = self.run_state.result
        if plan is None or result is None or self.running or plan.check:
            self.set_message("nothing to roll back", "text")
        elif any(playbook.cuts for playbook in plan.playbooks) or (
            self._playbook_operation is not None and self._playbook_operation.guarded
        ):
            stop = Stop()
            names = tuple(self._known(self.run_state.names))
            lines = [(playbook_text.plan_title(plan), "strong"), ("The nodes restore their previous state.", "text")]
            self.request_run(
                "Roll back this run?", names, lines, stop, lambda: self._roll_back(result.run, names), ask=True
            )
        elif self._can_repeat() and all(playbook.undoable for playbook in plan.playbooks) and not plan.undo:
            self._begin(replace(plan, undo=True), self.names, "Undo this playbook?")
        elif not self._stored:
            self.set_message("this playbook cannot be undone")
        self.show()

    async def _roll_back(self, run: str, names: tuple[str, ...]) -> None:
        context = self.context
        run_state = self.run_state
        if self.operation is not None:
            self.operation.duration = None  # running again
        self._set_view(LOG)
        password = None
        if self.plan is not None and self.plan.become_password:
            password = await context.ask_sudo(QUESTION)
        where = context.fleet.fold(names)
        settled = await context.fleet.changes.rollback_playbook(
            run, where, password=password, on_progress=run_state.on_progress
        )
        for name, result in settled.items():
            if result.status in playbook_text.ROLLBACK_STATUSES:
                run_state.on_result(
                    PlaybookOutcome(
                        name, playbook_text.ROLLBACK_STATUSES[result.status], error=result.error, layer=result.layer
                    )
                )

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
