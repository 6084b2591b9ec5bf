"""Try logins and messages in a service's environment. A trial takes no samples, and changes no stored health or alert.

`run_trial` writes a request to a file. `gridtui doctor --trial FILE`, started like the service, replaces it with the
result.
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
"""Seconds for a whole trial."""
JUMP_HOST = "jump host "
"""How the name of a jump host begins. The names of nodes have no spaces."""


@dataclass(frozen=True, slots=True)
class Service:
    """An unattended gridtui that can be given a trial: a line in the crontab, or a systemd unit."""

    name: str
    install: str
    """The command that installs it."""
    start: Callable[[list[str]], str]
    """Runs gridtui in its environment with these arguments, and returns the error output."""
    jobs: bool = False
    """Whether it also starts jobs, and so needs the job logins."""
    mails: bool = False
    """Whether its output goes to a mail server."""
    argv: Sequence[str] = ()
    """The program and its global options, if they were read from the crontab."""


class TrialLogin(NamedTuple):
    """How one login went. The service may run an earlier release, which writes and reads only the first two fields."""

    outcome: str
    """One of these words:

    - `ok`
    - `keyless`: the service has no key that works. gridtui can offer a dedicated one.
    - `untrusted`: the host key is unknown.
    - `failed`: the node answers, but refuses for another reason.
    - `down`: the node cannot be reached now.
    """
    reason: str = ""
    is_forwarding_refused: bool = False


@dataclass(slots=True)
class TrialResult:
    """What a trial has found out about a service's logins and messages."""

    error: str = ""
    """Why the service cannot start."""
    logins: dict[str, TrialLogin] = field(default_factory=dict)
    """How each login went, by the names of `list_logins`."""
    receivers: dict[str, str] = field(default_factory=dict)
    """By the label of each receiver of alerts, why it did not get the test message. It is empty without an error."""

    def select(self, outcome: str) -> list[str]:
        """Return the names of the logins that had this outcome."""
        return [name for name, login in self.logins.items() if login.outcome == outcome]

    def list_problems(self, service: Service) -> Iterator[tuple[str, str]]:
        """Yield each problem that keeps the service from doing its work, with its fix.

        Nodes that are down are a problem only if no node at all can be reached.
        """
        if self.error:
            yield f"{service.name} cannot start: {self.error}", service.install
            return
        fixes = {
            "keyless": f"run this at a terminal, and accept the dedicated key: {service.install}",
            "untrusted": f"accept the host keys as `gridtui check` explains, then repeat: {service.install}",
        }
        bad_outcomes = ["keyless", "untrusted", "failed"]
        reaches_no_node = all(name.startswith(JUMP_HOST) for name in self.select("ok"))
        if reaches_no_node:
            bad_outcomes.append("down")
        for outcome in bad_outcomes:
            names = self.select(outcome)
            if names:
                reason = self.logins[names[0]].reason
                text = f"{service.name} cannot log in to {fold(names)}: {reason}"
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

    if "logins" not in reply:  # the file still has our request
        last_errors = clean(errors.strip()[-500:])
        return TrialResult(error=last_errors or "no result")
    logins = {name: TrialLogin(*login) for name, login in reply["logins"].items()}
    return TrialResult(reply["error"], logins, reply["receivers"])


def start_process(argv: Sequence[str], variables: Mapping[str, str], directory: str) -> str:
    """Run a command as a service would: without this session's terminal, and with `variables` as its environment.

    Return its error output, or else why it could not be started or did not finish.
    """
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
    """The service's side of a trial: read the request in `path`, carry it out, and write the result there."""
    from ...monitor.notify import Outbox, services

    request = store.read_json(path)
    result = TrialResult()
    # If the inventory has moved, the service reads it from its new place. The trial must do the same.
    context.follows_move = True
    try:
        fleet = context.fleet(warn=False)
        outbox = Outbox(fleet.settings.notify)
        needs_logins = request["jobs"] or not fleet.prometheus  # monitoring through Prometheus needs no SSH
        if needs_logins:
            logins = list_logins(fleet, request["jobs"])
            names = request["only"] or list(logins)
            result.logins = run(_try_logins(fleet, {name: logins[name] for name in names}))

        for receiver in outbox.services:  # the receivers of alerts
            # A receiver with a tag is for escalations or heartbeats. A test must not wake the person on call.
            if receiver.tag:
                continue
            send_error = services.send_test(receiver, outbox.settings.timeout) if request["send"] else ""
            result.receivers[receiver.label] = send_error
    except GridtuiError as error:
        result.error = str(error)
    store.write_json(path, asdict(result))


def list_logins(fleet: FleetCore, jobs: bool) -> dict[str, Node]:
    """Return the logins that a service needs, each by a name for messages.

    These are the jump hosts (`jump host gate`), the nodes (`web1`) and, with `jobs`, the separate logins that run jobs
    (`grid@web1`). The names contain no value that is encrypted in the inventory.
    """
    from ...monitor.attestation import is_enrolled
    from ...ssh.route import RouteCache

    routes = RouteCache(fleet.settings.ssh)
    logins = {}
    for name, node in fleet.nodes.items():
        if node.local or node.ping_only:
            continue
        with suppress(SshError):  # if the route is invalid, trying the node's own login reports that
            for number, hop in enumerate(_list_jump_hosts(node, routes.route(node).jump), start=1):
                # All encrypted hops are named `jump host`. Tell them apart, as in `jump host 2 of web1`.
                label = f"{hop.name} {number} of {name}" if hop.encrypted else hop.name
                logins[label] = hop
        logins[name] = node

        job_login = node.for_jobs()  # the node itself, unless jobs have another user
        # The TPM attestation of an enrolled node uses the job login too.
        if job_login is not node and (jobs or is_enrolled(name)):
            printable_user = node.public("job_user")
            logins[f"{printable_user}@{name}"] = job_login
    return logins


def _list_jump_hosts(node: Node, hops: tuple[str, ...]) -> Iterator[Node]:
    """Yield a login for each entry of a node's ProxyJump. Each is reached through those before it."""
    from ...ssh.route import build_jump_node

    for index, hop in enumerate(hops):
        yield build_jump_node(hop, before=hops[:index], after=node)


def _classify_error(error: SshError) -> TrialLogin:
    """Return the outcome of a login that has failed with this error."""
    if isinstance(error, HostKeyMissing):
        return TrialLogin("untrusted", error.message)
    if isinstance(error, LoginDenied):
        return TrialLogin("keyless", error.message)
    if isinstance(error, ForwardingRefused):
        # The jump host may have got the dedicated key while it was only a node, and so without the right to forward.
        # `keyless` makes gridtui offer the key again.
        has_dedicated_key = get_service_key().exists()
        outcome = "keyless" if has_dedicated_key else "failed"
        return TrialLogin(outcome, error.message, is_forwarding_refused=True)
    is_rejected = isinstance(error, LoginError) and not error.retry  # another try would not help
    if is_rejected or isinstance(error, ShellError):
        return TrialLogin("failed", error.message)
    return TrialLogin("down", error.message)


async def _try_logins(fleet: FleetCore, logins: Mapping[str, Node]) -> dict[str, TrialLogin]:
    """Try all logins at once, and return how each went. A login for which we have no key is not attempted."""
    from ...ssh import Pool
    from ...ssh.interactive import has_ticket
    from ...ssh.route import RouteCache

    routes = RouteCache(fleet.settings.ssh)
    # These are the SSH methods that can log in although we have no key file and no agent.
    methods_without_key = {"pkcs11"}  # a smart card
    if await has_ticket():  # of Kerberos
        methods_without_key.add("gssapi-with-mic")

    async def has_credentials(pool: Pool, node: Node) -> bool:
        """Whether we have a key for the node, or its ssh_config enables one of `methods_without_key`."""
        route = await routes.find(node)
        offer = await pool.keys.offer(
            route.identities, certificates=route.certificates, only=route.identities_only, agent=route.agent
        )
        has_key = bool(offer.pairs)
        return has_key or bool(methods_without_key & route.other_methods)

    async def try_login(pool: Pool, node: Node) -> TrialLogin:
        try:
            route = await routes.find(node)
            for host in (*_list_jump_hosts(node, route.jump), node):
                if not await has_credentials(pool, host):  # fail2ban would count the attempt
                    return TrialLogin("keyless", "no key works without your SSH agent")
            connection = await pool.connect(node)
            if node.name in fleet.nodes:  # a jump host need not run commands
                await connection.run("true", timeout=TIMEOUT)
        except SshError as error:
            return _classify_error(error)
        return TrialLogin("ok")

    async with Pool(fleet.settings.ssh, fresh=True) as pool:  # reusing a connection of this session proves nothing
        results = await asyncio.gather(*(try_login(pool, node) for node in logins.values()))
        return dict(zip(logins, results, strict=True))
