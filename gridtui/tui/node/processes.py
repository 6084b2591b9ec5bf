"""The process panel: its columns, sort orders, tree and signal dialogs."""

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
CELLS: Mapping[str, Callable[[Process], Span]] = {
    "PID": lambda process: (str(process.pid), "dim"),
    "USER": lambda process: (process.user, "dim"),
    "S": lambda process: (
        process.state,
        "ok" if process.state == "R" else "warning" if process.state in "DTZ" else "dim",
    ),
    "CPU": lambda process: (
        text.percent(process.cpu),
        "faint" if process.cpu < 0.5 else "text" if process.cpu < 90 else "strong",
    ),
    "MEM": lambda process: (text.amount(process.memory), "text" if process.memory else "faint"),
    "TIME": lambda process: (text.age(process.seconds), "dim"),
    "THR": lambda process: (str(process.threads), "dim"),
    "NI": lambda process: (str(process.nice or ""), "dim"),
    "COMMAND": lambda process: (process.command, "text") if process.command else (process.name, "dim"),
}
_COLUMNS = (
    *(("PID", 7, 46), ("USER", 9, 0), ("S", 1, 60), ("CPU", 5, 0), ("MEM", 6, 0)),
    *(("TIME", 7, 62), ("THR", 4, 100), ("NI", 3, 100)),
)
"""The columns before the command: title, width, and the panel width from which they are shown."""
MAX_INDENT = 48
"""Cells of tree lines. Deeper processes are not indented further."""


def sort_processes(processes: Sequence[Process], order: str, reverse: bool) -> list[Process]:
    key, largest = SORT_ORDERS[order]
    return sorted(processes, key=key, reverse=largest != reverse)


def next_order(order: tuple[str, bool], step: int) -> tuple[str, bool]:
    names = list(SORT_ORDERS)
    return names[(names.index(order[0]) + step) % len(names)], False


def sort_arrow(title: str, order: tuple[str, bool]) -> str:
    """The direction of the order if this is the sort column, otherwise ''."""
    name, reverse = order
    if title != ("COMMAND" if name == "name" else name.upper()):
        return ""
    return "▼" if SORT_ORDERS[name][1] != reverse else "▲"


def search_text(process: Process) -> str:
    return f"{process.pid} {process.user} {process.state} {process.name} {process.command}"


def process_key(process: Process) -> str:
    """The PID and the start time, because PIDs are reused."""
    return f"{process.pid}.{process.started}"


def build_tree(processes: Sequence[Process]) -> list[tuple[Process, str]]:
    """Put each process below its parent, with the lines that lead to it. Siblings keep their order."""
    children: dict[int, list[Process]] = {}
    for process in processes:
        children.setdefault(process.parent, []).append(process)
    pids = {process.pid for process in processes}
    rows: dict[int, tuple[Process, str]] = {}
    # Every process is tried as a root in the end: PID reuse during a reading can produce a cycle.
    stack = [
        (root, "", "")
        for root in reversed([*(process for process in processes if process.parent not in pids), *processes])
    ]
    while stack:
        process, branch, indent = stack.pop()
        if process.pid not in rows:
            rows[process.pid] = process, branch
            for at, child in enumerate(reversed(children.get(process.pid, ()))):
                stack.append(
                    (child, indent + ("├─ " if at else "└─ "), (indent + ("│  " if at else "   "))[:MAX_INDENT])
                )
    return list(rows.values())


def process_titles(data: PanelData, width: int) -> StyledText:
    """The column titles, with an arrow on the sort column; empty if there is no list."""
    if data.processes is None or data.processes.message:
        return ()

    def heading(title: str) -> Span:
        arrow = sort_arrow(title, data.order)
        return arrow + title, "header-sort" if arrow else "header"

    if data.has_old_processes:
        form = "%H:%M:%S" if data.now - data.processes.time < 43200 else "%b %-d %H:%M"
        return (
            *_fit_columns(heading, width),
            (time.strftime(f"as of {form}", time.localtime(data.processes.time)), "warning"),
        )
    return (*_fit_columns(heading, width), heading("COMMAND"))


def process_rows(data: PanelData, width: int) -> Sequence[PanelRow]:
    result = data.processes
    if result is None:
        return []
    if result.message:
        return [PanelRow(((result.message, result.role),))]
    processes = sort_processes(result.value or (), *data.order)
    shade = dim if data.has_old_processes else tuple
    return LazyRows(
        build_tree(processes) if data.tree and data.expanded else [(process, "") for process in processes],
        lambda row: shade(
            _line(row[0] if data.expanded else replace(row[0], command=row[0].name), row[1], width, data.shift)
        ),
        lambda row: search_text(row[0]),
        lambda row: process_key(row[0]),
    )


def _fit_columns(cell: Callable[[str], Span], cells: int) -> Iterator[Span]:
    for title, width, needed in _COLUMNS:
        if cells >= needed:
            content, role = cell(title)
            yield text.fit(content, width, right=title != "USER") + " ", role


def _line(process: Process, branch: str, width: int, shift: int) -> StyledText:
    command, role = CELLS["COMMAND"](process)
    command = ("…" if shift else "") + text.window(text.plain(command), shift, width)
    return (*_fit_columns(lambda title: CELLS[title](process), width), (branch, "faint"), (command, role))


class SignalLines(Lines):
    def on_mount(self) -> None:
        self.reload_lines(len(SIGNALS))

    def parts(self, index: int) -> StyledText:
        name, effect = list(SIGNALS.items())[index]
        return ((f"{name:<6}", "strong"), (effect, "dim"))


class SignalScreen(Dialog[str | None]):
    """Returns the selected signal, or None if cancelled."""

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
            self.dismiss(list(SIGNALS)[self.query_one(SignalLines).cursor])

    def action_no(self) -> None:
        if self.is_active:
            self.dismiss(None)


def ask_signal(context: DashboardContext, node: str, process: Process, on_sent: Callable[[], object]) -> None:
    """Let the user select and confirm a signal, send it and show the result."""
    target = text.plain(f"{process.pid} {process.name} of {process.user or 'an unknown user'}")
    warning = "" if process.ours else "Another user owns this process: the signal is sent with sudo."

    def chosen(signal: str | None) -> None:
        if signal is None:
            return
        lines = [(target, "strong"), (f"on {text.plain(node)}", "text"), (f"{signal}: {SIGNALS[signal]}.", "text")]
        if process.command:  # shown here, but never part of the stored `target`
            lines.insert(1, (process.command, "dim"))
        if warning:
            lines.append((warning, "warning"))
        confirm(
            context.app,
            f"Send {signal}?",
            lines,
            lambda: context.app.run_worker(send(signal), group="signal"),
            lambda: context.app.notify("nothing was sent", timeout=3),
        )

    async def send(signal: str) -> None:
        try:
            if node not in context.fleet.nodes:
                raise UsageError("not sent: the node is no longer in the inventory")
            done = await context.fleet.changes.signal(
                node, process, signal, sudo=not process.ours, ask=None if process.ours else context.ask_sudo
            )
        except GridtuiError as error:
            context.activity.record_change(f"{signal} to {target}", [node], str(error))
            context.app.notify(str(error), severity="error")
            return
        context.activity.record_change(f"{signal} to {target}", [node], "" if done.ok else done.text, audited=True)
        context.app.notify(f"{signal} to {target}: {done.text}", severity="information" if done.ok else "error")
        if done.ok:
            on_sent()

    context.app.push_screen(SignalScreen("Send a signal", f"to {target}"), chosen)
