"""Building blocks of commands: the context, shared options and option types, and the event loop."""

from __future__ import annotations

import math
import signal
import time
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from .._base import library_warnings
from ..errors import GridtuiError, InventoryError, UsageError
from ..model import amounts, clean
from . import exits, output

if TYPE_CHECKING:
    from ..fleet.core import FleetCore
    from ..settings import Settings


@dataclass(slots=True)
class CliContext:
    """The global options, passed to every command."""

    sources: tuple[Path, ...] = ()
    """The inventories that `-i` names."""
    config: Path | None = None
    host_keys: str | None = None
    read_only: bool = False
    verbosity: int = 0
    warnings: list[str] = field(default_factory=list)
    """Warnings about ignored settings."""
    monitor_source: str | None = None
    """The value of `--source`: `ssh` or `prometheus=URL`."""
    arguments: list[str] = field(default_factory=list)
    """The whole command line."""
    follows_move: bool = False
    """Whether to use an inventory at the place to which it has moved. Only for commands that change no node."""

    def settings(self) -> Settings:
        """Load the settings and apply command-line overrides."""
        from ..settings import load

        self.warnings.clear()
        settings = load(self.config, self.warnings.append)
        if self.host_keys:
            settings = replace(settings, ssh=replace(settings.ssh, host_keys=self.host_keys))
        if self.read_only:
            settings = replace(settings, guard=replace(settings.guard, read_only=True))
        if self.monitor_source is not None:
            settings = _apply_source(settings, self.monitor_source)
        return settings

    def fleet(self, *, warn: bool = True, need_nodes: bool = True, explain: bool = True, **options: Any) -> FleetCore:
        """Open the fleet: read the inventory and the settings. `options` go to `FleetCore.open`.

        With `warn`, print their warnings. With `need_nodes`, raise if Prometheus cannot list the nodes. With `explain`,
        say how to add machines if there is no inventory.
        """
        from ..fleet.core import FleetCore
        from ..inventory import identity

        settings = self.settings()
        # `_follow_move` gives the new paths of an inventory that has moved, or else nothing.
        fleet = FleetCore.open(self._follow_move() or self.sources, settings, **options)
        # Look up the paths after which the inventory's state is named. Only the first look-up reports errors.
        identity.find_origin(fleet.inventory, on_error=lambda error: self.warnings.append(str(error)))
        if self.follows_move:
            _warn_of_differing_copy(fleet)

        fleet.access.note = _print_note
        fleet.access.warnings = (*self.warnings, *fleet.access.warnings)
        if warn:
            for text in fleet.access.warnings:
                output.warning(text)

        if fleet.prometheus and need_nodes:
            fleet.prometheus.require_nodes()
        has_no_inventory = not fleet.inventory.sources and not fleet.prometheus
        if has_no_inventory and output.live() and explain:  # `live`: standard error is a terminal
            from ..inventory import notice

            output.note(notice(self.sources))
        return fleet

    def prompting_fleet(self, *, warn: bool = True) -> FleetCore:
        """Like `fleet`, but its logins may ask for passphrases on a terminal."""
        from .prompts import passphrase_prompt

        return self.fleet(warn=warn, ask=passphrase_prompt())

    def _follow_move(self) -> tuple[Path, ...]:
        """Return the new paths of the inventory if its files have moved, and otherwise ().

        Without `follows_move`, a move raises InventoryError instead.
        """
        from ..inventory import find, identity

        named = find(self.sources)
        moved = identity.find_move(named)
        if not moved:
            return ()
        import shlex

        old_paths = ", ".join(map(str, named))
        new_paths = ", ".join(map(str, moved))
        text = clean(f"the inventory {old_paths} has moved to {new_paths}")
        if not self.follows_move:
            options = " ".join(f"-i {shlex.quote(str(path))}" for path in moved)
            raise InventoryError(text, hint=clean(f"fix: use {options}"))
        # Without a terminal, say it only once. Otherwise cron would mail it every minute.
        is_first_notice = identity.claim_notice(named, "moved")
        if is_first_notice or output.live():
            output.warning(f"{text}; using it from there")
        return moved

    def warn_of_network_state(self) -> None:
        """Warn if the databases are on a network file system. For the commands that write to them most."""
        from .._base.store import filesystem
        from ..settings import state_folder

        warning = filesystem.network_warning(state_folder())
        if warning:
            output.warning(f"{warning}; fix: {filesystem.NETWORK_FIX}")


def _warn_of_differing_copy(fleet: FleetCore) -> None:
    """Warn if the inventory has a copy with other nodes. Without a terminal, the warning is printed only once."""
    from ..inventory import identity

    copies = identity.find_differing_copy(fleet.inventory)
    if not copies:
        return
    sources = fleet.inventory.sources
    text = f"using {sources[0]}, but its copy {copies[0]} has other nodes; fix: keep only the copy"
    is_first_notice = identity.claim_notice(sources, "copied")
    if is_first_notice or output.live():
        output.warning(clean(text))


def _print_note(node: str, text: str) -> None:
    output.note(clean(f"{node}: {text}" if node else text))


def _apply_source(settings: Settings, source: str) -> Settings:
    """Return the settings with `source` as the source of samples: `ssh` or `prometheus=URL`.

    If the settings name another Prometheus server, their credentials are dropped, because they belong to that server.
    """
    configured = settings.monitor.source
    options = settings.prometheus
    if options.credentials_file and "ssh" not in (source, configured):
        from ..monitor.prometheus.client import parse_source

        # Compare the base URLs. With `secure`, one without a scheme counts as HTTPS.
        if parse_source(source, secure=True) != parse_source(configured, secure=True):
            options = replace(options, credentials_file="")
    return replace(settings, monitor=replace(settings.monitor, source=source), prometheus=options)


def combine_options[Body: Callable[..., Any]](*options: Callable[[Any], Any]) -> Callable[[Body], Body]:
    """Return one decorator with the effect of these, written from top to bottom."""

    def decorate(function: Body) -> Body:
        for option in reversed(options):
            function = option(function)
        return function

    return decorate


def _add_sources(ctx: click.Context, _: click.Parameter, value: tuple[Path, ...]) -> None:
    if value:
        ctx.ensure_object(CliContext).sources += value


def _add_verbosity(ctx: click.Context, _: click.Parameter, value: int) -> None:
    if value:
        library_warnings.show()
    ctx.ensure_object(CliContext).verbosity += value


common_options = combine_options(
    click.option(
        "-v",
        "--verbose",
        count=True,
        expose_value=False,
        callback=_add_verbosity,
        help="Show error details; twice for the traceback.",
    ),
    click.option(
        "-i",
        "--inventory",
        type=click.Path(path_type=Path),
        multiple=True,
        expose_value=False,
        callback=_add_sources,
        allow_from_autoenv=False,  # `inventory.find` reads its variable, once for both places
        help="Use this Ansible inventory, or hosts: `web1,ann@web2:2222,`. Repeatable.",
    ),
)
"""`-i` and `-v` are accepted both before and after the command name."""

SPELLINGS = {"--dry-run": "--check", "--install": "--install-unit", "--remove": "--remove-unit"}
"""The name of an option in every command's help, and the other name that every command accepts."""


class Subcommand(click.Command):
    """A command with the conventions that all commands share.

    If it has `-w` and no arguments of its own, it also takes a selection of nodes as its arguments. It accepts the
    `SPELLINGS`, and its help is grouped. `subcommand` explains `brief` and `changes`.
    """

    def __init__(self, *args: Any, brief: str = "", changes: bool = False, **kwargs: Any) -> None:
        """Add `-h` if there are `brief` options, the second spellings of options, and the arguments SEL."""
        super().__init__(*args, **kwargs)
        self.changes = changes
        self.brief = brief.split()
        if brief:
            # This option takes over `-h`, so click's own help option keeps only `--help`.
            self.params.append(self._build_brief_help_option())

        self.added_flags: set[str] = set()
        """The second spellings that were added to options. They get no environment variable."""
        self._add_spellings()

        has_selection = any(isinstance(parameter.type, _SelectionText) for parameter in self.params)
        has_arguments = any(isinstance(parameter, click.Argument) for parameter in self.params)
        if has_selection and not has_arguments:
            self.params.append(click.Argument(["selected"], nargs=-1, metavar="[SEL]..."))

    def _build_brief_help_option(self) -> click.Option:
        return click.Option(
            ["-h"],
            is_flag=True,
            is_eager=True,
            expose_value=False,
            allow_from_autoenv=False,
            callback=self._print_brief_help,
            help="Show only the common options.",
        )

    def _add_spellings(self) -> None:
        """Give each option that has one name of a pair in `SPELLINGS` the other name too."""
        for option in self.params:
            for pair in SPELLINGS.items():
                missing = set(pair).difference(option.opts)
                has_exactly_one = len(missing) == 1  # most options have neither name
                if has_exactly_one:
                    option.opts += missing
                    self.added_flags |= missing

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the command line, and turn a selection that is given as arguments into the value of `-w`."""
        rest = super().parse_args(ctx, args)
        # `__init__` has added the arguments `selected`. `where` is the name of `-w`.
        selected = ctx.params.pop("selected", ())
        if selected and not ctx.resilient_parsing:  # click sets that flag for shell completion
            if ctx.get_parameter_source("where") is click.core.ParameterSource.COMMANDLINE:
                raise UsageError("cannot combine SEL and -w", hint="use one of them")
            if not all(map(str.strip, selected)):
                raise UsageError("the selection is empty", hint="`@*` selects all nodes")
            ctx.params["where"] = ",".join(selected)
        return rest

    def invoke(self, ctx: click.Context) -> Any:
        """Run the command. In read-only mode, one that changes nodes raises UsageError, unless it is a dry run."""
        is_dry_run = ctx.params.get("dry_run") or ctx.params.get("check")  # `--check` is Ansible's name for it
        if self.changes and not is_dry_run:
            # The fleet would refuse the change too, but only after the command has asked its questions.
            settings = ctx.ensure_object(CliContext).settings()
            settings.guard.allow_changes()  # raises UsageError in read-only mode
        return super().invoke(ctx)

    def _print_brief_help(self, ctx: click.Context, _: click.Parameter, is_given: bool) -> None:
        """Handle `-h`: print the short help and exit. click also calls this if the option is not given."""
        if is_given and not ctx.resilient_parsing:
            from .help import format_brief_help

            output.data(format_brief_help(ctx, self.brief, hidden=frozenset(SPELLINGS.values())))
            ctx.exit()

    def format_help_text(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        from .help import write_examples

        write_examples(ctx, formatter)
        super().format_help_text(ctx, formatter)

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        from .help import write_options

        write_options(ctx, formatter, hidden=frozenset(SPELLINGS.values()))


def subcommand(
    name: str,
    short_help: str | None = None,
    kind: type[Subcommand] = Subcommand,
    brief: str = "",
    *,
    changes: bool = False,
) -> Callable[[Callable[..., int]], click.Command]:
    """Turn a function into a command that receives the `CliContext` and returns the exit status.

    Only subcommands need `short_help`; the summaries of top-level commands are in `main.COMMANDS`.
    If `--help` fills more than two screens, `brief="--gpus -w ..."` names the options that `-h` shows.
    A command that `changes` nodes is refused at once in read-only mode, except with `--dry-run`.
    """

    def decorate(function: Callable[..., int]) -> click.Command:
        make_command = click.command(name, cls=kind, short_help=short_help, brief=brief, changes=changes)
        return make_command(common_options(click.pass_obj(function)))

    return decorate


def name_variables(command: click.Command, prefix: str) -> None:
    """Assign each option its environment variable, such as `GRIDTUI_CHECK_FORMAT` for `check --format`.

    `prefix` is the part before the option, here `GRIDTUI_CHECK`. The subcommands of a group get their variables too.
    """
    for option in command.params:
        # Eager options, such as `--help` and `--version`, get no variable.
        if isinstance(option, click.Option) and option.allow_from_autoenv and not option.is_eager:
            # Ignore the second spellings that `Subcommand` has added.
            declared = [flag for flag in option.opts if flag not in getattr(command, "added_flags", ())]
            long_name = max(declared, key=len).lstrip("-")
            suffix = long_name.replace("-", "_").upper()
            option.envvar = f"{prefix}_{suffix}"
    if isinstance(command, click.Group):
        for name, child in command.commands.items():
            name_variables(child, f"{prefix}_{name.upper()}")


class _SelectionText(click.types.StringParamType):
    """The type of `-w` and `-x`, by which `Subcommand` recognises them."""

    envvar_list_splitter = "\0"  # a variable holds one selection, which may contain spaces


def _join_selections(_: click.Context, parameter: click.Parameter, values: tuple[str, ...]) -> str:
    """Return one selection for all values of `-w` or `-x`. Every `-x` counts, but only the last `-w`.

    An empty selection is rejected, so that `-w "$UNSET"` does not select all nodes.
    """
    if not all(value.strip() for value in values):
        raise click.BadParameter(f"the selection of {parameter.opts[0]} is empty; `@*` selects all nodes")
    if len(values) > 1 and parameter.name == "exclude":
        return ",".join(f"({value})" for value in values)
    if len(set(values)) > 1:
        combined = ",".join(values)
        output.warning(clean(f"only the last -w counts; to select more, use -w '{combined}'"))
    return values[-1] if values else ""


def _selection_option[Body: Callable[..., Any]](*names: str, help: str) -> Callable[[Body], Body]:
    return click.option(
        *names, metavar="SEL", type=_SelectionText(), multiple=True, callback=_join_selections, help=help
    )


selection_options = combine_options(
    _selection_option("-w", "--where", help="Select nodes: `web[01-20]`, `@group`, `load<0.5 & @render ! state=down`."),
    _selection_option("-x", "--except", "exclude", help="Exclude these nodes (same syntax as -w)."),
)
as_json = click.option("--json", "as_json", is_flag=True, help="Print one JSON document.")


def format_options[Body: Callable[..., Any]](*formats: str) -> Callable[[Body], Body]:
    """Add `--format`, whose default is `text`, and `--json`."""
    choices = click.Choice(formats)
    return combine_options(
        click.option(
            "--format", "form", type=choices, default="text", show_default=True, help="Choose the output format."
        ),
        click.option("--json", "as_json", is_flag=True, help="Print JSON, like --format json."),
    )


def run[Result](work: Coroutine[Any, Any, Result]) -> Result:
    """Run `work` on a new event loop, and return its result. SIGTERM cancels it, and raises SystemExit.

    asyncio is imported only here, to keep `--help` fast.
    """
    import asyncio

    terminated = False
    # The task does not return the result, because asyncio would build its repr at exit.
    # That takes a second with thousands of nodes.
    results: list[Result] = []

    async def main() -> None:
        task = asyncio.current_task()

        def on_sigterm() -> None:
            nonlocal terminated
            terminated = True
            if task is not None:
                task.cancel()

        # Cancel, as asyncio does on SIGINT: raising at an arbitrary point would leave tasks that never finish.
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, on_sigterm)
        results.append(await work)

    try:
        asyncio.run(main())
        return results[0]
    except asyncio.CancelledError:
        if terminated:
            raise SystemExit(exits.TERMINATED) from None
        raise
    except ExceptionGroup as group:
        # If a task group has failed only with our own errors, report the first one. Any other error is a bug.
        _own_errors, other_errors = group.split(GridtuiError)
        if other_errors:
            raise
        raise _find_first_error(group) from None
    finally:
        # The event loop has reset the signal on closing. Restore the handler that the program has outside a loop.
        signal.signal(signal.SIGTERM, exit_on_signal)


def _find_first_error(error: Exception) -> Exception:
    """Return the first error in a group of exceptions, which may be nested."""
    while isinstance(error, ExceptionGroup):
        error = error.exceptions[0]
    return error


def run_and_close[Result](fleet: FleetCore, work: Coroutine[Any, Any, Result]) -> Result:
    """Like `run`, and close the fleet however `work` ends."""

    async def work_and_close() -> Result:
        try:
            return await work
        finally:
            await fleet.close()

    return run(work_and_close())


def exit_on_signal(number: int, frame: Any) -> None:
    """A signal handler that exits with the status that shells use for this signal."""
    raise SystemExit(128 + number)


# `ParamType` is generic since click 8.4 and must not be subscripted before.


class Duration(click.ParamType):  # type: ignore[type-arg]
    """The type of an option that takes a duration, such as `90s`. The value is in seconds.

    It must be between `least` and `most`. Without `least`, it must be above 0. If `most` is infinite, `inf` is
    accepted, and means no limit.
    """

    name = "duration"

    def __init__(self, least: float | None = None, most: float = amounts.MAX_SECONDS) -> None:
        self.least = least
        self.most = most

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        if self.most == math.inf and str(value).strip().lower() == "inf":
            return math.inf
        try:
            if self.least is None:
                return amounts.parse_positive_duration(str(value), most=self.most)
            return amounts.parse_duration(str(value), least=self.least, most=self.most)
        except UsageError as error:
            self.fail(str(error), param, ctx)


class Rate(click.ParamType):  # type: ignore[type-arg]
    """The type of an option that takes bytes per second. A bare number is in KiB, as in rsync's `--bwlimit`."""

    name = "rate"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        try:
            # `bare` is the unit of a number without one, and `least` the lowest rate. Both are in bytes.
            return amounts.parse_rate(str(value), bare=1024, least=1024)
        except UsageError as error:
            self.fail(str(error), param, ctx)


def format_timestamp(when: float) -> str:
    """Format seconds since the epoch as `2026-11-22 14:30:05`, in local time."""
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(when))
