"""`gridtui exec`: run a command on many nodes."""

from __future__ import annotations

import math
import os
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ...errors import InventoryError, StateError, UsageError
from ...model import clean
from .. import exits, output, passwords
from ..base import CliContext, Duration, as_json, run, selection_options, subcommand
from ..interrupts import InterruptHandler
from ..targets import confirm_nodes, reject_misplaced, require_selected

if TYPE_CHECKING:
    from ...exec import ExecPlan, ExecResult, Task
    from ...exec.log import LoggedRun
    from ...fleet.core import FleetCore
    from ...inventory import Inventory
    from ...model import Node
    from ...settings import SshSettings

_MAX_INPUT = 256 << 20
"""Bytes. Standard input is held in memory."""


@dataclass(frozen=True, slots=True)
class _ExecOptions:
    where: str
    exclude: str
    gather: bool
    diff: bool
    timeout: float | None
    timeout_all: float | None
    fanout: int | None
    batch: str | None
    max_failures: str | None
    sudo: bool
    ask_become_pass: bool
    become_password_fd: int | None
    stdin: bool
    raw: bool
    retry_failed: bool
    yes: bool
    as_json: bool

    @property
    def streamed(self) -> bool:
        return not (self.gather or self.diff or self.as_json)


@subcommand(
    "exec",
    short_help="Run a command on many nodes.",
    brief="-i -w -x -b --diff --sudo -t --batch --retry-failed --json",
    changes=True,
)
@selection_options
@click.option("-b", "--gather", is_flag=True, help="Group identical output and print it at the end.")
@click.option("--diff", is_flag=True, help="Show differences from the most common output.")
@click.option(
    "-t", "--timeout", type=Duration(0.01, math.inf), metavar="TIME", help="Terminate the command on a node after TIME."
)
@click.option("--timeout-all", type=Duration(0.01, math.inf), metavar="TIME", help="Stop the whole run after TIME.")
@click.option("--fanout", type=click.IntRange(1), metavar="N", help="Run on at most N nodes at a time.  [default: 256]")
@click.option("--batch", metavar="SIZES", help="Run in batches, such as `1,10%,100%`; the last size repeats.")
@click.option(
    "--max-failures",
    metavar="N|P%",
    help="Skip the remaining nodes after more failures than this.  [default: 0 with --batch, else no limit]",
)
@click.option("--sudo", is_flag=True, help="Run as root with sudo; prompt once if a password is needed.")
@passwords.sudo_options
@click.option("--stdin", is_flag=True, help="Send standard input to every node.")
@click.option("--raw", is_flag=True, help="Write unsanitised output to a pipe or file.")
@click.option("--retry-failed", is_flag=True, help="Retry the last run on the nodes where it did not succeed.")
@click.option("--yes", is_flag=True, help="Skip the confirmation for large selections.")
@as_json
@click.argument("words", nargs=-1, type=click.UNPROCESSED, metavar="-- COMMAND...")
def command(context: CliContext, words: Sequence[str], **values: Any) -> int:
    """Run COMMAND on the selected nodes and prefix each output line with the node's name.

    As with ssh, the arguments are joined with spaces and passed to the node's login shell. Options go before COMMAND.

    Ctrl-C terminates the commands and reports any that are still running. A second Ctrl-C exits immediately.

    Exit status: 0 ok, 1 failed on a node, 2 usage error, 3 nothing selected, 4 node unreachable, 130 interrupted.
    """
    from ...exec import FANOUT, LIMIT, ExecPlan, Task, join_command, log, parse_batches, parse_node_count
    from ...ssh.startup import import_asyncssh

    options = _ExecOptions(**values)
    if options.raw and (options.as_json or options.diff):
        raise UsageError("cannot combine --raw with --json or --diff")
    if options.raw and sys.stdout.isatty():
        raise UsageError(
            "cannot use --raw on a terminal: nodes could control it", hint="redirect the output to a file or pipe"
        )
    plan = ExecPlan(
        options.fanout or FANOUT,
        parse_batches(options.batch) if options.batch else (),
        parse_node_count(options.max_failures) if options.max_failures else None,
        options.timeout_all,
    )
    text = join_command(words)
    sudo = options.sudo
    timeout = options.timeout
    last = None
    if options.retry_failed:
        last = log.read_last()
        if last is None:
            raise UsageError("no previous run to retry")
        if last.stdin and not options.stdin and not words:
            raise UsageError(
                "the last run had standard input, which is not stored", hint="pass the input again with --stdin"
            )
        text = text or last.command
        sudo = sudo or (last.sudo and not words)
        timeout = timeout or last.timeout
    limit = 0 if options.streamed else LIMIT
    fleet = context.prompting_fleet()
    if last:
        _compare_inventories(last, fleet.inventory, fleet.settings.ssh)
    reject_misplaced(context, fleet, words)
    Task(text)  # validate before reading input or prompting
    passwords.require_sudo(sudo, options.ask_become_pass, options.become_password_fd)
    password = passwords.read_sudo_password(options.ask_become_pass, options.become_password_fd)
    task = Task(text, _read_input() if options.stdin else b"", sudo, timeout, limit)
    import_asyncssh()
    return run(_exec(fleet, task, plan, options, None if last is None else last.failed, password))


command.allow_interspersed_args = False
"""Options after the first word of COMMAND belong to COMMAND: `gridtui exec -w web uname -a` works as with ssh."""


def _compare_inventories(last: LoggedRun, inventory: Inventory, settings: SshSettings) -> None:
    """Refuse to retry with another inventory, unless the failed nodes are the same machines and logins in it."""
    import shlex

    from ...inventory.host_list import find_host_list

    last_run = f"the last run, `{clean(last.command, 60)}`,"
    hosts = find_host_list(last._sources)
    if hosts != find_host_list(inventory.sources):
        raise UsageError(
            f"cannot retry: {last_run} had other hosts", hint=f"add -i {hosts}" if hosts else "leave out -i"
        )
    has_same_files = set(map(os.path.realpath, last._sources)) == set(map(os.path.realpath, inventory.sources))
    if last._sources and not (hosts or has_same_files or _has_same_logins(last, inventory, settings)):
        options = " ".join(f"-i {shlex.quote(source)}" for source in last._sources)
        raise UsageError(
            f"cannot retry: {last_run} used another inventory",
            hint=clean(f"add {options}, or name the nodes with -w instead of --retry-failed", 1000),
        )


def _has_same_logins(last: LoggedRun, inventory: Inventory, settings: SshSettings) -> bool:
    from ...inventory import identity, load
    from ...jobs.queue.inventories import identify_node

    sources = list(map(Path, last._sources))
    try:
        before = load(list(identity.find_move(sources)) or sources).nodes
    except InventoryError:
        return False
    pairs = [(before.get(name), inventory.nodes[name]) for name in last.failed if name in inventory.nodes]

    def identify(node: Node) -> tuple[str, str | None]:
        return identify_node(node, settings).machine, node.user

    return all(old and identify(old) == identify(new) for old, new in pairs)


async def _exec(
    fleet: FleetCore,
    task: Task,
    plan: ExecPlan,
    options: _ExecOptions,
    retry: Sequence[str] | None,
    password: str | None,
) -> int:
    from ...exec import log, sanitise_line
    from ...inventory.become import SudoPrompt, answer_with
    from .. import exec_output, prompts

    names = await _select_nodes(fleet, options.where, options.exclude, retry)
    require_selected(names)
    description = f"{'as root: ' * task.sudo}{sanitise_line(task.command.encode(errors='surrogateescape'))}"
    is_selected = bool(options.where or options.exclude)
    if not confirm_nodes(fleet, names, f"Run `{description}` on", is_selected=is_selected, yes=options.yes):
        output.note("nothing was run")
        return exits.INTERRUPTED

    interrupts = InterruptHandler("terminating running commands and skipping the remaining nodes")
    stop = interrupts.stop
    lines = exec_output.LinePrinter(names, raw=options.raw, on_broken_pipe=stop.ask) if options.streamed else None
    done = 0

    def on_result(_: ExecResult) -> None:
        nonlocal done
        done += 1
        if not options.streamed:
            output.progress(f"{done} of {len(names)} nodes")

    async def ask(question: str) -> str | None:
        if lines:
            lines.hold()
        output.progress("")
        try:
            return await prompts.read_secret(question)
        finally:
            if lines:
                lines.release()

    timestamp = time.time()
    start = time.monotonic()
    prompt = answer_with(password) if password else SudoPrompt(ask) if prompts.has_terminal() else None
    outcomes = await fleet.changes.exec(
        task, names=names, plan=plan, on_lines=lines, on_result=on_result, ask=prompt, stop=stop
    )
    seconds = time.monotonic() - start
    output.progress("")
    results = list(outcomes.values())
    try:
        log.write(task, results, timestamp, fleet.inventory.sources)
    except StateError as error:
        output.warning(f"{error}; --retry-failed cannot repeat this run")
    if lines and lines.broken:
        raise lines.broken
    if options.as_json:
        exec_output.print_json(task, outcomes, timestamp, seconds)
    else:
        _print_gathered(fleet, results, options)
    exec_output.print_summary(results, seconds, fleet.fold)
    return interrupts.status if stop.count else exits.choose_status({result.status for result in results})


def _print_gathered(fleet: FleetCore, results: Sequence[ExecResult], options: _ExecOptions) -> None:
    from ...exec import gather
    from .. import exec_output

    groups = gather(results)
    if options.gather:
        exec_output.print_groups(groups, fleet.fold, raw=options.raw)
    if options.diff and not exec_output.print_diffs(groups, fleet.fold):
        output.note("no difference: " + ("all outputs are identical" if groups else "nothing ran"))
    output.flush()


async def _select_nodes(fleet: FleetCore, where: str, exclude: str, retry: Sequence[str] | None) -> list[str]:
    """Return the selected nodes. For a retry, only those that failed and are still in the inventory."""
    if retry is None:
        return await fleet.selector.choose(where, exclude)
    gone = [name for name in retry if name not in fleet.nodes]
    if gone:
        output.warning(f"no longer in the inventory: {fleet.fold(gone)}")
    wanted = frozenset(retry)
    chosen = await fleet.selector.choose(where, exclude) if where or exclude else fleet.nodes
    return [name for name in chosen if name in wanted]


def _read_input() -> bytes:
    content = sys.stdin.buffer.read(_MAX_INPUT + 1)
    if len(content) > _MAX_INPUT:
        raise UsageError(f"standard input exceeds {_MAX_INPUT >> 20} MB", hint="send files with `gridtui push`")
    return content
