"""The exec screen: run a command on many nodes and group identical results as they arrive.

A "task" is a command with its options. An "operation" is one run of a task, with its results. The "common" group is the
largest successful one, and "outliers" are the nodes that differ from it or have failed. A group's `sample` is
the result of one of its nodes, and `ran` says whether it has output to compare.

A "custom" command is one that the user has saved, with placeholders that differ for each node. The "joblog" is the file
in which a run's results are stored. `self.names` are the nodes of the next run, and `fold` shortens a list of names to
a node set such as `web[01-03]`. The "detail line" is the line of text below the output.

A span is a text with its role, such as `dim`, which the theme turns into a colour. A `StyledText` or "chunk" is a tuple
of spans.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, ClassVar

from textual import events, on
from textual.app import ComposeResult
from textual.binding import BindingType
from textual.containers import Horizontal
from textual.widgets import Input, Static

from ...errors import StateError, UsageError
from ...exec import ExecPlan, ExecResult, ExecRun, Stop, Task, log, summary
from ...exec.misplaced import find_misplaced
from ...model import Node
from ...ssh import Pool
from ..actions import bindings
from ..kit import output, text
from ..kit.bars import TextLine
from ..kit.inputs import Prompt
from ..kit.key_bar import KeyBar, key_bar_actions
from ..kit.lines import Lines
from ..kit.output import OutputLines
from ..kit.text import StyledText
from ..page import OutputSearch
from . import results as result_text
from .operations import CustomTask, ExecOperation, preview_task
from .pane import TitledPane
from .results import RUNNING_KEY, ExecResultGroup, ExecResults, GroupKey, ResultGroupLines
from .run_screen import THIS_MACHINE, RunScreen

TIMEOUTS = (None, 10.0, 30.0, 60.0, 300.0, 3600.0)
"""The per-node timeouts in seconds that the key cycles through."""
EXAMPLES = ("uptime", "uname -r", "df -h /", "systemctl --failed", "journalctl -p err -n 20")
LOCAL_FANOUT = 16
"""Concurrent processes of a custom command on this machine."""


def _is_local(task: Task | None) -> bool:
    """Whether a task is a custom command that runs on this machine."""
    return isinstance(task, CustomTask) and task.local


class CommandPrompt(Prompt):
    """The prompt for a shell command."""

    def on_key(self, event: events.Key) -> None:
        """Ignore Tab within a command.

        Users press it out of habit from the shell. If it moved the focus, the rest of the command would act as
        shortcuts.
        """
        if event.key == "tab" and self.value:
            event.stop()
            event.prevent_default()


class ExecScreen(RunScreen):
    """The groups of results, the output of the selected group, and a prompt for the next command."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("exec")]
    NOUN = "exec"

    def __init__(self) -> None:
        super().__init__()
        self._search = OutputSearch(self, self._find)
        self._sudo = False
        self._timeout: float | None = None
        self._diff = False
        """Whether a group's output is shown as a diff against that of the common group."""
        self._shown: tuple[object, ...] = ()
        """Identifies the content of the output pane, so that it is rebuilt only when it changes."""
        self._keeps_prompt = False
        """Whether the prompt keeps the focus during and after a run. It does if the command was typed there."""

    def controllers(self) -> Sequence[object]:
        return (*super().controllers(), self._search)

    def compose(self) -> ComposeResult:
        yield TextLine(surface="raised", cut=True, id="summary")
        yield TitledPane(ResultGroupLines(self.context.fleet.fold, id="groups"), id="results")
        yield TitledPane(OutputLines(id="output"), id="lower")
        yield TextLine(cut=True, id="detail")
        with Horizontal(classes="prompt"):
            yield Static(id="prompt-target", markup=False)
            yield CommandPrompt("shell command", id="command")
            yield Static(id="options", markup=False)
        yield self._search.build_box()
        yield KeyBar(key_bar_actions("exec"), self.context.keys, id="keys")

    def on_mount(self) -> None:
        super().on_mount()
        self.run_worker(self._load_history(), group="activity")

    async def _load_history(self) -> None:
        """Fill the prompt's history from the joblog."""
        activity_log = self.context.activity
        await activity_log.poll()
        self.query_one(Prompt).load_history(activity_log.commands())
        self._show_output()  # before the first run, the output pane lists these commands

    def on_screen_resume(self) -> None:
        """Focus the results of a command that still runs, or the prompt if there are no results to show."""
        super().on_screen_resume()
        if self.running and not self._keeps_prompt:
            self.focus_results()
        elif not self.running and not self._results.outcomes:
            self.set_focus(self.query_one(Prompt))

    @property
    def _results(self) -> ExecResults:
        return self.operation.results if isinstance(self.operation, ExecOperation) else ExecResults()

    @property
    def _exec_task(self) -> Task | None:
        return self.operation.task if isinstance(self.operation, ExecOperation) else None

    @property
    def _groups(self) -> ResultGroupLines:
        return self.query_one(ResultGroupLines)

    # ---- display ----

    def unfinished_count(self) -> int:
        return len(self._results.running)

    def headline(self) -> str:
        return summary.format_headline(list(self._results.outcomes.values()), self.elapsed)

    def focus_results(self) -> None:
        self.set_focus(self._groups)

    def focus_run(self) -> None:
        """Empty the prompt for a run that starts, and focus the results unless the prompt keeps the focus."""
        self.query_one(Prompt).reset_text()
        if not self._keeps_prompt:
            self.focus_results()

    def focus_input(self) -> None:
        """Empty and focus the prompt, for a new command."""
        self._keeps_prompt = False
        prompt = self.query_one(Prompt)
        prompt.reset_text()
        self.set_focus(prompt)

    def reset_options(self) -> None:
        self._sudo = False
        self._timeout = None

    def options(self) -> list[str]:
        """The labels of the options that are set for the next command. They appear beside the prompt."""
        options = []
        if self._sudo:
            options.append("as root")
        if self._timeout:
            options.append(f"timeout {text.age(self._timeout)}")
        return options

    def results_title(self) -> str:
        return f"Results on {THIS_MACHINE}" if _is_local(self._exec_task) else super().results_title()

    def current_task(self) -> Task | None:
        """The command in the prompt, or else the one whose results are shown. A custom command does not count."""
        typed = self.query_one(Prompt).value.strip()
        if typed:
            return Task(typed, sudo=self._sudo, timeout=self._timeout)
        return None if isinstance(self._exec_task, CustomTask) else self._exec_task

    def applies(self, action: str) -> bool:
        """Whether an action is available now."""
        match action:
            case "unfold":  # lists the nodes of the selected group; without one, its key is None
                return self._groups.key is not None
            case "search":
                return bool(self._results.outcomes)
            case "next_match" | "previous_match":
                search_text = self._search.output.needle
                return bool(search_text)
            case "diff":
                # A diff needs two groups with output, but it can always be switched off.
                return self._diff or sum(group.ran for group in self._results.groups()) > 1
            case "rerun":
                return not self.running and bool(self._results.outliers())
            case "command":
                return not self.running
            case "sudo" | "timeout":
                return isinstance(self.focused, Prompt)
            case "save_command":
                return self.current_task() is not None
        return super().applies(action)

    def copy_choices(self) -> Sequence[tuple[str, str | Callable[[], str]]]:
        """What the user can copy: each label with its text, or with a function that returns the text."""
        task = self._exec_task
        if task is None:
            return []
        return [*super().copy_choices(), ("output of all nodes", self._format_all), ("command", task.command)]

    def _format_all(self) -> str:
        """The output of all groups as plain text, each below a heading with its nodes and status."""
        sections = []
        for group in self._results.groups():
            node_set = self.context.fleet.fold(group.names)
            status = result_text.status_label(group.sample) or "ok"
            content = output.from_result(group.sample).to_text()
            sections.append(f"--- {node_set}: {status}\n{content}")
        return "\n".join(sections)

    def show(self) -> None:
        """Redraw the list of groups, the counts in the top line, and the output."""
        results = self._results
        groups = results.groups()
        self._groups.set_groups(groups, results.running)
        self.query_one("#results", TitledPane).fit_height(self._groups.count)

        statuses = (result.status for result in results.outcomes.values())
        counts = result_text.format_counts(statuses, len(results.running))
        after_results_title: list[StyledText] = []
        if len(groups) > 1:
            after_results_title.append(((f"{len(groups)} different outcomes", "dim"),))
        # This redraws all text around the panes. Its first argument goes into the top line.
        self.show_lines(counts + self.elapsed_chunks(), more=after_results_title)
        self._show_output()

    def default_detail(self) -> list[StyledText]:
        """The text of the detail line: a remark on the results, or where the next command will run."""
        focused = self.focused
        if self.operation is None or not isinstance(focused, Prompt):
            return self._describe_results()
        # Say where the next command runs if the user is typing it, or if the shown results come from other nodes.
        if focused.value or set(self.names) != set(self.operation_nodes()):
            return [((f"the next command runs on {self.describe_nodes(self.names)}", "dim"),)]
        way_out: StyledText = (("Tab", "key"), (" goes to the results", "dim"))
        return [*self._describe_results(), way_out]

    def _describe_results(self) -> list[StyledText]:
        """A remark on the results as a whole, if there is one to make."""
        if isinstance(self.operation, ExecOperation) and self.operation.output_missing:
            return [(("the output was not stored", "dim"),)]

        left_running = summary.find_left_running(self._results.outcomes.values())
        if left_running:
            node_set = text.plain(self.context.fleet.fold(left_running))
            return [((f"may still be running on {node_set}", "warning"),)]

        if self._exec_task is None or self.running or len(self._results.outcomes) < 2:
            return []
        outliers = self._results.outliers()
        remark = f"{len(outliers)} differ or failed" if outliers else "identical on all nodes"
        return [((remark, "dim"),)]

    def _show_output(self) -> None:
        """Show the selected group's output. The page is rebuilt only when the group changes."""
        if self.operation is None:
            self._show_suggestions()
            return

        group = self._groups.group
        common = self._results.most_common()
        if group is None:  # the cursor is on the nodes that still run, or the list is empty
            self._show_latest_lines()
        else:
            diff_base = self._diff_base(group, common)
            if (group, diff_base) != self._shown:
                self._shown = (group, diff_base)
                self._search.output.set_output(self._build_page(group, diff_base), rewind=True)
        self._show_output_title(group, common)

    def _show_latest_lines(self) -> None:
        """Show the newest line of each node that still runs, if the cursor is on their group. Else show nothing."""
        # Scroll to the top only if the pane has shown something else until now.
        rewind = self._shown != (RUNNING_KEY,)
        self._shown = (RUNNING_KEY,)
        is_running_selected = self._groups.key == RUNNING_KEY
        page = output.from_running(self._results.running) if is_running_selected else output.OutputText([])
        self._search.output.set_output(page, rewind)

    def _diff_base(self, group: ExecResultGroup, common: ExecResultGroup | None) -> ExecResultGroup | None:
        """The group against which `group` is shown as a diff. None means that its own output is shown."""
        if self._diff and group is not common and group.ran:
            return common
        return None

    def _build_page(self, group: ExecResultGroup, diff_base: ExecResultGroup | None) -> output.OutputText:
        if diff_base is None:
            return output.from_result(group.sample)
        return output.from_diff(diff_base.comparable, group.comparable)

    def _show_output_title(self, group: ExecResultGroup | None, common: ExecResultGroup | None) -> None:
        """Set the title of the output pane for the selected `group`, which is None for the nodes that still run."""
        chunks: list[StyledText] = []
        if group is not None:
            if self._diff:
                label = "the most common" if group is common else "diff against the most common"
                chunks.append(((label, "dim"),))
            if len(group.names) == 1:
                chunks.append(((f"{group.sample.seconds:.1f} s", "dim"),))
        chunks.append(((self._groups.node_set(), "accent"),))
        self.query_one("#lower", TitledPane).set_title("Output" if group else "Latest lines", chunks)

    def _show_suggestions(self) -> None:
        """Fill the output pane before the first run: with recent commands, or with examples if there are none."""
        recent = [command for command in reversed(self.context.activity.commands()) if command.isprintable()]
        pane = self.query_one("#lower", TitledPane)
        if recent:
            recall_key = self.context.key("older")
            pane.set_title("Recent commands", [((f"{recall_key} recalls them", "dim"),)])
        else:
            pane.set_title("Examples")
        page = output.OutputText([("text", recent or EXAMPLES)])
        self._search.output.set_output(page, rewind=False)

    @on(Input.Changed, "#command")
    @on(events.DescendantFocus)
    def _edited(self) -> None:
        self.show_detail()
        self.show_keys()

    @on(Lines.Moved)
    def _moved(self) -> None:
        self._show_output()

    @on(Lines.Chosen)
    def _chosen(self) -> None:
        """Act on a chosen group or, before the first run, a chosen suggestion. Ignore a chosen line of output."""
        if self.focused is self._groups or self.operation is None:
            self.action_unfold()

    # ---- running ----

    @on(Input.Submitted, "#command")
    def _typed(self, event: Input.Submitted) -> None:
        """Run the line on Enter. An empty line is ignored while results are shown."""
        command = event.value.strip()
        if not command and self.operation is not None:
            return
        if self.running:
            self._postpone(command)
        else:
            self.run_typed(command, at_prompt=True)

    def _postpone(self, line: str) -> None:
        """Keep a line that was entered during a run for later, and warn that it has not run."""
        prompt = self.query_one(Prompt)
        if self._exec_task is not None and self._exec_task.sudo:
            prompt.clear()  # it may be the password, typed before its dialog has opened
            self.context.app.warn("dropped this line: the last command is still running")
            return
        prompt.remember(line)
        prompt.select_all()  # further text replaces this command, and is not joined to it
        self.context.app.warn("not run: the last command is still running; press Enter again when it has ended")

    def run_typed(self, command: str, *, at_prompt: bool = False) -> None:
        """Run a command on the current targets.

        A command is refused if some of its words look as if they were meant to select nodes. As on the command line,
        `--` before the command allows such words.
        """
        if command.startswith("-- "):
            command = command.removeprefix("-- ").lstrip()
        elif correction := find_misplaced(command.split(), self.context.fleet.inventory):
            # For `web1 uptime` and for `uptime -w web1`, the options are `-w` and `web1`.
            selection = text.plain(correction.options[-1])
            self.show_message(
                f"nothing was run: mark nodes to select them; to pass `{selection}` to the command, begin with `-- `"
            )
            return
        try:
            self.run_task(Task(command, sudo=self._sudo, timeout=self._timeout), self.names, at_prompt=at_prompt)
        except UsageError as error:
            self.show_message(error.message)

    def run_task(
        self, task: Task, names: Sequence[str], *, retry: bool = False, ask: bool | None = None, at_prompt: bool = False
    ) -> None:
        """Run a task on the nodes `names`, after a confirmation if one is needed.

        A `retry` keeps the results of the other nodes. `at_prompt` says that the command was typed at the prompt.
        `ask` is True to force the confirmation, as when an earlier command is repeated, and False to skip it. With
        None, the number of nodes decides.
        """
        self._keeps_prompt = at_prompt
        stop = Stop()
        local = _is_local(task)
        if not local:  # a task for this machine needs no node, so it may have any names
            names = self._known(names)  # those that are in the inventory
        names = tuple(names)
        title = "Run this command again?" if retry or ask else "Run this command?"
        if retry and isinstance(task, CustomTask) and task.confirm:
            ask = True  # this custom command was saved with the option to always ask
        run = partial(self._execute, task, names, stop, retry)
        self.request_run(title, names, preview_task(task, names), stop, run, ask=ask, local=local)

    async def _execute(self, task: Task, names: Sequence[str], stop: Stop, retry: bool) -> None:
        """Run a confirmed task to its end, and store the results in the joblog."""
        if not isinstance(task, CustomTask):
            self.query_one(Prompt).remember(task.command)
        started = time.time()
        operation = self._start_operation(task, names, retry)
        results = operation.results

        # A custom command may differ for each node. The joblog can store only one command for all nodes, so
        # `exec --retry-failed` would run the wrong one.
        is_logged = not isinstance(task, CustomTask)
        fleet = self.context.fleet
        try:
            execute = self._exec_locally if _is_local(task) else fleet.changes.exec
            with log.mark_started(started) if is_logged else contextlib.nullcontext():
                await execute(
                    task,
                    names=names,
                    on_lines=lambda node, stream, lines: results.on_output(node, lines),
                    on_result=results.add,
                    ask=self.context.ask_sudo,
                    stop=stop,
                )
        finally:
            results.running.clear()

        if not is_logged:
            return
        outcomes = [results.outcomes[name] for name in names]
        try:
            operation.log = log.write(task, outcomes, started, fleet.inventory.sources)
        except StateError as error:
            self.set_message(f"{error}; `gridtui exec --retry-failed` cannot retry this run", "warning")

    def _start_operation(self, task: Task, names: Sequence[str], retry: bool) -> ExecOperation:
        """Show the nodes as running. A retry continues the current operation if that still has its output."""
        now = self.context.clock()
        operation = self.operation
        if retry and isinstance(operation, ExecOperation) and not operation.output_missing:
            operation.restart(names, now)
        else:
            operation = ExecOperation(task, names, now)
        self.track_operation(operation)
        operation.results.start(names)
        self._groups.move_cursor(0)
        self.show()
        return operation

    async def _exec_locally(self, task: Task, *, names: Sequence[str], **callbacks: Any) -> dict[str, ExecResult]:
        """Run a task on this machine, once for each name."""
        # This does not go through `fleet.changes`, so check here that the action `custom` is allowed.
        self.context.require_allowed("custom")
        await self.context.fleet.gate.admit_local(task.command)
        nodes = [Node(name, "localhost", local=True) for name in names]
        async with Pool(self.context.fleet.settings.ssh) as pool:
            return await ExecRun(task, nodes, pool, ExecPlan(fanout=LOCAL_FANOUT), **callbacks).finish()

    # ---- keys ----

    def action_command(self) -> None:
        """Begin a new command, for the marked nodes if there are any."""
        self.target_marked()
        self.show()
        self.focus_input()

    def action_close(self) -> None:
        """Go one step back: close the search box, leave the prompt, or stop the run or close the screen."""
        prompt = self.query_one(Prompt)
        user_opened_prompt = not self._keeps_prompt  # otherwise it has only kept the focus from the last run
        has_begun_command = self.focused is prompt and (bool(prompt.value) or user_opened_prompt)
        if self._search.box.display:
            self._search.close()
        elif has_begun_command and (self._results.outcomes or self.running):
            self.focus_results()
        else:
            super().action_close()

    def action_sudo(self) -> None:
        self._sudo = not self._sudo
        self.show()

    def action_timeout(self) -> None:
        next_index = (TIMEOUTS.index(self._timeout) + 1) % len(TIMEOUTS)
        self._timeout = TIMEOUTS[next_index]
        self.show()

    def action_unfold(self) -> None:
        """Expand or collapse the selected group. Before the first run, copy the selected suggestion to the prompt."""
        if self.operation is None:
            self.focus_input()
            output_pane = self._search.output
            suggestion = output_pane.page.line(output_pane.cursor)
            self.query_one(Prompt).insert_text_at_cursor(suggestion)
        self._groups.toggle_group()  # does nothing if no group is selected
        self.show()

    def action_diff(self) -> None:
        self._diff = not self._diff
        self._show_output()

    def action_rerun(self) -> None:
        """Run the command again on the nodes that differ or have failed."""
        task = self._exec_task
        if task is None:
            self.show_message("nothing was run yet", "text")
        elif self.running:
            self.run_task(task, names=[], retry=True)  # refuses, and says that a command is still running
        else:
            outliers = self._results.outliers()
            if outliers:
                self.run_task(task, outliers, retry=True)
            else:
                self.show_message("no node differs or failed", "text")

    # ---- search ----

    def _find(self, step: int, including: bool) -> None:
        """Go to the next (`step` 1) or previous (-1) match. With `including`, the cursor's line may be the match."""
        self.set_message("")
        search_text = self._search.output.needle
        if search_text:
            self._go_to_match(step, including)
        else:
            self.set_message("no search text", "text")
        self.show()

    def _go_to_match(self, step: int, including: bool) -> None:
        """Move to the next match in the selected group's output, or else in the other groups. Arguments as `_find`."""
        lines = self._search.output
        line = lines.page.find(lines.needle, lines.cursor, step, including)
        if line is not None:
            lines.move_cursor(line)
            return

        match = self._find_in_groups(step)
        if match is None:
            self.set_message(f"{lines.needle!r} not found", "warning")
            return
        key, line = match
        self._groups.seek(key)
        self._show_output()
        lines.move_cursor(line)
        self.set_message("in another group", "text")

    def _find_in_groups(self, step: int) -> tuple[GroupKey, int] | None:
        """The group and line of the first match in the following or preceding groups.

        The current group is searched last.
        """
        groups = self._results.groups()
        common = self._results.most_common()
        forwards = step > 0
        keys = [group.key for group in groups]
        current = -1 if forwards else 0  # without a selected group, begin with the first or the last one
        if self._groups.key in keys:
            current = keys.index(self._groups.key)

        for distance in range(1, len(groups) + 1):
            group = groups[(current + step * distance) % len(groups)]
            page = self._build_page(group, self._diff_base(group, common))
            start = 0 if forwards else page.count - 1
            line = page.find(self._search.output.needle, start, step, including=True)
            if line is not None:
                return group.key, line
        return None
