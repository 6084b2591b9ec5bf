"""The API for scripts, on an event loop: `gridtui.connect_async`. `blocking.py` has the same methods as blocking calls."""

from __future__ import annotations

import asyncio
import logging
import os
import posixpath
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from .._base.cancellation import time_limit
from .._base.fanout import Stop
from ..errors import Cause, SelectionError, UsageError
from ..exec import LIMIT, ExecPlan, ExecResult, Stream, Task, parse_batches, sanitise_line
from ..exec.summary import describe_failure
from ..inventory import combine_selections
from ..inventory.become import answer_with, take_first_line
from ..jobs import JobId
from ..model import Mute, MuteKind, State, amounts, clean, find_nodes, list_names
from ..nodes.access import SecretPrompt
from ..settings import load
from .core import FleetCore
from .job import AsyncJob
from .results import OnEvent, Progress, Result, Results

if TYPE_CHECKING:
    from ..monitor.health import NodeReport
    from ..ops.accounts import NodeAccounts
    from ..ops.operation import Operation
    from ..ops.outcome import Outcome
    from ..ops.reboots import RebootOutcome
    from ..ops.space import SpaceReport
    from ..ops.updates import NodeUpdates
    from ..ops.upgrade_results import UpgradeOutcome
    from ..playbooks import PlaybookEvent, PlaybookLoss, PlaybookOutcome
    from ..provision import ProvisionOutcome, ProvisionStep
    from ..push import TransferResult
    from .uninstall import Removal

PathLike = str | os.PathLike[str]
Nodes = str | Iterable[str]
"""A selection such as `@web`, or names."""
_Queue = asyncio.Queue[Progress | None]
_MUTE_KINDS = (MuteKind.SILENCED, MuteKind.MAINTENANCE, MuteKind.ACKNOWLEDGED)


@asynccontextmanager
async def connect_async(
    inventory: PathLike | Sequence[PathLike] = (), *, settings: PathLike | None = None
) -> AsyncIterator[AsyncGrid]:
    """Like `connect`, for `async with`."""
    fleet = await asyncio.to_thread(open_fleet, inventory, settings)
    try:
        async with fleet.access.hold_connections():
            yield AsyncGrid(fleet)
    finally:
        await fleet.close()


def open_fleet(inventory: PathLike | Sequence[PathLike], settings: PathLike | None) -> FleetCore:
    paths = [_expand(path) for path in _list_paths(inventory)]
    return FleetCore.open(paths, load(Path(_expand(settings))) if settings else None)


class AsyncNodeGroup:
    """Some nodes. A selection by live values is resolved once, by the first operation or by awaiting the group.

    A node that fails is in the results. Errors are raised only for invalid arguments, in read-only mode, or for unusable state files.
    """

    def __init__(
        self, fleet: FleetCore, where: str = "", exclude: str = "", names: Sequence[str] | None = None
    ) -> None:
        """Use `on`."""
        self._fleet = fleet
        self._where = where
        self._exclude = exclude
        self._names = None if names is None else self._require(names)

    def _require(self, names: Sequence[str]) -> tuple[str, ...]:
        if not names:
            text = " without ".join(f"`{part}`" for part in (self._where, self._exclude) if part)
            raise SelectionError(f"no node matches {text}" if text else "no node is selected", hint="see `gridtui ls`")
        return tuple(names)

    def __await__(self) -> Generator[Any, None, Self]:
        return self._resolve().__await__()

    async def _resolve(self) -> Self:
        if self._names is None:
            self._names = self._require(await self._fleet.selector.choose(self._where, self._exclude, ping_only=True))
        return self

    async def _list_logins(self) -> list[str]:
        return self._fleet.selector.keep_logins((await self).names)

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the nodes."""
        if self._names is None:
            raise UsageError(f"cannot list {self!r} yet: it depends on live values", hint="await the group first")
        return self._names

    def __iter__(self) -> Iterator[str]:
        return iter(self.names)

    def __len__(self) -> int:
        return len(self.names)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._fleet.fold(self._names) if self._names else self._where}>"

    async def run(
        self,
        command: str,
        *,
        sudo: bool = False,
        sudo_password: str | None = None,
        timeout: float | str | None = None,
        stdin: bytes | str = b"",
        batch: int | str = "",
        max_output: int = LIMIT,
        on_event: OnEvent | None = None,
    ) -> Results:
        """Run a shell command. `timeout` and `max_output` (bytes) count per node. With `batch`, as in `"1,10%"`, a failure stops the rest."""
        seconds = None if timeout is None else amounts.parse_positive_duration(str(timeout))
        task = Task(command, stdin.encode() if isinstance(stdin, str) else stdin, sudo, seconds, max_output)
        plan = ExecPlan(batches=parse_batches(str(batch)) if batch else ())
        names = await self._list_logins()
        report = _Reporter(on_event, _describe_command)

        def on_lines(node: str, stream: Stream, lines: Sequence[bytes]) -> None:
            for line in lines:
                report.emit(Progress(node, stream, sanitise_line(line)))

        return await report.run(
            lambda stop: self._fleet.changes.exec(
                task,
                names=names,
                plan=plan,
                on_lines=on_lines if on_event else None,
                on_result=report.on_result,
                ask=_answer(sudo_password),
                stop=stop,
            )
        )

    async def push(
        self,
        source: PathLike | Sequence[PathLike],
        destination: PathLike,
        *,
        exclude: str | Sequence[str] = (),
        delete: bool = False,
        sudo: bool = False,
        dry_run: bool = False,
        sudo_password: str | None = None,
        on_event: OnEvent | None = None,
    ) -> Results:
        """Copy files to the nodes, as rsync does: `site/` means the contents of the directory. `exclude` has patterns such as `*.o`."""
        return await self._transfer(
            "push", source, destination, exclude, on_event, sudo_password, delete=delete, sudo=sudo, dry_run=dry_run
        )

    async def pull(
        self,
        source: PathLike | Sequence[PathLike],
        destination: PathLike,
        *,
        exclude: str | Sequence[str] = (),
        sudo: bool = False,
        sudo_password: str | None = None,
        on_event: OnEvent | None = None,
    ) -> Results:
        """Copy files from each node into `destination/NODE/`."""
        return await self._transfer("pull", source, destination, exclude, on_event, sudo_password, sudo=sudo)

    async def _transfer(
        self,
        direction: str,
        source: PathLike | Sequence[PathLike],
        destination: PathLike,
        exclude: str | Sequence[str],
        on_event: OnEvent | None,
        sudo_password: str | None,
        **options: Any,
    ) -> Results:
        from ..push import Direction, TransferOptions, TransferPlan, guard

        is_push = direction == "push"
        sources = [_expand(path) if is_push else path for path in _list_paths(source)]
        target = os.fspath(destination) if is_push else _expand(destination)
        filters = tuple(f"--exclude={pattern}" for pattern in list_names(exclude))
        plan = TransferPlan(tuple(sources), target, Direction(direction), TransferOptions(filters=filters, **options))
        if plan.options.delete and not plan.options.dry_run and (dangers := guard.find_dangers(plan)):
            raise UsageError("; ".join(dangers), hint="if you mean that, use `gridtui push --delete --yes-delete`")
        names = await self._list_logins()
        report = _Reporter(on_event, _describe_transfer)
        return await report.run(
            lambda stop: self._fleet.changes.push(
                plan,
                names=names,
                on_progress=lambda step: report.emit(
                    Progress(step.node, "step", f"{step.stage}, {step.bytes} bytes", step)
                ),
                on_result=report.on_result,
                stop=stop,
                ask=_answer(sudo_password),
            )
        )

    async def check(self, *, timeout: float | str | None = None, on_event: OnEvent | None = None) -> Results:
        """Check the health of the nodes. The status is `ok`, `warning`, `critical` or `unknown`. Nothing is stored, so cron's checks are not affected."""
        seconds = None if timeout is None else amounts.parse_positive_duration(str(timeout))
        where = self._format_selection((await self).names)
        report = _Reporter(on_event, _describe_health)
        health = await self._fleet.queries.check(where, max_runtime=seconds, keep=False)
        for node in health.nodes:
            report.on_result(node)
        return report.collect({node.name: node for node in health.nodes})

    async def playbook(
        self,
        name: PathLike,
        *,
        variables: Mapping[str, object] | None = None,
        dry_run: bool = False,
        undo: bool = False,
        sudo_password: str | None = None,
        on_event: OnEvent | None = None,
    ) -> Results:
        """Run a playbook, by name or path. Nodes roll back a change that cuts the link. What they will lose is sent to `on_event` first."""
        from ..playbooks import PlaybookPlan

        playbook = self._fleet.queries.playbooks().find(os.fspath(name))
        if undo and not playbook.undoable:
            raise UsageError(f"cannot undo {playbook.name}: not marked as undoable")
        plan = PlaybookPlan(
            (playbook,), check=dry_run, undo=undo, extra=variables or {}, become_password=bool(sudo_password)
        )
        names = await self._list_logins()
        report = _Reporter(on_event, _describe_playbook)

        async def run(stop: Stop) -> Mapping[str, PlaybookOutcome]:
            result = await self._fleet.changes.playbook(
                plan,
                names=names,
                on_progress=report.on_playbook_event,
                on_result=report.on_result,
                ask=_answer(sudo_password),
                stop=stop,
                confirm_losses=report.announce_losses,
            )
            return {node: _add_run_error(outcome, result.error) for node, outcome in result.outcomes.items()}

        return await report.run(run)

    async def updates(
        self,
        *,
        refresh: bool = False,
        apply: bool = False,
        security: bool = False,
        reboot: bool = False,
        batch: int | str = "",
        dry_run: bool = False,
        sudo_password: str | None = None,
        on_event: OnEvent | None = None,
    ) -> Results:
        """List pending updates, or with `apply` install them without asking, like `gridtui updates`. The text of a result has one package per line."""
        from ..ops.updates import ListUpdates, RefreshUpdates
        from ..ops.upgrades import BATCHES, InstallUpdates
        from ..playbooks import batches

        if not apply and (reboot or batch or dry_run):
            raise UsageError("reboot, batch and dry_run need apply=True")
        if not apply:
            listing = RefreshUpdates() if refresh else ListUpdates()
            describe = partial(_describe_updates, security=security)
            return await self._run_operation(listing, describe, sudo_password, on_event, announces_plan=False)
        sizes = BATCHES if batch == "" else batches.parse(str(batch))
        operation = InstallUpdates(security=security, reboot=reboot, batches=sizes, refresh=refresh)
        return await self._run_operation(operation, _describe_upgrade, sudo_password, on_event, dry_run=dry_run)

    async def reboot(
        self,
        *,
        when_free: bool = False,
        force: bool = False,
        dry_run: bool = False,
        sudo_password: str | None = None,
        on_event: OnEvent | None = None,
    ) -> Results:
        """Reboot the nodes in turn without asking, like `gridtui reboot`. A node that is in use has the status `in-use`."""
        from ..ops.reboots import Reboot

        operation = Reboot(when_free=when_free, force=force)
        return await self._run_operation(operation, _describe_reboot, sudo_password, on_event, dry_run=dry_run)

    async def users(self, *, sudo_password: str | None = None, on_event: OnEvent | None = None) -> Results:
        """List the accounts, like `gridtui users`. The text of a result has one name per line. Without root, the status is `partial`."""
        from ..ops.accounts import ListAccounts

        return await self._run_operation(ListAccounts(), _describe_accounts, sudo_password, on_event)

    async def du(
        self,
        path: PathLike | None = None,
        *,
        sudo: bool = False,
        sudo_password: str | None = None,
        on_event: OnEvent | None = None,
    ) -> Results:
        """Measure a directory, by default each node's fullest file system, like `gridtui du`.

        The text of a result has one line for each of the largest entries: bytes, a tab and the path.
        If some directories cannot be read, the status is `partial`.
        """
        from ..ops.space import MeasureSpace

        operation = MeasureSpace(None if path is None else os.fspath(path), sudo=sudo)
        return await self._run_operation(operation, _describe_space, sudo_password, on_event)

    async def uninstall(
        self, *, dry_run: bool = False, sudo_password: str | None = None, on_event: OnEvent | None = None
    ) -> Results:
        """Take gridtui's changes off the nodes without asking, like `gridtui uninstall`. The text of a result names what is left."""
        from .uninstall import Uninstall

        operation = Uninstall(lambda: self._fleet.jobs)
        return await self._run_operation(operation, _describe_removal, sudo_password, on_event, dry_run=dry_run)

    async def _run_operation(
        self,
        operation: Operation[Any],
        describe: Callable[[Any], Result],
        sudo_password: str | None,
        on_event: OnEvent | None,
        *,
        dry_run: bool = False,
        announces_plan: bool = True,
    ) -> Results:
        """Nothing asks for confirmation, so the plan goes to `on_event`."""
        names = await self._list_logins()
        report = _Reporter(on_event, describe)
        return await report.run(
            lambda stop: self._fleet.operations.run(
                operation,
                names,
                dry_run=dry_run,
                confirm=partial(report.announce_plans, operation) if announces_plan else None,
                on_step=lambda node, text: report.emit(Progress(node, "step", text)),
                on_result=report.on_result,
                stop=stop,
                ask=_answer(sudo_password),
            )
        )

    async def provision(
        self,
        *,
        user: str | None = None,
        password: str | None = None,
        sudo_password: str | None = None,
        key: PathLike | None = None,
        fingerprints: PathLike | None = None,
        profile: PathLike | None = None,
        dry_run: bool = False,
        on_event: OnEvent | None = None,
    ) -> Results:
        """Set up new machines, like `gridtui provision`. Their host keys must be known, or listed in the file `fingerprints`."""
        from ..provision import Password, ProvisionPlan

        plan = ProvisionPlan(
            user,
            Path(_expand(key)) if key else None,
            Password(password and take_first_line(password)),
            Password(take_first_line(sudo_password)) if sudo_password else None,
            fingerprints=Path(_expand(fingerprints)) if fingerprints else None,
            profile=Path(_expand(profile)) if profile else None,
            dry_run=dry_run,
        )
        names = await self._list_logins()
        report = _Reporter(on_event, _describe_provisioning)

        def on_step(step: ProvisionStep) -> None:
            text = ": ".join(filter(None, (f"{step.name} {step.state}", step.text)))
            report.emit(Progress(step.node, "step", text, step))

        return await report.run(
            lambda stop: self._fleet.changes.provision(
                plan,
                names=names,
                on_progress=on_step,
                on_result=report.on_result,
                stop=stop,
                confirm_losses=report.announce_losses,
            )
        )

    def events(self, *, timeout: float | str | None = None) -> AsyncIterator[Progress]:
        """Monitor the nodes while the caller iterates, for at most `timeout`, and yield changes of state, reboots and notes."""
        from ..monitor.bus import LOG_SIZE
        from ..monitor.event_text import explain_event, label_event

        seconds = None if timeout is None else amounts.parse_positive_duration(str(timeout))

        async def read(queue: _Queue) -> None:
            names = {*(await self).names, None}
            live = self._fleet.live
            is_starting = live.monitor is None
            async with live.monitoring(), aclosing(live.follow_news(from_start=is_starting)) as events:
                with suppress(TimeoutError):
                    async with time_limit(seconds):
                        async for event in events:
                            if event.node in names:
                                text = ": ".join(filter(None, (label_event(event), explain_event(event, time.time()))))
                                queue.put_nowait(Progress(event.node or "", "event", clean(text, 2000), event))
                            if queue.qsize() > LOG_SIZE:
                                queue.get_nowait()

        return _stream(read)

    def logs(
        self,
        *,
        unit: str | Sequence[str] = (),
        file: PathLike | Sequence[PathLike] = (),
        container: str | Sequence[str] = (),
        priority: str = "",
        since: float | str | datetime | timedelta | None = None,
        boot: int | None = None,
        lines: int | None = None,
        follow: bool = False,
        sudo_password: str | None = None,
    ) -> AsyncIterator[Progress]:
        """Yield log lines, merged by time, like `gridtui logs`. `since` is an age or a time. What cannot be read yields a `notice`."""
        from ..ops.logs import LogNotice, LogQuery

        start = None if since is None else _parse_since(since)
        query = LogQuery(unit, _list_paths(file), container, priority, start, lines, follow, boot=boot)

        async def read(queue: _Queue) -> None:
            def on_notice(notice: LogNotice) -> None:
                if notice.text:
                    queue.put_nowait(Progress(notice.node, "notice", notice.text, notice))

            names = await self._list_logins()
            ask = _answer(sudo_password)
            async with aclosing(self._fleet.queries.logs(query, names=names, on_notice=on_notice, ask=ask)) as batches:
                async for batch in batches:
                    for line in batch:
                        queue.put_nowait(Progress(line.node, "log", line.text, line))
                    await queue.join()

        return _stream(read)

    async def mute(self, duration: float | str | None = None, *, kind: str = "silenced", why: str = "") -> list[Mute]:
        """Mute the nodes' alerts, and return the new mutes. `kind` is `silenced`, which needs a duration, `maintenance` or `acknowledged`."""
        kind = _parse_mute_kind(kind)
        seconds = None if duration is None else amounts.parse_positive_duration(str(duration))
        names = (await self).names
        verdicts = {}
        if kind == MuteKind.ACKNOWLEDGED:
            if seconds:
                raise UsageError("an acknowledgement has no duration", hint="it lasts until the alert is resolved")
            verdicts = {name: result.details.verdict for name, result in (await self.check()).items()}
        elif kind == MuteKind.MAINTENANCE:
            self._refuse_with_handover(names, "gridtui maintenance")
        return [*await self._fleet.alerts.mute(names, kind, seconds=seconds, comment=why, verdicts=verdicts)]

    async def unmute(self, *, kind: str = "silenced") -> list[Mute]:
        """End the nodes' mutes of one kind, and return them."""
        kind = _parse_mute_kind(kind)
        if kind == MuteKind.MAINTENANCE and (names := [mute.node for mute in await self.mutes() if mute.kind == kind]):
            self._refuse_with_handover(names, "gridtui maintenance --end")
        return [*await self._fleet.alerts.unmute((await self).names, kind)]

    def _refuse_with_handover(self, names: Sequence[str], command: str) -> None:
        """Only the command line tells the nodes, which would otherwise start jobs during maintenance, or none after it."""
        from ..jobs.jobs import queue_exists

        if queue_exists() and self._fleet.job_system.drains.is_handover_affected(names):
            hint = f"use `{command} '{self._fleet.fold(names)}'`, which moves them"
            raise UsageError("cannot change the maintenance while handed-over jobs wait", hint=hint)

    async def mutes(self) -> list[Mute]:
        """Return the mutes of the nodes, also those of other processes. Raises StateError."""
        names = set((await self).names)
        alerts = self._fleet.alerts
        if await asyncio.to_thread(alerts.store.refresh):
            self._fleet.live.apply_mutes()
        error = alerts.store.error
        if error:
            alerts.store.error = None
            raise error
        return [mute for mute in alerts.mutes() if mute.node in names and mute.kind in _MUTE_KINDS]

    async def submit(self, command: str, **options: object) -> AsyncJob:
        """Queue a job for any of these nodes. `options` are those of `gridtui job submit`, as in `cpus=2, array=range(100)`."""
        from ..jobs.spec.form import parse_keywords
        from ..jobs.staging.secret_files import describe_withheld

        submission = parse_keywords(command, {}, options)
        nodes = self._format_selection((await self).names)
        where = f"({nodes}) & ({submission.spec.where})" if nodes and submission.spec.where else nodes
        if where:
            submission = replace(submission, spec=replace(submission.spec, where=where))
        submission = submission.for_engine(self._fleet.jobs.engine_for(submission.spec), self._fleet.jobs.on_warning)
        withheld = await asyncio.to_thread(describe_withheld, submission.spec)
        if withheld:
            logging.getLogger("gridtui").warning("%s", withheld)
        (number,) = await self._fleet.jobs.submit_all(await self._fleet.prepare_environments([submission]))
        return AsyncJob(self._fleet, JobId(number))

    def _format_selection(self, names: Sequence[str]) -> str:
        return self._fleet.fold(names)


class AsyncGrid(AsyncNodeGroup):
    """All nodes of an inventory. It connects to a node when an operation needs it, and then keeps the connection."""

    def __init__(self, fleet: FleetCore) -> None:
        """Use `connect_async`."""
        super().__init__(fleet)
        self._names = tuple(fleet.nodes) or None

    def _format_selection(self, names: Sequence[str]) -> str:
        return ""  # a scheduler has nodes that the inventory lacks

    @property
    def warnings(self) -> Sequence[str]:
        """What may be wrong in the inventory, one line each."""
        return self._fleet.access.warnings

    def on(self, nodes: Nodes = "", *, exclude: Nodes = "") -> AsyncNodeGroup:
        """Select nodes, as in `on("@web", exclude="web3")` or `on(results.failed)`. Raises SelectionError if there are none."""
        fleet = self._fleet
        where, without = (
            part if isinstance(part, str) else fleet.fold(node.name for node in find_nodes(fleet.nodes, part))
            for part in (nodes, exclude)
        )
        if not where and not isinstance(nodes, str):  # an empty list must not mean all nodes
            return AsyncNodeGroup(fleet, names=())
        chosen = combine_selections(where, without, fleet.inventory)
        return AsyncNodeGroup(fleet, where, without, None if chosen.needs else fleet.selector.candidates(chosen))

    def job(self, id: int | str) -> AsyncJob:
        """Return a job that any process has submitted: `12`, or `"12.7"` in an array. Raises UsageError if it is unknown."""

        job = AsyncJob(self._fleet, JobId.parse(str(id)))
        job.state  # noqa: B018 - raises for an unknown job
        return job


class _Reporter:
    """Turns the callbacks and outcomes of one operation into `Progress` and `Results`."""

    def __init__(self, on_event: OnEvent | None, describe: Callable[[Any], Result]) -> None:
        self._on_event = on_event
        self._describe = describe
        self._stop = Stop()
        self._error: Exception | None = None

    async def run(self, operation: Callable[[Stop], Awaitable[Mapping[str, Any]]]) -> Results:
        """If this is cancelled, stop the operation in order: cancelling it would leave commands running on the nodes."""
        task = asyncio.ensure_future(operation(self._stop))
        try:
            return self.collect(await asyncio.shield(task))
        except asyncio.CancelledError:
            self._stop.ask()
            await asyncio.gather(task, return_exceptions=True)
            raise

    async def announce_plans(self, operation: Operation[Any], plans: Sequence[Outcome[Any]]) -> bool:
        from ..ops.operation import LineKind

        for plan in plans:
            details = self._describe(plan).details
            warnings = [line.text for line in operation.list_details(plan) if line.kind is LineKind.WARNING]
            for text in (operation.describe(plan), *warnings):
                self.emit(Progress(plan.node, "notice", text, details))
        return not self._error

    def collect(self, outcomes: Mapping[str, Any]) -> Results:
        if self._error:
            raise self._error
        return Results({name: self._describe(outcome) for name, outcome in outcomes.items()})

    def emit(self, event: Progress) -> None:
        """An error in the callback stops the operation, and is raised at its end."""
        try:
            if self._on_event and not self._error:
                self._on_event(event)
        except Exception as error:
            self._error = error
            self._stop.ask()

    def on_result(self, outcome: Any) -> None:
        result = self._describe(outcome)
        self.emit(Progress(result.node, "result", str(result), result))

    def on_playbook_event(self, event: PlaybookEvent) -> None:
        from ..playbooks import PlaybookNotice, TaskResult, TaskState

        if isinstance(event, PlaybookNotice):
            self.emit(Progress(event.node, "notice", event.text, event))
        elif isinstance(event, TaskResult) and event.state not in (TaskState.RUNNING, TaskState.SKIPPED):
            self.emit(Progress(event.node, "step", f"{event.state}: {event.task}", event))

    async def announce_losses(self, losses: Sequence[PlaybookLoss]) -> bool:
        for loss in losses:
            self.emit(Progress(loss.node, "notice", f"{loss.playbook}: {loss.what}", loss))
        return not self._error


async def _stream(read: Callable[[_Queue], Awaitable[None]]) -> AsyncIterator[Progress]:
    """Yield what `read` queues. It runs as a task, because an ending loop would close nested generators in no order."""
    queue = _Queue()
    reading = asyncio.ensure_future(read(queue))
    reading.add_done_callback(lambda _: queue.put_nowait(None))
    try:
        while item := await queue.get():
            yield item
            queue.task_done()
        await reading
    finally:
        reading.cancel()
        await asyncio.wait([reading])


def _describe_command(result: ExecResult) -> Result:
    error = "" if result.ok else describe_failure(result)
    return Result(
        result.node,
        result.status.value,
        result.ok,
        error,
        result.exit,
        result.stdout,
        result.stderr,
        result.seconds,
        result,
        cause=result.cause,
    )


def _describe_transfer(result: TransferResult) -> Result:
    listing = "\n".join(result.changes).encode()
    return Result(
        result.node,
        result.status.value,
        result.ok,
        result.error,
        result.exit,
        listing,
        seconds=result.seconds,
        details=result,
        cause=result.cause,
    )


def _describe_health(node: NodeReport) -> Result:
    state = node.verdict.state
    error = "; ".join(reason.text for reason in node.verdict.reasons)
    return Result(node.name, state.name.lower(), state is State.OK, error, details=node)


def _describe_playbook(outcome: PlaybookOutcome) -> Result:
    ok = outcome.cause in (None, Cause.NOT_APPLICABLE)
    cause = None if ok else outcome.cause
    return Result(
        outcome.node, outcome.status.value, ok, outcome.error, seconds=outcome.seconds, details=outcome, cause=cause
    )


def _add_run_error(outcome: PlaybookOutcome, error: str) -> PlaybookOutcome:
    """An error of the whole run, such as a failed play for localhost, means that no node is done."""
    from ..playbooks import PlaybookStatus

    if error and _describe_playbook(outcome).ok:
        return replace(outcome, status=PlaybookStatus.FAILED, error=error, cause=Cause.FAILED)
    return replace(outcome, error=outcome.error or error)


def _describe_updates(outcome: Outcome[NodeUpdates], security: bool) -> Result:
    from ..ops.updates import NodeUpdates

    updates = NodeUpdates.from_outcome(outcome)
    names = [package.name for package in updates.packages if package.security or not security]
    has_old_lists = updates.pending is not None and updates.pending.system.has_old_lists
    if updates.broken:
        status = "failed"
    elif has_old_lists and not updates.error:
        status = "unknown"
    else:
        status = updates.status.value
    error = "" if status == "ok" else updates.describe()
    return _build_result(outcome, status, status == "ok", error, names, updates)


def _describe_upgrade(outcome: UpgradeOutcome) -> Result:
    from ..ops.upgrade_results import UpgradeResult

    result = UpgradeResult.from_outcome(outcome)
    packages = result.plan.install if result.plan and result.status == "planned" else result.outcome.changes
    error = "" if result.ok else result.error or result.describe()
    return _build_result(outcome, result.status, result.ok, error, [package.name for package in packages], result)


def _describe_reboot(outcome: RebootOutcome) -> Result:
    from ..ops.reboots import RebootResult

    result = RebootResult.from_outcome(outcome)
    if result.ok:
        return _build_result(outcome, result.status, True, "", (), result)
    if outcome.ok:  # its plan is to wait
        outcome = replace(outcome, cause=Cause.IN_USE)
    return _build_result(outcome, result.status, False, result.error or "; ".join(result.uses), (), result)


def _describe_accounts(outcome: Outcome[NodeAccounts]) -> Result:
    from ..ops.accounts import NodeAccounts

    report = NodeAccounts.from_outcome(outcome)
    names = [account.name for account in report.accounts]
    return _build_result(outcome, outcome.status.value, outcome.ok, report.error, names, report)


def _describe_space(outcome: Outcome[SpaceReport]) -> Result:
    from ..ops.outcome import Status

    report = outcome.value
    lines = []
    if report:
        entries = report.top.list_entries()
        lines = [f"{entry.bytes}\t{clean(posixpath.join(report.path, entry.name))}" for entry in entries]
    if report and report.unreadable_count and outcome.ok:
        message = report.describe_unreadable()
        outcome = replace(outcome, status=Status.PARTIAL, cause=Cause.PERMISSION_DENIED, message=message)
    return _build_result(outcome, outcome.status.value, outcome.ok, outcome.message, lines, report)


def _describe_removal(outcome: Outcome[Removal]) -> Result:
    from .uninstall import name_status

    error = "" if outcome.ok else outcome.message
    left = outcome.value.left if outcome.value else ()
    return _build_result(outcome, name_status(outcome), outcome.ok, error, left, outcome.value)


def _build_result(
    outcome: Outcome[Any], status: str, ok: bool, error: str, lines: Iterable[str], details: object
) -> Result:
    cause = None if ok else outcome.cause or Cause.FAILED
    stdout = "\n".join(lines).encode(errors="replace")
    return Result(outcome.node, status, ok, error, stdout=stdout, details=details, cause=cause)


def _describe_provisioning(outcome: ProvisionOutcome) -> Result:
    return Result(
        outcome.node,
        outcome.status.value,
        outcome.ok,
        outcome.error,
        seconds=outcome.seconds,
        details=outcome,
        cause=outcome.cause,
    )


def _parse_since(since: float | str | datetime | timedelta) -> float:
    if isinstance(since, str | datetime):
        return amounts.parse_time(str(since), time.time())
    seconds = amounts.parse_duration(str(since))
    return seconds if seconds > 1e9 else time.time() - seconds  # more than 31 years is a value of `time.time()`


def _parse_mute_kind(kind: str) -> MuteKind:
    if kind not in _MUTE_KINDS:
        raise UsageError(f"invalid kind `{clean(kind, 40)}`", hint=f"try {', '.join(_MUTE_KINDS)}")
    return MuteKind(kind)


def _answer(password: str | None) -> SecretPrompt | None:
    return answer_with(password) if password else None


def _list_paths(paths: PathLike | Sequence[PathLike]) -> list[str]:
    return [os.fspath(paths)] if isinstance(paths, str | os.PathLike) else [os.fspath(path) for path in paths]


def _expand(path: PathLike) -> str:
    """Do what a shell does with `~`. Unlike pathlib, keep a final slash."""
    return os.path.expanduser(path)
