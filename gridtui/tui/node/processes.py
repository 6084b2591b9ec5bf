"""The process panel: its columns, sort orders, tree and signal dialogs.

An order is a key of `SORT_ORDERS`, and whether its usual direction is reversed. A span is a text with its role, which
the theme turns into a colour, and a line is a tuple of spans.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, ClassVar

from textual import on
from textual.app import ComposeResult
from textual.binding import BindingType
from textual.containers import Vertical

from ...errors import GridtuiError, UsageError
from ...exec.signals import SIGNALS
from ...ops.audit.masking import mask_secrets
from ..actions import bindings
from ..context import DashboardContext
from ..kit import text
from ..kit.dialogs import Dialog, confirm, wrap_styled
from ..kit.lines import Lines
from ..kit.panel import Panel
from ..kit.text import Span, StyledText
from .panel_text import LazyRows, PanelData, PanelRow, dim

if TYPE_CHECKING:
    from ...monitor.probes import Process

SORT_ORDERS: Mapping[str, tuple[Callable[[Process], Any], bool]] = {
    "cpu": (lambda process: (process.cpu, process.memory), True),
    "mem": (lambda process: (process.memory, process.cpu), True),
    "time": (lambda process: (process.seconds, process.cpu), True),
    "pid": (lambda process: process.pid, False),
    "name": (lambda process: ((process.command or process.name).lower(), process.pid), False),
}
"""The sort key of each column, and whether it sorts in descending order."""


def _format_state(process: Process) -> Span:
    """Return the letter of a process's state, in a colour that says whether it runs or may be stuck."""
    if process.state == "R":  # running
        return process.state, "ok"
    if process.state in "DTZ":  # waiting for I/O, stopped, or a zombie
        return process.state, "warning"
    return process.state, "dim"


def _format_cpu(process: Process) -> Span:
    """Return a process's use of the CPU, the brighter the higher it is."""
    if process.cpu < 0.5:
        role = "faint"
    elif process.cpu < 90:
        role = "text"
    else:
        role = "strong"
    return text.percent(process.cpu), role


CELLS: Mapping[str, Callable[[Process], Span]] = {
    "PID": lambda process: (str(process.pid), "dim"),
    "USER": lambda process: (process.user, "dim"),
    "S": _format_state,
    "CPU": _format_cpu,
    "MEM": lambda process: (text.amount(process.memory), "text" if process.memory else "faint"),
    "TIME": lambda process: (text.age(process.seconds), "dim"),
    "THR": lambda process: (str(process.threads), "dim"),
    "NI": lambda process: (str(process.nice or ""), "dim"),
    "COMMAND": lambda process: (process.command, "text") if process.command else (process.name, "dim"),
}
"""The function that formats each column, by its title."""
_COLUMNS = (
    ("PID", 7, 46),
    ("USER", 9, 0),
    ("S", 1, 60),
    ("CPU", 5, 0),
    ("MEM", 6, 0),
    ("TIME", 7, 62),
    ("THR", 4, 100),
    ("NI", 3, 100),
)
"""The columns before the command: title, width, and the panel width from which they are shown."""
_MIN_WIDTH_FOR_COMMANDS = 100
"""In a narrower panel, the overview shows the names of the processes instead of their command lines."""
MAX_INDENT = 48
"""Cells of tree lines. Deeper processes are not indented further."""


def sort_processes(processes: Sequence[Process], order: str, reverse: bool) -> list[Process]:
    """Sort by the column `order`, a key of `SORT_ORDERS`. `reverse` inverts that column's usual direction."""
    key, descending = SORT_ORDERS[order]
    return sorted(processes, key=key, reverse=descending != reverse)


def next_order(order: tuple[str, bool], step: int) -> tuple[str, bool]:
    """Return the order by the next (`step` 1) or previous (`step` -1) column, in its usual direction."""
    column, _is_reversed = order
    columns = list(SORT_ORDERS)
    next_column = columns[(columns.index(column) + step) % len(columns)]
    return next_column, False


def sort_arrow(title: str, order: tuple[str, bool]) -> str:
    """Return an arrow for the direction of the order if `title` is that of the sort column, otherwise ""."""
    column, is_reversed = order
    sort_title = "COMMAND" if column == "name" else column.upper()
    if title != sort_title:
        return ""
    _key, descending = SORT_ORDERS[column]
    return "▼" if descending != is_reversed else "▲"


def search_text(process: Process) -> str:
    return f"{process.pid} {process.user} {process.state} {process.name} {process.command}"


def process_key(process: Process) -> str:
    """Identify a process by its PID and its start time, because PIDs are reused."""
    return f"{process.pid}.{process.started}"


def build_tree(processes: Sequence[Process]) -> list[tuple[Process, str]]:
    """Put each process below its parent. Siblings keep their order.

    Return each process with its branch: the lines that are drawn before its name, such as `│  └─ `.
    """
    children: dict[int, list[Process]] = {}
    for process in processes:
        children.setdefault(process.parent, []).append(process)
    pids = {process.pid for process in processes}
    roots = [process for process in processes if process.parent not in pids]

    # If a PID was reused while the list was read, parents can form a cycle, which no root leads to. So after the real
    # roots, every process that has not been placed yet is treated as a root too.
    starts = [*roots, *processes]
    # An entry is a process, its branch, and the indent of its children. They are pushed in reverse, to pop in order.
    stack = [(root, "", "") for root in reversed(starts)]
    rows: dict[int, tuple[Process, str]] = {}
    while stack:
        process, branch, indent = stack.pop()
        if process.pid in rows:
            continue
        rows[process.pid] = (process, branch)
        for index, child in enumerate(reversed(children.get(process.pid, ()))):
            is_last_child = index == 0
            child_branch = indent + ("└─ " if is_last_child else "├─ ")
            child_indent = indent + ("   " if is_last_child else "│  ")
            stack.append((child, child_branch, child_indent[:MAX_INDENT]))
    return list(rows.values())


def process_titles(data: PanelData, width: int) -> StyledText:
    """Return the column titles, with an arrow on the sort column, or nothing if there is no list.

    The time of an old list takes the place of the title COMMAND.
    """
    result = data.processes
    if result is None or result.message:  # a message, such as an error, is shown instead of the list
        return ()

    def format_title(title: str) -> Span:
        arrow = sort_arrow(title, data.order)
        role = "header-sort" if arrow else "header"
        return arrow + title, role

    if data.has_old_processes:
        is_recent = data.now - result.time < 12 * 3600
        time_format = "%H:%M:%S" if is_recent else "%b %-d %H:%M"
        last_title = ("as of " + time.strftime(time_format, time.localtime(result.time)), "warning")
    else:
        last_title = format_title("COMMAND")
    return (*_fit_columns(format_title, width), last_title)


def process_rows(data: PanelData, width: int) -> Sequence[PanelRow]:
    """Return the rows of the process panel, or the message of its query. A row's item is a process and its branch."""
    result = data.processes
    if result is None:
        return []
    if result.message:
        return [PanelRow(((result.message, result.role),))]

    column, is_reversed = data.order
    processes = sort_processes(result.value or (), column, is_reversed)
    is_tree = data.tree and data.expanded
    items = build_tree(processes) if is_tree else [(process, "") for process in processes]

    def format_item(item: tuple[Process, str]) -> StyledText:
        process, branch = item
        if not data.expanded:
            command = mask_secrets(process.command) if width >= _MIN_WIDTH_FOR_COMMANDS else process.name
            process = replace(process, command=command)
        line = _format_line(process, branch, width, data.shift)
        return dim(line) if data.has_old_processes else line

    return LazyRows(
        items, format_item, search_text=lambda item: search_text(item[0]), key=lambda item: process_key(item[0])
    )


def _fit_columns(format_cell: Callable[[str], Span], panel_width: int) -> Iterator[Span]:
    """Yield the padded cells of the columns before the command, as far as the panel is wide enough for them."""
    for title, width, min_panel_width in _COLUMNS:
        if panel_width >= min_panel_width:
            content, role = format_cell(title)
            yield text.fit(content, width, right=title != "USER") + " ", role


def _format_line(process: Process, branch: str, width: int, shift: int) -> StyledText:
    """Return the line of a process. `branch` is its part of the tree, and its command is scrolled by `shift` cells."""
    command, command_role = CELLS["COMMAND"](process)
    visible_part = text.window(text.plain(command), shift, width)
    if shift:
        visible_part = "…" + visible_part
    cells = _fit_columns(lambda title: CELLS[title](process), width)
    return (*cells, (branch, "faint"), (visible_part, command_role))


class SignalLines(Lines):
    """The list of signals, each with its effect."""

    def on_mount(self) -> None:
        self.reload_lines(len(SIGNALS))

    def parts(self, index: int) -> StyledText:
        name, effect = list(SIGNALS.items())[index]
        return ((f"{name:<6}", "strong"), (effect, "dim"))


class SignalScreen(Dialog[str | None]):
    """The dialog that asks which signal to send. Its result is the signal's name, or None if it is cancelled."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("signals")]

    def __init__(self, title: str, description: str) -> None:
        super().__init__()
        self._title = title
        self._description = description

    def compose(self) -> ComposeResult:
        with Vertical(id="box"):
            yield Panel(self._title, id="words")
            yield SignalLines(id="signals")

    def on_mount(self) -> None:
        self.query_one("#words", Panel).show(lambda width: wrap_styled(self._description, width))
        self.set_focus(self.query_one(SignalLines))

    @on(Lines.Chosen)
    def action_send(self) -> None:
        if self.is_active:
            index = self.query_one(SignalLines).cursor
            self.dismiss(list(SIGNALS)[index])

    def action_no(self) -> None:
        if self.is_active:
            self.dismiss(None)


def ask_signal(context: DashboardContext, node: str, process: Process, on_sent: Callable[[], object]) -> None:
    """Let the user select and confirm a signal, send it and show the result. Call `on_sent` if it was sent."""

    def confirm_signal(signal: str | None) -> None:
        if signal is None:
            return
        confirm(
            context.app,
            f"Send {signal}?",
            _preview_signal(node, process, signal),
            on_yes=lambda: context.app.run_worker(
                _send_signal(context, node, process, signal, on_sent), group="signal"
            ),
            on_no=lambda: context.app.notify("nothing was sent", timeout=3),
        )

    context.app.push_screen(SignalScreen("Send a signal", "to " + _describe_process(process)), confirm_signal)


def _describe_process(process: Process) -> str:
    """Return a text such as `812 nginx of root`. It is stored, so it omits the command line, which may hold secrets."""
    user = process.user or "an unknown user"
    return text.plain(f"{process.pid} {process.name} of {user}")


def _preview_signal(node: str, process: Process, signal: str) -> list[Span]:
    """Return the lines of the confirmation."""
    lines = [(_describe_process(process), "strong")]
    if process.command:
        lines.append((process.command, "dim"))
    lines.append(("on " + text.plain(node), "text"))
    lines.append((f"{signal}: {SIGNALS[signal]}.", "text"))
    if not process.ours:
        lines.append(("Another user owns this process: the signal is sent with sudo.", "warning"))
    return lines


async def _send_signal(
    context: DashboardContext, node: str, process: Process, signal: str, on_sent: Callable[[], object]
) -> None:
    """Send a signal, record it in the activity log and tell the user the result."""
    action = f"{signal} to " + _describe_process(process)
    needs_sudo = not process.ours
    ask_password = context.ask_sudo if needs_sudo else None
    try:
        if node not in context.fleet.nodes:
            raise UsageError("not sent: the node is no longer in the inventory")
        with context.expect_password_after_question(needs_sudo=needs_sudo):
            result = await context.fleet.changes.signal(node, process, signal, sudo=needs_sudo, ask=ask_password)
    except GridtuiError as error:
        context.activity.record_change(action, [node], error=str(error))
        context.app.notify(str(error), severity="error")
        return

    failure = "" if result.ok else result.text
    context.activity.record_change(action, [node], error=failure, audited=True)  # the audit log has it already
    context.app.notify(f"{action}: {result.text}", severity="information" if result.ok else "error")
    if result.ok:
        on_sent()
