"""`gridtui clean`: remove what jobs and the audit log have left on nodes."""

from __future__ import annotations

import contextlib
import time
from dataclasses import replace
from importlib import resources
from typing import TYPE_CHECKING

import click

from .. import exits, output
from ..base import CliContext, as_json, run, selection_options, subcommand
from ..targets import choose_nodes, confirm_nodes

if TYPE_CHECKING:
    from ...exec import Task
    from ...fleet.core import FleetCore


@subcommand("clean")
@selection_options
@click.option("--dry-run", "-n", is_flag=True, help="Show what would be removed, without removing it.")
@click.option("--force", is_flag=True, help="Also delete files of ended jobs that nobody has fetched.")
@click.option("--yes", is_flag=True, help="Skip the confirmation for large selections.")
@as_json
def command(context: CliContext, where: str, exclude: str, dry_run: bool, force: bool, yes: bool, as_json: bool) -> int:
    """Remove what jobs and the audit log have left on nodes: the runner, workspaces, cached inputs, Python environments and witnessed hashes.

    A node with an active job, or with files that nobody has fetched, stays as it is. So do the nodes that share its home.
    To take back playbooks, use `playbook run --undo`.

    The exit status is the same as for `exec`.
    """
    fleet = context.prompting_fleet()
    if not dry_run:
        fleet.access.require_writable()
    return run(_clean(fleet, force, where, exclude, dry_run, yes, as_json))


def _build_task(fleet: FleetCore, dry_run: bool, force: bool, unselected: set[str]) -> Task:
    from ...exec import Task
    from ...jobs.jobs import queue_exists
    from ...jobs.model import ENDED
    from ...jobs.queue import Queue
    from ...ssh import quote

    words = ["dry" * dry_run, "force" * force]
    if queue_exists():
        with Queue.open() as queue, contextlib.closing(fleet.jobs) as jobs:
            unfetched = queue.engines.list_unfetched()
            active = [placed.attempt.key for placed in queue.placed()]
            spared = [key for key, node in unfetched.items() if node in unselected]
            words += [jobs.queue_id, str(jobs._queue.controllers.read()[0])]
            words += [" ".join(map(str, keys)) for keys in (active, unfetched, spared)]
            words.append("unfinished" * any(count for state, count in queue.counts().items() if state not in ENDED))
    package = resources.files("gridtui.jobs")
    script = "".join(package.joinpath(name).read_text("utf-8") for name in ("runner/common.sh", "cleanup.sh"))
    return Task("exec /bin/sh", stdin=f"set -- {quote(*words)}\n{script}".encode())


async def _clean(
    fleet: FleetCore, force: bool, where: str, exclude: str, dry_run: bool, yes: bool, as_json: bool
) -> int:
    from ...exec import ExecPlan, ExecRun, gather
    from .. import exec_output

    names = await choose_nodes(fleet, where, exclude)
    if not dry_run and not confirm_nodes(fleet, names, "Clean", is_selected=bool(where or exclude), yes=yes):
        output.note("nothing was removed")
        return exits.INTERRUPTED
    task = _build_task(fleet, dry_run, force, fleet.nodes.keys() - names)
    nodes, timestamp, start = [fleet.nodes[name] for name in names], time.time(), time.monotonic()
    recording = fleet.audit.record("clean", "files of jobs and the audit log", () if dry_run else nodes, witness=False)
    async with fleet.access.hold_connections() as pool, recording as statuses:
        results = await ExecRun(task, [node.for_jobs() for node in nodes], pool, ExecPlan()).finish()
        admins = [node for node in nodes if node.job_user and results[node.name].ok]
        for name, result in (await ExecRun(task, admins, pool, ExecPlan()).finish()).items():
            results[name] = replace(result, stdout=results[name].stdout + result.stdout)
        statuses.update((name, result.status) for name, result in results.items())
    seconds = time.monotonic() - start
    if as_json:
        exec_output.print_json(replace(task, command="clean"), results, timestamp, seconds)
    else:
        shown = (
            replace(result, stdout=result.stdout or b"nothing to remove\n" * result.ok) for result in results.values()
        )
        exec_output.print_groups(gather(shown), fleet.fold)
        output.flush()
    exec_output.print_summary(list(results.values()), seconds, fleet.fold)
    return exits.choose_status({result.status for result in results.values()})
