"""`gridtui exec`: run a command on many nodes.

A `Task` is what runs on each node: the command, its input and its time limit. An `ExecPlan` says how the run spreads
over the nodes: how many at a time, in which batches, and when it stops.

`fleet.fold` shortens a list of node names, as in `web[1-3]`.
"""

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
from ..targets import confirm_nodes, reject_misplaced, require_selected, warn_of_split_script

if TYPE_CHECKING:
    from ...exec import ExecPlan, ExecResult, Task
    from ...exec.log import LoggedRun
    from ...fleet.core import FleetCore
    from ...inventory import Inventory
    from ...inventory.become import Ask
    from ...model import Node
    from ...settings import SshSettings
    from ..exec_output import LinePrinter

_MAX_INPUT_MB = 256
"""The limit of --stdin. The input is held in memory."""


@dataclass(frozen=True, slots=True)
class _ExecOptions:
    """The options of `gridtui exec`. The help texts below describe them."""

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
        """Whether lines are printed as they arrive, instead of at the end."""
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
    from ...exec import LIMIT, ExecPlan, Task, join_command
    from ...ssh.startup import import_asyncssh

    options = _ExecOptions(**values)
    _check_raw_option(options)
    plan = _build_plan(options, defaults=ExecPlan())
    text = join_command(words)
    sudo = options.sudo
    timeout = options.timeout

    last_run = None
    if options.retry_failed:
        # The user may retry with another command. That inherits the limits, but neither the input nor sudo.
        repeats_command = not words
        last_run = _read_last_run(needs_its_input=repeats_command and not options.stdin)
        text = text or last_run.command
        sudo = sudo or (last_run.sudo and repeats_command)
        timeout = timeout or last_run.timeout
        plan = _build_plan(options, defaults=last_run.plan)  # a rolling restart must not hit all other nodes at once

    fleet = context.prompting_fleet()
    if last_run:
        _compare_inventories(last_run, fleet.inventory, fleet.settings.ssh)
    # Raise if the user has put a selection after the command, as in `gridtui exec uptime -w web1`.
    reject_misplaced(context, fleet, words)
    warn_of_split_script(words)
    Task(text)  # raises for an invalid command, before input is read or a password is asked for

    # The options for a sudo password are an error without --sudo.
    passwords.require_sudo(sudo, options.ask_become_pass, options.become_password_fd)
    password = passwords.read_sudo_password(options.ask_become_pass, options.become_password_fd)
    stdin = _read_input() if options.stdin else b""
    stored_output_limit = 0 if options.streamed else LIMIT
    task = Task(text, stdin=stdin, sudo=sudo, timeout=timeout, limit=stored_output_limit)

    import_asyncssh()  # a faster import, which is safe only before any thread runs programs
    retried_nodes = last_run.to_retry if last_run else None
    return run(_exec(fleet, task, plan, options, retried_nodes, password))


command.allow_interspersed_args = False
"""Options after the first word of COMMAND belong to COMMAND: `gridtui exec -w web uname -a` works as with ssh."""


def _check_raw_option(options: _ExecOptions) -> None:
    """Raise UsageError if --raw is given where it cannot be used."""
    if options.raw and (options.as_json or options.diff):
        raise UsageError("cannot combine --raw with --json or --diff")
    if options.raw and sys.stdout.isatty():
        raise UsageError(
            "cannot use --raw on a terminal: nodes could control it", hint="redirect the output to a file or pipe"
        )


def _build_plan(options: _ExecOptions, defaults: ExecPlan) -> ExecPlan:
    from ...exec import ExecPlan, parse_batches, parse_node_count

    return ExecPlan(
        fanout=options.fanout or defaults.fanout,
        batches=parse_batches(options.batch) if options.batch else defaults.batches,
        max_failures=parse_node_count(options.max_failures) if options.max_failures else defaults.max_failures,
        timeout=options.timeout_all,
    )


def _read_last_run(*, needs_its_input: bool) -> LoggedRun:
    """Return the run that --retry-failed repeats. Raises UsageError if there is none.

    The standard input of a run is not stored. So with `needs_its_input`, it is also an error if that run had any.
    """
    from ...exec import log

    if log.is_last_unfinished():
        raise UsageError(
            "cannot retry: the last run is still going on, or has ended without storing its results",
            hint="check the nodes, and name them with -w instead of --retry-failed",
        )
    last_run = log.read_last()
    if last_run is None:
        raise UsageError("no previous run to retry")
    if last_run.stdin and needs_its_input:
        raise UsageError(
            "the last run had standard input, which is not stored", hint="pass the input again with --stdin"
        )
    return last_run


def _compare_inventories(last_run: LoggedRun, inventory: Inventory, settings: SshSettings) -> None:
    """Raise UsageError if a retry with `inventory` might reach other machines than the last run did.

    A list of hosts on the command line must be the same. The files may differ if the failed nodes have the same
    machines and logins in them.
    """
    import shlex

    from ...inventory.host_list import find_host_list

    subject = f"the last run, `{clean(last_run.command, limit=60)}`,"
    old_sources = last_run.inventory_sources
    old_hosts = find_host_list(old_sources)  # as given with `-i web1,web2,`
    if old_hosts != find_host_list(inventory.sources):
        hint = f"add -i {old_hosts}" if old_hosts else "leave out -i"
        raise UsageError(f"cannot retry: {subject} had other hosts", hint=hint)
    if old_hosts or not old_sources:  # there are no files to compare
        return

    old_files = {os.path.realpath(source) for source in old_sources}
    new_files = {os.path.realpath(source) for source in inventory.sources}
    if old_files == new_files or _has_same_logins(last_run, inventory, settings):
        return
    options = " ".join(f"-i {shlex.quote(source)}" for source in old_sources)
    raise UsageError(
        f"cannot retry: {subject} used another inventory",
        hint=clean(f"add {options}, or name the nodes with -w instead of --retry-failed", limit=1000),
    )


def _has_same_logins(last_run: LoggedRun, inventory: Inventory, settings: SshSettings) -> bool:
    """Whether the nodes that failed have the same machine and user in `inventory` as in that of the last run."""
    from ...inventory import identity, load
    from ...jobs.queue.inventories import identify_node

    old_sources = [Path(source) for source in last_run.inventory_sources]
    try:
        moved_sources = list(identity.find_move(old_sources))  # empty unless the files have moved since
        old_nodes = load(moved_sources or old_sources).nodes
    except InventoryError:
        return False

    def identify(node: Node) -> tuple[str, str | None]:
        return identify_node(node, settings).machine, node.user

    for name in last_run.to_retry:
        if name not in inventory.nodes:
            continue  # it will not be retried
        old_node = old_nodes.get(name)
        if not old_node or identify(old_node) != identify(inventory.nodes[name]):
            return False
    return True


async def _exec(
    fleet: FleetCore,
    task: Task,
    plan: ExecPlan,
    options: _ExecOptions,
    retried_nodes: Sequence[str] | None,
    password: str | None,
) -> int:
    """Select the nodes, run the task on them, print the results, and return the exit status.

    `retried_nodes` are the nodes that failed in the last run, or None without --retry-failed. `password` is the one for
    sudo, if the user has already given it.
    """
    from ...exec import log
    from .. import exec_output

    names = await _select_nodes(fleet, options.where, options.exclude, retried_nodes)
    require_selected(names)
    pending = []
    if retried_nodes is not None:
        left_out = set(retried_nodes).difference(names)
        pending = [name for name in fleet.nodes if name in left_out]
        _announce_retry(fleet, task, names, pending)
    if not _confirm_run(fleet, task, names, options):
        output.note("nothing was run")
        return exits.INTERRUPTED

    interrupts = InterruptHandler("terminating running commands and skipping the remaining nodes")
    # Ctrl-C ends the run through `stop`. A broken pipe ends it in the same way, by calling `stop.ask`.
    stop = interrupts.stop
    printer = exec_output.LinePrinter(names, raw=options.raw, on_broken_pipe=stop.ask) if options.streamed else None
    finished = 0

    def on_result(_: ExecResult) -> None:
        nonlocal finished
        finished += 1
        if not options.streamed:
            output.progress(f"{finished} of {len(names)} nodes")

    timestamp = time.time()
    start = time.monotonic()
    prompt = _make_sudo_prompt(password, printer)
    with log.mark_started(timestamp):
        outcomes = await fleet.changes.exec(
            task, names=names, plan=plan, on_lines=printer, on_result=on_result, ask=prompt, stop=stop
        )
    seconds = time.monotonic() - start
    output.progress("")  # clears the progress line

    results = list(outcomes.values())
    try:
        log.write(task, results, timestamp, fleet.inventory.sources, plan, pending)
    except StateError as error:
        output.warning(f"{error}; --retry-failed cannot repeat this run")
    if printer and printer.broken:  # the reader of our output has exited
        raise printer.broken
    if options.as_json:
        exec_output.print_json(task, outcomes, timestamp, seconds)
    else:
        _print_gathered(fleet, results, options)
    exec_output.print_summary(results, seconds, fleet.fold)

    if stop.count:  # the run was interrupted
        return interrupts.status
    return exits.choose_status({result.status for result in results})


def _describe_task(task: Task) -> str:
    from ...exec import sanitise_line

    description = sanitise_line(task.command.encode(errors="surrogateescape"))
    return f"as root: {description}" if task.sudo else description


def _announce_retry(fleet: FleetCore, task: Task, names: Sequence[str], pending: Sequence[str]) -> None:
    """Say what is repeated where, and which `pending` nodes need it too but are not selected."""
    output.note(f"retrying `{_describe_task(task)}` on {fleet.fold(names)}")
    if pending:
        output.note(f"left for the next --retry-failed: {fleet.fold(pending)}")


def _confirm_run(fleet: FleetCore, task: Task, names: Sequence[str], options: _ExecOptions) -> bool:
    """Return whether to go on. If there are many nodes, ask the user first."""
    description = _describe_task(task)
    # Where it does not ask, `confirm_nodes` names the nodes, unless the user has selected them with -w or -x.
    is_selected = bool(options.where or options.exclude)
    return confirm_nodes(fleet, names, f"Run `{description}` on", is_selected=is_selected, yes=options.yes)


def _make_sudo_prompt(password: str | None, printer: LinePrinter | None) -> Ask | None:
    """Return the function that is called when a node's sudo wants a password.

    It answers with `password`, or else asks the user. Return None if there is neither a password nor a terminal.
    """
    from ...inventory.become import SudoPrompt, answer_with
    from .. import prompts

    if password:
        return answer_with(password)
    if not prompts.has_terminal():
        return None

    async def ask(question: str) -> str | None:
        if printer:
            printer.hold()  # the lines of other nodes must not disturb the question
        output.progress("")  # clears the progress line
        try:
            return await prompts.read_secret(question)
        finally:
            if printer:
                printer.release()

    return SudoPrompt(ask)  # remembers an accepted password for the other nodes


def _print_gathered(fleet: FleetCore, results: Sequence[ExecResult], options: _ExecOptions) -> None:
    """Print the output grouped for --gather, and its differences for --diff."""
    from ...exec import gather
    from .. import exec_output

    groups = gather(results)
    if options.gather:
        exec_output.print_groups(groups, fleet.fold, raw=options.raw)
    if options.diff:
        has_differences = exec_output.print_diffs(groups, fleet.fold)
        if not has_differences:
            reason = "all outputs are identical" if groups else "nothing ran"
            output.note(f"no difference: {reason}")
    output.flush()


async def _select_nodes(fleet: FleetCore, where: str, exclude: str, retried_nodes: Sequence[str] | None) -> list[str]:
    """Return the selected nodes. For a retry, only those that failed and are still in the inventory."""
    if retried_nodes is None:
        return await fleet.selector.choose(where, exclude)

    gone = [name for name in retried_nodes if name not in fleet.nodes]
    if gone:
        output.warning(f"no longer in the inventory: {fleet.fold(gone)}")
    wanted = frozenset(retried_nodes)
    chosen = await fleet.selector.choose(where, exclude) if where or exclude else fleet.nodes
    return [name for name in chosen if name in wanted]


def _read_input() -> bytes:
    """Read all of standard input. Raises UsageError if it is too large."""
    max_bytes = _MAX_INPUT_MB * 1024 * 1024
    content = sys.stdin.buffer.read(max_bytes + 1)
    if len(content) > max_bytes:
        raise UsageError(f"standard input exceeds {_MAX_INPUT_MB} MB", hint="send files with `gridtui push`")
    return content
