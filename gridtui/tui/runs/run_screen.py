"""Base classes for pages that list nodes, and for the exec, push and playbook screens.

An "operation" is one run of a command, push or playbook. The "targets" are the nodes of the next run. The user "marks"
nodes to select them, and all screens share these marks. `fold` shortens a list of names to a node set such as
`web[01-03]`. `set_message` sets the text that the next `show` puts in the "detail line", below the lists.

A span is a text with its role, such as `dim`, which the theme turns into a colour. A `StyledText` or "chunk" is a tuple
of spans.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Sequence
from functools import lru_cache
from typing import Any, ClassVar

from textual import events, on
from textual.widgets import Input, Static

from ..._base.fanout import Stop
from ...errors import GridtuiError
from ..kit import text
from ..kit.bars import GAP, TextLine
from ..kit.dialogs import confirm
from ..kit.inputs import Prompt
from ..kit.lines import NodeLines
from ..kit.output import OutputLines
from ..kit.text import Span, StyledText, format_elapsed, plural
from ..node_actions import NodeActions
from ..page import DetailPage
from .operations import Operation
from .pane import TitledPane

REDRAW_INTERVAL = 0.2
"""Seconds between redraws while an operation runs."""
THIS_MACHINE = "this machine"
FORCED_STOP = 2
"""The number of stop requests that forces a stop."""


class NodeListPage(DetailPage):
    """A page with one `NodeLines`. It has the same node keys and marks as the fleet screen."""

    # ---- for subclasses ----

    def controllers(self) -> Sequence[object]:
        """The objects that implement further actions of this page."""
        return [NodeActions(self.context, lambda: self.targets)]

    @property
    def selected_nodes(self) -> Sequence[str]:
        """The nodes of the cursor's line, in the order of the inventory."""
        under_cursor = set(self.rows.selected_nodes)
        return [name for name in self.context.fleet.nodes if name in under_cursor]

    @property
    def rows(self) -> NodeLines:
        return self.query_one(NodeLines)

    def failed_nodes(self) -> Sequence[str]:
        raise NotImplementedError

    def applies(self, action: str) -> bool:
        """Whether an action is available for the cursor's line."""
        nodes = self.rows.selected_nodes
        known = self.context.fleet.nodes
        match action:
            case "show_node" | "shell":
                return len(nodes) == 1 and all(name in known for name in nodes)
            case "mark":
                return any(name in known for name in nodes)
            case "exec" | "push" | "playbooks":  # these run on the marked nodes, or else on those of the line
                return len(self.context.marks) > 0 or self.applies("mark")
            case "mark_failed" | "rerun":
                return any(name in known for name in self.failed_nodes())
        return True

    # ---- marks ----

    def _known(self, names: Sequence[str]) -> list[str]:
        """The names that are in the inventory."""
        return [name for name in names if name in self.context.fleet.nodes]

    def action_mark(self) -> None:
        """Mark or unmark the nodes of the cursor's line, and move to the next line."""
        rows = self.rows
        names = self._known(sorted(rows.selected_nodes))
        if names:
            self.context.marks.toggle_all(names)
            rows.action_down()
            self._show_marks()
        elif rows.count:
            self.show_message("this entry has no node in this inventory", "text")

    def action_mark_failed(self) -> None:
        """Replace the marks with the failed nodes. If no node has failed, the marks stay."""
        names = self._known(self.failed_nodes())
        if not names:
            self.set_message("no failed nodes", "text")
        else:
            self.context.marks.set(names)
            count = plural(len(self.context.marks), "node")
            node_set = self.context.fleet.fold(names)
            self.set_message(f"{count} marked: {node_set}", "text")
        self._show_marks()

    def _show_marks(self) -> None:
        self.rows.refresh()
        self.show()

    # ---- one node ----

    def _require_single_node(self) -> str | None:
        """The single node under the cursor. If there is none, show the reason."""
        names = list(self.rows.selected_nodes)
        if len(names) == 1 and names[0] in self.context.fleet.nodes:
            return names[0]
        if len(names) == 1:
            self.set_message(f"{text.plain(names[0])} is not in this inventory")
        elif names:
            self.set_message(f"this line has {len(names)} nodes: select one", "text")
        else:
            self.set_message("no node is selected", "text")
        self.show()
        return None

    def action_show_node(self) -> None:
        name = self._require_single_node()
        if name is not None:
            self.context.navigator.open_node(name)

    def action_shell(self) -> None:
        name = self._require_single_node()
        if name is not None:
            self.context.shells.open([name])


class RunScreen(NodeListPage):
    """A screen that runs an operation. It handles the targets, the confirmation and stopping.

    The operation continues while the screen is closed.
    """

    NOUN: ClassVar[str]
    """The operation's name in titles and messages."""

    def __init__(self) -> None:
        super().__init__()
        self.names: Sequence[str] = ()
        """The targets of the next run."""
        self.operation: Operation | None = None
        """The operation that is shown: running, finished, or opened from the activity log."""
        self._stop: Stop | None = None
        """The handle that stops the run in progress; None while nothing runs."""
        self._pending_call: Callable[[], None] | None = None
        """What `call_when_shown` has postponed until the screen is shown."""
        # Folding 1,000 names takes 9 ms, and every redraw needs the same sets.
        self._folded = lru_cache(maxsize=256)(lambda names: self.context.fleet.fold(names))

    @property
    def breadcrumb(self) -> str:
        return self.NOUN

    @property
    def running(self) -> bool:
        return self._stop is not None

    @property
    def stop_requests(self) -> int:
        """The number of times that the user has requested a stop."""
        return self._stop.count if self._stop else 0

    # ---- for subclasses ----

    def headline(self) -> str:
        """A one-line summary of the result."""
        raise NotImplementedError

    def unfinished_count(self) -> int:
        """The number of unfinished nodes."""
        raise NotImplementedError

    def focus_results(self) -> None:
        raise NotImplementedError

    def focus_first_result(self) -> None:
        """Focus the results, and put the cursor on the first one."""
        self.focus_results()
        self.rows.move_cursor(0)
        self.show()

    def focus_run(self) -> None:
        """Set the focus for an operation that starts."""
        self.focus_results()

    def focus_input(self) -> None:
        """Focus the input for the next run, if the screen has one."""

    def options(self) -> list[str]:
        """The options of the next run."""
        return []

    def applies(self, action: str) -> bool:
        """Whether an action is available now."""
        if action == "close":
            # Offer `close` only if it would stop a run or leave an input.
            # At other times its key still works, but does the same as `background`.
            return self.running or isinstance(self.focused, Input)
        if action == "rerun" and self.running:
            return False
        return super().applies(action)

    def copy_choices(self) -> Sequence[tuple[str, str | Callable[[], str]]]:
        """What the user can copy: each label with its text, or with a function that returns the text."""
        if self.operation is None:
            return []
        shown_output = self.query_one(OutputLines).page
        has_lines = shown_output.count > 0
        return [
            ("output", shown_output.to_text if has_lines else ""),
            ("failed nodes", self.context.fleet.fold(self.failed_nodes())),
        ]

    # ---- targets ----

    def set_targets(self, names: Sequence[str]) -> None:
        """Set the targets of the next run. Different nodes reset the options. This does nothing during a run."""
        if not self.running:
            if tuple(names) != self.names:
                self.reset_options()
            self.names = tuple(names)
            self.set_message("")

    def reset_options(self) -> None:
        """Restore the default options."""

    def target_marked(self) -> None:
        """Target the marked nodes, if the page shows any of them. Otherwise the user may not know of the marks."""
        marks = self.context.marks
        if any(name in marks for name in self.operation_nodes()):
            self.set_targets(marks.names)

    def call_when_shown(self, call: Callable[[], None]) -> None:
        """Call `call` as soon as the screen is shown."""
        if self.is_active and self.is_mounted:
            call()
        else:
            self._pending_call = call

    def show_operation(self, operation: Operation) -> None:
        """Show an earlier operation. No other one may be running on this screen."""
        self.operation = operation
        self.set_targets(self._known(operation.all_nodes()))
        self.call_when_shown(self.focus_first_result)

    def failed_nodes(self) -> Sequence[str]:
        return self.operation.failed() if self.operation is not None else ()

    def operation_nodes(self) -> Sequence[str]:
        return self.operation.all_nodes() if self.operation is not None else self.names

    def on_mount(self) -> None:
        self.rows.marked = self.context.marks.all  # a function: a line shows a mark if all its nodes are marked
        self.set_interval(REDRAW_INTERVAL, self._tick)

    def on_screen_resume(self) -> None:
        self.show()
        if self._pending_call is not None:
            call = self._pending_call
            self._pending_call = None
            call()
            # Textual lays out the screen next. It would take the focus from a prompt that is still hidden then.
            self._show_prompts()

    @on(events.DescendantFocus)
    def _show_prompts(self) -> None:
        """Show the prompts only while one has the focus.

        A prompt without the focus would invite the user to type, and the keys would act as shortcuts.
        """
        self.set_class(isinstance(self.focused, Prompt), "-typing")

    def _tick(self) -> None:
        if self.running and self.is_active:
            self.show()

    def describe_nodes(self, names: Sequence[str]) -> str:
        """Describe some nodes, such as `3 marked nodes: web[01-03]`. A single node is only named."""
        description = self.context.marks.describe(names)
        if len(names) > 1:
            node_set = self._folded(tuple(names))
            description = f"{description}: {node_set}"
        return text.plain(description)

    def show_lines(self, counts: Sequence[StyledText], more: Sequence[StyledText] = ()) -> None:
        """Redraw the text around the lists: the top line, the title of the results, the labels and the key bar.

        `counts` follow the operation's name in the top line. `more` follows the title of the results.
        """
        targets = self.context.marks.describe(self.names)
        title = self.operation.describe() if self.operation else f"{self.NOUN} on {targets}"
        self._show_top_line(text.plain(title), counts)

        self.query_one("#results", TitledPane).set_title(self.results_title(), more)
        node_set = text.plain(self._folded(tuple(self.names)))
        # An empty list shows the targets in place of results.
        self.rows.placeholder = ((node_set, "accent"),)

        self._update_label("#prompt-target", f"{targets} ❯")
        self._update_label("#options", "  ".join(self.options()))
        self.show_detail()
        self.show_keys()

    def _show_top_line(self, title: str, counts: Sequence[StyledText]) -> None:
        """Show the title and the counts. A long title is truncated to leave room for the counts."""
        counts_width = sum(text.total_width(chunk) + GAP for chunk in counts)
        line_width = self.app.size.width - 2  # each end of the line has one blank cell
        space = max(24, line_width - counts_width)
        title_width = min(space, text.width(title))  # `fit` would pad a short title to fill the whole space
        fitted_title: StyledText = ((text.fit(title, title_width), "title"),)
        left = [fitted_title, *counts]
        right = self.status_chunks()
        self.query_one("#summary", TextLine).show((left, right))

    def _update_label(self, selector: str, content: str) -> None:
        """Set the text of a label, if this screen has that label and its text differs."""
        for label in self.query(selector).results(Static):
            if label.content != content:
                label.update(content)

    def results_title(self) -> str:
        if self.operation is None:
            return "Nodes"
        nodes = self.context.marks.describe(self.operation_nodes())
        return f"Results on {nodes}"

    @property
    def elapsed(self) -> float:
        """The operation's elapsed or total seconds."""
        return self.operation.seconds(self.context.clock()) if self.operation is not None else 0.0

    def elapsed_chunks(self) -> list[StyledText]:
        if self.operation is None:
            return []
        return [((format_elapsed(self.elapsed), "dim"),)]

    def track_operation(self, operation: Operation) -> None:
        """Show a starting operation and add it to the activity log."""
        self.operation = operation
        self.context.activity.add(operation)

    # ---- running ----

    def request_run(
        self,
        title: str,
        names: Sequence[str],
        lines: Sequence[Span],
        stop: Stop,
        run: Callable[[], Coroutine[Any, Any, None]],
        *,
        ask: bool | None = None,
        harmless: bool = False,
        local: bool = False,
    ) -> None:
        """Start `run()` on `names` if that is allowed. A `harmless` run is allowed in read-only mode too.

        `title` and `lines` are the text of the confirmation. `ask` is True to force it and False to skip it. With None,
        it is needed for more nodes than the setting `guard.confirm_above`. `stop` is the handle through which the user
        can stop `run`. `local` says that the run takes place on this machine.
        """
        fleet = self.context.fleet
        in_inventory_before = self._known(names)

        def on_confirmed() -> None:
            # The inventory may have been reloaded while the dialog was open.
            gone = [name for name in in_inventory_before if name not in fleet.nodes]
            if gone:
                self.show_message(f"nothing was run: {fleet.fold(gone)} left the inventory")
            else:
                self._start(stop, run())

        def on_declined() -> None:
            self.show_message("nothing was run", "text")

        if not self._may_start(names, harmless):
            self.show()
            return

        if ask is None:
            ask = len(names) > fleet.settings.guard.confirm_above
        if ask:
            where = THIS_MACHINE if local else self.describe_nodes(names)
            confirm(self.context.app, title, [*lines, (f"on {where}", "strong")], on_confirmed, on_declined)
        else:
            self._start(stop, run())
            self.show()

    def _may_start(self, names: Sequence[str], harmless: bool) -> bool:
        """Whether a run may start now. If not, set a message with the reason."""
        if self.running:
            self.set_message(f"another {self.NOUN} is still running: stop it or wait")
            return False
        if not names:
            self.set_message("no node is selected")
            return False

        # Permissions belong to actions, but Enter in a prompt and a double click start a run without one.
        # So check the action that has the same effect.
        try:
            self.context.require_allowed("dry_run" if harmless else "run_now")
        except GridtuiError as error:
            self.set_message(str(error))
            return False
        return True

    def _start(self, stop: Stop, run: Coroutine[Any, Any, None]) -> None:
        """Start a run in the background, unless one is in progress."""
        if self.running:  # another confirmation came first
            run.close()  # discards the coroutine, which has not started
            return
        self._stop = stop
        self.set_message("")
        self.focus_run()
        self.run_worker(self._follow(run), group="run")

    async def _follow(self, run: Coroutine[Any, Any, None]) -> None:
        """Wait for a run and record its end. If the screen is closed by then, send a notification."""
        try:
            await run
        except GridtuiError as error:
            self.set_message(str(error))
            if self.operation is not None:
                self.operation.error = str(error)
        finally:
            if self.operation is not None and self.operation.running:
                self.operation.finish(self.context.clock())
            self._stop = None
        self.show()
        if not self.is_active:
            self.app.notify(f"{self.NOUN}: {self.headline()}")

    def stop(self) -> None:
        """Stop gracefully; the second call forces the stop."""
        if self._stop is None:
            return
        self._stop.ask()
        is_first_request = self._stop.count == 1
        if is_first_request:
            self.set_message("stopping gracefully; press again to force", "warning")
        else:
            self.set_message("stopping now: processes may be left running", "warning")
        self.show()

    # ---- keys ----

    def action_close(self) -> None:
        """Close the screen if idle. Otherwise confirm a stop, or force one that is in progress."""
        if not self.running:
            self.action_background()
        elif self.stop_requests:
            self.stop()
        else:
            background_key = self.context.key("background")
            lines = [
                *self.stop_effects(),
                (f"To leave it running in the background, use {background_key} instead.", "dim"),
            ]
            confirm(self.context.app, f"Stop the {self.NOUN}?", lines, on_yes=self.stop)

    def stop_effects(self) -> Sequence[Span]:
        """The effects of a stop, for the confirmation dialog."""
        return [("No more nodes start; running ones get a few seconds to finish.", "text")]

    def action_rerun(self) -> None:
        """Retry on the failed nodes."""
        raise NotImplementedError

    def action_background(self) -> None:
        """Close the screen. An operation continues."""
        if self.is_active:  # the key may repeat before the screen closes
            self.app.pop_screen()
