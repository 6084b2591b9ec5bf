"""Find the handler of a `:` command and run it. The syntax is in `commands`.

A command with arguments is handled by a method `command_NAME`, and one without by `action_NAME`. `Handlers` is a table
of these methods. The fleet screen is the navigator's `home`. A page is a full screen, as opposed to a dialog. A `Word`
is a pair of a value to complete and its description.
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping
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
from .kit import themes
from .kit.completion import Completion, Word
from .navigation import Navigator
from .page import Page

DURATIONS: tuple[Word, ...] = (("15m", "15 minutes"), ("1h", "1 hour"), ("8h", "8 hours"), ("1d", "1 day"))


class CommandRunner:
    """Completes, checks and runs `:` commands, and implements some global ones.

    A command goes to the current page if it has a handler, then to the global handlers, then to the fleet screen.
    """

    def __init__(self, context: DashboardContext, navigator: Navigator, *controllers: object) -> None:
        self._context = context
        self._app = context.app
        self._navigator = navigator
        self._sources = _argument_sources(context)
        self.handlers = Handlers(self, navigator, *controllers)
        """The actions and commands that work on every screen."""

    def find(self, name: str, arguments: bool, screen: Screen[Any]) -> Handlers | None:
        """Return the handlers that implement a command on a screen, or None if there are none.

        `arguments` tells whether the command was given arguments.
        """
        page_handlers = [screen.handlers] if isinstance(screen, Page) else []
        for handlers in (*page_handlers, self.handlers, self._navigator.home.handlers):
            methods = handlers.commands if arguments else handlers.actions
            if name in methods:
                return handlers
        return None

    def available(self, screen: Screen[Any]) -> Mapping[str, CommandSpec]:
        """Return the commands that can run on a screen, by name."""
        return {name: command for name, command in COMMANDS.items() if self._can_run(command, screen)}

    def _can_run(self, command: CommandSpec, screen: Screen[Any]) -> bool:
        """Whether a command has a handler on a screen, either with arguments or without."""
        if command.args and self.find(command.name, arguments=True, screen=screen):
            return True
        return command.min_args == 0 and self.find(command.name, arguments=False, screen=screen) is not None

    def complete(self, line: str) -> list[Completion]:
        """Return the completions of a typed line, for the commands that can run on the current screen."""
        index = self._context.selection_index  # the names, groups and labels that a selection of nodes can use
        available = self.available(self._app.screen)
        return commands.complete(
            line, available, self._sources, complete_selection=lambda text: completion.complete(text, index)
        )

    def parse(self, line: str) -> CommandCall:
        """Parse a line and check that it can run on the current screen. Raises CommandError."""
        call = commands.parse(line, self.available(self._app.screen))
        commands.check(call, self._sources)
        name = call.command.name
        if self.find(name, arguments=bool(call.arguments), screen=self._app.screen) is None:
            problem = "takes no argument on this screen" if call.arguments else "needs an argument"
            raise CommandError(f"`{name}` {problem}", text=line, position=call.position, hint=call.command.help)
        return call

    def run(self, call: CommandCall) -> None:
        """Run a parsed command. Raises GridtuiError if the command fails.

        If it is not allowed, as in read-only mode, this only shows the reason.
        """
        name = call.command.name
        if self._context.refuses(name):  # this also shows the reason to the user
            return
        handlers = self._go_to_handlers(name, arguments=bool(call.arguments))
        try:
            if call.arguments:
                handlers.commands[name](call.arguments)
            else:
                # Without arguments, the command is an action. Let Textual run it, just as if its key had been pressed.
                # Textual looks for the global actions on the app, and for the others on the current screen.
                namespace = "app" if handlers is self.handlers else "screen"
                self._app.call_next(self._app.run_action, f"{namespace}.{name}")
        except SelectionError as error:
            # The error's position counts from the start of the arguments. Make it count from the start of the line.
            position = error.position + call.position
            raise SelectionError(error.message, text=error.text, position=position, hint=error.hint) from None
        self._navigator.show_breadcrumbs()

    def _go_to_handlers(self, name: str, arguments: bool = False) -> Handlers:
        """Find a command's handlers, and go back to the fleet screen if they belong to it.

        `arguments` tells whether the command was given arguments.
        """
        handlers = self.find(name, arguments, self._app.screen)
        assert handlers is not None
        if handlers is self._navigator.home.handlers:
            self._navigator.go_to(depth=1)  # closes all screens above the fleet screen
        return handlers

    def action_command_line(self) -> None:
        page = self._navigator.page
        if page is not None:
            page.open_command_line()

    def _run_action_now(self, name: str) -> None:
        """Call the handler of an action directly, so that the screen that it opens can be used at once."""
        handlers = self._go_to_handlers(name)
        handlers.actions[name]()

    def command_playbooks(self, name: str) -> None:
        """Open the list of playbooks at the one with this name."""
        self._run_action_now("playbooks")
        catalog = self._navigator.playbooks_screen
        if self._app.screen is catalog:  # otherwise the action has opened a playbook's run instead of the list
            catalog.seek(name)

    def command_push(self, arguments: str) -> None:
        """Open the push screen, and start a push from `SOURCE... DESTINATION`. Raises UsageError."""
        from .runs.push_screen import PushScreen

        try:
            *sources, destination = shlex.split(arguments)
        except ValueError as error:
            reason = str(error).lower()
            raise UsageError(f"invalid arguments: {reason}") from None
        if not sources:
            raise UsageError("push needs a source and a destination", hint="push site/ /srv/www")

        screen = self._navigator.singleton(PushScreen)
        if screen.running:
            raise UsageError("a push is still running: stop it or wait")
        self._run_action_now("push")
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
        """Open a job, such as `12` or `12.3`, or the tasks of an array, such as `12[]`."""
        from ..jobs.model import JobId

        id = JobId.parse(text.removesuffix("[]"))
        if text.endswith("[]"):
            self._navigator.open_array(id.number)
        else:
            self._navigator.open_job(id)


def _argument_sources(context: DashboardContext) -> ArgumentSources:
    """Return a function for each kind of argument, which lists its values as (value, description).

    They are used for completion and validation.
    """
    return {
        # `public` hides an address that is encrypted in the inventory.
        "node": lambda: ((name, clean(node.public("address"), 60)) for name, node in context.fleet.nodes.items()),
        "sort": _list_sort_orders,
        "column": lambda: [(column.name, column.title) for column in columns.COLUMNS],
        "group": lambda: _list_groupings(context),
        "theme": lambda: _list_themes(context),
        "layout": lambda: [(layout, "") for layout in LAYOUTS],
        "metric": lambda: [(metric.name, metric.title) for metric in METRICS],
        "view": lambda: ((name, describe_view(view)) for name, view in context.views.all().items()),
        "playbook": lambda: _list_playbooks(context),
        "custom": lambda: ((command.name, command.summary) for command in context.custom.all()),
        "duration": lambda: DURATIONS,
        "time": _list_past_times,
        "range": lambda: [(name, RANGE_LABELS[seconds]) for name, seconds in RANGES.items()],
        "reason": lambda: _list_used_reasons(context),
        "command": lambda: ((command, "") for command in reversed(context.activity.commands())),
    }


def _list_sort_orders() -> list[Word]:
    by_column = [(name, f"by {name}") for name in columns.SORTS[1:]]  # the first order is `problems`
    reversed_orders = [(f"-{name}", "reversed") for name in columns.SORTS]
    return [("problems", "worst first"), *by_column, *reversed_orders]


def _list_groupings(context: DashboardContext) -> list[Word]:
    """List what the fleet can be grouped by: nothing, the built-in keys, and the names of the nodes' labels."""
    keys = group_keys(context.fleet.nodes.values())  # such as ("", "group", "state", "label:site", "system")
    built_in = [(key, "") for key in keys if key and ":" not in key]
    labels = [(key.removeprefix("label:"), "label") for key in keys if key.startswith("label:")]
    return [("none", "no grouping"), *built_in, *labels]


def _list_themes(context: DashboardContext) -> list[Word]:
    current = context.app.theme
    names = (*context.app.theme_names, *themes.SHORT_NAMES)
    return [(name, "current" if themes.expand_name(name) == current else "") for name in names]


def _list_playbooks(context: DashboardContext) -> list[Word]:
    catalog = context.fleet.queries.playbooks()
    return [(playbook.name, clean(playbook.title, 80)) for playbook in catalog.playbooks.values()]


def _list_past_times() -> list[Word]:
    durations = (*DURATIONS, ("7d", "1 week"))
    return [(duration, f"{description} ago") for duration, description in durations]


def _list_used_reasons(context: DashboardContext) -> list[Word]:
    """List the reasons that were given for the current acknowledgements, silences and maintenance, each once."""
    reasons = dict.fromkeys(mute.why for mute in context.fleet.alerts.mutes() if mute.why)
    return [(reason, "used before") for reason in reasons]
