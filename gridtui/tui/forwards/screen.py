"""List, add and stop port forwards.

A forward is a local port whose connections go through SSH to a port on a node. Its spec is `PORT`, `LOCAL:PORT` or
`LOCAL:HOST:PORT`. Styled text consists of (text, role) pairs, where the role names a style such as "dim".

`context.feed.fleet` is always the live fleet. `context.fleet` is the same, except during a replay of a recording.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar

from textual.binding import BindingType

from ...errors import GridtuiError, UsageError
from ...ops.forwards import PortForward
from ..actions import bindings
from ..kit import text
from ..kit.dialogs import confirm
from ..kit.forms import FormField, FormScreen, FormValues
from ..kit.table import TableColumn
from ..kit.text import Span, StyledText
from ..page import TablePage

MAX_NODES = 64
"""The most forwards that one request creates."""


def _format_state(forward: PortForward) -> Span:
    """Return the label for a forward's state, and the name of its style.

    A forward can be connected to its node and still have an error, as when the target refuses connections.
    """
    if forward.connected:
        return ("▲ failing", "warning") if forward.error else ("● listening", "ok")
    return ("✖ reconnecting", "critical") if forward.error else ("○ connecting", "dim")


_COLUMNS: tuple[TableColumn[PortForward], ...] = (
    TableColumn("STATE", _format_state),
    TableColumn("LOCAL", lambda forward: (forward.address, "accent")),
    TableColumn("NODE", lambda forward: (forward.node, "strong"), min_width=10, has_names=True),
    TableColumn("TARGET", lambda forward: (forward.target, "text")),
    TableColumn("CLIENTS", lambda forward: (str(forward.clients), "text"), right=True, optional=True),
    TableColumn("SENT", lambda forward: (text.amount(forward.sent), "dim"), right=True, optional=True),
    TableColumn("RECEIVED", lambda forward: (text.amount(forward.received), "dim"), right=True, optional=True),
    TableColumn("ERROR", lambda forward: (text.strip_address(forward.error), "warning"), optional=True),
)


class ForwardsScreen(TablePage[PortForward]):
    """The screen that lists the port forwards.

    New forwards go to `nodes` by default. If `spec` is given, they are added as soon as the screen opens.
    """

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("forwards")]

    def __init__(self, nodes: Sequence[str], spec: str = "") -> None:
        super().__init__(_COLUMNS, key=lambda forward: forward)
        self._default_nodes = nodes
        self._spec = spec

    @property
    def breadcrumb(self) -> str:
        return "forwards"

    def on_mount(self) -> None:
        if self._spec:
            self.run_worker(self._add_requested())

    def on_screen_resume(self) -> None:
        self.update_view(changed=False)

    def update_view(self, changed: bool) -> None:
        empty_message = "no forwards"
        if not self.context.read_only:
            key = self.context.key("add_forward")
            empty_message += f": press {key} to add one"
        self.set_rows(list(self.context.feed.fleet.forwards), empty_message)

    def summary(self) -> list[StyledText]:
        return [((text.plural(len(self.rows), "forward"), "title"),), (("kept alive until you quit", "dim"),)]

    def default_detail(self) -> list[StyledText]:
        """Return the line below the table: the selected forward's error, or else its URL."""
        forward = self.table.selected
        if forward is None:
            return []
        if forward.error:
            return [((text.plain(forward.error), "warning"),)]
        return [((f"http://{forward.address}/", "dim"),)]

    def copy_choices(self) -> list[tuple[str, str]]:
        forward = self.table.selected
        return [("URL", f"http://{forward.address}/")] if forward else []

    def applies(self, action: str) -> bool:
        """Return whether an action makes sense now, so that its key is offered."""
        if action in ("stop_forward", "filter_lines"):
            return bool(self.table.rows)
        return True

    async def _add(self, nodes: Sequence[str], spec: str) -> None:
        """Add a forward to each node. If one fails, remove those that were added, and raise its GridtuiError."""
        if not 0 < len(nodes) <= MAX_NODES:
            raise UsageError(f"cannot forward to {len(nodes)} nodes", hint=f"select 1 to {MAX_NODES}")
        forwards = self.context.fleet.forwards
        added = []
        try:
            for node in nodes:
                added.append(await forwards.add(node, spec))  # noqa: PERF401 - the partial list is needed below
        except GridtuiError:
            for forward in added:
                await forwards.remove(forward)
            raise
        self.update_view(changed=False)
        self.table.action_last()  # move the cursor to the last new forward

    async def _add_requested(self) -> None:
        """Add the forwards that the screen was opened with."""
        try:
            await self._add(self._default_nodes, self._spec)
        except GridtuiError as error:
            self.show_message(str(error))

    def action_add_forward(self) -> None:
        """Open the form that asks for a port and for the nodes to forward it to."""

        async def submit(values: FormValues) -> None:
            selection = values["nodes"]
            nodes = self.context.fleet.selector.select(selection) if selection else ()
            await self._add(nodes, values["port"])

        default_selection = self.context.fleet.fold(self._default_nodes)  # such as `web[1-3]`
        fields = (
            FormField("port", hint="PORT, LOCAL:PORT or LOCAL:HOST:PORT"),
            FormField("nodes", value=default_selection),
        )
        self.app.push_screen(FormScreen("Forward a local port", fields, submit))

    def action_stop_forward(self) -> None:
        """Stop the selected forward. If it has clients, ask first."""
        forward = self.table.selected
        if forward is None:
            return

        def stop_soon() -> None:
            self.call_next(self._stop, forward)  # Textual awaits `_stop` after the current message

        if forward.clients:
            clients = text.plural(forward.clients, "client")
            lines = [(f"This disconnects {clients}.", "text")]
            confirm(self.context.app, f"Stop {forward.address}?", lines, on_yes=stop_soon)
        else:
            stop_soon()

    async def _stop(self, forward: PortForward) -> None:
        await self.context.feed.fleet.forwards.remove(forward)
        self.update_view(changed=False)
