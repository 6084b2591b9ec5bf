"""Try logins and messages in a service's environment. A trial takes no samples, and changes no stored health or alert.

`run_trial` writes a request to a file. `gridtui doctor --trial FILE`, started like the service, replaces it with the result.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from ..._base import store
from ...errors import GridtuiError, LoginError, ShellError, SshError
from ...inventory import fold
from ...model import Node, clean
from ...settings import get_service_key
from ...ssh.errors import ForwardingRefused, HostKeyMissing, LoginDenied
from ..base import CliContext, run

if TYPE_CHECKING:
    from ...fleet.core import FleetCore

TIMEOUT = 60.0
"""Seconds for a command on a node."""
MAX_RUNTIME = 300
JUMP_HOST = "jump host "
"""How the name of a jump host begins. The names of nodes have no spaces."""


@dataclass(frozen=True, slots=True)
class Service:
    name: str
    install: str
    """The command that installs it."""
    start: Callable[[list[str]], str]
    """Runs gridtui in its environment with these arguments, and returns the error output."""
    jobs: bool = False
    mails: bool = False
    """Whether its output goes to a mail server."""
    argv: Sequence[str] = ()
    """The program and its global options, if they were read from the crontab."""


class TrialLogin(NamedTuple):
    """How one login went. The service may run an earlier release, which writes and reads only the first two fields."""

    outcome: str
    """`ok`, `keyless`, `untrusted`, `failed` or `down`."""
    reason: str = ""
    is_forwarding_refused: bool = False


@dataclass(slots=True)
class TrialResult:
    error: str = ""
    """Why the service cannot start."""
    logins: dict[str, TrialLogin] = field(default_factory=dict)
    """For each of `list_logins`."""
    receivers: dict[str, str] = field(default_factory=dict)
    """The label of each notification service, and why it did not get the message."""

    def select(self, outcome: str) -> list[str]:
        return [name for name, login in self.logins.items() if login.outcome == outcome]

    def list_problems(self, service: Service) -> Iterator[tuple[str, str]]:
        """Yield what keeps the service from doing its work, each with a fix. That some nodes are down does not."""
        if self.error:
            yield f"{service.name} cannot start: {self.error}", service.install
            return
        fixes = {
            "keyless": f"run this at a terminal, and accept the dedicated key: {service.install}",
            "untrusted": f"accept the host keys as `gridtui check` explains, then repeat: {service.install}",
        }
        reaches_no_node = all(name.startswith(JUMP_HOST) for name in self.select("ok"))
        for outcome in ("keyless", "untrusted", "failed", *["down"] * reaches_no_node):
            names = self.select(outcome)
            if names:
                text = f"{service.name} cannot log in to {fold(names)}: {self.logins[names[0]].reason}"
                yield text, fixes.get(outcome, "gridtui check")
        for label, error in self.receivers.items():
            if error:
                yield f"{service.name} cannot notify {label}: {error}", "correct the URL, or try again later"
        if not (self.receivers or service.mails):
            yield f"the alerts of {service.name} reach nobody", f"{service.install} --notify URL"


def run_trial(service: Service, send: bool = False, only: Sequence[str] = ()) -> TrialResult:
    """Try each login once, or `only` some. With `send`, also send a test message."""
    path = store.ensure_state_dir() / f"trial-{os.getpid()}.json"
    try:
        store.write_json(path, {"jobs": service.jobs, "send": send, "only": only})
        errors = service.start(["doctor", "--trial", str(path)])
        reply = store.read_json(path)
    finally:
        path.unlink(missing_ok=True)
    if "logins" not in reply:
        return TrialResult(clean(errors.strip()[-500:]) or "no result")
    logins = {name: TrialLogin(*login) for name, login in reply["logins"].items()}
    return TrialResult(reply["error"], logins, reply["receivers"])


def start_process(argv: Sequence[str], variables: Mapping[str, str], directory: str) -> str:
    """Run a command without the variables and terminal of this session, and return its error output."""
    from ...ssh.config import local_user

    environ = {"HOME": str(Path.home()), "LOGNAME": local_user(), **variables}
    try:
        done = subprocess.run(
            argv,
            env=environ,
            cwd=directory,
            input=b"",
            capture_output=True,
            check=False,
            start_new_session=True,
            timeout=MAX_RUNTIME,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return getattr(error, "strerror", None) or "timed out"
    return os.fsdecode(done.stderr)


def answer_trial(context: CliContext, path: Path) -> None:
    from ...monitor.notify import Outbox, services

    request = store.read_json(path)
    result = TrialResult()
    context.follows_move = True  # as the service does
    try:
        fleet = context.fleet(warn=False)
        outbox = Outbox(fleet.settings.notify)
        if request["jobs"] or not fleet.prometheus:
            logins = list_logins(fleet, request["jobs"])
            result.logins = run(_try_logins(fleet, {name: logins[name] for name in request["only"] or logins}))
        for receiver in outbox.services:
            if not receiver.tag:  # a test must not wake the person on call
                result.receivers[receiver.label] = (
                    services.send_test(receiver, outbox.settings.timeout) if request["send"] else ""
                )
    except GridtuiError as error:
        result.error = str(error)
    store.write_json(path, asdict(result))


def list_logins(fleet: FleetCore, jobs: bool) -> dict[str, Node]:
    """Return the logins that a service needs, by a name for messages: jump hosts, nodes and, with `jobs`, job logins."""
    from ...monitor.attestation import is_enrolled
    from ...ssh.route import RouteCache, build_jump_node

    routes = RouteCache(fleet.settings.ssh)
    logins = {}
    for name, node in fleet.nodes.items():
        if node.local or node.ping_only:
            continue
        with suppress(SshError):  # the node's login reports it
            hops = routes.route(node).jump
            for at, spec in enumerate(hops):
                hop = build_jump_node(spec, hops[:at], node)
                logins[f"{hop.name} {at + 1} of {name}" if hop.encrypted else hop.name] = hop
        logins[name] = node
        if node.for_jobs() is not node and (jobs or is_enrolled(name)):  # attestation uses the job login
            logins[f"{node.public('job_user')}@{name}"] = node.for_jobs()
    return logins


def _classify_error(error: SshError) -> TrialLogin:
    if isinstance(error, HostKeyMissing):
        return TrialLogin("untrusted", error.message)
    if isinstance(error, LoginDenied):
        return TrialLogin("keyless", error.message)
    if isinstance(error, ForwardingRefused):  # the key may be there from before it became a jump host
        outcome = "keyless" if get_service_key().exists() else "failed"
        return TrialLogin(outcome, error.message, is_forwarding_refused=True)
    is_rejected = isinstance(error, LoginError) and not error.retry
    if is_rejected or isinstance(error, ShellError):
        return TrialLogin("failed", error.message)
    return TrialLogin("down", error.message)


async def _try_logins(fleet: FleetCore, logins: Mapping[str, Node]) -> dict[str, TrialLogin]:
    from ...ssh import Pool
    from ...ssh.interactive import _has_ticket
    from ...ssh.route import RouteCache, build_jump_node

    routes = RouteCache(fleet.settings.ssh)
    other_methods = {"pkcs11", *["gssapi-with-mic"] * await _has_ticket()}

    async def has_credentials(node: Node) -> bool:
        route = await routes.find(node)
        offer = await pool.keys.offer(
            route.identities, certificates=route.certificates, only=route.identities_only, agent=route.agent
        )
        return bool(offer.pairs or other_methods & route.other_methods)

    async def try_login(node: Node) -> TrialLogin:
        try:
            hops = (await routes.find(node)).jump
            for step in (*(build_jump_node(spec, hops[:at], node) for at, spec in enumerate(hops)), node):
                if not await has_credentials(step):  # fail2ban would count the attempt
                    return TrialLogin("keyless", "no key works without your SSH agent")
            connection = await pool.connect(node)
            if node.name in fleet.nodes:  # a jump host need not run commands
                await connection.run("true", timeout=TIMEOUT)
        except SshError as error:
            return _classify_error(error)
        return TrialLogin("ok")

    async with Pool(fleet.settings.ssh, fresh=True) as pool:  # a master of this session would prove nothing
        return dict(zip(logins, await asyncio.gather(*map(try_login, logins.values())), strict=True))
