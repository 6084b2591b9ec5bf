"""Runs a plan on many nodes: batches, Ansible processes, confirmation, stopping and storing.

A node's failure is reported in the result, never raised.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
import os
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from functools import partial
from itertools import dropwhile, takewhile
from pathlib import Path
from typing import TYPE_CHECKING, Any

from .._base import platform
from .._base.compat import renamed_keywords
from .._base.fanout import FanOut, Stop, until_stopped
from .._base.store import lock
from ..errors import Cause, GridtuiError, LockedError, SshError, StateError, UsageError
from ..inventory import become, fold
from ..model import MuteKind, Node, clean
from ..monitor.mutes import REBOOT_TIMEOUT, MuteStore
from ..settings import Settings, state_folder
from ..ssh import agent
from ..ssh.keys import PassphrasePrompt
from . import analysis, batches, drift, guard, invocation, losses, pauses, remote, summary
from .artefacts import RunWriter, new_id, require_space
from .events import AnsibleEventReader, find_startup_error
from .model import (
    DECLINED,
    NO_PLAY,
    BatchStarted,
    BatchWrapper,
    ConfirmLosses,
    Playbook,
    PlaybookCallback,
    PlaybookEvent,
    PlaybookLoss,
    PlaybookNotice,
    PlaybookOutcome,
    PlaybookPlan,
    PlaybookResult,
    PlaybookStatus,
)
from .process import AnsibleProcess, scratch_directory
from .warm import relay

if TYPE_CHECKING:
    from ..inventory import Inventory
    from ..ssh import Pool

PoolProvider = Callable[[], AbstractAsyncContextManager["Pool"]]

STOP_GRACE = 10.0
"""Seconds that Ansible and its tasks get to exit after the first stop request."""
_REBOOT_ACTIONS = ("reboot", "ansible.builtin.reboot", "ansible.legacy.reboot")
_FAILURES = (PlaybookStatus.FAILED, PlaybookStatus.UNREACHABLE, PlaybookStatus.ROLLED_BACK, PlaybookStatus.LOCKED_OUT)


@renamed_keywords(told="on_progress", ended="on_result")
class PlaybookRun:
    """One playbook run. Call `finish` once.

    `sources` are the inventory files for Ansible, and `hold` provides a connection pool. `on_progress` receives progress events and `on_result` each
    outcome. `ask` prompts for the sudo password and `passphrase` for a key's passphrase. Shipped playbooks are skipped only if the whole
    `inventory` is given. Without `confirm_losses`, losses are notices; without `confirm_pause`, a `pause` ends the run.
    """

    def __init__(
        self,
        plan: PlaybookPlan,
        nodes: Sequence[Node],
        sources: Sequence[Path],
        settings: Settings,
        hold: PoolProvider,
        *,
        on_progress: PlaybookCallback | None = None,
        on_result: Callable[[PlaybookOutcome], None] | None = None,
        ask: PassphrasePrompt | None = None,
        passphrase: PassphrasePrompt | None = None,
        stop: Stop | None = None,
        around: BatchWrapper | None = None,
        inventory: Inventory | None = None,
        confirm_losses: ConfirmLosses | None = None,
        confirm_pause: pauses.ConfirmPause | None = None,
        find_losses: bool = True,
    ) -> None:
        self._confirm_losses = confirm_losses
        self._confirm_pause = confirm_pause
        self._finds_losses = find_losses
        self._losses: list[PlaybookLoss] = []
        self._refusal: GridtuiError | None = None
        """Why a question ended the current Ansible process."""
        self._plan = plan
        self._settings = settings
        self._hold = hold
        self._ask = ask
        self._passphrase = passphrase
        self._nodes = {node.name: node for node in nodes}
        self._mutes = MuteStore(self._nodes)
        self._sources = invocation.list_inventory_sources(sources)
        self._inventory_id = hashlib.sha256("\n".join(self._sources).encode("utf-8", "surrogateescape")).hexdigest()[
            :16
        ]
        self._inventory = inventory
        self._matching: dict[str, set[Playbook]] = {}
        self._on_progress = on_progress
        self.run = new_id()
        self._reader = AnsibleEventReader(self._nodes)
        self._fanout = FanOut(nodes, self._skipped_outcome, on_result=on_result, stop=stop)
        self._outcomes = self._fanout.results
        self._changes: list[str] = []
        self._error: GridtuiError | None = None
        """Why the whole run has ended early."""
        self._is_batched = False
        self._secret: str | None = None
        self._warm = contextlib.AsyncExitStack()
        self._process: AnsibleProcess | None = None
        self._artefacts: RunWriter | None = None
        self._around = around if any(playbook.reboots for playbook in plan.playbooks) and not plan.check else None
        self._stop = self._fanout.stop
        self._stop.listen(self._on_stop)

    async def finish(self) -> PlaybookResult:
        """Run the plan and return the outcomes in node order.

        Raises UsageError (no playbook, Ansible or password), LockedError, or StateError if the run cannot be stored.
        """
        if not self._plan.playbooks:
            raise UsageError("no playbook to run")
        ansible = invocation.find_ansible()
        # An encrypted file may have the answers.
        for playbook in () if self._plan.extra_files else self._plan.playbooks:
            pauses.check_questions(
                playbook, self._plan.extra, can_ask=bool(self._confirm_pause), has_tags=self._plan.is_partial
            )
        sizes = self._plan.batches
        if self._around and not sizes:
            sizes = batches.parse_value(self._plan.extra.get("reboot_batch", 1))  # same as the play's `serial`
        elif self._cuts and not sizes and not self._plan.check:
            sizes = batches.default(len(self._nodes))
        batches.split((), sizes)  # validate before prompting
        await asyncio.to_thread(require_space)
        await until_stopped(self._get_password(), self._stop)
        with (
            self._locked(),
            RunWriter(
                self.run, self._settings.playbooks.keep, has_vault=invocation.has_vault_password()
            ) as self._artefacts,
            scratch_directory() as folder,
        ):
            try:
                if not self._error:
                    await self._run(sizes, ansible, folder)
            finally:
                self._outcomes = self._fanout.finish()
                if not self._artefacts.has_plan:
                    self._artefacts.write_plan(self._plan, list(self._nodes), self._sources, (), (), {})
                error = str(self._error or "")
                self._artefacts.write_outcomes(self._outcomes.values(), error)
        declined = self._error is not None and self._error.cause is Cause.DECLINED
        return PlaybookResult(
            self.run, self._artefacts.folder, self._outcomes, error, tuple(self._losses), declined=declined
        )

    @property
    def _cuts(self) -> bool:
        return any(playbook.cuts for playbook in self._plan.playbooks)

    async def _run(self, sizes: Sequence[str], ansible: str, folder: Path) -> None:
        plan = self._plan
        inputs = ""
        if self._inventory and not (plan.check or plan.undo) and any(playbook.shipped for playbook in plan.playbooks):
            inputs = await asyncio.to_thread(drift.digest_inputs, plan, self._inventory)
        async with self._hold() as pool:
            self._drift = drift.Drift(state_folder() / f"drift-{self._inventory_id}.json", inputs, pool, self._secret)
            self._manifests = drift.Manifests(plan, pool, self._secret)
            await until_stopped(self._precheck(pool), self._stop)
            # Prefer a canary that skips the fewest guarded playbooks.
            remaining = sorted(
                (name for name in self._nodes if name not in self._outcomes), key=self._count_skipped_cuts
            )
            await self._run_batches(batches.split(remaining, sizes), ansible, folder)

    def _count_skipped_cuts(self, name: str) -> int:
        return sum(playbook.cuts for playbook in self._matching.get(name, ()))

    async def _precheck(self, pool: Pool) -> None:
        """Finish the nodes that need no Ansible: unreachable ones, and those where all playbooks match."""
        playbooks = self._plan.playbooks
        if analysis.needs_reachable_nodes(playbooks[0]):
            for outcome in await remote.find_unreachable(
                [node for name, node in self._nodes.items() if name not in self._outcomes], pool
            ):
                self._fanout.record(outcome)
        await self._find_matching([name for name in self._nodes if name not in self._outcomes], playbooks)
        for name, matching in self._matching.items():
            if matching.issuperset(playbooks):
                self._fanout.record(PlaybookOutcome(name, PlaybookStatus.MATCHING))
        if self._finds_losses:
            pending = [node for name, node in self._nodes.items() if name not in self._outcomes]
            reports = await asyncio.gather(*(self._find_losses(node, pool) for node in pending))
            self._losses = [loss for report in reports for loss in report]
            for line in losses.format_losses(self._losses, fold):
                self._emit(PlaybookNotice(line, alarm=True), show=not self._confirm_losses)
            if self._losses and self._confirm_losses and not await self._confirm_losses(self._losses):
                self._error = GridtuiError(DECLINED, cause=Cause.DECLINED)

    async def _find_losses(self, node: Node, pool: Pool) -> list[PlaybookLoss]:
        """Fail the node if one of the playbooks would refuse it after the others have changed it."""
        variables = {**node.vars, **self._plan.extra} | ({"gridtui_undo": True} if self._plan.undo else {})
        roles = losses.select_roles(self._plan.playbooks, variables)
        if not roles:
            return []
        if self._plan.extra_files or [playbook.shipped for playbook in self._plan.playbooks] != [True]:
            variables["reboot_force"] = True  # it cannot be foreseen whether the node will reboot
        try:
            script = losses.build_script(roles, variables)
            done = await remote.run_as_root(node, await pool.connect(node), self._secret, script)
            if done.exit_status:
                reason = clean(done.stderr, 200) or f"exit status {done.exit_status}"
                return [losses.describe_failure(node, roles, reason)]
            login = "" if node.local else (await pool.locate(node)).user
            return losses.find_losses(node, roles, variables, done.stdout, [login, node.job_user or ""])
        except SshError as error:
            return [losses.describe_failure(node, roles, error.message)]
        except UsageError as error:
            self._fanout.record(PlaybookOutcome(node.name, PlaybookStatus.FAILED, error=str(error)))
            return []

    async def _find_matching(self, names: Sequence[str], playbooks: Sequence[Playbook]) -> None:
        async def find(node: Node) -> None:
            shipped = await self._drift.find_matching(node, playbooks)
            self._matching[node.name] = shipped | await self._manifests.find_matching(node)

        if self._plan.skip_matching is not False and not self._plan.undo:
            await asyncio.gather(*(find(self._nodes[name]) for name in names))

    async def _pending(self, names: Sequence[str], playbooks: Sequence[Playbook]) -> tuple[list[str], list[Playbook]]:
        """Drop the nodes and leading playbooks that match. Nodes that an earlier playbook touched are checked again."""
        touched = [name for name in names if self._reader.counts[name].touched]
        await until_stopped(self._find_matching(touched, playbooks), self._stop)
        remaining = [name for name in names if not self._matching.get(name, set()).issuperset(playbooks)]
        return remaining, list(
            dropwhile(lambda playbook: all(playbook in self._matching.get(name, ()) for name in remaining), playbooks)
        )

    # Batches

    async def _run_batches(self, parts: Sequence[tuple[str, ...]], ansible: str, folder: Path) -> None:
        self._is_batched = len(parts) > 1
        for number, batch in enumerate(parts, 1):
            if self._stop.count or self._error:
                return
            if len(parts) > 1:
                self._emit(BatchStarted(number, len(parts), batch))
            if not await self._run_wrapped_batch(batch, ansible, folder, number, last=number == len(parts)):
                return
            if len(parts) > 1 and any(
                self._outcomes[name].status in _FAILURES for name in self._outcomes.keys() & batch
            ):
                return

    async def _run_wrapped_batch(
        self, batch: Sequence[str], ansible: str, folder: Path, number: int, *, last: bool
    ) -> bool:
        """Run a batch inside its reboot and relay contexts. Return False if it was stopped before it started."""
        async with contextlib.AsyncExitStack() as stack:
            if self._around:
                await stack.enter_async_context(
                    self._around(batch, lambda text: self._emit(PlaybookNotice(text)), self._stop)
                )
            if self._stop.count:
                return False
            if self._settings.playbooks.warm:
                nodes = [self._nodes[name] for name in batch]
                await stack.enter_async_context(self._warm)
                await self._warm.enter_async_context(
                    relay.serve(nodes, self._settings.ssh, self._passphrase, self.run, folder)
                )
            await self._run_batch(batch, ansible, folder, number, last=last)
        return True

    async def _run_batch(self, batch: Sequence[str], ansible: str, folder: Path, number: int, *, last: bool) -> None:
        remaining = list(batch)
        for part, group in enumerate(_group_playbooks(_order_playbooks(self._plan))):
            names, playbooks = await self._pending(remaining, group)
            if self._stop.count:
                for name in remaining:
                    count = self._reader.counts[name]
                    if count.touched:
                        self._fanout.record(
                            summary.explain_outcome(
                                self._nodes[name],
                                count,
                                PlaybookStatus.CANCELLED,
                                error="stopped between two playbooks",
                            )
                        )
                return
            if not names:
                continue
            if not self._plan.check:
                await self._drift.forget([self._nodes[name] for name in names], playbooks)
            change = f"{self.run}-{part}" if part else self.run
            if playbooks[0].cuts and not self._plan.check and change not in self._changes:
                self._changes.append(change)
            reader = self._reader
            reader.begin(part)
            status = await self._run_ansible(names, playbooks, change, ansible, folder, f"{number}.{part}")
            if status and not reader.started and not self._stop.count:
                self._error = self._explain_exit(f"ansible-playbook exited with status {status} and no output")
                return
            failures = self._find_failures(names, status)
            if change in self._changes:
                failures |= await self._confirm_or_roll_back(names, failures, change, last=last)
            remaining = [name for name in remaining if name not in failures]
            await self._record_failures(failures.values())
            error = reader.find_other_failure()
            if error:
                self._error = GridtuiError(error)
                break
            # Only trailing shipped playbooks: a later user playbook may have changed what the others manage.
            shipped = list(takewhile(lambda playbook: playbook.shipped, reversed(playbooks)))
            await until_stopped(self._drift.remember(self._touched(set(names) - set(failures)), shipped), self._stop)
        else:
            await until_stopped(self._manifests.update(self._touched(remaining), self.run), self._stop)
        for name in remaining:
            self._fanout.record(self._success_outcome(name))

    def _touched(self, names: Iterable[str]) -> list[Node]:
        return [self._nodes[name] for name in names if self._reader.counts[name].touched]

    @contextlib.asynccontextmanager
    async def _build_environment(
        self, names: Sequence[str], folder: Path, work_directory: Path
    ) -> AsyncIterator[dict[str, str]]:
        """Yield Ansible's variables. They give its ssh the logins and keys that the user has already typed for."""
        nodes = [self._nodes[name] for name in names]
        strategy = self._plan.strategy or self._settings.playbooks.strategy
        with tempfile.TemporaryDirectory(prefix="gridtui-", dir=platform.get_short_temporary_directory()) as links:
            ssh, more = await asyncio.to_thread(
                invocation.share_masters, work_directory, nodes, self._settings.ssh, Path(links)
            )
            env = invocation.build_environment(folder, self.run, ssh, strategy=strategy) | more
            async with agent.serve(self._passphrase, os.environ.get("SSH_AUTH_SOCK")) as unlocked:
                yield (
                    env
                    | invocation.install_ssh_wrapper(folder, env)
                    | ({"SSH_AUTH_SOCK": unlocked} if unlocked else {})
                )

    async def _run_ansible(
        self, names: Sequence[str], playbooks: Sequence[Playbook], change: str, ansible: str, folder: Path, ident: str
    ) -> int:
        """Run ansible-playbook once and return its exit status."""
        plan = self._plan
        work_directory = folder / ident
        work_directory.mkdir(mode=0o700)
        limit = work_directory / "limit"
        limit.write_text("".join(f"{pattern}\n" for pattern in self._build_limit(names, playbooks)))
        sources = [self._build_variables(playbooks, change), *(plan.extra_sources or [plan.extra])]
        variables = [_to_file(source, work_directory / f"variables-{at}.json") for at, source in enumerate(sources)]
        self._refusal = None
        async with (
            self._build_environment(names, folder, work_directory) as env,
            remote.password_pipe(work_directory, self._secret) as secret,
            pauses.answer_questions(folder, self._confirm_pause, partial(setattr, self, "_refusal")),
        ):
            arguments = invocation.build_arguments(
                ansible,
                plan,
                [playbook.path for playbook in playbooks],
                self._sources,
                limit,
                variables,
                forks=invocation.choose_forks(len(names), plan.forks or self._settings.playbooks.forks),
                password=secret,
            )
            assert self._artefacts
            self._artefacts.write_plan(
                plan, list(self._nodes), self._sources, self._changes, arguments, invocation.strip_secrets(env)
            )
            self._process = AnsibleProcess(arguments, env, folder, ident)
            try:
                return await self._process.finish(self._on_event)
            finally:
                self._process = None
                if self._stop.count and not plan.check:
                    await self._terminate_tasks(names)

    async def _confirm_or_roll_back(
        self, names: Sequence[str], failures: Mapping[str, PlaybookOutcome], change: str, *, last: bool
    ) -> dict[str, PlaybookOutcome]:
        """Confirm the change on successful nodes and roll it back on failed ones. Return the failures."""
        counts = self._reader.counts
        plan = self._plan
        half_done = {name: outcome for name, outcome in failures.items() if counts[name].ok}
        succeeded = [self._nodes[name] for name in names if name not in failures]
        access = guard.GuardAccess(self._settings.ssh, self._secret, self._passphrase)
        if self._stop.count > 1:
            self._emit(PlaybookNotice(f"nodes will roll back unconfirmed changes within {plan.window:g} s"))
            return {}
        if plan.confirm or half_done:
            to_confirm = succeeded if plan.confirm else []
            outcomes = await guard.settle_batch(
                to_confirm, half_done, self._nodes, change, plan.window, access, self._emit
            )
            if plan.confirm:
                return self._add_counts(outcomes)
        else:
            outcomes = {}
        if last or not succeeded:
            self._emit(
                PlaybookNotice(
                    f"to keep the change, run `gridtui playbook confirm {self.run}` within {plan.window:g} s",
                    alarm=True,
                )
            )
            return self._add_counts(outcomes)
        return self._add_counts(
            outcomes | await guard.wait_for_confirmation(succeeded, change, plan.window, access, self._emit)
        )

    def _add_counts(self, outcomes: Mapping[str, PlaybookOutcome]) -> dict[str, PlaybookOutcome]:
        return {name: summary.add_counts(outcome, self._reader.counts[name]) for name, outcome in outcomes.items()}

    def _build_variables(self, playbooks: Sequence[Playbook], change: str) -> dict[str, object]:
        """Return gridtui's extra variables. The user's override them."""
        ours: dict[str, object] = {"gridtui_run": change}
        if any(playbook.cuts for playbook in playbooks):
            ours |= {"gridtui_window": round(self._plan.window), "gridtui_confirm": False, "gridtui_serial": "100%"}
        if self._plan.undo:
            ours["gridtui_undo"] = True
        down = [name for name, outcome in self._outcomes.items() if outcome.status is PlaybookStatus.UNREACHABLE]
        if down:
            ours["gridtui_unreachable"] = down  # a role that delegates need not wait for them again
        return ours

    def _build_limit(self, names: Sequence[str], playbooks: Sequence[Playbook]) -> list[str]:
        """A run on the whole inventory also covers `localhost` and hosts from `add_host`, as without `--limit`."""
        if self._is_batched or all(playbook.shipped for playbook in playbooks):
            return list(names)
        if self._inventory and self._inventory.nodes.keys() == self._nodes.keys():
            return ["all", "localhost", *(f"!{name}" for name in self._nodes.keys() - names)]
        return [*names, *["localhost"] * self._plan.with_localhost]

    async def _terminate_tasks(self, names: Sequence[str]) -> None:
        await self._warm.aclose()
        async with self._hold() as pool:
            nodes = [self._nodes[name] for name in names]
            grace = 0.0 if self._stop.count > 1 else STOP_GRACE
            for node, remaining in await remote.terminate_tasks(nodes, pool, self.run, grace, self._secret):
                self._emit(PlaybookNotice(remaining, node, alarm=True))

    # Outcomes

    def _find_failures(self, names: Sequence[str], status: int) -> dict[str, PlaybookOutcome]:
        """Return the outcomes of the nodes that did not complete the last Ansible process."""
        reader = self._reader
        failures = {}
        crash = None
        if status not in (0, 2, 4) and not self._stop.count:
            crash = self._explain_exit(f"Ansible exited with status {status}")
        for name in names:
            count = reader.counts[name]
            stats = reader.stats
            node_status = None
            error = ""
            cause = None
            if count.unreachable if stats is None else stats.dark.get(name):
                node_status = PlaybookStatus.UNREACHABLE
            elif bool(count.failed) if stats is None else stats.failures.get(name):
                node_status = PlaybookStatus.FAILED
            elif stats is None and self._stop.count:
                node_status = PlaybookStatus.CANCELLED
                error = "stopped in the middle of the playbook"
            elif name in reader.abandoned:
                node_status = PlaybookStatus.CANCELLED
                error = "stopped in the middle, because another node failed"
                cause = Cause.OTHER_NODE_FAILED
            elif crash:
                node_status = PlaybookStatus.FAILED
                error = str(crash)
                cause = crash.cause
            elif stats is None:
                node_status = PlaybookStatus.FAILED
                error = "Ansible exited in the middle of the playbook"
            if node_status:
                failures[name] = summary.explain_outcome(
                    self._nodes[name], count, node_status, error=error, cause=cause
                )
        return failures

    def _explain_exit(self, default: str) -> GridtuiError:
        """Return why the last Ansible process has exited by itself, before the end of its plays."""
        return self._refusal or GridtuiError(find_startup_error(self._reader.output) or default)

    async def _record_failures(self, outcomes: Collection[PlaybookOutcome]) -> None:
        """Add the causes that Ansible's messages hide, or give in the node's language."""
        diagnoses = [remote.Diagnosis()] * len(outcomes)
        if outcomes and not self._stop.count:
            async with self._hold() as pool:
                diagnoses = await asyncio.gather(
                    *(
                        remote.diagnose(self._nodes[outcome.node], pool, self._secret, outcome.evidence)
                        for outcome in outcomes
                    )
                )
        for outcome, diagnosis in zip(outcomes, diagnoses, strict=True):
            explained = summary.add_hint(outcome, diagnosis.hint)
            self._fanout.record(replace(explained, cause=diagnosis.cause or outcome.cause))

    def _success_outcome(self, name: str) -> PlaybookOutcome:
        count = self._reader.counts[name]
        if not count.touched and self._error:
            return PlaybookOutcome(name, PlaybookStatus.SKIPPED, error="nothing was run", cause=self._error.cause)
        if not count.touched:
            return PlaybookOutcome(name, PlaybookStatus.SKIPPED, error=NO_PLAY, cause=Cause.NOT_APPLICABLE)
        return summary.explain_outcome(
            self._nodes[name], count, PlaybookStatus.CHANGED if count.changed else PlaybookStatus.OK
        )

    def _skipped_outcome(self, name: str, reason: str, cause: Cause) -> PlaybookOutcome:
        if self._error:
            reason = "nothing was run"
            cause = Cause.STOPPED if self._stop.count else self._error.cause
        elif not self._stop.count:
            reason = "an earlier batch failed"
            cause = Cause.OTHER_NODE_FAILED
        return PlaybookOutcome(name, PlaybookStatus.SKIPPED, error=reason, cause=cause)

    def _emit(self, progress: PlaybookEvent, *, store: bool = True, show: bool = True) -> None:
        if self._artefacts and store:
            self._artefacts.write_event(progress)
        if self._on_progress and show:
            self._on_progress(progress)

    def _on_event(self, event: dict[str, Any]) -> None:
        assert self._artefacts
        stdout = event.get("stdout")
        if isinstance(stdout, str):
            self._artefacts.write_output(stdout)
        for progress in self._reader.feed(event):
            # Ansible's own warnings and errors quote values.
            self._emit(progress, store=not (self._artefacts.has_vault and isinstance(progress, PlaybookNotice)))
            guarded = guard.detect_guard_change(progress, self._plan.window)
            if guarded:
                self._emit(guarded)
        data = event.get("event_data")
        if isinstance(data, dict) and data.get("task_action") in _REBOOT_ACTIONS and not self._plan.check:
            self._mute_reboot(str(data.get("host")), str(event.get("event")))

    def _mute_reboot(self, name: str, event: str) -> None:
        """Mute a node while Ansible reboots it. After a stop request the reboot goes on, and monitors end the mute."""
        node = self._nodes.get(name)
        if not node:
            return
        mutes = self._mutes
        kind = MuteKind.REBOOTING
        try:
            if event == "runner_on_start":
                limit = str({**node.vars, **self._plan.extra}.get("reboot_seconds"))
                mutes.add(mutes.build_mutes([node], kind, int(limit) if limit.isdecimal() else REBOOT_TIMEOUT, ""))
            elif event in ("runner_on_ok", "runner_on_skipped"):
                # Not removed: it covers this outage until each monitor has confirmed the recovery.
                mutes.add([replace(mute, ended=time.time()) for mute in mutes.get(name) if mute.kind is kind])
            elif event in ("runner_on_failed", "runner_on_unreachable") and not self._stop.count:
                mutes.remove([name], [kind])
        except (StateError, UsageError) as error:
            self._emit(PlaybookNotice(f"cannot mute the reboot: {error.message}", name, alarm=True))

    # Password, lock and stop

    async def _get_password(self) -> None:
        """Prompt once if a node needs it, and verify on one node: a typo sent to the whole fleet could lock the account."""
        ask = self._ask
        plan = self._plan
        nodes = list(self._nodes.values())
        if plan.become_password:
            self._secret = await ask(become.QUESTION) if ask else None
            if self._secret is None:
                reason = "none was given" if ask else "prompting is not possible"
                raise UsageError(f"a sudo password is required, but {reason}", cause=Cause.NO_SUDO_PASSWORD)
            ask = become.answer_with(self._secret)
        elif not (ask or any(map(become.find_password, nodes))):
            return
        elif not (plan.become or await asyncio.to_thread(analysis.may_become, plan.playbooks)):
            nodes = [node for node in nodes if {**node.vars, **plan.extra}.get("ansible_become")]
        # Ansible prefers a password among the extra variables.
        nodes = [node for node in nodes if not become.find_password(replace(node, vars=plan.extra))]
        async with self._hold() as pool:
            secret, refusals = await remote.verify_password(nodes, pool, ask)
        self._secret = secret or self._secret
        if secret is None and any(not become.find_password(self._nodes[name]) for name in refusals):
            self._secret = None
            message = f"sudo: the password was refused on {next(iter(refusals))}; not tried on other nodes"
            self._error = GridtuiError(message, cause=Cause.WRONG_SUDO_PASSWORD)
            return
        for name, error in refusals.items():
            self._fanout.record(
                PlaybookOutcome(name, PlaybookStatus.FAILED, error=error, cause=Cause.WRONG_SUDO_PASSWORD)
            )

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        """Allow one run per inventory on this machine. A dry run needs no lock."""
        if self._plan.check:
            yield
            return
        with contextlib.ExitStack() as stack:
            try:
                stack.enter_context(lock(f"playbook-{self._inventory_id}"))
            except LockedError as error:
                raise LockedError(
                    f"another playbook run is using this inventory: {error.message}", hint=error.hint
                ) from None
            yield

    def _on_stop(self) -> None:
        process = self._process
        if process is None:
            return
        if self._stop.count == 1:
            process.interrupt()
            asyncio.get_running_loop().call_later(STOP_GRACE, process.terminate)
        else:
            process.terminate()


def _to_file(variables: Path | Mapping[str, object], path: Path) -> Path:
    if isinstance(variables, Path):
        return variables
    path.write_text(json.dumps(dict(variables), default=str))
    return path


def _order_playbooks(plan: PlaybookPlan) -> Sequence[Playbook]:
    """Keep the given order, but undo `base` last: the others need its user and packages."""
    return sorted(plan.playbooks, key=lambda playbook: plan.undo and playbook.shipped and playbook.path.stem == "base")


def _group_playbooks(playbooks: Sequence[Playbook]) -> list[tuple[Playbook, ...]]:
    """Group consecutive playbooks into one Ansible process. A guarded one runs alone, to be confirmed before the next."""
    parts: list[list[Playbook]] = []
    for playbook in playbooks:
        if parts and not playbook.cuts and not parts[-1][-1].cuts:
            parts[-1].append(playbook)
        else:
            parts.append([playbook])
    return [tuple(part) for part in parts]
