"""The API for scripts that have an event loop: `gridtui.connect_async`.

blocking.py has the same methods as blocking calls. A selection by "live values", such as `load<1`, needs a sample from
the nodes. A mute holds back a node's alerts. A job is "handed over" if it waits on its node, which starts it without
this machine.

What the methods have in common: `on_event` gets each `Progress` while they run. A duration is seconds, or a text such
as `"2h"`. With `dry_run`, they only report what they would do. The `details` of a `Result` or `Progress` are the
operation's own record.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from .._base.fanout import Stop
from ..errors import SelectionError, UsageError
from ..exec import LIMIT, ExecPlan, Stream, Task, parse_batches, sanitise_line
from ..inventory import combine_selections
from ..inventory.become import answer_with, take_first_line
from ..jobs import JobId
from ..model import Mute, MuteKind, amounts, clean, find_nodes, list_names
from ..nodes.access import SecretPrompt
from ..settings import load
from . import conversions
from .core import FleetCore
from .job import AsyncJob
from .results import OnEvent, Progress, Result, Results

if TYPE_CHECKING:
    from ..ops.operation import Operation
    from ..ops.outcome import Outcome
    from ..playbooks import PlaybookEvent, PlaybookLoss, PlaybookOutcome
    from ..provision import ProvisionStep
    from ..push import TransferProgress

PathLike = str | os.PathLike[str]
Nodes = str | Iterable[str]
"""A selection such as `@web`, or names."""
_Queue = asyncio.Queue[Progress | None]
"""Passes events from a reading task to `_stream`. None marks the end."""
_MAX_AGE = 1e9
"""Seconds, about 31 years. A larger number is not an age, but a value of `time.time()`."""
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
    """Read the inventory and the settings. Without paths, use the same files as the command line."""
    paths = [_expand(path) for path in _list_paths(inventory)]
    return FleetCore.open(paths, load(Path(_expand(settings))) if settings else None)


class AsyncNodeGroup:
    """Some nodes. A selection by live values is resolved once, by the first operation or by awaiting the group.

    A node that fails is in the results. Errors are raised only for invalid arguments, in read-only mode, or for
    unusable state files.
    """

    def __init__(
        self, fleet: FleetCore, where: str = "", exclude: str = "", names: Sequence[str] | None = None
    ) -> None:
        """Create a group. Without `names`, its selection is resolved later. Programs use `on` instead."""
        self._fleet = fleet
        self._where = where
        self._exclude = exclude
        self._names = None if names is None else self._require(names)

    def _require(self, names: Sequence[str]) -> tuple[str, ...]:
        """Return the names as a tuple. Raises SelectionError if there are none."""
        if not names:
            selection = " without ".join(f"`{part}`" for part in (self._where, self._exclude) if part)
            message = f"no node matches {selection}" if selection else "no node is selected"
            raise SelectionError(message, hint="see `gridtui ls`")
        return tuple(names)

    def __await__(self) -> Generator[Any, None, Self]:
        return self._resolve().__await__()

    async def _resolve(self) -> Self:
        """Find the group's nodes if they are not known yet. Nodes that are only pinged belong to it too."""
        if self._names is None:
            names = await self._fleet.selector.choose(self._where, self._exclude, ping_only=True)
            self._names = self._require(names)
        return self

    async def _resolve_names(self) -> tuple[str, ...]:
        await self._resolve()
        return self.names

    async def _list_logins(self) -> list[str]:
        """Return the names of the nodes that we log in to, which leaves out those that are only pinged."""
        return self._fleet.selector.keep_logins(await self._resolve_names())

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
        nodes = self._fleet.fold(self._names) if self._names else self._where
        return f"<{type(self).__name__} {nodes}>"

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
        """Run a shell command.

        `timeout` and `max_output` (bytes) count per node. With `batch`, as in `"1,10%"`, a failure stops the rest.
        """
        seconds = _parse_seconds(timeout)
        input_bytes = stdin.encode() if isinstance(stdin, str) else stdin
        task = Task(command, stdin=input_bytes, sudo=sudo, timeout=seconds, limit=max_output)
        plan = ExecPlan(batches=parse_batches(str(batch)) if batch else ())
        names = await self._list_logins()
        report = _Reporter(on_event, conversions.convert_command)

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
                ask=_build_prompt(sudo_password),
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
        """Copy files to the nodes, as rsync does: `site/` means the contents of the directory.

        `exclude` has patterns such as `*.o`.
        """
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
        """Copy files in the `direction` `push` or `pull`. `options` are fields of `TransferOptions`."""
        from ..push import Direction, TransferOptions, TransferPlan, excludes, guard

        # Only local paths get their `~` expanded here.
        if direction == "push":
            sources = [_expand(path) for path in _list_paths(source)]
            target = os.fspath(destination)
        else:
            sources = _list_paths(source)
            target = _expand(destination)
        filters = tuple(f"--exclude={pattern}" for pattern in list_names(exclude))
        plan = TransferPlan(tuple(sources), target, Direction(direction), TransferOptions(filters=filters, **options))

        excludes.check_excludes(plan)
        if plan.options.delete and not plan.options.dry_run:
            dangers = guard.find_dangers(plan)  # reasons to think that it would delete more than is meant
            if dangers:
                raise UsageError("; ".join(dangers), hint="if you mean that, use `gridtui push --delete --yes-delete`")

        names = await self._list_logins()
        report = _Reporter(on_event, conversions.convert_transfer)
        return await report.run(
            lambda stop: self._fleet.changes.push(
                plan,
                names=names,
                on_progress=report.on_transfer_progress,
                on_result=report.on_result,
                stop=stop,
                ask=_build_prompt(sudo_password),
            )
        )

    async def check(self, *, timeout: float | str | None = None, on_event: OnEvent | None = None) -> Results:
        """Check the health of the nodes.

        The status is `ok`, `warning`, `critical` or `unknown`. Nothing is stored, so cron's checks are not affected.
        """
        seconds = _parse_seconds(timeout)
        where = self._format_selection(await self._resolve_names())
        report = _Reporter(on_event, conversions.convert_health)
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
        """Run a playbook, by name or path.

        If a change cuts off our SSH access, the node rolls it back by itself. What the playbook will take away from the
        nodes is sent to `on_event` first.
        """
        from ..playbooks import PlaybookPlan

        playbook = self._fleet.queries.playbooks().find(os.fspath(name))
        if undo and not playbook.undoable:
            raise UsageError(f"cannot undo {playbook.name}: not marked as undoable")
        plan = PlaybookPlan(
            (playbook,), check=dry_run, undo=undo, extra=variables or {}, become_password=bool(sudo_password)
        )
        names = await self._list_logins()
        report = _Reporter(on_event, conversions.convert_playbook)

        async def run(stop: Stop) -> Mapping[str, PlaybookOutcome]:
            result = await self._fleet.changes.playbook(
                plan,
                names=names,
                on_progress=report.on_playbook_event,
                on_result=report.on_result,
                ask=_build_prompt(sudo_password),
                stop=stop,
                confirm_losses=report.announce_losses,
            )
            # An error of the whole run, such as a failed play for localhost, also fails the nodes that were ok.
            return {node: conversions.add_run_error(outcome, result.error) for node, outcome in result.outcomes.items()}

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
        """List pending updates, or with `apply` install them without asking, like `gridtui updates`.

        `refresh` downloads the package lists first. `security` takes only security updates. `reboot` reboots the nodes
        that need it afterwards. `batch`, as in `"1,10%"`, says how many nodes are upgraded at a time.

        The text of a result has one package per line.
        """
        from ..ops.updates import ListUpdates, RefreshUpdates
        from ..ops.upgrades import BATCHES, InstallUpdates
        from ..playbooks import batches

        if not apply:
            if reboot or batch or dry_run:
                raise UsageError("reboot, batch and dry_run need apply=True")
            listing = RefreshUpdates() if refresh else ListUpdates()
            convert = partial(conversions.convert_updates, security=security)
            return await self._run_operation(listing, convert, sudo_password, on_event, announces_plan=False)

        sizes = BATCHES if batch == "" else batches.parse(str(batch))
        operation = InstallUpdates(security=security, reboot=reboot, batches=sizes, refresh=refresh)
        return await self._run_operation(
            operation, conversions.convert_upgrade, sudo_password, on_event, dry_run=dry_run
        )

    async def reboot(
        self,
        *,
        when_free: bool = False,
        force: bool = False,
        dry_run: bool = False,
        sudo_password: str | None = None,
        on_event: OnEvent | None = None,
    ) -> Results:
        """Reboot the nodes in turn without asking, like `gridtui reboot`.

        A node that is in use has the status `in-use`. `when_free` waits for it, and `force` reboots it anyway.
        """
        from ..ops.reboots import Reboot

        operation = Reboot(when_free=when_free, force=force)
        return await self._run_operation(
            operation, conversions.convert_reboot, sudo_password, on_event, dry_run=dry_run
        )

    async def users(self, *, sudo_password: str | None = None, on_event: OnEvent | None = None) -> Results:
        """List the accounts, like `gridtui users`.

        The text of a result has one name per line. Without root, the status is `partial`.
        """
        from ..ops.accounts import ListAccounts

        return await self._run_operation(ListAccounts(), conversions.convert_accounts, sudo_password, on_event)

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
        return await self._run_operation(operation, conversions.convert_space, sudo_password, on_event)

    async def uninstall(
        self, *, dry_run: bool = False, sudo_password: str | None = None, on_event: OnEvent | None = None
    ) -> Results:
        """Take gridtui's changes off the nodes without asking, like `gridtui uninstall`.

        The text of a result names what is left.
        """
        from .uninstall import Uninstall

        operation = Uninstall(get_jobs=lambda: self._fleet.jobs)
        return await self._run_operation(
            operation, conversions.convert_removal, sudo_password, on_event, dry_run=dry_run
        )

    async def _run_operation(
        self,
        operation: Operation[Any],
        convert: Callable[[Any], Result],
        sudo_password: str | None,
        on_event: OnEvent | None,
        *,
        dry_run: bool = False,
        announces_plan: bool = True,
    ) -> Results:
        """Run an operation on the nodes. `convert` turns each node's outcome into its `Result`.

        Nothing asks for confirmation here, so with `announces_plan` the plan is sent to `on_event`.
        """
        names = await self._list_logins()
        report = _Reporter(on_event, convert)
        return await report.run(
            lambda stop: self._fleet.operations.run(
                operation,
                names,
                dry_run=dry_run,
                confirm=partial(report.announce_plans, operation) if announces_plan else None,
                on_step=lambda node, text: report.emit(Progress(node, "step", text)),
                on_result=report.on_result,
                stop=stop,
                ask=_build_prompt(sudo_password),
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
        """Set up new machines, like `gridtui provision`.

        `user` and `password` are for the first login, and `key` is the SSH key to install.

        The machines' host keys must be known, or listed in the file `fingerprints`.
        """
        from ..provision import Password, ProvisionPlan

        # Only a password's first line is used. sudo would take further lines as more attempts, or as input.
        if password:
            password = take_first_line(password)
        plan = ProvisionPlan(
            user=user,
            key=_to_path(key),
            password=Password(password),
            become=Password(take_first_line(sudo_password)) if sudo_password else None,
            fingerprints=_to_path(fingerprints),
            profile=_to_path(profile),
            dry_run=dry_run,
        )
        names = await self._list_logins()
        report = _Reporter(on_event, conversions.convert_provisioning)
        return await report.run(
            lambda stop: self._fleet.changes.provision(
                plan,
                names=names,
                on_progress=report.on_provision_step,
                on_result=report.on_result,
                stop=stop,
                confirm_losses=report.announce_losses,
            )
        )

    def events(self, *, timeout: float | str | None = None) -> AsyncIterator[Progress]:
        """Monitor the nodes while the caller iterates, and yield changes of state, reboots and notes.

        The iteration ends after `timeout`, if there is one.
        """
        from ..monitor.bus import LOG_SIZE

        seconds = _parse_seconds(timeout)

        async def forward(events: AsyncIterator[Any], names: set[str | None], queue: _Queue) -> None:
            async for event in events:
                if event.node in names:
                    queue.put_nowait(conversions.convert_event(event))
                if queue.qsize() > LOG_SIZE:  # the caller is too slow, so drop the oldest event
                    queue.get_nowait()

        async def read(queue: _Queue) -> None:
            names = {*await self._resolve_names(), None}  # an event without a node concerns all
            live = self._fleet.live
            # If we start the monitor, include the events of the nodes that answer while it starts.
            is_starting = live.monitor is None
            async with live.monitoring(), aclosing(live.follow_news(from_start=is_starting)) as events:
                with suppress(TimeoutError):
                    async with asyncio.timeout(seconds):
                        await forward(events, names, queue)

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
        """Yield log lines, merged by time, like `gridtui logs`.

        Without `unit`, `file` and `container`, it reads the whole journal. `since` is an age or a time. `boot` is 0 for
        the current boot, and -1 for the one before. `lines` is how many earlier lines to read per node and source.

        What cannot be read yields a `notice`.
        """
        from ..ops.logs import LogNotice, LogQuery

        start = None if since is None else _parse_since(since)
        query = LogQuery(
            units=unit,
            files=_list_paths(file),
            containers=container,
            priority=priority,
            since=start,
            lines=lines,
            follow=follow,
            boot=boot,
        )

        async def read(queue: _Queue) -> None:
            def on_notice(notice: LogNotice) -> None:
                if notice.text:  # a notice without text only changes the state of a source, for example to `ready`
                    queue.put_nowait(Progress(notice.node, "notice", notice.text, notice))

            names = await self._list_logins()
            ask = _build_prompt(sudo_password)
            async with aclosing(self._fleet.queries.logs(query, names=names, on_notice=on_notice, ask=ask)) as batches:
                async for batch in batches:
                    for line in batch:
                        queue.put_nowait(Progress(line.node, "log", line.text, line))
                    await queue.join()  # read no faster than the caller

        return _stream(read)

    async def mute(self, duration: float | str | None = None, *, kind: str = "silenced", why: str = "") -> list[Mute]:
        """Mute the nodes' alerts, and return the new mutes.

        `kind` is `silenced`, which needs a duration, `maintenance` or `acknowledged`.
        """
        kind = _parse_mute_kind(kind)
        seconds = _parse_seconds(duration)
        names = await self._resolve_names()
        verdicts = {}
        if kind == MuteKind.ACKNOWLEDGED:
            if seconds:
                raise UsageError("an acknowledgement has no duration", hint="it lasts until the alert is resolved")
            health = await self.check()  # an acknowledgement covers the problems that the nodes have now
            verdicts = {name: result.details.verdict for name, result in health.items()}
        elif kind == MuteKind.MAINTENANCE:
            self._refuse_with_handover(names, "gridtui maintenance")
        return list(await self._fleet.alerts.mute(names, kind, seconds=seconds, comment=why, verdicts=verdicts))

    async def unmute(self, *, kind: str = "silenced") -> list[Mute]:
        """End the nodes' mutes of one kind, and return them."""
        kind = _parse_mute_kind(kind)
        if kind == MuteKind.MAINTENANCE:
            in_maintenance = [mute.node for mute in await self.mutes() if mute.kind == kind]
            if in_maintenance:
                self._refuse_with_handover(in_maintenance, "gridtui maintenance --end")
        return list(await self._fleet.alerts.unmute(await self._resolve_names(), kind))

    def _refuse_with_handover(self, names: Sequence[str], command: str) -> None:
        """Raise UsageError if a change of these nodes' maintenance would affect handed-over jobs.

        This API does not tell the nodes of such a change, so they would start jobs during the maintenance, or none
        after it. The error proposes `command`, which does tell them.
        """
        from ..jobs.jobs import queue_exists

        if queue_exists() and self._fleet.job_system.drains.is_handover_affected(names):
            hint = f"use `{command} '{self._fleet.fold(names)}'`, which moves them"
            raise UsageError("cannot change the maintenance while handed-over jobs wait", hint=hint)

    async def mutes(self) -> list[Mute]:
        """Return the mutes of the nodes, also those of other processes. Raises StateError."""
        names = set(await self._resolve_names())
        alerts = self._fleet.alerts
        watcher = self._fleet.live.watcher
        if watcher:
            await watcher.sync_promptly()
            if watcher.warning:
                self._fleet.access.warn(watcher.warning)
        has_changed = await asyncio.to_thread(alerts.store.refresh)  # reads what other processes have stored
        if has_changed:
            self._fleet.live.apply_mutes()  # a monitor that runs in this process must follow the change
        error = alerts.store.error  # the store keeps its error instead of raising it
        if error:
            alerts.store.error = None
            raise error
        return [mute for mute in alerts.mutes() if mute.node in names and mute.kind in _MUTE_KINDS]

    async def submit(self, command: str, **options: object) -> AsyncJob:
        """Queue a job for any of these nodes.

        `options` are those of `gridtui job submit`, as in `cpus=2, array=range(100)`.
        """
        from ..jobs.spec.form import parse_keywords
        from ..jobs.staging.secret_files import describe_withheld

        submission = parse_keywords(command, defaults={}, keywords=options)
        where = self._format_selection(await self._resolve_names())
        if where and submission.spec.where:
            where = f"({where}) & ({submission.spec.where})"
        if where:
            submission = replace(submission, spec=replace(submission.spec, where=where))
        # Options in sbatch's form are passed on to Slurm. For other engines, they give a warning or an error.
        engine = self._fleet.jobs.engine_for(submission.spec)
        submission = submission.for_engine(engine, self._fleet.jobs.on_warning)

        unsent_secrets_warning = await asyncio.to_thread(describe_withheld, submission.spec)
        if unsent_secrets_warning:
            logging.getLogger("gridtui").warning("%s", unsent_secrets_warning)

        # If the job has `requirements`, this creates its Python environment on the nodes first.
        prepared = await self._fleet.prepare_environments([submission])
        (number,) = await self._fleet.jobs.submit_all(prepared)
        return AsyncJob(self._fleet, JobId(number))

    def _format_selection(self, names: Sequence[str]) -> str:
        """Return the selection that limits a check or a job to this group, such as `web[1-3]`."""
        return self._fleet.fold(names)


class AsyncGrid(AsyncNodeGroup):
    """All nodes of an inventory. It connects to a node when an operation needs it, and then keeps the connection."""

    def __init__(self, fleet: FleetCore) -> None:
        """Create the group of all nodes. Programs use `connect_async` instead."""
        # An empty tuple of names would raise SelectionError at once. With None, only the first operation raises it.
        names = tuple(fleet.nodes) or None
        super().__init__(fleet, names=names)

    def _format_selection(self, names: Sequence[str]) -> str:
        """Return the empty selection, which sets no limit."""
        return ""  # a scheduler has nodes that the inventory lacks

    @property
    def warnings(self) -> Sequence[str]:
        """What may be wrong in the inventory, one line each."""
        return self._fleet.access.warnings

    def on(self, nodes: Nodes = "", *, exclude: Nodes = "") -> AsyncNodeGroup:
        """Select nodes, as in `on("@web", exclude="web3")` or `on(results.failed)`.

        Raises SelectionError if there are none.
        """
        fleet = self._fleet
        where = _to_selection(fleet, nodes)
        without = _to_selection(fleet, exclude)
        if not where and not isinstance(nodes, str):  # an empty list must not mean all nodes
            return AsyncNodeGroup(fleet, names=())  # raises SelectionError

        selection = combine_selections(where, without, fleet.inventory)
        if selection.needs:  # it depends on live values, so it is resolved later
            return AsyncNodeGroup(fleet, where, without)
        return AsyncNodeGroup(fleet, where, without, fleet.selector.candidates(selection))

    def job(self, id: int | str) -> AsyncJob:
        """Return a job that any process has submitted: `12`, or `"12.7"` in an array.

        Raises UsageError if it is unknown.
        """
        job = AsyncJob(self._fleet, JobId.parse(str(id)))
        job.state  # noqa: B018 - raises for an unknown job
        return job


class _Reporter:
    """Turns the callbacks and outcomes of one operation into `Progress` and `Results`."""

    def __init__(self, on_event: OnEvent | None, convert: Callable[[Any], Result]) -> None:
        self._on_event = on_event
        self._convert = convert
        self._stop = Stop()
        self._error: Exception | None = None

    async def run(self, operation: Callable[[Stop], Awaitable[Mapping[str, Any]]]) -> Results:
        """Run an operation, and return its results.

        If the caller is cancelled, ask the operation to stop, and wait for it. Cancelling the operation too would leave
        commands running on the nodes.
        """
        task = asyncio.ensure_future(operation(self._stop))
        try:
            return self.collect(await asyncio.shield(task))
        except asyncio.CancelledError:
            self._stop.ask()
            await asyncio.gather(task, return_exceptions=True)
            raise

    async def announce_plans(self, operation: Operation[Any], plans: Sequence[Outcome[Any]]) -> bool:
        """Send each node's plan and its warnings as notices. Return whether to go on: not if `on_event` has raised."""
        from ..ops.operation import LineKind

        for plan in plans:
            details = self._convert(plan).details
            lines = operation.list_details(plan)
            warnings = [line.text for line in lines if line.kind in (LineKind.WARNING, LineKind.CAUTION)]
            for text in (operation.describe(plan), *warnings):
                self.emit(Progress(plan.node, "notice", text, details))
        return not self._error

    def collect(self, outcomes: Mapping[str, Any]) -> Results:
        """Convert the outcomes to `Results`. If `on_event` has raised an error, raise that instead."""
        if self._error:
            raise self._error
        return Results({name: self._convert(outcome) for name, outcome in outcomes.items()})

    def emit(self, event: Progress) -> None:
        """Pass an event to `on_event`. If that raises, stop the operation, and keep the error for `collect`."""
        try:
            if self._on_event and not self._error:
                self._on_event(event)
        except Exception as error:
            self._error = error
            self._stop.ask()

    def on_result(self, outcome: Any) -> None:
        result = self._convert(outcome)
        self.emit(Progress(result.node, "result", str(result), result))

    def on_transfer_progress(self, step: TransferProgress) -> None:
        self.emit(Progress(step.node, "step", f"{step.stage}, {step.bytes} bytes", step))

    def on_provision_step(self, step: ProvisionStep) -> None:
        text = f"{step.name} {step.state}"
        if step.text:
            text += f": {step.text}"
        self.emit(Progress(step.node, "step", text, step))

    def on_playbook_event(self, event: PlaybookEvent) -> None:
        """Pass on notices, and the results of tasks that have run."""
        from ..playbooks import PlaybookNotice, TaskResult, TaskState

        if isinstance(event, PlaybookNotice):
            self.emit(Progress(event.node, "notice", event.text, event))
        elif isinstance(event, TaskResult) and event.state not in (TaskState.RUNNING, TaskState.SKIPPED):
            self.emit(Progress(event.node, "step", f"{event.state}: {event.task}", event))

    async def announce_losses(self, losses: Sequence[PlaybookLoss]) -> bool:
        """Send what the nodes will lose as notices. Return whether to go on: not if `on_event` has raised."""
        for loss in losses:
            self.emit(Progress(loss.node, "notice", f"{loss.playbook}: {loss.what}", loss))
        return not self._error


async def _stream(read: Callable[[_Queue], Awaitable[None]]) -> AsyncIterator[Progress]:
    """Run `read`, and yield what it puts into its queue.

    `read` is a task with a queue, and not a second async generator. An event loop that shuts down closes its async
    generators in no particular order, which goes wrong for one that is nested in another.
    """
    queue = _Queue()
    reading = asyncio.ensure_future(read(queue))
    reading.add_done_callback(lambda _: queue.put_nowait(None))
    try:
        while True:
            event = await queue.get()
            if event is None:
                break
            yield event
            queue.task_done()  # for a `read` that waits for the caller with `queue.join`
        await reading  # raises what `read` has raised
    finally:
        reading.cancel()
        await asyncio.wait([reading])


def _to_selection(fleet: FleetCore, nodes: Nodes) -> str:
    """Return a selection as it is, and fold a list of names into one. Raises for a name that is unknown."""
    if isinstance(nodes, str):
        return nodes
    return fleet.fold(node.name for node in find_nodes(fleet.nodes, nodes))


def _parse_seconds(duration: float | str | None) -> float | None:
    """Return a positive duration, such as 90 or `"2h"`, in seconds. None stays None."""
    return None if duration is None else amounts.parse_positive_duration(str(duration))


def _parse_since(since: float | str | datetime | timedelta) -> float:
    """Convert an age or a time to seconds since the epoch."""
    if isinstance(since, str | datetime):
        return amounts.parse_time(str(since), time.time())
    seconds = amounts.parse_duration(str(since))
    is_timestamp = seconds > _MAX_AGE
    return seconds if is_timestamp else time.time() - seconds


def _parse_mute_kind(kind: str) -> MuteKind:
    if kind not in _MUTE_KINDS:
        valid_kinds = ", ".join(_MUTE_KINDS)
        raise UsageError(f"invalid kind `{clean(kind, 40)}`", hint=f"try {valid_kinds}")
    return MuteKind(kind)


def _build_prompt(password: str | None) -> SecretPrompt | None:
    """Return a prompt that always answers with `password`, or None if there is no password."""
    return answer_with(password) if password else None


def _list_paths(paths: PathLike | Sequence[PathLike]) -> list[str]:
    """Return one path, or several, as a list of strings."""
    if isinstance(paths, str | os.PathLike):
        return [os.fspath(paths)]
    return [os.fspath(path) for path in paths]


def _to_path(path: PathLike | None) -> Path | None:
    """Return an optional argument as a `Path`, with its `~` expanded."""
    return Path(_expand(path)) if path else None


def _expand(path: PathLike) -> str:
    """Do what a shell does with `~`. Unlike pathlib, keep a final slash."""
    return os.path.expanduser(path)
