"""Provisions many nodes: first logins in threads, then the playbooks, then a readiness check.

A node's failure is reported in its outcome, and the other nodes continue.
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
from .fingerprints import verify_host_keys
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
from .state import NodeProvisioning, ProvisionCallbacks, ProvisionStopped, StepFailed
from .steps import STEPS, BootstrapSession, StepResult, become_root, log_in

_READY_TIMEOUT = 60.0


@renamed_keywords(told="on_progress", ended="on_result", vouch="confirm_host_keys")
class ProvisionRun:
    """One provisioning run. Call `finish` once. Raises UsageError for an invalid profile or unknown playbook.

    `sources` are the inventory files for Ansible. `on_progress` receives steps and `on_result` each outcome. `confirm_host_keys` confirms unknown host keys, and
    `ask` prompts for a key's passphrase.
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
        names = dict.fromkeys(name for node_run in self._node_runs.values() for name in node_run.profile.playbooks)
        self._fingerprints = fingerprints.load(plan.fingerprints) if plan.fingerprints else {}
        self._jumps = JumpHosts()
        self._stop = stop or Stop()
        self._stop.listen(self._on_stop)
        self._playbooks = PlaybookSteps(
            plan, {name: catalogue.find(name) for name in names}, sources, settings, ask, self._stop
        )

    async def finish(self) -> dict[str, ProvisionOutcome]:
        """Run all steps and return the outcomes in node order. Raises UsageError (no key), LockedError, StateError."""
        self._callbacks.loop = asyncio.get_running_loop()
        workers = ThreadPoolExecutor(max(1, min(self._plan.fanout, len(self._node_runs))), "provision")

        async def for_each(node_runs: Sequence[NodeProvisioning], work: Callable[[NodeProvisioning], None]) -> None:
            await asyncio.gather(*(_in_thread(workers, node_run, work) for node_run in node_runs))

        if not self._plan.dry_run:
            await asyncio.to_thread(playbooks.artefacts.require_space)
        # One run per controller. Each node's own lock excludes other controllers.
        with contextlib.nullcontext() if self._plan.dry_run else lock("provision"):
            try:
                await asyncio.to_thread(self._find_keys)
                for node_run in self._unfinished() if self._stop.count else ():
                    node_run.cancel()
                await self._open_jump_masters()
                await verify_host_keys(
                    self._unfinished(),
                    self._settings.ssh,
                    self._jumps,
                    self._fingerprints,
                    self._confirm_host_keys,
                    for_each,
                )
                await for_each(self._unfinished(), self._inspect)
                await self._confirm()
                await for_each(self._unfinished(), self._bootstrap)
                if not self._plan.dry_run:
                    await self._playbooks.run(self._unfinished())
                    await for_each(self._unfinished(), self._check_root)
                    await asyncio.gather(*(self._check_grid(node_run) for node_run in self._unfinished()))
                for node_run in self._unfinished():
                    node_run.succeed()
            finally:
                self._close_sessions()
                workers.shutdown(wait=False, cancel_futures=True)
                await self._playbooks.close()
        return {
            name: node_run.outcome or ProvisionOutcome(name, ProvisionStatus.SKIPPED, error=STOPPED)
            for name, node_run in self._node_runs.items()
        }

    async def _open_jump_masters(self) -> None:
        async def prepare(node_run: NodeProvisioning) -> None:
            try:
                await pool.open_jump_masters(node_run.node)
            except SshError as error:
                node_run.fail(CONTACT, error, 0.0)

        async with Pool(self._settings.ssh, ask=self._ask) as pool:
            await asyncio.gather(*map(prepare, self._unfinished()))

    def _unfinished(self) -> list[NodeProvisioning]:
        """The nodes that have no outcome yet."""
        return [node_run for node_run in self._node_runs.values() if node_run.outcome is None]

    def _find_keys(self) -> None:
        routes = RouteCache(self._settings.ssh)
        for node_run in self._unfinished():
            if node_run.node.local:
                text = "cannot provision the controller itself"
                node_run.fail(CONTACT, UsageError(text, hint="exclude it with -x"))
                continue
            node_run.node = override_login(node_run.node, node_run.profile.vars)
            try:
                route = routes.route(node_run.node)
            except SshError as error:
                node_run.fail(CONTACT, error)
                continue
            endpoint = route.endpoint
            place = "<vault>" if node_run.node.is_login_encrypted else f"{endpoint.host}:{endpoint.port}"
            node_run.record = state.load_record(node_run.node.name, place)
            node_run.node = replace(node_run.node, user=self._first_user(node_run, endpoint.user) or node_run.node.user)
            node_run.node = replace(node_run.node, identity=self._plan.identity or node_run.node.identity)
            node_run.key = keys.find_key(route, self._plan.key)

    def _first_user(self, node_run: NodeProvisioning, inventory_user: str) -> str:
        """Return `--user`, or the previous run's login if the inventory names the grid user."""
        if self._plan.user:
            return self._plan.user
        assert node_run.record
        return node_run.record.user if inventory_user == node_run.grid_user else ""

    def _inspect(self, node_run: NodeProvisioning) -> None:
        """Log in, and check everything that can be checked without a change. Blocks."""
        assert node_run.key
        assert node_run.record
        session = node_run.session = BootstrapSession(
            node_run.node, node_run.key, self._plan, self._settings.ssh, self._jumps
        )
        session.python = _named_python(node_run)
        if node_run.node.user in (None, node_run.record.user):
            session.method = node_run.record.method
        if self._stop.count:
            raise ProvisionStopped
        _run_step(node_run, session, CONTACT, log_in)
        if session.contact and session.contact.pinned:
            node_run.fingerprint = session.contact.pinned
        try:
            become_root(session)
        except GridtuiError:
            return  # the step `root` reports it
        try:
            self._playbooks.precheck(node_run)
        except GridtuiError as error:
            raise StepFailed(PRECHECK, error) from error

    async def _confirm(self) -> None:
        losses = [loss for node_run in self._unfinished() for loss in node_run.losses]
        is_stopped = self._stop.count > 0
        if losses and not is_stopped and self._confirm_losses and not await self._confirm_losses(losses):
            cause = Cause.STOPPED if self._stop.count else Cause.DECLINED  # Ctrl-C also ends the question
            for node_run in self._unfinished():
                node_run.finish(ProvisionStatus.SKIPPED, DECLINED, cause=cause)

    def _bootstrap(self, node_run: NodeProvisioning) -> None:
        """Run the steps before the playbooks. Blocks."""
        session = node_run.session
        assert session
        assert node_run.record
        for name, work in STEPS:
            if self._stop.count:
                raise ProvisionStopped
            _run_step(node_run, session, name, work)
        if self._plan.dry_run:
            self._playbooks.report_dry_run(node_run)
        elif session.root:
            user = node_run.node.user or session.root.contact.user
            node_run.record.store_login(session.info.machine, user, session.root.method)

    def _check_root(self, node_run: NodeProvisioning) -> None:
        """Run the checks that need root. Blocks."""
        session = node_run.session
        assert session
        checks = scripts.select_checks(scripts.ROOT_CHECKS, node_run.playbooks)
        node_run.report_progress(READY)
        try:
            session.reconnect()
            assert session.root
            done = session.root.run(scripts.build_check_command(checks), timeout=_READY_TIMEOUT, limit=65536)
        except GridtuiError as error:
            raise StepFailed(READY, error) from error
        _raise_if_failed(node_run, scripts.parse_failed_checks(checks, done.stdout))

    async def _check_grid(self, node_run: NodeProvisioning) -> None:
        """Run the grid user's checks, with key authentication and strict host keys."""
        if "base" not in node_run.profile.playbooks:
            node_run.finish_step(READY, StepState.OK, "reachable; no grid user to check")
            return
        started = time.monotonic()
        checks = scripts.select_checks(scripts.GRID_CHECKS, node_run.profile.playbooks)
        node = replace(node_run.node, user=node_run.grid_user)
        try:
            async with Pool(replace(self._settings.ssh, host_keys="strict"), ask=self._ask, fresh=True) as pool:
                connection = await pool.connect(node)
                done = await connection.run(scripts.build_check_command(checks), timeout=_READY_TIMEOUT, limit=65536)
            _raise_if_failed(node_run, scripts.parse_failed_checks(checks, done.stdout))
        except SshError as error:
            node_run.forget(["base"])
            node_run.fail(READY, error, time.monotonic() - started)
        except StepFailed as failure:
            node_run.fail(READY, failure.error, time.monotonic() - started)
        else:
            text = f"{node_run.grid_user} can log in; checked {', '.join(check.name for check in checks)}"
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
    """Run `work` for one node and turn its exception into the node's outcome."""
    node_run.started = node_run.started or time.monotonic()
    try:
        await asyncio.get_running_loop().run_in_executor(workers, work, node_run)
    except ProvisionStopped:
        node_run.cancel()
    except StepFailed as failure:
        node_run.fail(failure.step, failure.error, failure.seconds)
    except GridtuiError as error:
        node_run.fail(CONTACT, error)


def _run_step(
    node_run: NodeProvisioning, session: BootstrapSession, name: str, work: Callable[[BootstrapSession], StepResult]
) -> None:
    """Run and report one step. Raises StepFailed."""
    started = time.monotonic()
    session.on_progress = lambda text: node_run.report_progress(name, text)
    node_run.report_progress(name)
    try:
        done = work(session)
    except GridtuiError as error:
        raise StepFailed(name, error, time.monotonic() - started) from error
    changed = StepState.WOULD if node_run.dry_run else StepState.CHANGED
    node_run.finish_step(name, changed if done.changed else StepState.OK, done.text, time.monotonic() - started)


def _raise_if_failed(node_run: NodeProvisioning, failed: Sequence[tuple[scripts.ReadinessCheck, str]]) -> None:
    """Raise StepFailed if a check failed, and schedule its playbook to run again."""
    if not failed:
        return
    names = list(dict.fromkeys(check.playbook for check, _ in failed))
    node_run.forget(names)
    text = "; ".join(reason for _, reason in failed)
    hint = f"run provision again to reapply {', '.join(names)}"
    raise StepFailed(READY, GridtuiError(f"not ready: {clean(text, 600)}", hint=hint))


def _grid_user(node: Node) -> str:
    user = node.vars.get("base_user") or node.vars.get("gridtui_grid_user") or GRID_USER
    return user if isinstance(user, str) else GRID_USER


def _named_python(node_run: NodeProvisioning) -> str:
    value = node_run.variables.get("ansible_python_interpreter")
    return value if isinstance(value, str) and not value.startswith("auto") and "{" not in value else ""
