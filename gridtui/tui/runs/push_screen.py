"""The push screen: a form for the paths, and the progress and result of each node."""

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
from ..kit.bars import KeyBar, TextLine, key_bar_actions
from ..kit.inputs import Prompt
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

_SORT_RANKS = {TransferStatus.OK: 2, TransferStatus.SKIPPED: 1}


class PushScreen(RunScreen):
    """`--delete` is available only on the command line, where it needs an extra confirmation."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("push")]
    NOUN = "push"

    def __init__(self) -> None:
        super().__init__()
        self._peers = False
        self._shown: object = None

    def compose(self) -> ComposeResult:
        yield TextLine("raised", cut=True, id="summary")
        table = TransferLines(id="table")
        yield TitledPane(ColumnTitles(lambda width: format_titles(width, table.dry)), table, id="results")
        yield TitledPane(OutputLines(id="output"), id="lower")
        yield TextLine(cut=True, id="detail")
        with Horizontal(classes="prompt"):
            yield Static(f"from {THIS_MACHINE} ❯")
            yield PathPrompt(
                "paths; site/ sends a directory's contents",
                lambda directory: asyncio.to_thread(list_local, directory),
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
        return self.operation if isinstance(self.operation, PushOperation) else None

    @property
    def _done(self) -> Mapping[str, TransferResult]:
        return self._pushed.done if self._pushed is not None else {}

    # ---- display ----

    def unfinished_count(self) -> int:
        return len(self.operation_nodes()) - len(self._done)

    def headline(self) -> str:
        if self._pushed is not None and self._pushed.dry:
            return "dry run: " + ", ".join(
                f"{count} {status}" for status, count in self._pushed.to_activity().status_counts
            )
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
        return ["via peers"] * self._peers

    def applies(self, action: str) -> bool:
        if action == "apply":
            return self._table.dry and not self.running and any(done.changes for done in self._done.values())
        if action in ("via", "preview_push"):
            return isinstance(self.focused, Prompt) and not self.running
        return not (action == "edit_paths" and self.running) and super().applies(action)

    def show(self) -> None:
        pushed = self._pushed
        done = self._done
        table = self._table
        names = self.operation_nodes() if pushed is not None else ()
        if not self.running:
            # Failures first, then changes; the sort is stable.
            ranks = {name: (_SORT_RANKS.get(result.status, 0), not result.changes) for name, result in done.items()}
            names = sorted(names, key=lambda name: ranks.get(name, (1, True)))
        titles = self.query_one(ColumnTitles)
        titles.set_class(pushed is None, "-hidden")
        if pushed is not None and table.dry != pushed.dry:
            table.dry = pushed.dry
            titles.refresh()
        table.set_transfers(names, pushed.progress if pushed is not None else {}, done)
        counts: list[StyledText] = []
        if pushed is not None:
            counts = results.format_counts((), self.unfinished_count() if self.running else 0)
            for status, count in count_statuses(pushed.statuses().values()):
                glyph, role = STATUS_STYLES[status]
                counts.append(((f"{glyph} {count} {status}", role),))
            if self.running and not pushed.dry:
                counts.append(format_total(summary.sum_progress(pushed.progress, len(names))))
            elif done and not pushed.dry:
                counts.append((("sent ", "dim"), (size(sum(result.size for result in done.values())), "text")))
        self.show_lines(counts + self.elapsed_chunks())
        self._show_lower()

    def _show_lower(self) -> None:
        """Show the matching paths while the user types, otherwise the changes of a dry run on the selected node."""
        pane = self.query_one("#lower", TitledPane)
        table = self._table
        prompt = self.focused
        lines = self.query_one(OutputLines)
        lines.can_focus, table.can_focus = table.dry, bool(self._pushed or self.running)
        pane.display = split = table.dry or self._pushed is None or isinstance(prompt, PathPrompt)
        self.set_class(split, "-split")
        if split:
            self.query_one("#results", TitledPane).fit_height(table.count + 1)
        else:
            self.query_one("#results").styles.height = "1fr"
        if isinstance(prompt, PathPrompt):
            where = THIS_MACHINE if prompt.id == "sources" else self._sample_node() or "the nodes"
            pane.set_title(f"Paths on {where}", [(("Tab completes", "dim"),)])
            matches = prompt.matches()
            self._shown = prompt
            lines.set_output(OutputText([("text", matches) if matches else ("dim", [prompt.problem])]), True)
        elif (done := self._done.get(table.node or "")) is not self._shown:
            self._shown = done
            pane.set_title(f"Changes on {done.node}" if done else "Changes")
            lines.set_output(changes_page(done) if done and table.dry else OutputText([]), True)

    def _sample_node(self) -> str | None:
        """The target whose paths are completed."""
        return next((name for name in self._known(self.names) if self.context.feed.status(name).reach.up), None)

    async def _list_remote(self, directory: str) -> list[str]:
        name = self._sample_node()
        if name is None:
            raise UsageError("no target is reachable")
        opened = await self.context.fleet.files.open(name, directory)
        entries = opened.entries if isinstance(opened, DirectoryListing) else ()
        return [entry.name + "/" * entry.is_directory for entry in entries]

    def default_detail(self) -> list[StyledText]:
        """The selected node's error, otherwise all errors grouped by node set."""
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
    def _typed(self) -> None:
        self._submit(dry=False)

    def _submit(self, dry: bool) -> None:
        sources = self.query_one("#sources", Prompt)
        destination = self.query_one("#destination", Prompt)
        try:
            try:
                paths = [os.path.expanduser(word) for word in shlex.split(sources.value)]
            except ValueError as error:
                raise UsageError(f"invalid sources: {str(error).lower()}") from None
            plan = TransferPlan(tuple(paths), destination.value.strip(), options=TransferOptions(dry_run=dry))
            guard.check_sources(plan)
        except UsageError as error:
            self.show_message(str(error))
            return
        self._request("Push this?", plan, self.names, self._peers)

    def _request(
        self, title: str, plan: TransferPlan, names: Sequence[str], peers: bool, ask: bool | None = None
    ) -> None:
        stop = Stop()
        names = self._known(names)
        dry = plan.options.dry_run
        run = partial(self._execute, plan, names, peers, stop)
        self.request_run(
            title, names, [(describe_transfer(plan), "strong")], stop, run, ask=not dry and ask, harmless=dry
        )

    def push_typed(self, sources: str, destination: str) -> None:
        """Start a push from the `:` line to the current targets."""
        self.query_one("#sources", Prompt).value = sources
        self.query_one("#destination", Prompt).value = destination
        self._typed()

    async def _execute(self, plan: TransferPlan, names: Sequence[str], peers: bool, stop: Stop) -> None:
        for prompt in self.query(Prompt):
            prompt.reset_text()
        operation = PushOperation(plan, peers, names, self.context.clock())
        self.track_operation(operation)
        self._table.move_cursor(0)
        self.show()
        operation.done = dict(
            await self.context.fleet.changes.push(
                plan,
                names=names,
                via_peers=peers and not operation.dry,
                on_notice=lambda notice: self.set_message(notice, "dim"),
                on_progress=operation.on_progress,
                on_result=operation.on_result,
                stop=stop,
            )
        )
        self.set_message("")

    # ---- keys ----

    def action_edit_paths(self) -> None:
        self.target_marked()
        self.show()
        self.focus_input()
        pushed = self._pushed
        if pushed is not None and pushed.dry:
            self.query_one("#sources", Prompt).insert_text_at_cursor(shlex.join(pushed.plan.sources))
            self.query_one("#destination", Prompt).insert_text_at_cursor(pushed.plan.destination)

    def action_preview_push(self) -> None:
        self._submit(dry=True)

    def action_apply(self) -> None:
        pushed = self._pushed
        if pushed is None or not pushed.dry:
            self.show_message("not a dry run", "text")
        else:
            plan = replace(pushed.plan, options=replace(pushed.plan.options, dry_run=False))
            unseen = bool(pushed.failed()) or len(pushed.done) < len(pushed.names)
            self._request("Push this?", plan, pushed.names, pushed.peers, unseen or None)

    def action_via(self) -> None:
        self._peers = not self._peers
        self.show()

    def action_rerun(self) -> None:
        pushed = self._pushed
        if pushed is None:
            self.set_message("nothing was pushed yet", "text")
        elif not self.running and not pushed.failed():
            self.set_message("no failed nodes", "text")
        else:
            self._push_again(pushed, () if self.running else pushed.failed())
            return
        self.show()

    def repeat(self, pushed: PushOperation, names: Sequence[str]) -> None:
        """Run an earlier push again, after confirmation."""
        self._push_again(pushed, names, ask=True)

    def _push_again(self, pushed: PushOperation, names: Sequence[str], ask: bool | None = None) -> None:
        self._request("Push this again?", pushed.plan, names, pushed.peers, ask)

    def action_close(self) -> None:
        if isinstance(self.focused, Prompt) and (self._done or self.running):
            self.focus_results()
        else:
            super().action_close()
