"""The actions that list, run and save custom commands.

A "task" is a custom command with its placeholders filled in. Some imports are inside functions, because the dashboard's
first paint waits for this module.

A command runs on the exec screen, which collects the output of many nodes, unless it is a `terminal` command, which
takes over the dashboard's terminal. A `local` command runs on this machine. `command.parameters` gives each parameter's
default, followed by its other choices if it has any. `task.scripts` gives the command line for each node.
"""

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
    """The app's actions for custom commands. It also binds the keys of the commands in the settings."""

    def __init__(self, context: DashboardContext) -> None:
        self._context = context
        self._app = context.app
        self._preparing = False
        """Whether a command is being filled in, and has not started yet."""
        for command in context.custom.configured.values():
            if command.key:
                self._app.bind(command.key, f"custom_key({command.name!r})", show=False)

    @property
    def _targets(self) -> Sequence[str]:
        page = self._app.screen
        return page.targets if isinstance(page, Page) else ()

    def action_custom_key(self, name: str) -> None:
        """Run a command whose key was pressed, unless the screen has no such keys or the user is typing in an input."""
        page = self._app.screen
        if not isinstance(page, Page) or page.scope not in KEY_SCOPES or isinstance(page.focused, Input):
            return
        command = self._context.custom.find(name)
        self._app.prompting = bool(command.parameters)  # a form will open, and the next keys are meant for it
        # If custom commands are forbidden, as in read-only mode, `refuses` also shows the reason to the user.
        if not self._context.refuses("custom"):
            self.action_custom(name)

    def action_custom(self, name: str = "") -> None:
        """Run the command `name`. Without a name, open the list of all commands."""
        from .screen import CustomScreen

        try:
            if name:
                self.command_custom(name)
            elif not isinstance(self._app.screen, CustomScreen):
                self._app.push_screen(CustomScreen(self._targets))
        except GridtuiError as error:
            self._app.warn(error)

    def command_custom(self, arguments: str) -> None:
        """Run `:custom NAME [PARAMETER=VALUE...]`. A form opens unless all parameters are given."""
        name, _, rest = arguments.partition(" ")
        command = self._context.custom.find(name)
        values = split_assignments(rest)
        if command.terminal and self._app.in_browser:
            raise UsageError(NEEDS_TERMINAL)
        command.check_values(values)
        self._require_idle(command)
        if len(values) < len(command.parameters):
            self._ask_parameters(command, values, self._targets)
        elif not self._preparing:  # a key that is held down must not start the command twice
            self._preparing = True
            self._app.run_worker(self._prepare(command, values, self._targets), group="custom")

    def action_save_command(self) -> None:
        """Open the form that saves the exec screen's command as a custom command."""
        from ..runs.exec_screen import ExecScreen
        from .screen import open_editor

        task = self._context.navigator.singleton(ExecScreen).current_task()
        if task is None:
            self._app.warn("no typed command to save")
        else:
            open_editor(self._context, task)

    def _require_idle(self, command: CustomCommand) -> None:
        """Raise UsageError if the command needs the exec screen, and another one is running there."""
        if not command.terminal and "exec" in self._context.navigator.running():
            raise UsageError("a command is still running: stop it or wait")

    async def _build(
        self, command: CustomCommand, values: FormValues, names: Sequence[str], limit: int | None = None
    ) -> CustomTask:
        """Fill in a command for the first `limit` nodes, in a thread."""
        from .tasks import build_task

        return await asyncio.to_thread(build_task, command, values, names, self._context.fleet, limit)

    def _ask_parameters(self, command: CustomCommand, given: Mapping[str, str], names: Sequence[str]) -> None:
        """Ask for the parameters, and then run the command on the nodes `names`.

        The form starts with the `given` values. The task is built while the form is still open, so that the form can
        show an error. It starts when the form has closed.
        """
        from ..runs.operations import preview_task

        submitted_task: CustomTask | None = None

        async def preview(values: FormValues) -> Sequence[Span]:
            task = await self._build(command, values, names, limit=1)
            return preview_task(task, list(task.scripts))

        async def submit(values: FormValues) -> None:
            nonlocal submitted_task
            submitted_task = await self._build(command, values, names)

        def on_closed(values: FormValues | None) -> None:
            if values and submitted_task is not None:
                self._start(command, submitted_task, names)

        fields = []
        for name, choices in command.parameters.items():
            value = given.get(name, choices[0])
            is_free_text = len(choices) == 1
            fields.append(FormField(name, value, choices=() if is_free_text else choices))

        preposition = "for" if command.local else "on"
        nodes = self._context.marks.describe(names)
        form = FormScreen(f"{command.name} {preposition} {nodes}", fields, submit=submit, preview=preview)
        self._app.push_screen(form, on_closed)

    async def _prepare(self, command: CustomCommand, values: FormValues, names: Sequence[str]) -> None:
        """Fill in a command whose parameters are all known, and start it."""
        try:
            task = await self._build(command, values, names)
            self._require_idle(command)  # another command may have started in the meantime
            self._start(command, task, names)
        except GridtuiError as error:
            self._app.warn(error)
        finally:
            self._preparing = False

    def _start(self, command: CustomCommand, task: CustomTask, targets: Sequence[str]) -> None:
        """Run a task in the terminal or on the exec screen, after a confirmation if one is needed.

        `targets` are the nodes that the user has chosen. The task's own names can differ: a local command that is the
        same for all nodes has a single script, for this machine.
        """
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
                # The screen must not ask for a confirmation, because `_start` does that itself.
                screen.call_when_shown(lambda: screen.run_task(task, names, ask=False))
                context.navigator.show(screen)

        has_many_nodes = len(names) > context.fleet.settings.guard.confirm_above
        has_many_terminals = command.terminal and len(names) > CONFIRM_ABOVE  # shells have a limit of their own
        if not (command.confirm or has_many_nodes or has_many_terminals):
            run()
            return

        if command.local:
            where = THIS_MACHINE
        elif len(names) > 1:
            where = context.marks.describe(names) + ": " + context.fleet.fold(names)  # `3 nodes: web[1-3]`
        else:
            where = context.fleet.fold(names)
        confirm(self._app, f"Run {command.name}?", [*preview_task(task, names), (f"on {where}", "text")], run)
