"""Runs a plan on many nodes: batches, Ansible processes, confirmation, stopping and storing.

The nodes are split into "batches", which run one after the other. Within a batch, the playbooks are split into
"groups", and each group is one Ansible process. A node's failure is reported in the result, never raised.

Other terms:

    shipped    a playbook that comes with gridtui, as opposed to the user's own
    matching   a playbook that would change nothing on a node, and is skipped there (drift.py, manifests.py)
    loss       something that works on a node now, and that a playbook takes away (losses.py)
    cuts       a playbook "cuts the link" if it could lock us out. Its change is "guarded": the node rolls it back
               unless it is confirmed in time (guard.py)
    touched    a node for which Ansible has reported the result of at least one task
    check      `plan.check` is true for a dry run, and `plan.extra` has the variables of `-e`
    stop       the user's requests to stop, as with Ctrl-C. `stop.count` is 0 without any, 1 for a graceful stop, and
               more for an immediate one. `until_stopped(work, stop)` cancels the work at a request

`_fanout.record(outcome)` finishes a node: it stores the outcome in `_outcomes`, and passes it to `on_result`.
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
from itertools import dropwhile, takewhile
from pathlib import Path
from typing import TYPE_CHECKING, Any

from .._base import platform
from .._base.compat import renamed_keywords
from .._base.fanout import FanOut, Stop, until_stopped
from .._base.store import lock
from ..errors import Cause, GridtuiError, LockedError, SshError, StateError, UsageError
from ..inventory import become, fold
from ..model import Mute, MuteKind, Node, clean
from ..model.metrics import REBOOT_TIMEOUT
from ..monitor.health.mutes import get_team_key
from ..monitor.mutes import MuteStore
from ..settings import Settings, state_folder
from ..ssh import agent
from ..ssh.keys import PassphrasePrompt
from . import analysis, batches, drift, guard, invocation, losses, pauses, remote, summary
from .artefacts import RunWriter, new_id, require_space
from .events import AnsibleEventReader, find_startup_error
from .manifests import Manifests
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
_NORMAL_EXIT_STATUSES = (0, 2, 4)
"""The exit statuses of Ansible after its last play: all went well, a host has failed, a host was unreachable."""


@renamed_keywords(told="on_progress", ended="on_result")
class PlaybookRun:
    """One playbook run. Call `finish` once.

    `sources` are the inventory files for Ansible, and `hold` provides a connection pool. `on_progress` receives
    progress events, and `on_result` each outcome. `ask` prompts for the sudo password, and `passphrase` for a key's
    passphrase. `around` wraps each batch if a playbook reboots nodes. `find_losses=False` does not look for losses.

    Shipped playbooks are skipped only if the whole `inventory` is given. Without `confirm_losses`, losses are only
    notices. Without `confirm_pause`, a `pause` ends the run.
    """

    # These are set while `finish` prepares the run.
    _ansible: str
    """The path of ansible-playbook."""
    _scratch: Path
    """The run's private temporary directory."""
    _drift: drift.Drift
    """Finds the shipped playbooks that match. It compares digests that it has stored after earlier runs."""
    _manifests: Manifests
    """Finds the user's own playbooks that match. It reads notes that earlier runs have left on the nodes."""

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
        self.run = new_id()
        self._plan = plan
        self._nodes = {node.name: node for node in nodes}
        self._sources = invocation.list_inventory_sources(sources)
        self._inventory = inventory
        self._inventory_id = _identify_inventory(self._sources)
        self._settings = settings
        self._borrow_pool = hold
        self._finds_losses = find_losses

        self._on_progress = on_progress
        self._ask = ask
        self._passphrase = passphrase
        self._confirm_losses = confirm_losses
        self._confirm_pause = confirm_pause
        reboots_nodes = any(playbook.reboots for playbook in plan.playbooks) and not plan.check
        self._wrap_reboot_batch = around if reboots_nodes else None
        """The caller's `around`, which lets jobs finish before a reboot. None if not given, or if nothing reboots."""

        self._mutes = MuteStore(self._nodes)
        self.on_mute: Callable[[], object] = lambda: None
        """Called when the mute of a reboot has begun or ended."""
        self._reader = AnsibleEventReader(self._nodes)
        self._fanout = FanOut(nodes, skipped=self._skipped_outcome, on_result=on_result, stop=stop)
        self._outcomes = self._fanout.results
        """The outcomes of the nodes that have finished, by name."""
        self._matching: dict[str, set[Playbook]] = {}
        """The playbooks that can be skipped, by node."""
        self._losses: list[PlaybookLoss] = []
        self._changes: list[str] = []
        """The ids of the guarded changes so far."""
        self._error: GridtuiError | None = None
        """Why the whole run has ended early."""
        self._refusal: GridtuiError | None = None
        """Why a question ended the current Ansible process."""
        self._is_batched = False
        """Whether the run has more than one batch."""
        self._sudo_password: str | None = None
        """The sudo password that the user has typed."""
        self._warm_relay = contextlib.AsyncExitStack()
        """Holds the current batch's relay (see the package `warm`), so that a stop can close it early."""
        self._process: AnsibleProcess | None = None
        self._artefacts: RunWriter | None = None
        """Writes the files in which this run is stored: its plan, events, output and outcomes."""

        self._stop = self._fanout.stop
        """Counts the user's requests to stop. The first one is graceful, the second immediate."""
        self._stop.listen(self._on_stop)

    async def finish(self) -> PlaybookResult:
        """Run the plan and return the outcomes in node order.

        Raises UsageError (no playbook, Ansible or password), LockedError, or StateError if the run cannot be stored.
        """
        if not self._plan.playbooks:
            raise UsageError("no playbook to run")
        self._ansible = invocation.find_ansible()
        self._check_questions()
        sizes = self._choose_batch_sizes()
        # Splitting no nodes only validates the sizes. An invalid one must raise before we ask for a password.
        batches.split(nodes=(), sizes=sizes)
        await asyncio.to_thread(require_space)
        await until_stopped(self._get_password(), self._stop)

        runs_to_keep = self._settings.playbooks.keep
        with (
            self._locked(),
            RunWriter(self.run, runs_to_keep, has_vault=invocation.has_vault_password()) as artefacts,
            scratch_directory() as scratch,
        ):
            self._artefacts = artefacts
            self._scratch = scratch
            try:
                if not self._error:  # a refused sudo password has ended the run, which is stored all the same
                    await self._run(sizes)
            finally:
                outcomes = self._fanout.finish()  # nodes without an outcome count as skipped
                if not artefacts.has_plan:  # Ansible has never started
                    artefacts.write_plan(self._plan, list(self._nodes), self._sources, changes=(), command=(), env={})
                error = str(self._error or "")
                artefacts.write_outcomes(outcomes.values(), error)

        declined = self._error is not None and self._error.cause is Cause.DECLINED
        return PlaybookResult(self.run, artefacts.folder, outcomes, error, tuple(self._losses), declined=declined)

    def _check_questions(self) -> None:
        """Raise UsageError if a playbook is certain to ask a question that nobody can answer.

        Playbooks ask with `pause` and `vars_prompt`.
        """
        plan = self._plan
        if plan.extra_files:
            return  # `-e @FILE` may be encrypted, and have answers that we cannot see
        for playbook in plan.playbooks:
            # A partial run, as with `--tags`, may leave out a `pause`. So `has_tags` checks only `vars_prompt`.
            pauses.check_questions(playbook, plan.extra, can_ask=bool(self._confirm_pause), has_tags=plan.is_partial)

    def _choose_batch_sizes(self) -> tuple[str, ...]:
        """Return the plan's batch sizes, or else the default. No sizes mean all nodes at once. Raises UsageError."""
        plan = self._plan
        if plan.batches:
            return plan.batches
        if self._wrap_reboot_batch:  # nodes are rebooted, and `around` must get one batch at a time
            # The shipped playbook `reboot` takes its `serial` from the same variable.
            return batches.parse_value(plan.extra.get("reboot_batch", 1))
        if any(playbook.cuts for playbook in plan.playbooks) and not plan.check:
            return batches.default(len(self._nodes))  # one node, then a few, then the rest
        return ()

    async def _run(self, sizes: Sequence[str]) -> None:
        """Finish the nodes that need no Ansible, and run the others in batches of these sizes."""
        plan = self._plan
        # This digest covers the playbooks' files and all variables. Without it, no shipped playbook is skipped.
        inputs_digest = ""
        has_shipped = any(playbook.shipped for playbook in plan.playbooks)
        if self._inventory and has_shipped and not plan.check and not plan.undo:
            inputs_digest = await asyncio.to_thread(drift.digest_inputs, plan, self._inventory)

        async with self._borrow_pool() as pool:
            digests_file = state_folder() / f"drift-{self._inventory_id}.json"
            self._drift = drift.Drift(digests_file, inputs_digest, pool, self._sudo_password)
            self._manifests = Manifests(plan, pool, self._sudo_password)
            await until_stopped(self._precheck(pool), self._stop)

            # The first batch tries out the guarded changes before the other nodes get them. So begin with the nodes
            # that skip the fewest of the playbooks that cut the link.
            names = [node.name for node in self._list_unfinished()]
            names.sort(key=self._count_skipped_cuts)
            await self._run_batches(batches.split(names, sizes))

    def _list_unfinished(self) -> list[Node]:
        return [node for name, node in self._nodes.items() if name not in self._outcomes]

    def _count_skipped_cuts(self, name: str) -> int:
        """Return how many playbooks that cut the link are skipped on a node, because they match."""
        return sum(playbook.cuts for playbook in self._matching.get(name, ()))

    # Before Ansible starts

    async def _precheck(self, pool: Pool) -> None:
        """Finish the nodes that are unreachable or where all playbooks match. Then report the others' losses."""
        playbooks = self._plan.playbooks
        # Only the first playbook decides, because it may wake the nodes for the later ones.
        if analysis.needs_reachable_nodes(playbooks[0]):
            for outcome in await remote.find_unreachable(self._list_unfinished(), pool):
                self._fanout.record(outcome)

        await self._update_matching(self._list_unfinished(), playbooks)
        for name, matching in self._matching.items():
            if matching.issuperset(playbooks):
                self._fanout.record(PlaybookOutcome(name, PlaybookStatus.MATCHING))

        if self._finds_losses:
            await self._report_losses(pool)

    async def _report_losses(self, pool: Pool) -> None:
        """Find the losses on all unfinished nodes, and show them. If the user declines them, the run ends."""
        losses_of_nodes = await asyncio.gather(*(self._find_losses(node, pool) for node in self._list_unfinished()))
        for node_losses in losses_of_nodes:
            self._losses += node_losses
        if not self._losses:
            return

        for line in losses.format_losses(self._losses, fold):
            # `confirm_losses` shows them itself.
            self._emit(PlaybookNotice(line, alarm=True), show=not self._confirm_losses)
        if self._confirm_losses and not await self._confirm_losses(self._losses):
            self._error = GridtuiError(DECLINED, cause=Cause.DECLINED)

    async def _find_losses(self, node: Node, pool: Pool) -> list[PlaybookLoss]:
        """Return what the playbooks would take away from a node.

        If one of them would refuse the node, the node fails now, before the other playbooks have changed it.
        """
        plan = self._plan
        variables = self._merge_variables(node)
        if plan.undo:
            variables["gridtui_undo"] = True
        # These are names such as `ssh` or `undo ssh` for the shipped playbooks, and `reboot` if any playbook reboots.
        roles = losses.select_roles(plan.playbooks, variables)
        if not roles:  # we cannot foresee the losses of other playbooks
            return []

        # A node that needs no reboot now loses nothing by the role `reboot`, unless `reboot_force` is set. But another
        # playbook, or a variable in `-e @FILE`, may still cause a reboot. In those cases, assume that it happens.
        is_single_shipped = len(plan.playbooks) == 1 and plan.playbooks[0].shipped
        if plan.extra_files or not is_single_shipped:
            variables["reboot_force"] = True

        try:
            scripts = losses.build_scripts(roles, variables)
            connection = await pool.connect(node)
            output = b""
            for script in scripts:
                done = await remote.run_as_root(node, connection, self._sudo_password, script)
                if done.exit_status:
                    reason = clean(done.stderr, 200) or f"exit status {done.exit_status}"
                    return [losses.describe_failure(node, roles, reason)]
                output += done.stdout
            login = "" if node.local else (await pool.locate(node)).user
            our_logins = [login, node.job_user or ""]  # the accounts that have our key: for playbooks, and for jobs
            return losses.find_losses(node, roles, variables, output, logins=our_logins)
        except SshError as error:
            return [losses.describe_failure(node, roles, error.message)]
        except UsageError as error:  # a playbook would refuse this node
            self._fanout.record(PlaybookOutcome(node.name, PlaybookStatus.FAILED, error=str(error)))
            return []

    def _merge_variables(self, node: Node) -> dict[str, Any]:
        """Return a node's variables from the inventory, overridden by the plan's extra variables."""
        return {**node.vars, **self._plan.extra}

    async def _update_matching(self, nodes: Sequence[Node], playbooks: Sequence[Playbook]) -> None:
        """Find out which playbooks can be skipped on these nodes, and note them in `_matching`."""
        # None, the default, still skips shipped playbooks.
        if self._plan.skip_matching is False or self._plan.undo:
            return

        async def update(node: Node) -> None:
            shipped = await self._drift.find_matching(node, playbooks)
            own = await self._manifests.find_matching(node)
            self._matching[node.name] = shipped | own

        await asyncio.gather(*(update(node) for node in nodes))

    async def _drop_matching(
        self, names: Sequence[str], playbooks: Sequence[Playbook]
    ) -> tuple[list[str], list[Playbook]]:
        """Return the nodes and the playbooks that have to run.

        A node is dropped if all playbooks match there. A playbook is dropped if it matches on all remaining nodes, and
        no playbook before it has to run: such a playbook could change what it manages.
        """
        # An earlier playbook of this run may have changed what matches.
        await until_stopped(self._update_matching(self._list_touched(names), playbooks), self._stop)
        matching = {name: self._matching.get(name, set()) for name in names}
        needed_names = [name for name in names if not matching[name].issuperset(playbooks)]

        def matches_everywhere(playbook: Playbook) -> bool:
            return all(playbook in matching[name] for name in needed_names)

        return needed_names, list(dropwhile(matches_everywhere, playbooks))

    # Batches

    async def _run_batches(self, all_batches: Sequence[tuple[str, ...]]) -> None:
        """Run the batches in order, until a node fails or the run is stopped."""
        total = len(all_batches)
        self._is_batched = total > 1
        for number, batch in enumerate(all_batches, 1):
            if self._stop.count or self._error:
                return
            if self._is_batched:
                self._emit(BatchStarted(number, total, batch))

            has_started = await self._run_wrapped_batch(batch, number, is_last=number == total)
            if not has_started or self._has_failure(batch):
                return

    def _has_failure(self, names: Sequence[str]) -> bool:
        statuses = [self._outcomes[name].status for name in names if name in self._outcomes]
        return any(status in _FAILURES for status in statuses)

    async def _run_wrapped_batch(self, batch: Sequence[str], number: int, *, is_last: bool) -> bool:
        """Run a batch inside the caller's `around`. Return False if the run was stopped before the batch started.

        With the setting `playbooks.warm`, a "relay" serves the batch. It runs Ansible's modules in a Python that stays
        loaded on each node.
        """
        async with contextlib.AsyncExitStack() as stack:
            if self._wrap_reboot_batch:
                await stack.enter_async_context(self._wrap_reboot_batch(batch, self._emit_notice, self._stop))
            if self._stop.count:  # the request may have come while we waited for jobs to finish
                return False

            if self._settings.playbooks.warm:
                nodes = self._list_nodes(batch)
                # The relay has an exit stack of its own, so that `_terminate_tasks` can close it before the batch ends.
                await stack.enter_async_context(self._warm_relay)
                await self._warm_relay.enter_async_context(
                    relay.serve(nodes, self._settings.ssh, self._passphrase, self.run, self._scratch)
                )
            await self._run_batch(batch, number, is_last=is_last)
        return True

    async def _run_batch(self, batch: Sequence[str], number: int, *, is_last: bool) -> None:
        """Run each group of playbooks on the nodes of one batch, and record their outcomes.

        `number` counts the batches from 1. A node that fails takes no part in the later groups.
        """
        remaining = list(batch)  # the nodes that have not failed so far
        outside_error = ""  # the error of a host outside the run, such as localhost
        groups = _group_playbooks(_order_playbooks(self._plan))
        for part, group in enumerate(groups):
            names_to_run, playbooks = await self._drop_matching(remaining, group)
            if self._stop.count:
                self._record_stop_between_groups(remaining)
                return
            if not names_to_run:  # every node has failed, or has nothing to do in this group
                continue

            failures = await self._run_group(names_to_run, playbooks, number, part, is_last_batch=is_last)
            if failures is None:  # Ansible could not start, and `_error` says why
                return
            remaining = [name for name in remaining if name not in failures]
            await self._record_failures(failures.values())

            outside_error = self._reader.find_other_failure()
            if outside_error:
                self._error = GridtuiError(outside_error)
                break
            succeeded = [name for name in names_to_run if name not in failures]
            await self._remember_success(succeeded, playbooks)

        # Note the success on the nodes, so that the next run can skip the user's own playbooks.
        if not outside_error:
            await until_stopped(self._manifests.update(self._list_touched(remaining), self.run), self._stop)
        for name in remaining:
            self._fanout.record(self._success_outcome(name))

    async def _run_group(
        self, names: Sequence[str], playbooks: Sequence[Playbook], batch_number: int, part: int, *, is_last_batch: bool
    ) -> dict[str, PlaybookOutcome] | None:
        """Run a group of playbooks in one Ansible process, and confirm or roll back its guarded change.

        `part` counts the groups from 0. Return the outcomes of the nodes that have failed. If Ansible fails before its
        first play, that ends the whole run, and the result is None.
        """
        # A guarded change has the same id in all batches.
        change = f"{self.run}-{part}" if part else self.run
        if not self._plan.check:
            # Until they have succeeded, these playbooks must not count as matching.
            await self._drift.forget(self._list_nodes(names), playbooks)

        # A playbook that cuts the link is alone in its group.
        is_guarded = not self._plan.check and playbooks[0].cuts
        if is_guarded and change not in self._changes:
            self._changes.append(change)

        self._reader.begin(part)
        status = await self._run_ansible(names, playbooks, change, ident=f"{batch_number}.{part}")
        if status and not self._reader.started and not self._stop.count:
            self._error = self._explain_exit(f"ansible-playbook exited with status {status} and no output")
            return None

        failures = self._find_failures(names, status)
        if is_guarded:
            outcomes = await self._confirm_or_roll_back(names, failures, change, is_last_batch=is_last_batch)
            for name, outcome in outcomes.items():
                failures[name] = summary.add_counts(outcome, self._reader.counts[name])
        return failures

    async def _remember_success(self, names: Sequence[str], playbooks: Sequence[Playbook]) -> None:
        """Store the state of these nodes, so that the next run can skip the shipped playbooks."""
        # One of the user's own playbooks may have changed what an earlier shipped one manages. So only the shipped
        # playbooks at the end of the list count.
        trailing_shipped = list(takewhile(lambda playbook: playbook.shipped, reversed(playbooks)))
        await until_stopped(self._drift.remember(self._list_touched(names), trailing_shipped), self._stop)

    def _list_nodes(self, names: Iterable[str]) -> list[Node]:
        return [self._nodes[name] for name in names]

    def _list_touched(self, names: Iterable[str]) -> list[Node]:
        """Return those of the nodes for which Ansible has reported a result in this run."""
        return [self._nodes[name] for name in names if self._reader.counts[name].touched]

    # One Ansible process

    @contextlib.asynccontextmanager
    async def _build_environment(self, names: Sequence[str], work_directory: Path) -> AsyncIterator[dict[str, str]]:
        """Yield the environment variables for Ansible. They are valid during the block.

        They let Ansible's ssh use the logins that are already open, and the keys that the user has already unlocked.
        """
        nodes = self._list_nodes(names)
        strategy = self._plan.strategy or self._settings.playbooks.strategy
        with tempfile.TemporaryDirectory(prefix="gridtui-", dir=platform.get_short_temporary_directory()) as links:
            # A "master" is an ssh process that keeps a login open. Ansible's ssh finds the masters' sockets through
            # symbolic links in `links`, whose path must be short.
            ssh_settings, master_variables = await asyncio.to_thread(
                invocation.share_masters, work_directory, nodes, self._settings.ssh, Path(links)
            )
            env = invocation.build_environment(self._scratch, self.run, ssh_settings, strategy=strategy)
            env |= master_variables
            async with agent.serve(self._passphrase, os.environ.get("SSH_AUTH_SOCK")) as agent_socket:
                # The wrapper drops what a node's login shell prints before a command's output.
                env |= invocation.install_ssh_wrapper(self._scratch, env)
                if agent_socket:
                    env["SSH_AUTH_SOCK"] = agent_socket
                yield env

    async def _run_ansible(self, names: Sequence[str], playbooks: Sequence[Playbook], change: str, ident: str) -> int:
        """Run ansible-playbook once on these nodes, and return its exit status.

        `change` is the id under which the playbooks guard their change. `ident` names the directory for the files of
        this process. After a stop, this also ends the tasks that still run on the nodes.
        """
        plan = self._plan
        work_directory = self._scratch / ident
        work_directory.mkdir(mode=0o700)
        limit_file = work_directory / "limit"
        limit_file.write_text("".join(f"{pattern}\n" for pattern in self._build_limit(names, playbooks)))
        variable_files = self._write_variable_files(playbooks, change, work_directory)

        self._refusal = None
        async with (
            self._build_environment(names, work_directory) as env,
            remote.password_pipe(work_directory, self._sudo_password) as password_pipe,
            pauses.answer_questions(self._scratch, self._confirm_pause, self._on_refusal),
        ):
            arguments = invocation.build_arguments(
                self._ansible,
                plan,
                [playbook.path for playbook in playbooks],
                self._sources,
                limit_file,
                variable_files,
                forks=invocation.choose_forks(len(names), plan.forks or self._settings.playbooks.forks),
                password=password_pipe,
            )
            assert self._artefacts
            self._artefacts.write_plan(
                plan, list(self._nodes), self._sources, self._changes, arguments, invocation.strip_secrets(env)
            )

            self._process = AnsibleProcess(arguments, env, self._scratch, ident)
            try:
                return await self._process.finish(self._on_event)
            finally:
                self._process = None
                if self._stop.count and not plan.check:
                    await self._terminate_tasks(names)

    def _write_variable_files(self, playbooks: Sequence[Playbook], change: str, folder: Path) -> list[Path]:
        """Return the files of extra variables: gridtui's, then the user's. Write those that are not files yet."""
        # `extra_sources` has a file or a mapping for each `-e`, in order. Without any, `extra` has all variables.
        user_sources = self._plan.extra_sources or [self._plan.extra]
        sources: list[Path | Mapping[str, object]] = [self._build_variables(playbooks, change), *user_sources]
        paths = []
        for index, source in enumerate(sources):
            if isinstance(source, Path):
                path = source
            else:
                path = folder / f"variables-{index}.json"
                path.write_text(json.dumps(dict(source), default=str))
            paths.append(path)
        return paths

    def _build_variables(self, playbooks: Sequence[Playbook], change: str) -> dict[str, object]:
        """Return gridtui's extra variables. The user's override them. `change` is the id for a guarded change."""
        ours: dict[str, object] = {"gridtui_run": change}
        if any(playbook.cuts for playbook in playbooks):
            # gridtui forms the batches and confirms the change, so the playbook must do neither.
            ours |= {"gridtui_window": round(self._plan.window), "gridtui_confirm": False, "gridtui_serial": "100%"}
        if self._plan.undo:
            ours["gridtui_undo"] = True
        unreachable = [name for name, outcome in self._outcomes.items() if outcome.status is PlaybookStatus.UNREACHABLE]
        if unreachable:
            ours["gridtui_unreachable"] = unreachable  # a role that delegates need not wait for them again
        return ours

    def _build_limit(self, names: Sequence[str], playbooks: Sequence[Playbook]) -> list[str]:
        """Return the host patterns for Ansible's `--limit`, to run the playbooks on these nodes."""
        # Leave `localhost` out in batches, because its plays would run again in each one. Shipped playbooks have no
        # plays for it.
        if self._is_batched or all(playbook.shipped for playbook in playbooks):
            return list(names)

        if self._inventory and self._inventory.nodes.keys() == self._nodes.keys():
            # A run on the whole inventory also covers `localhost` and hosts from `add_host`, as without `--limit`.
            left_out = self._nodes.keys() - names
            exclusions = [f"!{name}" for name in left_out]
            return ["all", "localhost", *exclusions]
        if self._plan.with_localhost:  # the user has asked for those plays, although only some nodes are selected
            return [*names, "localhost"]
        return list(names)

    async def _terminate_tasks(self, names: Sequence[str]) -> None:
        """End the processes that a stopped Ansible has left on these nodes, and report where that fails."""
        await self._warm_relay.aclose()  # this ends the relay's own Python processes on the nodes
        async with self._borrow_pool() as pool:
            grace = 0.0 if self._stop.count > 1 else STOP_GRACE
            failures = await remote.terminate_tasks(self._list_nodes(names), pool, self.run, grace, self._sudo_password)
            for name, reason in failures:
                self._emit(PlaybookNotice(reason, name, alarm=True))

    # Guarded changes

    async def _confirm_or_roll_back(
        self, names: Sequence[str], failures: Mapping[str, PlaybookOutcome], change: str, *, is_last_batch: bool
    ) -> dict[str, PlaybookOutcome]:
        """Confirm a guarded change on the nodes that succeeded, and roll it back on those that failed.

        Without `plan.confirm`, confirming is left to the user. Return new outcomes for the nodes where a rollback was
        tried, and for those where the change was not confirmed.
        """
        plan = self._plan
        if self._stop.count > 1:  # an immediate stop leaves no time for either
            self._emit_notice(f"nodes will roll back unconfirmed changes within {plan.window:g} s")
            return {}

        # A node that has completed no task has nothing to roll back.
        half_done = {name: outcome for name, outcome in failures.items() if self._reader.counts[name].ok}
        succeeded = [self._nodes[name] for name in names if name not in failures]
        access = guard.GuardAccess(self._settings.ssh, self._sudo_password, self._passphrase)
        if plan.confirm:
            return await guard.settle_batch(succeeded, half_done, self._nodes, change, plan.window, access, self._emit)

        outcomes = {}
        if half_done:
            # With no nodes to confirm, this only rolls back the failed ones.
            outcomes = await guard.settle_batch([], half_done, self._nodes, change, plan.window, access, self._emit)
        if is_last_batch or not succeeded:  # no further batch follows, so we need not wait
            reminder = f"to keep the change, run `gridtui playbook confirm {self.run}` within {plan.window:g} s"
            self._emit(PlaybookNotice(reminder, alarm=True))
        else:
            # The next batch must wait for the user's decision.
            outcomes |= await guard.wait_for_confirmation(succeeded, change, plan.window, access, self._emit)
        return outcomes

    # Outcomes

    def _find_failures(self, names: Sequence[str], status: int) -> dict[str, PlaybookOutcome]:
        """Return the outcomes of the nodes that did not complete the last Ansible process, given its exit status."""
        crash = None
        if status not in _NORMAL_EXIT_STATUSES and not self._stop.count:
            crash = self._explain_exit(f"Ansible exited with status {status}")

        failures = {}
        for name in names:
            outcome = self._explain_failure(name, crash)
            if outcome:
                failures[name] = outcome
        return failures

    def _explain_failure(self, name: str, crash: GridtuiError | None) -> PlaybookOutcome | None:
        """Return a node's outcome if it did not complete the last Ansible process, and None if it did.

        `crash` is why Ansible has ended abnormally, if it has.
        """
        count = self._reader.counts[name]
        final_stats = self._reader.stats  # None if Ansible did not reach its end
        if final_stats is None:
            is_unreachable = count.unreachable
            has_failed = bool(count.failed)
        else:
            is_unreachable = bool(final_stats.dark.get(name))  # `dark` is Ansible's word for unreachable
            has_failed = bool(final_stats.failures.get(name))

        if is_unreachable:
            return self._build_outcome(name, PlaybookStatus.UNREACHABLE)
        if has_failed:
            return self._build_outcome(name, PlaybookStatus.FAILED)
        if final_stats is None and self._stop.count:
            return self._build_outcome(name, PlaybookStatus.CANCELLED, "stopped in the middle of the playbook")
        if name in self._reader.abandoned:
            error = "stopped in the middle, because another node failed"
            return self._build_outcome(name, PlaybookStatus.CANCELLED, error, Cause.OTHER_NODE_FAILED)
        if crash:
            return self._build_outcome(name, PlaybookStatus.FAILED, str(crash), crash.cause)
        if final_stats is None:
            return self._build_outcome(name, PlaybookStatus.FAILED, "Ansible exited in the middle of the playbook")
        return None

    def _build_outcome(
        self, name: str, status: PlaybookStatus, error: str = "", cause: Cause | None = None
    ) -> PlaybookOutcome:
        """Return an outcome with the node's task counts. Without `error`, its first failed task gives the reason."""
        return summary.explain_outcome(self._nodes[name], self._reader.counts[name], status, error=error, cause=cause)

    def _record_stop_between_groups(self, names: Sequence[str]) -> None:
        """Record as cancelled those of the nodes that have run a part of the playbooks."""
        for node in self._list_touched(names):
            outcome = self._build_outcome(node.name, PlaybookStatus.CANCELLED, "stopped between two playbooks")
            self._fanout.record(outcome)

    def _explain_exit(self, default: str) -> GridtuiError:
        """Return why the last Ansible process has exited by itself, before the end of its plays.

        That is a question that went unanswered, or else the error in its output, or else the text `default`.
        """
        return self._refusal or GridtuiError(find_startup_error(self._reader.output) or default)

    async def _record_failures(self, outcomes: Collection[PlaybookOutcome]) -> None:
        """Record the outcomes of failed nodes, each with a hint from a test on the node.

        The test finds causes that Ansible hides, or gives in another language. After a stop, it is skipped.
        """
        diagnoses = [remote.Diagnosis() for _ in outcomes]  # empty ones, which add nothing
        if outcomes and not self._stop.count:
            async with self._borrow_pool() as pool:
                tests = [
                    remote.diagnose(self._nodes[outcome.node], pool, self._sudo_password, outcome.evidence)
                    for outcome in outcomes
                ]
                diagnoses = await asyncio.gather(*tests)

        for outcome, diagnosis in zip(outcomes, diagnoses, strict=True):
            explained = summary.add_hint(outcome, diagnosis.hint)
            self._fanout.record(replace(explained, cause=diagnosis.cause or outcome.cause))

    def _success_outcome(self, name: str) -> PlaybookOutcome:
        """Return the outcome of a node that has not failed in its batch. It counts as skipped if it ran no task."""
        count = self._reader.counts[name]
        if not count.touched and self._error:
            return PlaybookOutcome(name, PlaybookStatus.SKIPPED, error="nothing was run", cause=self._error.cause)
        if not count.touched:
            return PlaybookOutcome(name, PlaybookStatus.SKIPPED, error=NO_PLAY, cause=Cause.NOT_APPLICABLE)
        status = PlaybookStatus.CHANGED if count.changed else PlaybookStatus.OK
        return self._build_outcome(name, status)

    def _skipped_outcome(self, name: str, reason: str, cause: Cause) -> PlaybookOutcome:
        """Return the outcome of a node that never started. `reason` and `cause` are those for a stopped run."""
        if self._error:
            reason = "nothing was run"
            cause = Cause.STOPPED if self._stop.count else self._error.cause
        elif not self._stop.count:
            reason = "an earlier batch failed"
            cause = Cause.OTHER_NODE_FAILED
        return PlaybookOutcome(name, PlaybookStatus.SKIPPED, error=reason, cause=cause)

    # Events

    def _emit_notice(self, text: str) -> None:
        self._emit(PlaybookNotice(text))

    def _emit(self, progress: PlaybookEvent, *, store: bool = True, show: bool = True) -> None:
        """Store an event with the run, and pass it to the caller's `on_progress`."""
        if self._artefacts and store:
            self._artefacts.write_event(progress)
        if self._on_progress and show:
            self._on_progress(progress)

    def _on_event(self, event: dict[str, Any]) -> None:
        """Handle one event of ansible-runner: store its output, report progress, and mute a node that reboots."""
        assert self._artefacts
        stdout = event.get("stdout")
        if isinstance(stdout, str):
            self._artefacts.write_output(stdout)

        for progress in self._reader.feed(event):
            # Ansible's own warnings and errors quote values, which may come from the vault.
            may_hold_secret = self._artefacts.has_vault and isinstance(progress, PlaybookNotice)
            self._emit(progress, store=not may_hold_secret)
            guard_change = guard.detect_guard_change(progress, self._plan.window)
            if guard_change:
                self._emit(guard_change)

        data = event.get("event_data")
        if isinstance(data, dict) and data.get("task_action") in _REBOOT_ACTIONS and not self._plan.check:
            self._mute_reboot(str(data.get("host")), str(event.get("event")))

    def _on_refusal(self, error: GridtuiError) -> None:
        self._refusal = error

    def _mute_reboot(self, name: str, event: str) -> None:
        """Silence the alerts for a node while Ansible reboots it. `event` is the kind of the reboot task's event."""
        node = self._nodes.get(name)
        if not node:
            return
        mutes = self._mutes
        try:
            if event == "runner_on_start":
                configured = str(self._merge_variables(node).get("reboot_seconds"))
                seconds = int(configured) if configured.isdecimal() else REBOOT_TIMEOUT
                mutes.add(mutes.build_mutes([node], MuteKind.REBOOTING, seconds, comment=""))
            elif event in ("runner_on_ok", "runner_on_skipped"):
                # The mute is ended but not removed: it covers this outage until each monitor has seen the recovery.
                # Without `is_shared`, the end is delivered to a team's watcher.
                if current := self._find_latest_reboot(name):
                    mutes.add([replace(current, ended=time.time(), is_shared=False)])
            elif event in ("runner_on_failed", "runner_on_unreachable") and not self._stop.count:
                # After a stop request the mute stays instead: the reboot goes on, and the monitors end the mute.
                failed = self._find_latest_reboot(name)
                if failed:
                    mutes.remove_if(lambda mute: get_team_key(mute) == get_team_key(failed))
        except (StateError, UsageError) as error:
            self._emit(PlaybookNotice(f"cannot mute the reboot: {error.message}", name, alarm=True))
        self.on_mute()

    def _find_latest_reboot(self, name: str) -> Mute | None:
        """Return the mute of a node's latest planned reboot. Those of earlier ones stay stored for a day."""
        self._mutes.refresh()
        reboots = [mute for mute in self._mutes.get(name) if mute.kind is MuteKind.REBOOTING]
        return max(reboots, key=lambda mute: mute.since, default=None)

    # Password, lock and stop

    async def _get_password(self) -> None:
        """Ask for the sudo password once, if the plan says so or a node needs it, and test it. Raises UsageError.

        Passwords from the inventory are tested too. `become` is Ansible's word for running as root.
        """
        plan = self._plan
        ask = self._ask
        nodes = list(self._nodes.values())
        if plan.become_password:
            self._sudo_password = await self._require_password()
            ask = become.answer_with(self._sudo_password)  # repeats that answer instead of prompting again
        else:
            has_stored_password = any(become.find_password(node) for node in nodes)
            if not ask and not has_stored_password:
                return  # there is no password to test, and no way to get one
            all_may_use_sudo = plan.become or await asyncio.to_thread(analysis.may_become, plan.playbooks)
            if not all_may_use_sudo:
                nodes = [node for node in nodes if self._merge_variables(node).get("ansible_become")]

        # Ansible prefers a password among the extra variables, so then there is nothing to verify.
        # `find_password` reads a node's variables, so it gets a copy of the node that has only the extra ones.
        nodes = [node for node in nodes if not become.find_password(replace(node, vars=plan.extra))]
        await self._verify_password(nodes, ask)

    async def _require_password(self) -> str:
        """Prompt for the sudo password. Raises UsageError if there is no answer."""
        secret = await self._ask(become.QUESTION) if self._ask else None
        if secret is None:
            reason = "none was given" if self._ask else "prompting is not possible"
            raise UsageError(f"a sudo password is required, but {reason}", cause=Cause.NO_SUDO_PASSWORD)
        return secret

    async def _verify_password(self, nodes: Sequence[Node], ask: become.Ask | None) -> None:
        """Test sudo on these nodes, and fail those that refuse their password.

        A typed password is tried on one node first, because a typo sent to the whole fleet could lock the account.
        If that node refuses it, the whole run ends.
        """
        async with self._borrow_pool() as pool:
            # `accepted` is the typed password if any node took it. `refusals` has the error of each node that refused.
            accepted, refusals = await remote.verify_password(nodes, pool, ask)
        self._sudo_password = accepted or self._sudo_password

        # A node without a password in the inventory has refused the typed one.
        if accepted is None and any(not become.find_password(self._nodes[name]) for name in refusals):
            first_node = next(iter(refusals))
            message = f"sudo: the password was refused on {first_node}; not tried on other nodes"
            self._error = GridtuiError(message, cause=Cause.WRONG_SUDO_PASSWORD)
            self._sudo_password = None
            return

        for name, error in refusals.items():
            outcome = PlaybookOutcome(name, PlaybookStatus.FAILED, error=error, cause=Cause.WRONG_SUDO_PASSWORD)
            self._fanout.record(outcome)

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
        """Interrupt Ansible at the first request to stop. Terminate it at the second, or after `STOP_GRACE`."""
        process = self._process
        if process is None:
            return
        if self._stop.count == 1:
            process.interrupt()
            asyncio.get_running_loop().call_later(STOP_GRACE, process.terminate)
        else:
            process.terminate()


def _identify_inventory(sources: Sequence[str]) -> str:
    """Return a short digest of the inventory's paths. It names the inventory's lock and its file of digests."""
    paths = "\n".join(sources).encode("utf-8", "surrogateescape")
    return hashlib.sha256(paths).hexdigest()[:16]


def _order_playbooks(plan: PlaybookPlan) -> Sequence[Playbook]:
    """Keep the given order. In an undo, the playbook `base` goes last: the others need its user and packages."""
    if not plan.undo:
        return plan.playbooks
    base = [playbook for playbook in plan.playbooks if playbook.shipped and playbook.path.stem == "base"]
    others = [playbook for playbook in plan.playbooks if playbook not in base]
    return others + base


def _group_playbooks(playbooks: Sequence[Playbook]) -> list[tuple[Playbook, ...]]:
    """Group consecutive playbooks that can share one Ansible process.

    A playbook that cuts the link runs alone, so that its change is confirmed before the next one starts.
    """
    groups: list[list[Playbook]] = []
    previous = None
    for playbook in playbooks:
        if previous is None or previous.cuts or playbook.cuts:
            groups.append([])
        groups[-1].append(playbook)
        previous = playbook
    return [tuple(group) for group in groups]
