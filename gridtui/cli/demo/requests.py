"""Ask simulated nodes to imitate a playbook or a push, for which they have neither Ansible nor rsync."""

from __future__ import annotations

import asyncio
import base64
import json
import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from ...errors import UsageError
from ...exec import ExecResult, ExecStatus, Task
from ...exec.scripts import explain_failure
from ...model import clean
from ...nodes.access import NodeAccess
from ...playbooks.model import (
    Playbook,
    PlaybookCallback,
    PlaybookOutcome,
    PlaybookPlan,
    PlaybookStatus,
    TaskResult,
    TaskStarted,
    TaskState,
)
from ...push import TransferPlan, TransferResult, TransferStatus
from ...push.model import means_contents
from ...sim import playbooks, pushes

MAX_PUSHED_FILES = 1000
_CONTENT_BUDGET = 256 << 10
"""The bytes of one push that are really sent. Of further files, the nodes get only the size."""
_TIMEOUT = 30.0
_FANOUT = 64


async def _send_to_all(access: NodeAccess, names: Sequence[str], task: Task) -> list[ExecResult]:
    slots = asyncio.Semaphore(_FANOUT)
    async with access.run_scripts(nodes=()) as runner:

        async def send(name: str) -> ExecResult:
            async with slots:
                return await runner.execute(access.nodes[name], task)

        return await asyncio.gather(*map(send, names))


def _build_task(command: str, request: Mapping[str, object]) -> Task:
    return Task(command, json.dumps(request).encode(), timeout=_TIMEOUT)


# ---- playbooks ----


def require_simulated(playbook: Playbook) -> None:
    """Raise UsageError unless simulated nodes can imitate a playbook."""
    known_names = sorted([*playbooks.PLAYBOOKS, "reboot"])
    if not playbook.shipped or playbook.name not in known_names:
        raise UsageError(f"the demo does not simulate the playbook {playbook.name}; try {', '.join(known_names)}")


async def run_playbooks(
    access: NodeAccess, plan: PlaybookPlan, names: Sequence[str], on_progress: PlaybookCallback
) -> dict[str, PlaybookOutcome]:
    """Run the playbooks of a plan on simulated nodes, report their tasks, and return each node's outcome."""
    states: dict[str, list[TaskState]] = {name: [] for name in names}
    failures: dict[str, PlaybookOutcome] = {}
    task_numbers: dict[tuple[str, str], int] = {}

    def report(name: str, role: str, task: playbooks.SimTask) -> None:
        key = (role, task.name)
        if key not in task_numbers:
            task_numbers[key] = len(task_numbers) + 1
            on_progress(TaskStarted(task_numbers[key], task.name, role))
        state = TaskState.CHANGED if task.has_changed else TaskState.OK
        states[name].append(state)
        on_progress(TaskResult(name, task_numbers[key], task.name, state, role, diff=task.diff))

    for playbook in plan.playbooks:
        request = {"playbook": playbook.name, "check": plan.check, "undo": plan.undo}
        request["force"] = plan.extra.get("reboot_force") in (True, "true")
        remaining = [name for name in names if name not in failures]
        for reply in await _send_to_all(access, remaining, _build_task(playbooks.COMMAND, request)):
            if not reply.ok:
                failures[reply.node] = _describe_playbook_failure(reply)
                continue
            for row in json.loads(reply.stdout):
                report(reply.node, playbook.name, playbooks.SimTask(*row))
    return {name: failures.get(name) or _count_tasks(name, states[name]) for name in names}


def _describe_playbook_failure(reply: ExecResult) -> PlaybookOutcome:
    status = PlaybookStatus.UNREACHABLE if reply.status is ExecStatus.UNREACHABLE else PlaybookStatus.FAILED
    return PlaybookOutcome(reply.node, status, error=explain_failure(reply), layer=reply.layer)


def _count_tasks(name: str, states: Sequence[TaskState]) -> PlaybookOutcome:
    changed = states.count(TaskState.CHANGED)
    status = PlaybookStatus.CHANGED if changed else PlaybookStatus.OK
    return PlaybookOutcome(name, status, ok=len(states), changed=changed)


# ---- pushes ----


async def push_files(access: NodeAccess, plan: TransferPlan, names: Sequence[str]) -> dict[str, TransferResult]:
    """Copy the files of a plan to simulated nodes, and return each node's result. Raises UsageError."""
    try:
        files = await asyncio.to_thread(_read_sources, plan.sources)
    except OSError as error:
        raise UsageError(f"cannot read {error.filename}: {error.strerror}") from None
    has_directory = any(os.path.isdir(source) for source in plan.sources)  # noqa: ASYNC240 - they were just read
    destination = plan.destination.rstrip("/") + "/" if has_directory else plan.destination
    request = {"destination": destination, "dry_run": plan.options.dry_run, "files": files}
    replies = await _send_to_all(access, names, _build_task(pushes.COMMAND, request))
    return {reply.node: _describe_push(reply) for reply in replies}


def _read_sources(sources: Sequence[str]) -> list[pushes.PushedFile]:
    """Read the local files of a push. Raises OSError, or UsageError if there are too many."""
    files: list[pushes.PushedFile] = []
    budget = _CONTENT_BUDGET
    for source in sources:
        for name, path in _walk_source(source):
            if len(files) == MAX_PUSHED_FILES:
                raise UsageError(f"the demo does not simulate a push of more than {MAX_PUSHED_FILES} files")
            size = path.stat().st_size
            content = None
            if size <= budget:
                budget -= size
                with path.open("rb") as file:
                    content = base64.b64encode(file.read(size)).decode()
            files.append(pushes.PushedFile(name, size, content))
    return files


def _walk_source(source: str) -> Iterator[tuple[str, Path]]:
    """Yield the regular files of a source, each with its name below the destination. Raises OSError."""
    top = Path(source)
    top.lstat()  # raises if it is missing
    base = top if means_contents(source) else top.parent
    for path in top.rglob("*") if top.is_dir() else [top]:
        if path.is_file():
            yield str(path.relative_to(base)), path


def _describe_push(reply: ExecResult) -> TransferResult:
    if not reply.ok:
        return TransferResult(reply.node, TransferStatus(reply.status), error=explain_failure(reply), layer=reply.layer)
    changes = [pushes.PushChange(*row) for row in json.loads(reply.stdout)]
    size = sum(change.size for change in changes)
    return TransferResult(
        reply.node,
        TransferStatus.OK,
        exit=0,
        bytes=size,
        size=size,
        literal=size,
        files=len(changes),
        seconds=reply.seconds,
        changes=tuple(sorted(clean(change.line) for change in changes)),
    )
