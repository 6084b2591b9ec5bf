"""The push screen: a form for the paths, and the progress and result of each node.

`self.names` are the "targets", the nodes of the next push, and `_known` keeps the names that are in the inventory. With
`peers`, nodes pass the files on to each other. The "detail line" is the line of text below the panes.

A span is a text with its role, such as `dim`, which the theme turns into a colour. A `StyledText` or "chunk" is a tuple
of spans.
"""

from __future__ import annotations

import asyncio
import os
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import ClassVar

from textual import events, on
from textual.app import ComposeResult
from textual.binding import BindingType
from textual.containers import Horizontal
from textual.widgets import Input, Static

from ...errors import UsageError
from ...model import size
from ...ops.files.model import DirectoryListing
from ...push import Stop, TransferOptions, TransferPlan, TransferResult, TransferStatus, guard, summary
from ..actions import bindings
from ..kit import text
from ..kit.bars import TextLine
from ..kit.inputs import Prompt
from ..kit.key_bar import KeyBar, key_bar_actions
from ..kit.lines import ColumnTitles, Lines
from ..kit.output import OutputLines, OutputText
from ..kit.text import StyledText
from . import results
from .activity import STATUS_STYLES, count_statuses
from .operations import PushOperation, describe_transfer
from .pane import TitledPane
from .paths import PathPrompt, list_local
from .run_screen import THIS_MACHINE, RunScreen
from .transfers import TransferLines, changes_page, format_titles, format_total

_RANK_FAILED = 0
_RANK_NOT_RUN = 1
_RANK_OK = 2


def _rank_result(result: TransferResult | None) -> tuple[int, bool]:
    """The sort key of a node: failures, then nodes that did not run, then the rest.

    Within each rank, nodes with changes go first. `result` is None for a node that has not finished.
    """
    if result is None:
        return _RANK_NOT_RUN, True
    unchanged = not result.changes
    if result.status == TransferStatus.OK:
        return _RANK_OK, unchanged
    if result.status == TransferStatus.SKIPPED:
        return _RANK_NOT_RUN, unchanged
    return _RANK_FAILED, unchanged


def _parse_sources(line: str) -> tuple[str, ...]:
    """Split the typed sources like a shell, and expand `~`. Raises UsageError."""
    try:
        return tuple(os.path.expanduser(word) for word in shlex.split(line))
    except ValueError as error:
        raise UsageError(f"invalid sources: {str(error).lower()}") from None


class PushScreen(RunScreen):
    """The screen that copies local files to nodes, or shows what that would change (a dry run).

    `--delete` is available only on the command line, where it needs an extra confirmation.
    """

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("push")]
    NOUN = "push"

    def __init__(self) -> None:
        super().__init__()
        self._peers = False
        """Whether nodes pass the files on to each other in the next push."""
        self._shown: object = None
        """What the lower pane shows: a prompt's matches, or a node's result."""

    def compose(self) -> ComposeResult:
        yield TextLine(surface="raised", cut=True, id="summary")
        table = TransferLines(id="table")
        yield TitledPane(ColumnTitles(lambda width: format_titles(width, table.dry)), table, id="results")
        yield TitledPane(OutputLines(id="output"), id="lower")
        yield TextLine(cut=True, id="detail")
        with Horizontal(classes="prompt"):
            yield Static(f"from {THIS_MACHINE} ❯")
            yield PathPrompt(
                placeholder="paths; site/ sends a directory's contents",
                list_names=lambda directory: asyncio.to_thread(list_local, directory),
                several=True,
                id="sources",
            )
        with Horizontal(classes="prompt"):
            yield Static("  to")
            yield Static(id="prompt-target", markup=False)
            yield PathPrompt("directory, e.g. /srv/www", self._list_remote, id="destination")
            yield Static(id="options", markup=False)
        yield KeyBar(key_bar_actions("push"), self.context.keys, id="keys")

    def on_screen_resume(self) -> None:
        """Focus the results of a push that still runs, or the form if there are no results to show."""
        super().on_screen_resume()
        if self.running:
            self.focus_results()
        elif not self._done and not isinstance(self.focused, Prompt):
            self.set_focus(self.query_one("#sources", Prompt))

    @property
    def _table(self) -> TransferLines:
        return self.query_one(TransferLines)

    @property
    def _pushed(self) -> PushOperation | None:
        """The push that is shown, if there is one."""
        return self.operation if isinstance(self.operation, PushOperation) else None

    @property
    def _done(self) -> Mapping[str, TransferResult]:
        """The result of each node that has finished."""
        return self._pushed.done if self._pushed is not None else {}

    # ---- display ----

    def unfinished_count(self) -> int:
        return len(self.operation_nodes()) - len(self._done)

    def headline(self) -> str:
        """A one-line summary of the result, such as `dry run: 2 would change, 5 matching`."""
        if self._pushed is not None and self._pushed.dry:
            counts = self._pushed.to_activity().status_counts
            return "dry run: " + ", ".join(f"{count} {status}" for status, count in counts)
        return summary.format_headline(list(self._done.values()), self.elapsed)

    def focus_results(self) -> None:
        self._table.can_focus = True
        self.set_focus(self._table)

    def focus_input(self) -> None:
        for prompt in self.query(Prompt):
            prompt.reset_text()
        self.set_focus(self.query_one("#sources", Prompt))

    def reset_options(self) -> None:
        self._peers = False

    def options(self) -> list[str]:
        return ["via peers"] if self._peers else []

    def applies(self, action: str) -> bool:
        """Whether an action is available now."""
        if action == "apply":  # push what a dry run has found
            return self._table.dry and not self.running and any(done.changes for done in self._done.values())
        if action in ("via", "preview_push"):  # switch `peers`, and start a dry run; both belong to the form
            return isinstance(self.focused, Prompt) and not self.running
        if action == "edit_paths" and self.running:
            return False
        return super().applies(action)

    def show(self) -> None:
        """Redraw the table, the top line and the lower pane. Once the push has ended, the failed nodes come first."""
        pushed = self._pushed
        table = self._table
        titles = self.query_one(ColumnTitles)
        titles.set_class(pushed is None, "-hidden")

        counts: list[StyledText] = []
        if pushed is None:
            table.set_transfers(names=[], progress={}, done={})
        else:
            if table.dry != pushed.dry:
                table.dry = pushed.dry
                titles.refresh()  # a dry run has other columns
            names = self.operation_nodes()
            if not self.running:
                names = sorted(names, key=lambda name: _rank_result(pushed.done.get(name)))
            table.set_transfers(names, pushed.progress, pushed.done)
            counts = self._format_counts(pushed)

        self.show_lines(counts + self.elapsed_chunks())  # draws the top line with these, and the labels and keys
        self._show_lower()

    def _format_counts(self, pushed: PushOperation) -> list[StyledText]:
        """The number of nodes in each status, followed by the total progress or the bytes that were sent."""
        running = self.unfinished_count() if self.running else 0
        counts = results.format_counts(statuses=(), running=running)  # only `▸ 12 running`, or nothing for 0
        for status, count in count_statuses(pushed.statuses().values()):
            glyph, role = STATUS_STYLES[status]
            counts.append(((f"{glyph} {count} {status}", role),))
        if pushed.dry:
            return counts

        if self.running:
            total = summary.sum_progress(pushed.progress, len(self.operation_nodes()))
            counts.append(format_total(total))
        elif pushed.done:
            sent = sum(result.size for result in pushed.done.values())
            counts.append((("sent ", "dim"), (size(sent), "text")))
        return counts

    def _show_lower(self) -> None:
        """Show the matching paths while the user types, otherwise the changes of a dry run on the selected node."""
        table = self._table
        focused = self.focused
        # A pane takes the focus only if there is something to scroll through.
        self.query_one(OutputLines).can_focus = table.dry
        table.can_focus = self._pushed is not None or self.running

        # The table of a real push gets the whole height.
        needs_lower_pane = table.dry or self._pushed is None or isinstance(focused, PathPrompt)
        self.query_one("#lower", TitledPane).display = needs_lower_pane
        self.set_class(needs_lower_pane, "-split")  # the stylesheet then limits the table's height
        if needs_lower_pane:
            title_lines = 1
            self.query_one("#results", TitledPane).fit_height(table.count + title_lines)
        else:
            self.query_one("#results").styles.height = "1fr"

        if isinstance(focused, PathPrompt):
            self._show_matches(focused)
        else:
            self._show_changes()

    def _show_matches(self, prompt: PathPrompt) -> None:
        """List the names that complete the typed path."""
        where = THIS_MACHINE
        if prompt.id == "destination":
            where = self._sample_node() or "the nodes"
        self.query_one("#lower", TitledPane).set_title(f"Paths on {where}", [(("Tab completes", "dim"),)])

        matches = prompt.matches()
        # A section is a role and its lines. `problem` is a text such as "no match" or "empty directory".
        section = ("text", matches) if matches else ("dim", [prompt.problem])
        self._shown = prompt  # so that `_show_changes` knows that it has to draw again
        self.query_one(OutputLines).set_output(OutputText([section]), rewind=True)

    def _show_changes(self) -> None:
        """List what a dry run would change on the selected node."""
        table = self._table
        result = self._done.get(table.node or "")
        if result is self._shown:
            return
        self._shown = result
        self.query_one("#lower", TitledPane).set_title(f"Changes on {result.node}" if result else "Changes")
        page = changes_page(result) if result and table.dry else OutputText([])
        self.query_one(OutputLines).set_output(page, rewind=True)

    def _sample_node(self) -> str | None:
        """The first reachable target. Remote paths are completed from its directories."""
        for name in self._known(self.names):
            if self.context.feed.status(name).reach.up:
                return name
        return None

    async def _list_remote(self, directory: str) -> list[str]:
        """List a directory on one of the targets, with `/` after subdirectories."""
        name = self._sample_node()
        if name is None:
            raise UsageError("no target is reachable")
        opened = await self.context.fleet.files.open(name, directory)
        entries = opened.entries if isinstance(opened, DirectoryListing) else ()
        return [f"{entry.name}/" if entry.is_directory else entry.name for entry in entries]

    def default_detail(self) -> list[StyledText]:
        """The text of the detail line.

        It is the selected node's error, else the key that applies a dry run, else all errors and warnings.
        """
        name = self._table.node
        done = self._done.get(name) if name is not None else None
        if name is not None and done is not None and not done.ok:
            role = results.ROLES[done.status]
            return [((f"{text.plain(name)} {done.status}", role),), ((done.error, "text"),)]
        if self.applies("apply") and not isinstance(self.focused, Prompt):
            return [(("nothing was changed yet: ", "text"), (self.context.key("apply"), "key"), (" to apply", "text"))]
        errors = summary.format_failures(self._done.values(), self.context.fleet.fold)
        warnings = summary.format_warnings(self._done.values(), self.context.fleet.fold)
        lines = [(content, results.ROLES[status]) for status, content in errors]
        lines += [(content, "warning") for content in warnings]
        return [((text.plain(content), role),) for content, role in lines]

    @on(Lines.Moved)
    @on(PathPrompt.Listed)
    @on(events.DescendantFocus)
    def _moved(self) -> None:
        self.show()

    # ---- running ----

    @on(Input.Submitted, "#sources")
    def _next_field(self) -> None:
        self.set_focus(self.query_one("#destination", Prompt))

    @on(Input.Submitted, "#destination")
    def _submit_push(self) -> None:
        self._submit(dry=False)

    def _submit(self, dry: bool) -> None:
        """Check the typed paths, and request a push or a dry run."""
        sources = self.query_one("#sources", Prompt)
        destination = self.query_one("#destination", Prompt)
        try:
            paths = _parse_sources(sources.value)
            plan = TransferPlan(paths, destination.value.strip(), options=TransferOptions(dry_run=dry))
            guard.check_sources(plan)
        except UsageError as error:
            self.show_message(str(error))
            return
        self._request("Push this?", plan, self.names, self._peers)

    def _request(
        self, title: str, plan: TransferPlan, names: Sequence[str], peers: bool, ask: bool | None = None
    ) -> None:
        """Start a push. `ask` forces or skips the confirmation; by default the number of nodes decides.

        `title` is the question of the confirmation. A dry run needs none, and is allowed in read-only mode.
        """
        stop = Stop()
        names = self._known(names)
        dry = plan.options.dry_run
        if dry:
            ask = False
        run = partial(self._execute, plan, names, peers, stop)
        lines = [(describe_transfer(plan), "strong")]
        self.request_run(title, names, lines, stop, run, ask=ask, harmless=dry)

    def push_typed(self, sources: str, destination: str) -> None:
        """Fill in the form and push to the current targets. This handles the typed command `:push`."""
        self.query_one("#sources", Prompt).value = sources
        self.query_one("#destination", Prompt).value = destination
        self._submit_push()

    async def _execute(self, plan: TransferPlan, names: Sequence[str], peers: bool, stop: Stop) -> None:
        """Run a confirmed push to its end."""
        for prompt in self.query(Prompt):
            prompt.reset_text()
        operation = PushOperation(plan, peers, names, self.context.clock())
        self.track_operation(operation)
        self._table.move_cursor(0)
        self.show()

        outcomes = await self.context.fleet.changes.push(
            plan,
            names=names,
            via_peers=peers and not operation.dry,
            on_notice=lambda notice: self.set_message(notice, "dim"),
            on_progress=operation.on_progress,
            on_result=operation.on_result,
            stop=stop,
        )
        operation.done = dict(outcomes)
        self.set_message("")

    # ---- keys ----

    def action_edit_paths(self) -> None:
        """Begin a new push. After a dry run, the prompts start with its paths."""
        self.target_marked()  # if the user has marked nodes, they become the targets
        self.show()
        self.focus_input()  # also clears the prompts
        pushed = self._pushed
        if pushed is not None and pushed.dry:
            self.query_one("#sources", Prompt).insert_text_at_cursor(shlex.join(pushed.plan.sources))
            self.query_one("#destination", Prompt).insert_text_at_cursor(pushed.plan.destination)

    def action_preview_push(self) -> None:
        self._submit(dry=True)

    def action_apply(self) -> None:
        """Push what the dry run has shown."""
        pushed = self._pushed
        if pushed is None or not pushed.dry:
            self.show_message("not a dry run", "text")
            return

        plan = replace(pushed.plan, options=replace(pushed.plan.options, dry_run=False))
        # Always ask if the user has not seen the changes of every node. Otherwise the number of nodes decides.
        has_unseen_nodes = bool(pushed.failed()) or len(pushed.done) < len(pushed.names)
        ask = True if has_unseen_nodes else None
        self._request("Push this?", plan, pushed.names, pushed.peers, ask)

    def action_via(self) -> None:
        self._peers = not self._peers
        self.show()

    def action_rerun(self) -> None:
        """Push again to the nodes that have failed."""
        pushed = self._pushed
        if pushed is None:
            self.show_message("nothing was pushed yet", "text")
        elif self.running:
            self._push_again(pushed, names=())  # refuses, and says that a push is still running
        elif pushed.failed():
            self._push_again(pushed, pushed.failed())
        else:
            self.show_message("no failed nodes", "text")

    def repeat(self, pushed: PushOperation, names: Sequence[str]) -> None:
        """Run an earlier push again, after confirmation."""
        self._push_again(pushed, names, ask=True)

    def _push_again(self, pushed: PushOperation, names: Sequence[str], ask: bool | None = None) -> None:
        self._request("Push this again?", pushed.plan, names, pushed.peers, ask)

    def action_close(self) -> None:
        """Go from the form back to the results, if there are any. Otherwise, stop the push or close the screen."""
        if isinstance(self.focused, Prompt) and (self._done or self.running):
            self.focus_results()
        else:
            super().action_close()
