"""Remove what jobs and the audit log have left on nodes. cleanup.sh decides on the node whether that is safe.

The *controller* is this machine, which has the job queue. A *submission* is one job or array of jobs, with its number.
An *attempt* is one run of a job. A node has the inventory's login, and may have a separate *job login*
(`gridtui_job_user`). `get_jobs` is called only if a queue exists.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from .._base.scripts import read_stripped_script
from ..errors import Cause, SelectionError
from ..exec import ExecResult, Task
from ..exec.scripts import explain_failure
from ..ops.handles import NodeBatch, NodeHandle
from ..ops.operation import Operation
from ..ops.outcome import Outcome, Status, choose_status
from ..ssh import quote
from .dispatch.routing import find_candidates
from .jobs import get_system, queue_exists
from .model import ENDED, JobState
from .queue import Queue

if TYPE_CHECKING:
    from .jobs import Jobs

_FOLDER = Path(__file__).parent


def build_cleanup(
    get_jobs: Callable[[], Jobs],
    unselected: Collection[str],
    *,
    dry_run: bool,
    force: bool = False,
    force_option: str = "--force",
    refusal_status: int = 1,
) -> str:
    """Return the script that cleans one login, with what this controller's queue still needs. Raises StateError.

    `unselected` are the nodes that are not cleaned. With `dry_run`, the script only prints the paths. With `force`, it
    also removes results that nobody has fetched. If jobs need the files, it exits with `refusal_status`, and its
    message may propose `force_option`.
    """
    arguments = ["dry" if dry_run else "", "force" if force else ""]
    if queue_exists():
        arguments += _describe_queue(get_jobs(), unselected)
    lines = (
        f"force_option={quote(force_option)}",
        f"refusal_status={refusal_status}",
        f"set -- {quote(*arguments)}",
        read_stripped_script(_FOLDER / "runner/common.sh", _FOLDER / "cleanup.sh"),
    )
    return "\n".join(lines)


def find_awaited_nodes(get_jobs: Callable[[], Jobs]) -> dict[str, int]:
    """Return the nodes on which a waiting job may start, each with the number of such a job. Raises StateError."""
    if not queue_exists():
        return {}
    system = get_system(get_jobs())
    queue = system.queues.own  # the queue of the loaded inventory
    awaited: dict[str, int] = {}
    for submission in queue.active_submissions():
        number = submission.number
        job_states = submission.counts.keys()
        if JobState.QUEUED not in job_states and JobState.HELD not in job_states:
            continue
        is_of_other_inventory = queue.inventories.find_owner(number) != queue.id
        if is_of_other_inventory:
            continue
        with suppress(SelectionError):  # a job whose selection of nodes (`where`) is invalid never starts
            for node in find_candidates(system.access.fleet, queue.spec(number).where):
                awaited[node] = number

    # A drained node takes no new jobs.
    drained = {name for name, restriction in queue.node_restrictions().items() if restriction.drained}
    return {name: number for name, number in awaited.items() if name not in drained}


def _describe_queue(jobs: Jobs, unselected: Collection[str]) -> list[str]:
    """Return the arguments of cleanup.sh that describe the queue. `unselected` are the nodes that are not cleaned."""
    with Queue.open() as queue:  # with the jobs of all inventories
        unfetched = queue.engines.list_unfetched()  # {attempt: node} for the results that may still be on nodes
        active = [placed.attempt.key for placed in queue.placed()]  # the attempts on nodes or in a scheduler
        has_unfinished = any(count for state, count in queue.counts().items() if state not in ENDED)
    on_unselected_nodes = [key for key, node in unfetched.items() if node in unselected]
    # The epoch rises whenever another machine takes over the queue.
    epoch, _adopter = get_system(jobs).queues.own.controllers.read()
    return [
        jobs.queue_id,
        str(epoch),
        " ".join(map(str, active)),
        " ".join(map(str, unfetched)),
        " ".join(map(str, on_unselected_nodes)),
        "unfinished" if has_unfinished else "",
    ]


class Clean(Operation[ExecResult]):
    """The operation behind `gridtui clean`. The value of each outcome has the script's output.

    With `force`, it also deletes results that nobody has fetched.
    """

    name = "clean"
    changes = True
    is_witnessed = False  # otherwise some nodes would store the audit log's head again, just after its removal

    def __init__(self, get_jobs: Callable[[], Jobs], *, force: bool = False) -> None:
        self._get_jobs = get_jobs
        self._force = force
        self._script = ""

    async def inspect_all(self, batch: NodeBatch[ExecResult]) -> Sequence[Outcome[ExecResult]]:
        self._script = build_cleanup(self._get_jobs, batch.unselected, dry_run=batch.is_dry_run, force=self._force)
        return await batch.inspect(self.inspect)

    async def inspect(self, node: NodeHandle) -> Outcome[ExecResult]:
        """Plan the cleaning of a node. Only a dry run contacts it, to list the paths that would be removed."""
        if node.is_dry_run:
            return await self._run_script(node, success=Status.PLANNED)
        # `apply` follows, and there the script makes its own checks before it removes anything.
        return Outcome(node.name, Status.PLANNED)

    async def apply(self, node: NodeHandle, plan: Outcome[ExecResult]) -> Outcome[ExecResult]:
        return await self._run_script(node, success=Status.CHANGED)

    async def _run_script(self, node: NodeHandle, success: Status) -> Outcome[ExecResult]:
        """Run the script as the node's job login, and then as the inventory's login if that is another one.

        The outcome has the status `success` if the script has named any path, and OK if there was nothing to remove.
        """
        task = Task("exec /bin/sh", stdin=self._script.encode())
        # `job_login` is a handle like `node`, but logs in as the job user. Without a job user, the two are alike.
        job_login = node.reach(node.entry.for_jobs())
        done = await job_login.execute(task)
        if done.cause is Cause.LOGIN_REJECTED and await _lacks_job_user(node):
            # The job login does not exist, so only the inventory's login is left to clean.
            done = await node.execute(task)
        elif done.ok and node.entry.job_user:
            second = await node.execute(task)
            done = replace(second, stdout=done.stdout + second.stdout)

        if done.cause:  # it has failed
            return Outcome(node.name, choose_status(done.cause), done.cause, message=explain_failure(done), value=done)
        return Outcome(node.name, success if done.stdout else Status.OK, value=done)

    def describe_change(self, plan: Outcome[ExecResult]) -> str:
        return "files of jobs and the audit log"


async def _lacks_job_user(node: NodeHandle) -> bool:
    """Return whether the inventory names a job login that the node does not have.

    That happens, for example, after the playbook `base` was undone.
    """
    has_separate_job_login = node.entry.for_jobs() is not node.entry
    if not has_separate_job_login:
        return False
    done = await node.run('id -u -- "$1" >/dev/null 2>&1 || echo missing', node.entry.job_user or "", check=False)
    return done.stdout == b"missing\n"
