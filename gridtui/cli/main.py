"""The root command: global options, lazy loading of commands, and conversion of errors into exit statuses."""

from __future__ import annotations

import difflib
import importlib
import os
import re
import shlex
import signal
import sys
from collections.abc import Sequence
from itertools import takewhile
from pathlib import Path
from typing import Any

import click

from ..errors import GridtuiError, SelectionError, UsageError
from . import exits, output
from .base import CliContext, common_options, exit_on_signal, name_variables

_UNKNOWN = 3
"""The exit status with which a monitoring plugin reports that it could not do its check."""
_SHARED_MODULES = {
    **dict.fromkeys(("ack", "silence", "maintenance"), "alerts"),
    **dict.fromkeys(("wake", "sleep"), "power"),
    **dict.fromkeys(("updates", "reboot"), "updates"),
}
"""The commands that share a module, in which they are called `NAME_command`.

Any other command is called `command`, in a module of its own name.
"""

COMMANDS = {
    "ack": "Acknowledge alerts.",
    "alerts": "List active alerts.",
    "attest": "Verify how nodes booted, with their TPM.",
    "audit": "List and verify the log of changes.",
    "check": "Run one health check, for cron or a monitoring system.",
    "clean": "Remove what jobs and the audit log have left on nodes.",
    "cron": "Print or install a crontab line or timer for `gridtui check`.",
    "demo": "Open the dashboard with simulated nodes.",
    "doctor": "Check this machine's setup and the nodes' job limits.",
    "du": "Show what fills a disk, by directory and owner.",
    "events": "List recorded events.",
    "exec": "Run a command on many nodes.",
    "export": "Serve the metrics of all nodes to Prometheus.",
    "facts": "Show hardware, system and capabilities of nodes.",
    "generate": "Print shell completion, the man page or monitoring definitions.",
    "gpus": "Show who uses which GPU, and which is free or broken.",
    "history": "Show or export recorded states and metrics.",
    "inventory": "List, validate and import inventories.",
    "job": "Submit and manage jobs.",
    "logs": "Print the logs of many nodes, merged by time.",
    "maintenance": "Put nodes in maintenance.",
    "mcp": "Serve tools to AI agents, over the Model Context Protocol.",
    "notify": "Test notifications and list undelivered ones.",
    "ping": "Measure packet loss and round-trip times.",
    "playbook": "Run Ansible playbooks, with automatic rollback.",
    "posture": "Audit the security of nodes and suggest fixes.",
    "provision": "Set up new machines as nodes.",
    "pull": "Copy files from nodes, into one directory per node.",
    "push": "Copy files to nodes.",
    "reboot": "Reboot nodes in turn, skipping those in use.",
    "replay": "Replay a recording in the dashboard.",
    "run": "Run a command with the current folder on a free node.",
    "schema": "Print the JSON Schema of a command's --json output.",
    "serve": "Show the dashboard in a browser.",
    "silence": "Silence alerts for a limited time.",
    "sleep": "Suspend nodes or power them off.",
    "ssh": "Open a shell on a node.",
    "uninstall": "Take gridtui's changes off the nodes.",
    "updates": "List or install package updates.",
    "users": "Show who can log in where, with which keys and rights.",
    "wake": "Wake nodes and wait for their login.",
    "watch": "Monitor in the background, for `check` and the dashboard.",
}
"""The summary of each module in `commands/`, so that `--help` imports none of them."""
_TASKS = {
    "Monitor": "check alerts ack silence maintenance gpus logs ping facts history events replay",
    "Act": "exec ssh push pull playbook wake sleep",
    "Maintain": "updates reboot du users",
    "Compute": "run job",
    "Secure": "posture audit attest",
    "Set up": "demo inventory provision doctor cron watch clean uninstall",
    "Integrate": "notify export serve mcp generate schema",
}
"""The sections of `--help`, each with its commands."""
_GUESSES = {"status": "check", "ls": "inventory list", "list": "inventory list", "jobs": "job list", "shell": "ssh"}
"""What people type without having read the help, and the command that they mean."""
_HOST = r"\w[\w.@:,-]*"
"""A word that could name hosts, such as `web1` or `ann@web2:2222,`."""


class PipeClosed(Exception):
    """The reader of standard output, such as `head`, closed the pipe."""


class LazyGroup(click.Group):
    """A group that imports a command's module on first use."""

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except BrokenPipeError:
            raise PipeClosed from None  # click would choose its own exit status

    def list_commands(self, ctx: click.Context) -> list[str]:
        return sorted(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import and return the command, or return None if it is unknown. Its options get environment variables."""
        if cmd_name not in COMMANDS:
            return None
        module_name = _SHARED_MODULES.get(cmd_name, cmd_name)
        attribute = f"{cmd_name}_command" if cmd_name in _SHARED_MODULES else "command"
        module = importlib.import_module(f".commands.{module_name}", __package__)
        command: click.Command = getattr(module, attribute)
        name_variables(command, f"GRIDTUI_{cmd_name.upper()}")
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Find the command that `args` begin with. This also understands `help COMMAND` and the `_GUESSES`."""
        if args[0] == "help":
            if len(args) == 1:
                output.data(ctx.get_help())
                ctx.exit()
            args = [*args[1:], "--help"]
        command = _GUESSES.get(args[0], args[0])  # may be several words, as in `help "job list"`
        args = [*command.split(" "), *args[1:]]
        if args[0] not in COMMANDS:
            raise UsageError(f"unknown command `{args[0]}`", hint=_suggest_command(args))
        return super().resolve_command(ctx, args)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, COMMANDS))
        for task, names in _TASKS.items():
            with formatter.section(task):
                formatter.write_dl([(name.ljust(width), COMMANDS[name]) for name in names.split()])

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        self.format_commands(ctx, formatter)
        click.Command.format_options(self, ctx, formatter)


def _suggest_command(args: Sequence[str]) -> str:
    """Return the hint for a command line whose first word is no command. It may be a typo, or the name of a host."""
    name = args[0]
    similar_commands = difflib.get_close_matches(name, COMMANDS, n=1)
    # A word with digits or dots, such as `run1`, is rather a host, even if it resembles a command.
    is_typo = similar_commands and name.isalpha()
    hosts = list(takewhile(_could_be_host, args))
    if hosts and not is_typo:
        # A comma makes the value of `-i` a list of hosts: `web1 web2` becomes `web1,web2,`.
        inventory = ",".join(host.strip(",") for host in hosts) + ","
        line = shlex.join(["gridtui", "-i", inventory, *args[len(hosts) :]])
        return f"for hosts, run `{line}`; for commands, see `gridtui --help`"
    if similar_commands:
        return f"did you mean `{similar_commands[0]}`?"
    return "see `gridtui --help`"


def _could_be_host(word: str) -> bool:
    return word not in COMMANDS and bool(re.fullmatch(_HOST, word))


@click.group(
    cls=LazyGroup,
    invoke_without_command=True,
    context_settings={"help_option_names": ["-h", "--help"]},
    epilog=(
        "Without a command, the dashboard opens. New here? Try `gridtui demo`. "
        "`gridtui help COMMAND` explains a command."
    ),
)
@common_options
@click.option("-c", "--config", type=click.Path(path_type=Path), help="Use this settings file (TOML).")
@click.option(
    "--host-keys",
    type=click.Choice(("strict", "accept-new")),
    help="Reject unknown host keys (`strict`) or store them (`accept-new`). Changed keys are always rejected.",
)
@click.option("--source", metavar="SOURCE", help="Monitor through `ssh` or `prometheus=URL`.")
@click.option("--read-only", is_flag=True, help="Refuse all operations that can change a node.")
@click.version_option(package_name="gridtui", message="gridtui %(version)s")
@click.pass_context
def cli(ctx: click.Context, config: Path | None, host_keys: str | None, source: str | None, read_only: bool) -> None:
    """See, check and use a fleet of plain Linux machines over SSH. Nothing is installed on them."""
    context = ctx.ensure_object(CliContext)
    context.config = config
    context.host_keys = host_keys
    context.monitor_source = source
    context.read_only = read_only
    # These commands change no node, so they may use an inventory that has moved to another path.
    context.follows_move = ctx.invoked_subcommand in ("check", "watch", "history", "events", "replay")
    if ctx.invoked_subcommand is None:
        from .commands.dashboard import dashboard

        ctx.exit(dashboard(context))


name_variables(cli, "GRIDTUI")


def main(args: Sequence[str]) -> int:
    """Run a command line and return its exit status. Errors are printed as one line.

    A check (see `_is_check`) ends every error with UNKNOWN, because its statuses 1 and 2 mean WARNING and CRITICAL.
    """
    signal.signal(signal.SIGTERM, exit_on_signal)
    output.open_streams()
    context = CliContext(arguments=list(args))
    is_check = _is_check(args)
    try:
        status = cli.main(args=list(args), prog_name="gridtui", standalone_mode=False, obj=context)
        sys.stdout.flush()
        # Output was lost, as on a full disk. A check keeps its status even then, because that is the nodes' state.
        if output.write_failed() and not is_check:
            return exits.FAILED
        return status if isinstance(status, int) else exits.OK
    except click.exceptions.Exit as stop:
        return stop.exit_code
    except click.ClickException as error:
        usage = UsageError(_format_click_error(error), hint=_usage_hint(error))
        return _report_error(usage, context, is_check, exits.USAGE)
    except (SelectionError, UsageError) as error:
        return _report_error(error, context, is_check, exits.USAGE)
    except GridtuiError as error:
        return _report_error(error, context, is_check, exits.FAILED)
    except KeyboardInterrupt, click.Abort:
        output.progress("")  # clear the progress line
        return _UNKNOWN if is_check else exits.INTERRUPTED
    except SystemExit as stop:
        return stop.code if isinstance(stop.code, int) else exits.FAILED
    except BrokenPipeError, PipeClosed:
        # Prevent a second error when the interpreter flushes at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return _UNKNOWN if is_check else exits.OK
    except Exception as error:
        output.internal_error(error, context.verbosity)
        return _UNKNOWN if is_check else exits.INTERNAL


def _report_error(error: GridtuiError, context: CliContext, is_check: bool, status: int) -> int:
    """Print the error, and return the exit status.

    A check (see `_is_check`) returns UNKNOWN in place of `status`. It prints on standard output, which is what
    monitoring systems read.
    """
    from .fixes import complete_hint

    error.hint = complete_hint(context, error.hint)
    if is_check:
        text = output.format_error(error).replace("|", "¦")  # after a `|`, Nagios expects performance data
        output.data(f"UNKNOWN: {text}")
        if context.verbosity:
            output.error(error, context.verbosity)
        return _UNKNOWN
    output.error(error, context.verbosity)
    return status


def _is_check(args: Sequence[str]) -> bool:
    """Whether the command line runs a check, which reports all errors as UNKNOWN, as monitoring plugins do."""
    # The command is the first word that is neither a global option nor the value of one.
    takes_value = {"-i", "--inventory", "-c", "--config", "--host-keys", "--source"}
    is_option_value = False
    for arg in args:
        if is_option_value:
            is_option_value = False
        elif arg in takes_value:
            is_option_value = True
        elif not arg.startswith("-"):
            return arg in ("check", "status", "alerts")  # `status` is another name for `check`
    return False


def _format_click_error(error: click.ClickException) -> str:
    """Return click's message in our style: with a small first letter, and without a final full stop."""
    text = error.format_message().rstrip(".")
    return text[:1].lower() + text[1:]


def _usage_hint(error: click.ClickException) -> str:
    if isinstance(error, click.UsageError) and error.ctx is not None and "--help" not in error.message:
        return f"see `{error.ctx.command_path} --help`"
    return ""
