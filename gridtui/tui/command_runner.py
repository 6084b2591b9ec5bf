"""Find the handler of a `:` command and run it. The syntax is in `commands`."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping
from typing import Any

from textual.screen import Screen

from ..errors import CommandError, SelectionError, UsageError
from ..model import clean
from . import commands
from .actions import Handlers
from .commands import COMMANDS, ArgumentSources, CommandCall, CommandSpec
from .context import DashboardContext
from .fleet import columns, completion
from .fleet.metrics import METRICS
from .fleet.order import group_keys
from .fleet.views import LAYOUTS, describe_view
from .history.time_view import RANGE_LABELS, RANGES
from .kit.completion import Completion, Word
from .navigation import Navigator
from .page import Page

DURATIONS: tuple[Word, ...] = (("15m", "15 minutes"), ("1h", "1 hour"), ("8h", "8 hours"), ("1d", "1 day"))


class CommandRunner:
    """A command goes to the current page if it has a handler, then to the global handlers, then to the fleet screen."""

    def __init__(self, context: DashboardContext, navigator: Navigator, *controllers: object) -> None:
        self._context = context
        self._app = context.app
        self._navigator = navigator
        self._sources = _argument_sources(context)
        self.handlers = Handlers(self, navigator, *controllers)
        """The actions and commands that work on every screen."""

    def find(self, name: str, arguments: bool, screen: Screen[Any]) -> Handlers | None:
        """The handlers that implement a command with or without arguments."""
        local = [screen.handlers] if isinstance(screen, Page) else []
        for handlers in (*local, self.handlers, self._navigator.home.handlers):
            if name in (handlers.commands if arguments else handlers.actions):
                return handlers
        return None

    def available(self, screen: Screen[Any]) -> Mapping[str, CommandSpec]:
        return {
            name: command
            for name, command in COMMANDS.items()
            if (command.args and self.find(name, True, screen))
            or (not command.min_args and self.find(name, False, screen))
        }

    def complete(self, line: str) -> list[Completion]:
        index = self._context.selection_index
        available = self.available(self._app.screen)
        return commands.complete(line, available, self._sources, lambda text: completion.complete(text, index))

    def parse(self, line: str) -> CommandCall:
        """Parse a line and check that it can run on the current screen. Raises CommandError."""
        call = commands.parse(line, self.available(self._app.screen))
        commands.check(call, self._sources)
        name = call.command.name
        if self.find(name, bool(call.arguments), self._app.screen) is None:
            problem = "takes no argument on this screen" if call.arguments else "needs an argument"
            raise CommandError(f"`{name}` {problem}", text=line, position=call.position, hint=call.command.help)
        return call

    def run(self, call: CommandCall) -> None:
        """Raises GridtuiError if the command fails."""
        name = call.command.name
        if self._context.refuses(name):
            return
        handlers = self._activate(name, bool(call.arguments))
        try:
            if call.arguments:
                handlers.commands[name](call.arguments)
            else:
                self._app.call_next(self._app.run_action, f"{'app' if handlers is self.handlers else 'screen'}.{name}")
        except SelectionError as error:
            position = error.position + call.position  # relative to the whole line
            raise SelectionError(error.message, text=error.text, position=position, hint=error.hint) from None
        self._navigator.show_breadcrumbs()

    def _activate(self, name: str, arguments: bool = False) -> Handlers:
        """Find a command's handlers, and go back to the fleet screen if they belong to it."""
        handlers = self.find(name, arguments, self._app.screen)
        assert handlers is not None
        if handlers is self._navigator.home.handlers:
            self._navigator.go_to(1)
        return handlers

    def action_command_line(self) -> None:
        page = self._navigator.page
        if page is not None:
            page.open_command_line()

    def command_playbooks(self, name: str) -> None:
        self._activate("playbooks").actions["playbooks"]()
        if self._app.screen is (catalog := self._navigator.playbooks_screen):
            catalog.seek(name)

    def command_push(self, arguments: str) -> None:
        from .runs.push_screen import PushScreen

        try:
            *sources, destination = shlex.split(arguments)
        except ValueError as error:
            raise UsageError(f"invalid arguments: {str(error).lower()}") from None
        if not sources:
            raise UsageError("push needs a source and a destination", hint="push site/ /srv/www")
        screen = self._navigator.singleton(PushScreen)
        if screen.running:
            raise UsageError("a push is still running: stop it or wait")
        self._activate("push").actions["push"]()
        screen.call_when_shown(lambda: screen.push_typed(shlex.join(sources), destination))

    def command_node(self, name: str) -> None:
        self._navigator.open_node(name)

    def command_posture(self, name: str) -> None:
        self._navigator.open_posture(name)

    def command_shell(self, selection: str) -> None:
        self._context.shells.open(self._context.fleet.selector.select(selection))

    def command_panes(self, selection: str) -> None:
        self._context.shells.open_panes(self._context.fleet.selector.select(selection))

    def action_submit(self) -> None:
        self.command_submit("")

    def command_submit(self, arguments: str) -> None:
        from .jobs.forms import SubmitForm

        SubmitForm(self._context).open(arguments)

    def command_job(self, text: str) -> None:
        from ..jobs.model import JobId

        id = JobId.parse(text.removesuffix("[]"))
        if text.endswith("[]"):
            self._navigator.open_array(id.number)
        else:
            self._navigator.open_job(id)


def _argument_sources(context: DashboardContext) -> ArgumentSources:
    """The values of each kind of argument, with descriptions, for completion and validation."""

    def groups() -> Iterable[Word]:
        keys = group_keys(context.fleet.nodes.values())
        labels = ((key.removeprefix("label:"), "label") for key in keys if key.startswith("label:"))
        return [("none", "no grouping"), *((key, "") for key in keys if key and ":" not in key), *labels]

    return {
        "node": lambda: ((name, clean(node.public("address"), 60)) for name, node in context.fleet.nodes.items()),
        "sort": lambda: [
            ("problems", "worst first"),
            *((name, f"by {name}") for name in columns.SORTS[1:]),
            *((f"-{name}", "reversed") for name in columns.SORTS),
        ],
        "column": lambda: [(column.name, column.title) for column in columns.COLUMNS],
        "group": groups,
        "theme": lambda: [(name, "current" if name == context.app.theme else "") for name in context.app.theme_names],
        "layout": lambda: [(layout, "") for layout in LAYOUTS],
        "metric": lambda: [(metric.name, metric.title) for metric in METRICS],
        "view": lambda: ((name, describe_view(view)) for name, view in context.views.all().items()),
        "playbook": lambda: [
            (playbook.name, clean(playbook.title, 80))
            for playbook in context.fleet.queries.playbooks().playbooks.values()
        ],
        "custom": lambda: ((command.name, command.summary) for command in context.custom.all()),
        "duration": lambda: DURATIONS,
        "time": lambda: ((duration, f"{about} ago") for duration, about in (*DURATIONS, ("7d", "1 week"))),
        "range": lambda: [(name, RANGE_LABELS[seconds]) for name, seconds in RANGES.items()],
        "reason": lambda: dict.fromkeys((mute.why, "used before") for mute in context.fleet.alerts.mutes() if mute.why),
        "command": lambda: ((command, "") for command in reversed(context.activity.commands())),
    }
