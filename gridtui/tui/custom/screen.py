"""The list of custom commands, and the form that saves one."""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Sequence
from typing import TYPE_CHECKING, ClassVar

from textual import on
from textual.binding import BindingType

from ...errors import GridtuiError
from ..actions import bindings
from ..context import DashboardContext
from ..kit.dialogs import confirm
from ..kit.forms import FormField, FormScreen, FormValues
from ..kit.keys import format_key
from ..kit.lines import Lines
from ..kit.table import TableColumn
from ..kit.text import Span, StyledText, plain
from ..page import TablePage
from .model import CustomCommand, parse_command, split_choices
from .template import LABEL, NODE_PLACEHOLDERS, TARGET_PLACEHOLDERS

if TYPE_CHECKING:
    from ...exec import Task

_SWITCHES = ("sudo", "confirm", "local", "terminal")
_PLACEHOLDERS = " ".join(f"{{{name}}}" for name in (*NODE_PLACEHOLDERS, f"{LABEL}KEY", *TARGET_PLACEHOLDERS))
_COLUMNS: Sequence[TableColumn[CustomCommand]] = (
    TableColumn("KEY", lambda command: (format_key(command.key), "key")),
    TableColumn("NAME", lambda command: (command.name, "strong")),
    TableColumn("DESCRIPTION", lambda command: (command.description, "text")),
    TableColumn("OPTIONS", lambda command: (" ".join(name for name in _SWITCHES if getattr(command, name)), "warning")),
    TableColumn("COMMAND", lambda command: (" ".join(command.command.splitlines()), "dim"), optional=True),
)


def _to_document(values: FormValues) -> dict[str, object]:
    return {
        **{name: values[name] for name in ("command", "description", "timeout") if values[name]},
        **{name: True for name in _SWITCHES if values[name] == "yes"},
        "parameters": split_choices(values["parameters"]),
    }


def open_editor(context: DashboardContext, source: CustomCommand | Task | None = None) -> None:
    """Edit a saved command, or save a task or a new command."""
    name = ""
    description = ""
    parameters = ""
    if isinstance(source, CustomCommand):
        name = source.name
        description = source.description
        parameters = " ".join(
            f"{key}={'|'.join(map(shlex.quote, choices))}" for key, choices in source.parameters.items()
        )
    if source and not source.command.isprintable():
        context.app.warn("cannot edit a command with line breaks or tabs: add it to the settings file")
        return

    async def preview(values: FormValues) -> Sequence[Span]:
        ignored = (
            parse_command(values["name"] or "new", _to_document(values)).template.ignored if values["command"] else []
        )
        note = [(f"not a parameter, so it stays as text: {' '.join(ignored)}", "warning")] if ignored else []
        return [*note, (f"placeholders: {_PLACEHOLDERS}, and each parameter", "dim")]

    async def submit(values: FormValues) -> None:
        await asyncio.to_thread(context.custom.update, {values["name"]: _to_document(values)}, name)
        context.app.notify(f"saved {values['name']}", timeout=3)

    fields = [
        FormField("name", name),
        FormField("command", source.command if source else "", "journalctl -u {unit} -p {level}"),
        FormField("parameters", parameters, "defaults or choices: unit=nginx level=err|info"),
        FormField("description", description),
        FormField("timeout", f"{source.timeout:g}s" if source and source.timeout else "", "none"),
        *(FormField(key, "yes" if getattr(source, key, False) else "no", choices=("no", "yes")) for key in _SWITCHES),
    ]
    context.app.push_screen(FormScreen(f"Edit {name}" if name else "Save command", fields, submit, preview))


class CustomScreen(TablePage[CustomCommand]):
    BINDINGS: ClassVar[list[BindingType]] = [*bindings("custom")]

    def __init__(self, names: Sequence[str]) -> None:
        super().__init__(_COLUMNS, lambda command: command.name)
        self._names = names

    @property
    def breadcrumb(self) -> str:
        return "commands"

    @property
    def selected_nodes(self) -> Sequence[str]:
        return self._names

    def on_screen_resume(self) -> None:
        self._reload()

    def _reload(self) -> None:
        empty = f"press {self.context.key('new_command')} to save a command, or add [dashboard.commands.NAME] to the settings"
        self.set_rows(self.context.custom.all(reload=True), empty)

    def summary(self) -> list[StyledText]:
        return [((f"custom commands for {self.context.marks.describe(self.targets)}", "title"),)]

    def default_detail(self) -> list[StyledText]:
        command = self.table.selected
        if command is None:
            return []
        origin = "settings" if command.name in self.context.custom.configured else "saved"
        return [((origin, "dim"),), ((plain(" ".join(command.command.splitlines())), "text"),)]

    def applies(self, action: str) -> bool:
        command = self.table.selected
        if action in ("edit_command", "delete_command"):
            return command is not None and command.name not in self.context.custom.configured
        return {"run_custom": command is not None, "filter_lines": bool(self.rows)}.get(action, True)

    @on(Lines.Chosen)
    async def action_run_custom(self) -> None:
        command = self.table.selected
        if command is not None:
            await self.app.run_action(command.action)

    def action_new_command(self) -> None:
        open_editor(self.context)

    def _selected_saved(self) -> CustomCommand | None:
        command = self.table.selected
        if command is not None and command.name in self.context.custom.configured:
            self.show_message(f"cannot change `{command.name}` here: edit the settings file", "text")
            return None
        return command

    def action_edit_command(self) -> None:
        command = self._selected_saved()
        if command is not None:
            open_editor(self.context, command)

    def action_delete_command(self) -> None:
        command = self._selected_saved()
        if command is not None:
            lines = [(command.command, "strong")]
            confirm(self.context.app, f"Delete {command.name}?", lines, lambda: self.run_worker(self._delete(command)))

    async def _delete(self, command: CustomCommand) -> None:
        try:
            await asyncio.to_thread(self.context.custom.update, {}, command.name)
        except GridtuiError as error:
            self.set_message(str(error))
        self._reload()
