"""Provisions many nodes: first logins in threads, then the playbooks, then a readiness check.

A node's failure is reported in its outcome, and the other nodes continue.

A "node run" is the state of one node during the run, and its "record" is what earlier runs have stored about it. The
"grid user" is the account that runs jobs. A "loss" is something that works on a node now, and that a playbook takes
away. A node's "profile" lists its playbooks and their variables. Its "session" is its SSH connection, with the facts
that were found through it.

`_stop.count` is the number of the user's requests to stop, such as Ctrl-C.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

from .. import playbooks
from .._base.compat import renamed_keywords
from .._base.fanout import STOPPED, Stop
from .._base.store import lock
from ..errors import Cause, GridtuiError, SshError, UsageError
from ..inventory import override_login
from ..model import Node, clean
from ..playbooks.model import DECLINED, ConfirmLosses
from ..settings import Settings
from ..ssh import Pool
from ..ssh.keys import PassphrasePrompt
from ..ssh.route import RouteCache
from . import fingerprints, keys, scripts, state
from .fingerprints import ForEachNode, verify_host_keys
from .login import JumpHosts
from .model import (
    CONTACT,
    GRID_USER,
    PRECHECK,
    READY,
    ConfirmHostKeys,
    ProvisionOutcome,
    ProvisionPlan,
    ProvisionStatus,
    StepCallback,
    StepState,
)
from .playbook_steps import PlaybookSteps
from .profile import load
from .progress import NodeProvisioning, ProvisionCallbacks, ProvisionStopped, StepFailed
from .steps import STEPS, BootstrapSession, StepResult, become_root, log_in

_READY_TIMEOUT = 60.0


@renamed_keywords(told="on_progress", ended="on_result", vouch="confirm_host_keys")
class ProvisionRun:
    """One provisioning run. Call `finish` once. Raises UsageError for an invalid profile or unknown playbook.

    `sources` are the inventory files for Ansible. `on_progress` receives steps, and `on_result` each outcome.
    `confirm_host_keys` confirms unknown host keys, and `ask` prompts for a key's passphrase. `confirm_losses` asks
    the user to accept the losses; without it, they count as accepted.
    """

    def __init__(
        self,
        plan: ProvisionPlan,
        nodes: Sequence[Node],
        sources: Sequence[Path],
        settings: Settings,
        *,
        on_progress: StepCallback | None = None,
        on_result: Callable[[ProvisionOutcome], None] | None = None,
        confirm_host_keys: ConfirmHostKeys | None = None,
        ask: PassphrasePrompt | None = None,
        stop: Stop | None = None,
        confirm_losses: ConfirmLosses | None = None,
    ) -> None:
        self._confirm_losses = confirm_losses
        self._plan = plan
        self._settings = settings
        self._confirm_host_keys = confirm_host_keys
        self._ask = ask
        self._callbacks = ProvisionCallbacks(on_progress, on_result)

        profiles = load(plan.profile)
        catalogue = playbooks.read(settings.playbooks.paths)
        self._node_runs = {
            node.name: NodeProvisioning(node, profiles.select(node), _grid_user(node), self._callbacks, plan.dry_run)
            for node in nodes
        }
        self._fingerprints = fingerprints.load(plan.fingerprints) if plan.fingerprints else {}
        self._jumps = JumpHosts()
        self._stop = stop or Stop()
        self._stop.listen(self._on_stop)

        needed_playbooks: dict[str, playbooks.Playbook] = {}
        for node_run in self._node_runs.values():
            for name in node_run.profile.playbooks:
                if name not in needed_playbooks:
                    needed_playbooks[name] = catalogue.find(name)
        self._playbooks = PlaybookSteps(plan, needed_playbooks, sources, settings, ask, self._stop)

    async def finish(self) -> dict[str, ProvisionOutcome]:
        """Run all steps and return the outcomes in node order. Raises UsageError (no key), LockedError, StateError."""
        self._callbacks.loop = asyncio.get_running_loop()  # threads report their steps through this loop
        thread_count = max(1, min(self._plan.fanout, len(self._node_runs)))
        workers = ThreadPoolExecutor(thread_count, thread_name_prefix="provision")

        async def for_each(node_runs: Sequence[NodeProvisioning], work: Callable[[NodeProvisioning], None]) -> None:
            await asyncio.gather(*(_in_thread(workers, node_run, work) for node_run in node_runs))

        with contextlib.ExitStack() as stack:
            if not self._plan.dry_run:
                # The controller must have disk space for the files of the playbook runs.
                await asyncio.to_thread(playbooks.artefacts.require_space)
                # One run per controller. Each node's own lock excludes other controllers.
                stack.enter_context(lock("provision"))
            try:
                await self._run_all_steps(for_each)
            finally:
                self._close_sessions()
                workers.shutdown(wait=False, cancel_futures=True)
                await self._playbooks.close()

        return {
            name: node_run.outcome or ProvisionOutcome(name, ProvisionStatus.SKIPPED, error=STOPPED)
            for name, node_run in self._node_runs.items()
        }

    async def _run_all_steps(self, for_each: ForEachNode) -> None:
        """Take all nodes through each phase in turn. A node that has failed takes no part in the later ones."""
        await asyncio.to_thread(self._prepare_logins)
        if self._stop.count:
            # A cancelled node has its outcome, so the phases below find nothing to do.
            for node_run in self._unfinished():
                node_run.cancel()

        # Look at the nodes, without changing them.
        await self._open_jump_masters()
        await verify_host_keys(
            self._unfinished(), self._settings.ssh, self._jumps, self._fingerprints, self._confirm_host_keys, for_each
        )
        await for_each(self._unfinished(), self._inspect)
        await self._ask_about_losses()

        # Change them, or in a dry run report what would change.
        await for_each(self._unfinished(), self._bootstrap)
        if not self._plan.dry_run:
            await self._playbooks.run(self._unfinished())
            await for_each(self._unfinished(), self._check_root)
            await asyncio.gather(*(self._check_grid(node_run) for node_run in self._unfinished()))

        for node_run in self._unfinished():
            node_run.succeed()

    async def _open_jump_masters(self) -> None:
        """Open shared OpenSSH connections to the jump hosts that need them, for paramiko and Ansible to use later.

        These connections are processes in the background, so they stay open after the pool has closed.
        """

        async def open_for_node(pool: Pool, node_run: NodeProvisioning) -> None:
            try:
                await pool.open_jump_masters(node_run.node)
            except SshError as error:
                node_run.fail(CONTACT, error, seconds=0.0)

        async with Pool(self._settings.ssh, ask=self._ask) as pool:
            await asyncio.gather(*(open_for_node(pool, node_run) for node_run in self._unfinished()))

    def _unfinished(self) -> list[NodeProvisioning]:
        """Return the nodes that have no outcome yet."""
        return [node_run for node_run in self._node_runs.values() if node_run.outcome is None]

    def _prepare_logins(self) -> None:
        """Load each node's record, and choose its first login and the key. Blocks. Raises UsageError without a key."""
        routes = RouteCache(self._settings.ssh)
        for node_run in self._unfinished():
            if node_run.node.local:
                text = "cannot provision the controller itself"
                node_run.fail(CONTACT, UsageError(text, hint="exclude it with -x"))
                continue

            # A profile may set connection variables, such as ansible_port.
            node = override_login(node_run.node, node_run.profile.vars)
            node_run.node = node
            try:
                route = routes.route(node)
            except SshError as error:
                node_run.fail(CONTACT, error)
                continue

            endpoint = route.endpoint
            # The address tells nodes of the same name apart. An encrypted one must not go into the record's file name.
            place = "<vault>" if node.is_login_encrypted else f"{endpoint.host}:{endpoint.port}"
            node_run.record = state.load_record(node.name, place)
            user = self._first_user(node_run, endpoint.user) or node.user
            node_run.node = replace(node, user=user, identity=self._plan.identity or node.identity)
            node_run.key = keys.find_key(route, self._plan.key)

    def _first_user(self, node_run: NodeProvisioning, inventory_user: str) -> str:
        """Return the user to log in as, or "" for the one that the inventory or ssh_config names.

        `--user` wins. Suppose that an earlier run has logged in as `root`, and that the inventory now names the grid
        user, whom that run has created. Then this run logs in as `root` again.
        """
        if self._plan.user:
            return self._plan.user
        assert node_run.record
        return node_run.record.user if inventory_user == node_run.grid_user else ""

    def _inspect(self, node_run: NodeProvisioning) -> None:
        """Log in, become root, and check everything that can be checked without a change. Blocks.

        Sets `node_run.session`. Raises StepFailed, and ProvisionStopped after a stop request.
        """
        assert node_run.key
        assert node_run.record
        session = BootstrapSession(node_run.node, node_run.key, self._plan, self._settings.ssh, self._jumps)
        node_run.session = session
        session.python = _named_python(node_run)
        is_same_login_as_before = node_run.node.user in (None, node_run.record.user)  # None: ssh_config names it
        if is_same_login_as_before:
            session.method = node_run.record.method  # `sudo` or `su`, as in the previous run

        if self._stop.count:
            raise ProvisionStopped
        _run_step(node_run, session, CONTACT, log_in)
        if session.contact and session.contact.pinned:  # the login has added a host key with this fingerprint
            node_run.fingerprint = session.contact.pinned

        try:
            become_root(session)
        except GridtuiError:
            return  # the step `root` reports it
        try:
            self._playbooks.precheck(node_run)
        except GridtuiError as error:
            raise StepFailed(PRECHECK, error) from error

    async def _ask_about_losses(self) -> None:
        """Ask the user to accept what the playbooks take away. If the user declines, all nodes are skipped."""
        losses: list[playbooks.PlaybookLoss] = []
        for node_run in self._unfinished():
            losses += node_run.losses
        is_stopped = self._stop.count > 0
        if not losses or is_stopped or not self._confirm_losses:
            return
        if await self._confirm_losses(losses):
            return

        cause = Cause.STOPPED if self._stop.count else Cause.DECLINED  # Ctrl-C also ends the question
        for node_run in self._unfinished():
            node_run.finish(ProvisionStatus.SKIPPED, DECLINED, cause=cause)

    def _bootstrap(self, node_run: NodeProvisioning) -> None:
        """Run the steps before the playbooks: install the key, become root, and install Python. Blocks.

        Then store the login for later runs. A dry run reports which playbooks would run instead.
        """
        session = node_run.session
        assert session
        assert node_run.record
        for name, work in STEPS:
            if self._stop.count:
                raise ProvisionStopped
            _run_step(node_run, session, name, work)
        if self._plan.dry_run:
            self._playbooks.report_dry_run(node_run)
        elif session.root:  # the step `root` has set this shell
            user = node_run.node.user or session.root.contact.user
            machine_id = session.info.machine
            node_run.record.store_login(machine_id, user, session.root.method)

    def _check_root(self, node_run: NodeProvisioning) -> None:
        """Run the readiness checks that need root. Blocks. Raises StepFailed."""
        session = node_run.session
        assert session
        # `node_run.playbooks` lacks the profile's playbooks that were left out on this node, such as `firewall`.
        checks = scripts.select_checks(scripts.ROOT_CHECKS, node_run.playbooks)
        command = scripts.build_check_command(checks)
        node_run.report_progress(READY)
        try:
            session.reconnect()  # only if the connection was lost during the playbooks
            assert session.root
            done = session.root.run(command, timeout=_READY_TIMEOUT, limit=scripts.MAX_REPLY_BYTES)
        except GridtuiError as error:
            raise StepFailed(READY, error) from error
        _raise_if_failed(node_run, scripts.parse_failed_checks(checks, done.stdout))

    async def _check_grid(self, node_run: NodeProvisioning) -> None:
        """Log in as the grid user, with the key and strict host keys, and run that user's readiness checks."""
        if "base" not in node_run.profile.playbooks:  # the playbook that creates the grid user
            node_run.finish_step(READY, StepState.OK, "reachable; no grid user to check")
            return

        started = time.monotonic()
        checks = scripts.select_checks(scripts.GRID_CHECKS, node_run.profile.playbooks)
        command = scripts.build_check_command(checks)
        node = replace(node_run.node, user=node_run.grid_user)
        strict_settings = replace(self._settings.ssh, host_keys="strict")
        try:
            # With `fresh`, the pool logs in anew. A connection that is already open would prove nothing.
            async with Pool(strict_settings, ask=self._ask, fresh=True) as pool:
                connection = await pool.connect(node)
                done = await connection.run(command, timeout=_READY_TIMEOUT, limit=scripts.MAX_REPLY_BYTES)
            _raise_if_failed(node_run, scripts.parse_failed_checks(checks, done.stdout))
        except SshError as error:
            node_run.forget(["base"])  # the grid user cannot log in, so the next run must apply that playbook again
            node_run.fail(READY, error, time.monotonic() - started)
        except StepFailed as failure:
            node_run.fail(READY, failure.error, time.monotonic() - started)
        else:
            check_names = ", ".join(check.name for check in checks)
            text = f"{node_run.grid_user} can log in; checked {check_names}"
            node_run.finish_step(READY, StepState.OK, text, time.monotonic() - started)

    def _on_stop(self) -> None:
        """On the second stop request, close the connections that threads are blocked on."""
        if self._stop.count > 1:
            self._close_sessions()

    def _close_sessions(self) -> None:
        for node_run in self._node_runs.values():
            if node_run.session:
                node_run.session.close()
        self._jumps.close()


async def _in_thread(
    workers: ThreadPoolExecutor, node_run: NodeProvisioning, work: Callable[[NodeProvisioning], None]
) -> None:
    """Run `work` for one node in a thread, and turn its exception into the node's outcome."""
    node_run.started = node_run.started or time.monotonic()
    try:
        await asyncio.get_running_loop().run_in_executor(workers, work, node_run)
    except ProvisionStopped:
        node_run.cancel()
    except StepFailed as failure:
        node_run.fail(failure.step, failure.error, failure.seconds)
    except GridtuiError as error:  # it belongs to no step, as when a host key cannot be fetched
        node_run.fail(CONTACT, error)


def _run_step(
    node_run: NodeProvisioning, session: BootstrapSession, name: str, work: Callable[[BootstrapSession], StepResult]
) -> None:
    """Run and report one step. Raises StepFailed."""
    started = time.monotonic()
    session.on_progress = lambda text: node_run.report_progress(name, text)
    node_run.report_progress(name)
    try:
        result = work(session)
    except GridtuiError as error:
        raise StepFailed(name, error, time.monotonic() - started) from error

    if not result.changed:
        step_state = StepState.OK
    elif node_run.dry_run:
        step_state = StepState.WOULD
    else:
        step_state = StepState.CHANGED
    node_run.finish_step(name, step_state, result.text, time.monotonic() - started)


def _raise_if_failed(node_run: NodeProvisioning, failed: Sequence[tuple[scripts.ReadinessCheck, str]]) -> None:
    """Raise StepFailed if any readiness checks have `failed`, and make their playbooks run again next time.

    Each check comes with the reason for its failure.
    """
    if not failed:
        return
    names = list(dict.fromkeys(check.playbook for check, _ in failed))  # without duplicates
    node_run.forget(names)
    reasons = clean("; ".join(reason for _, reason in failed), 600)
    hint = "run provision again to reapply " + ", ".join(names)
    raise StepFailed(READY, GridtuiError(f"not ready: {reasons}", hint=hint))


def _grid_user(node: Node) -> str:
    """Return the name of the account that runs jobs on a node."""
    user = node.vars.get("base_user") or node.vars.get("gridtui_grid_user") or GRID_USER
    return user if isinstance(user, str) else GRID_USER


def _named_python(node_run: NodeProvisioning) -> str:
    """Return the interpreter that `ansible_python_interpreter` names, or "" if only Ansible can tell which it is."""
    value = node_run.variables.get("ansible_python_interpreter")
    if not isinstance(value, str):
        return ""
    is_discovered = value.startswith("auto")  # as in auto_silent
    is_template = "{" in value
    return "" if is_discovered or is_template else value
