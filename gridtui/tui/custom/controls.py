"""The actions that list, run and save custom commands. Imports are late, because the first paint waits for this module."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from textual.widgets import Input

from ...errors import GridtuiError, UsageError
from ..context import DashboardContext
from ..kit.dialogs import confirm
from ..kit.forms import FormField, FormScreen, FormValues
from ..kit.text import Span
from ..page import Page
from ..shells import CONFIRM_ABOVE, NEEDS_TERMINAL
from .model import KEY_SCOPES, CustomCommand, split_assignments

if TYPE_CHECKING:
    from ..runs.operations import CustomTask


class CustomControls:
    def __init__(self, context: DashboardContext) -> None:
        self._context = context
        self._app = context.app
        self._preparing = False
        for command in context.custom.configured.values():
            if command.key:
                self._app.bind(command.key, f"custom_key({command.name!r})", show=False)

    @property
    def _targets(self) -> Sequence[str]:
        page = self._app.screen
        return page.targets if isinstance(page, Page) else ()

    def action_custom_key(self, name: str) -> None:
        page = self._app.screen
        if isinstance(page, Page) and page.scope in KEY_SCOPES and not isinstance(page.focused, Input):
            self._app.prompting = bool(self._context.custom.find(name).parameters)
            if not self._context.refuses("custom"):
                self.action_custom(name)

    def action_custom(self, name: str = "") -> None:
        """Run a command, or list them all."""
        from .screen import CustomScreen

        try:
            if name:
                self.command_custom(name)
            elif not isinstance(self._app.screen, CustomScreen):
                self._app.push_screen(CustomScreen(self._targets))
        except GridtuiError as error:
            self._app.warn(error)

    def command_custom(self, arguments: str) -> None:
        """`NAME [PARAMETER=VALUE...]`. Opens the form unless all parameters are given."""
        name, _, rest = arguments.partition(" ")
        command = self._context.custom.find(name)
        values = split_assignments(rest)
        if command.terminal and self._app.in_browser:
            raise UsageError(NEEDS_TERMINAL)
        command.check_values(values)
        self._require_idle(command)
        if len(values) < len(command.parameters):
            self._ask_parameters(command, values, self._targets)
        elif not self._preparing:  # the key may repeat
            self._preparing = True
            self._app.run_worker(self._prepare(command, values, self._targets), group="custom")

    def action_save_command(self) -> None:
        from ..runs.exec_screen import ExecScreen
        from .screen import open_editor

        task = self._context.navigator.singleton(ExecScreen).current_task()
        if task is None:
            self._app.warn("no typed command to save")
        else:
            open_editor(self._context, task)

    def _require_idle(self, command: CustomCommand) -> None:
        if not command.terminal and "exec" in self._context.navigator.running():
            raise UsageError("a command is still running: stop it or wait")

    async def _build(
        self, command: CustomCommand, values: FormValues, names: Sequence[str], limit: int | None = None
    ) -> CustomTask:
        from .tasks import build_task

        return await asyncio.to_thread(build_task, command, values, names, self._context.fleet, limit)

    def _ask_parameters(self, command: CustomCommand, given: Mapping[str, str], names: Sequence[str]) -> None:
        from ..runs.operations import preview_task

        built: list[CustomTask] = []

        async def preview(values: FormValues) -> Sequence[Span]:
            task = await self._build(command, values, names, 1)
            return preview_task(task, list(task.scripts))

        async def submit(values: FormValues) -> None:
            built.append(await self._build(command, values, names))

        fields = [
            FormField(name, given.get(name, choices[0]), choices=choices if len(choices) > 1 else ())
            for name, choices in command.parameters.items()
        ]
        title = f"{command.name} {'for' if command.local else 'on'} {self._context.marks.describe(names)}"
        self._app.push_screen(
            FormScreen(title, fields, submit, preview),
            lambda values: self._start(command, built[-1], names) if values else None,
        )

    async def _prepare(self, command: CustomCommand, values: FormValues, names: Sequence[str]) -> None:
        try:
            task = await self._build(command, values, names)
            self._require_idle(command)
            self._start(command, task, names)
        except GridtuiError as error:
            self._app.warn(error)
        finally:
            self._preparing = False

    def _start(self, command: CustomCommand, task: CustomTask, targets: Sequence[str]) -> None:
        from ..runs.exec_screen import ExecScreen
        from ..runs.operations import preview_task
        from ..runs.run_screen import THIS_MACHINE
        from .tasks import run_in_terminal

        context = self._context
        names = list(task.scripts)

        def run() -> None:
            if command.terminal:
                self._app.run_worker(run_in_terminal(context, task, command.pause), group="custom")
            else:
                screen = context.navigator.singleton(ExecScreen)
                screen.set_targets(targets)
                screen.call_when_shown(lambda: screen.run_task(task, names, ask=False))
                context.navigator.show(screen)

        many = len(names) > context.fleet.settings.guard.confirm_above or (
            command.terminal and len(names) > CONFIRM_ABOVE
        )
        if command.confirm or many:
            count = f"{context.marks.describe(names)}: " if len(names) > 1 else ""
            where = THIS_MACHINE if command.local else count + context.fleet.fold(names)
            confirm(self._app, f"Run {command.name}?", [*preview_task(task, names), (f"on {where}", "text")], run)
        else:
            run()
