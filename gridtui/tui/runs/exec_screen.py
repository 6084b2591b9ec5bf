"""The exec screen: run a command on many nodes and group identical results as they arrive."""

from __future__ import annotations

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
from ..kit.bars import KeyBar, TextLine, key_bar_actions
from ..kit.inputs import Prompt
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
    return isinstance(task, CustomTask) and task.local


class CommandPrompt(Prompt):
    def on_key(self, event: events.Key) -> None:
        """Keep the focus when a habit from the shell presses Tab within a command. The rest of it would be shortcuts."""
        if event.key == "tab" and self.value:
            event.stop()
            event.prevent_default()


class ExecScreen(RunScreen):
    BINDINGS: ClassVar[list[BindingType]] = [*bindings("exec")]
    NOUN = "exec"

    def __init__(self) -> None:
        super().__init__()
        self._search = OutputSearch(self, self._find)
        self._sudo = False
        self._timeout: float | None = None
        self._diff = False
        self._shown: tuple[object, ...] = ()
        self._keeps_prompt = False
        """Whether the latest command was typed at the prompt, which then stays for the next one."""

    def controllers(self) -> Sequence[object]:
        return (*super().controllers(), self._search)

    def compose(self) -> ComposeResult:
        yield TextLine("raised", cut=True, id="summary")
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
        self._show_output()

    def on_screen_resume(self) -> None:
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
        self.query_one(Prompt).reset_text()
        if not self._keeps_prompt:
            self.focus_results()

    def focus_input(self) -> None:
        self._keeps_prompt = False
        prompt = self.query_one(Prompt)
        prompt.reset_text()
        self.set_focus(prompt)

    def reset_options(self) -> None:
        self._sudo = False
        self._timeout = None

    def options(self) -> list[str]:
        return ["as root"] * self._sudo + ([f"timeout {text.age(self._timeout)}"] if self._timeout else [])

    def results_title(self) -> str:
        return f"Results on {THIS_MACHINE}" if _is_local(self._exec_task) else super().results_title()

    def current_task(self) -> Task | None:
        """The command that is being typed, otherwise the typed one whose results are shown."""
        typed = self.query_one(Prompt).value.strip()
        if typed:
            return Task(typed, sudo=self._sudo, timeout=self._timeout)
        return None if isinstance(self._exec_task, CustomTask) else self._exec_task

    def applies(self, action: str) -> bool:
        match action:
            case "unfold":
                return self._groups.key is not None
            case "search":
                return bool(self._results.outcomes)
            case "next_match" | "previous_match":
                return bool(self._search.output.needle)
            case "diff":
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
        task = self._exec_task
        if task is None:
            return []
        return [*super().copy_choices(), ("output of all nodes", self._format_all), ("command", task.command)]

    def _format_all(self) -> str:
        return "\n".join(
            f"--- {self.context.fleet.fold(group.names)}: {result_text.status_label(group.sample) or 'ok'}\n"
            + output.from_result(group.sample).to_text()
            for group in self._results.groups()
        )

    def show(self) -> None:
        results = self._results
        groups = results.groups()
        self._groups.set_groups(groups, results.running)
        self.query_one("#results", TitledPane).fit_height(self._groups.count)
        counts = result_text.format_counts(
            (result.status for result in results.outcomes.values()), len(results.running)
        )
        different: list[StyledText] = [((f"{len(groups)} different outcomes", "dim"),)] if len(groups) > 1 else []
        self.show_lines(counts + self.elapsed_chunks(), different)
        self._show_output()

    def default_detail(self) -> list[StyledText]:
        prompt = self.focused
        if self.operation is None or not isinstance(prompt, Prompt):
            return self._describe_results()
        if prompt.value or set(self.names) != set(self.operation_nodes()):
            return [((f"the next command runs on {self.describe_nodes(self.names)}", "dim"),)]
        way_out: StyledText = (("Tab", "key"), (" goes to the results", "dim"))
        return [*self._describe_results(), way_out]

    def _describe_results(self) -> list[StyledText]:
        if isinstance(self.operation, ExecOperation) and self.operation.output_missing:
            return [(("the output was not stored", "dim"),)]
        left = summary.find_left_running(self._results.outcomes.values())
        if left:
            return [((f"may still be running on {text.plain(self.context.fleet.fold(left))}", "warning"),)]
        outliers = len(self._results.outliers())
        if self._exec_task is None or self.running or len(self._results.outcomes) < 2:
            return []
        return [((f"{outliers} differ or failed" if outliers else "identical on all nodes", "dim"),)]

    def _show_output(self) -> None:
        """Show the selected group's output. The page is rebuilt only when the group changes."""
        if self.operation is None:
            self._show_suggestions()
            return
        groups = self._groups
        results = self._results
        group = groups.group
        common = results.most_common()
        key = groups.key
        if group is None:
            replaced = self._shown != (RUNNING_KEY,)
            self._shown = (RUNNING_KEY,)
            page = output.from_running(results.running) if key == RUNNING_KEY else output.OutputText([])
            self._search.output.set_output(page, replaced)
        else:
            compared = self._diff and common is not None and common is not group and group.ran
            shown = (group, common if compared else None)
            if shown != self._shown:
                self._shown = shown
                self._search.output.set_output(self._page(group, common if compared else None), True)
        self._head(group, common)

    def _page(self, group: ExecResultGroup, common: ExecResultGroup | None) -> output.OutputText:
        return (
            output.from_result(group.sample)
            if common is None
            else output.from_diff(common.comparable, group.comparable)
        )

    def _head(self, group: ExecResultGroup | None, common: ExecResultGroup | None) -> None:
        chunks: list[StyledText] = []
        if group is not None:
            if self._diff:
                chunks.append((("the most common" if group is common else "diff against the most common", "dim"),))
            if len(group.names) == 1:
                chunks.append(((f"{group.sample.seconds:.1f} s", "dim"),))
        chunks.append(((self._groups.node_set(), "accent"),))
        self.query_one("#lower", TitledPane).set_title("Output" if group else "Latest lines", chunks)

    def _show_suggestions(self) -> None:
        recent = [line for line in reversed(self.context.activity.commands()) if line.isprintable()]
        hint: list[StyledText] = [((f"{self.context.key('older')} recalls them", "dim"),)] if recent else []
        self.query_one("#lower", TitledPane).set_title("Recent commands" if recent else "Examples", hint)
        self._search.output.set_output(output.OutputText([("text", recent or EXAMPLES)]), False)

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
        if self.focused is self._groups or self.operation is None:  # a line of output can be clicked too
            self.action_unfold()

    # ---- running ----

    @on(Input.Submitted, "#command")
    def _typed(self, event: Input.Submitted) -> None:
        command = event.value.strip()
        if not command and self.operation is not None:
            return
        if self.running:
            self._postpone(command)
        else:
            self.run_typed(command, at_prompt=True)

    def _postpone(self, line: str) -> None:
        """Deal with a line that was entered during a run."""
        prompt = self.query_one(Prompt)
        if self._exec_task is not None and self._exec_task.sudo:
            prompt.clear()  # it may be the password, typed before its dialog has opened
            self.context.app.warn("dropped this line: the last command is still running")
            return
        prompt.remember(line)
        prompt.select_all()  # further text replaces this command, and is not joined to it
        self.context.app.warn("not run: the last command is still running; press Enter again when it has ended")

    def run_typed(self, command: str, *, at_prompt: bool = False) -> None:
        """Run a command on the current targets. As on the command line, `--` before it allows words that name nodes."""
        if command.startswith("-- "):
            command = command[3:].lstrip()
        elif correction := find_misplaced(command.split(), self.context.fleet.inventory):
            named = text.plain(correction.options[-1])
            self.show_message(
                f"nothing was run: mark nodes to select them; to pass `{named}` to the command, begin with `-- `"
            )
            return
        try:
            self.run_task(Task(command, sudo=self._sudo, timeout=self._timeout), self.names, at_prompt=at_prompt)
        except UsageError as error:
            self.show_message(error.message)

    def run_task(
        self, task: Task, names: Sequence[str], *, retry: bool = False, ask: bool | None = None, at_prompt: bool = False
    ) -> None:
        """Run a task. A `retry` keeps the results of the other nodes, and `ask` forces or skips the confirmation."""
        self._keeps_prompt = at_prompt
        stop = Stop()
        local = _is_local(task)
        names = tuple(names if local else self._known(names))
        title = "Run this command again?" if retry or ask else "Run this command?"
        if retry and isinstance(task, CustomTask) and task.confirm:
            ask = True
        run = partial(self._execute, task, names, stop, retry)
        self.request_run(title, names, preview_task(task, names), stop, run, ask=ask, local=local)

    async def _execute(self, task: Task, names: Sequence[str], stop: Stop, again: bool) -> None:
        if not isinstance(task, CustomTask):
            self.query_one(Prompt).remember(task.command)
        started = time.time()
        now = self.context.clock()
        operation = self.operation
        if again and isinstance(operation, ExecOperation) and not operation.output_missing:
            operation.restart(names, now)
        else:
            operation = ExecOperation(task, names, now)
        self.track_operation(operation)
        results = operation.results
        results.start(names)
        self._groups.move_cursor(0)
        self.show()
        fleet = self.context.fleet
        try:
            await (self._exec_locally if _is_local(task) else fleet.changes.exec)(
                task,
                names=names,
                on_lines=lambda node, stream, lines: results.on_output(node, lines),
                on_result=results.add,
                ask=self.context.ask_sudo,
                stop=stop,
            )
        finally:
            results.running.clear()
        if isinstance(task, CustomTask):
            return  # the joblog holds one command for all nodes, which `exec --retry-failed` would run
        try:
            operation.log = log.write(
                task, [results.outcomes[name] for name in names], started, fleet.inventory.sources
            )
        except StateError as error:
            self.set_message(f"{error}; `gridtui exec --retry-failed` cannot retry this run", "warning")

    async def _exec_locally(self, task: Task, *, names: Sequence[str], **callbacks: Any) -> dict[str, ExecResult]:
        self.context.require_allowed("custom")  # the core does not see a command for this machine
        nodes = [Node(name, "localhost", local=True) for name in names]
        async with Pool(self.context.fleet.settings.ssh) as pool:
            return await ExecRun(task, nodes, pool, ExecPlan(LOCAL_FANOUT), **callbacks).finish()

    # ---- keys ----

    def action_command(self) -> None:
        self.target_marked()
        self.show()
        self.focus_input()

    def action_close(self) -> None:
        prompt = self.query_one(Prompt)
        has_begun_command = self.focused is prompt and bool(prompt.value or not self._keeps_prompt)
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
        self._timeout = TIMEOUTS[(TIMEOUTS.index(self._timeout) + 1) % len(TIMEOUTS)]
        self.show()

    def action_unfold(self) -> None:
        if self.operation is None:
            self.focus_input()
            self.query_one(Prompt).insert_text_at_cursor(self._search.output.page.line(self._search.output.cursor))
        self._groups.toggle_group()
        self.show()

    def action_diff(self) -> None:
        self._diff = not self._diff
        self._show_output()

    def action_rerun(self) -> None:
        if self._exec_task is None:
            self.set_message("nothing was run yet", "text")
        elif not self.running and not (outliers := self._results.outliers()):
            self.set_message("no node differs or failed", "text")
        else:
            self.run_task(self._exec_task, [] if self.running else outliers, retry=True)
            return
        self.show()

    # ---- search ----

    def _find(self, step: int, including: bool) -> None:
        """Go to the next match in the visible output, then in the other groups, wrapping around."""
        lines = self._search.output
        self.set_message("")
        if not lines.needle:
            self.set_message("no search text", "text")
        elif (line := lines.page.find(lines.needle, lines.cursor, step, including)) is not None:
            lines.move_cursor(line)
        elif (match := self._find_in_groups(step)) is not None:
            key, line = match
            self._groups.seek(key)
            self._show_output()
            lines.move_cursor(line)
            self.set_message("in another group", "text")
        else:
            self.set_message(f"{lines.needle!r} not found", "warning")
        self.show()

    def _find_in_groups(self, step: int) -> tuple[GroupKey, int] | None:
        """The first match in the following or preceding groups. The current group is searched last."""
        groups = self._results.groups()
        key = self._groups.key
        common = self._results.most_common()
        at = next((index for index, group in enumerate(groups) if group.key == key), -1 if step > 0 else 0)
        for distance in range(1, len(groups) + 1):
            group = groups[(at + step * distance) % len(groups)]
            compared = common if self._diff and common is not group and group.ran else None
            page = self._page(group, compared)
            line = page.find(self._search.output.needle, 0 if step > 0 else page.count - 1, step, including=True)
            if line is not None:
                return group.key, line
        return None
