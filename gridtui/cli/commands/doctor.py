"""`gridtui doctor`: check this machine's setup and the nodes' job limits, and suggest fixes."""

from __future__ import annotations

import contextlib
import os
import re
import resource
import shlex
import shutil
import sys
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

import click

from ..._base import libraries
from ...errors import GridtuiError, HostKeyError, LoginError, PingError, ShellError, SshError, StateError
from ...model import clean
from ...model.engines import SSH_ENGINE, is_scheduler
from .. import exits, output
from ..base import CliContext, as_json, run, subcommand
from ..fixes import complete_hint, format_command

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from ...model import Node
    from ...monitor.health.report import BlindSpot
    from ...monitor.prometheus.reader import PrometheusReader
    from ...settings import Settings
    from ...ssh.route import Route
    from ..service.trial import Service

NODE_TIMEOUT = 60.0
DESCRIPTORS_PER_NODE = 2
DESCRIPTORS_SPARE = 64
_ENGINE_FIXES = {
    "slurm": "set jobs.slurm.login to a node where sinfo works, or: gridtui playbook run slurm",
    "htcondor": "set jobs.htcondor.login to a node where condor_q works, or: gridtui playbook run htcondor",
    "kubernetes": "check [jobs.kubernetes] in the settings, and: kubectl get nodes",
}


@dataclass(frozen=True, slots=True)
class SetupFinding:
    """The result of one setup check. `needed` is False if only some features depend on it."""

    name: str
    ok: bool
    text: str
    fix: str = ""
    needed: bool = True


@subcommand("doctor")
@as_json
@click.option("--trial", type=click.Path(exists=True, path_type=Path), hidden=True, allow_from_autoenv=False)
def command(context: CliContext, as_json: bool, trial: Path | None) -> int:
    """Check this machine's setup and the nodes' job limits, and print a fix for each problem.

    Exits with 1 if a requirement is missing. Problems that affect only some features are marked `note`.
    """
    if trial:
        from ..service.trial import answer_trial

        answer_trial(context, trial)
        return exits.OK
    findings = list(_check_setup(context))
    missing = any(not finding.ok and finding.needed for finding in findings)
    if as_json:
        # `mend` is the released name of `fix`.
        entries = [asdict(finding) | {"mend": finding.fix} for finding in findings]
        output.document({"schema": 1, "ok": not missing, "findings": entries})
        return exits.FAILED if missing else exits.OK
    for finding in findings:
        word, style = ("ok", "green") if finding.ok else ("MISSING", "red") if finding.needed else ("note", "yellow")
        mark = output.styled(f"{word:<8}", style)
        output.data(f"{mark}{finding.name:<18} {finding.text}")
        if finding.fix and not finding.ok:
            output.data(f"{'':27}fix: {finding.fix}")
    return exits.FAILED if missing else exits.OK


def _check_setup(context: CliContext) -> Iterator[SetupFinding]:
    yield _check_python()
    yield from _check_libraries()
    settings = None
    nodes = 0
    route = None
    fleet = None
    try:
        settings = context.settings()
        if context.warnings:
            yield SetupFinding("settings", False, "; ".join(context.warnings), "edit the file", needed=False)
        else:
            yield SetupFinding("settings", True, "readable")
    except GridtuiError as error:
        yield SetupFinding("settings", False, str(error), "edit the file, or pass another with -c")
    try:
        from ...fleet.core import FleetCore
        from ...settings import Settings

        fleet = FleetCore.open(context.sources, settings or Settings())
        nodes = len(fleet.nodes)
        route = _route(fleet)
        if fleet.inventory.sources:
            where = ", ".join(str(source) for source in fleet.inventory.sources)
            yield SetupFinding("inventory", True, f"{nodes} nodes from {where}")
        elif not fleet.prometheus:
            yield SetupFinding(
                "inventory",
                False,
                "none found: only this machine is shown",
                "pass one with -i, or create one: gridtui inventory import > inventory.yaml",
                needed=False,
            )
    except GridtuiError as error:
        yield SetupFinding("inventory", False, str(error), format_command(context, "inventory", "validate"))
    if fleet and fleet.prometheus:
        yield _check_prometheus(fleet.prometheus)
    yield from _check_programs()
    yield from _check_keys(context, route)
    yield _check_ping()
    yield _check_descriptors(nodes)
    yield _check_state()
    yield _check_terminal()
    yield from _check_cron()
    yield from _check_integrations(settings)
    if fleet is not None:
        yield from _check_engines(fleet)
        yield from run(_check_job_limits(context, fleet))
        yield from _check_blind_spots(context, fleet)


def _check_blind_spots(context: CliContext, fleet: FleetCore) -> Iterator[SetupFinding]:
    from ...monitor.blind_spots import diagnose

    if fleet.prometheus:
        return
    try:
        report = run(fleet.queries.check(keep=False, max_runtime=NODE_TIMEOUT))
        findings = list(diagnose(report, fleet.fold, _ask_monitor_for_blind_spots(context, fleet)))
    except GridtuiError as error:
        findings = [(False, f"not checked: {error}", "gridtui check")]
    for ok, text, fix in findings:
        yield SetupFinding("blind spots", ok, text, complete_hint(context, fix), needed=False)


def _ask_monitor_for_blind_spots(context: CliContext, fleet: FleetCore) -> dict[str, list[BlindSpot]]:
    """Its sandbox, or a probe that it skips, can hide more than a direct check shows. Empty if no monitor answers."""
    import json

    from ..._base import watch_socket
    from ...inventory.identity import find_origin
    from ...monitor.health.report import BlindSpot

    # With a selection of its own, this check takes no news from those that the user types.
    _, *args = shlex.split(format_command(context, "check", "--json", "-w", "@*"))
    request = ("check", watch_socket.get_build(), (args, os.getcwd(), dict(os.environ), False))
    try:
        with contextlib.closing(watch_socket.open_socket(watch_socket.identify(find_origin(fleet.inventory)))) as end:
            end.sendall(watch_socket.encode(request))
            reply = watch_socket.receive(end)
        nodes = json.loads(reply[1])["nodes"] if isinstance(reply, tuple) else []
    except (OSError, ValueError, EOFError):
        return {}
    return {node["name"]: [BlindSpot(**spot) for spot in node["blind_spots"]] for node in nodes}


def _check_libraries() -> Iterator[SetupFinding]:
    losses = {
        "asyncssh": "logins need more CPU, and cannot use agent keys that are restricted to hosts",
        "textual": "the dashboard is slower over SSH, and can misplace keys that are typed very fast",
    }
    for name, loss in losses.items():
        if find_spec(name) is not None and not libraries.is_tested(name):
            fix = f"update gridtui, or install {name}~={libraries.TESTED[name][-1]}.0"
            yield SetupFinding(name, False, f"this version is not tested: {loss}", fix, needed=False)


async def _check_job_limits(context: CliContext, fleet: FleetCore) -> list[SetupFinding]:
    """Ask each node which limits its job login can get. Nothing is installed."""
    import asyncio

    from ...jobs.dispatch.routing import accepts_engine
    from ...jobs.model import LIMITS, JobLimits
    from ...jobs.sandbox import parse_capabilities, script
    from ...ssh import portable

    async def ask(node: Node) -> str | SshError:
        """Return the limits, or an error that only the job login has, and that `check` therefore does not show."""
        try:
            connection = await pool.connect(node.for_jobs())
            done = await connection.run(portable(script.FIND_LIMITS), timeout=NODE_TIMEOUT)
        except SshError as error:
            is_about_login = isinstance(error, LoginError | ShellError) and not isinstance(error, HostKeyError)
            if is_about_login and node.for_jobs() is not node:
                return error
            return f"not checked, because the node fails at the layer {error.layer}; fix: {format_command(context, 'check')}"
        return str(parse_capabilities(done.stdout.decode(errors="replace")).job_limits or "unexpected reply")

    nodes = [node for node in fleet.nodes.values() if accepts_engine(node, SSH_ENGINE) and not fleet.prometheus]
    groups: dict[str, list[str]] = {}
    failures: dict[str, SshError] = {}
    async with fleet.access.hold_connections() as pool:
        for node, answer in zip(nodes, await asyncio.gather(*map(ask, nodes)), strict=True):
            if isinstance(answer, SshError):
                failures[node.name] = answer
            else:
                groups.setdefault(answer, []).append(node.name)
    findings = list(_describe_job_logins(context, fleet, failures))
    for answer, names in groups.items():
        text, *fix = re.split("; fix[:,] ", answer, maxsplit=1)
        is_ok = answer == str(JobLimits(LIMITS))
        findings.append(SetupFinding("job limits", is_ok, f"{fleet.fold(names)}: {text}", "".join(fix), needed=False))
    return findings


def _describe_job_logins(
    context: CliContext, fleet: FleetCore, failures: dict[str, SshError]
) -> Iterator[SetupFinding]:
    """Yield one finding for all nodes whose job login fails in the same way, with the error of the first."""
    from ...monitor.health.causes import generalise_error
    from ...ssh.refusals import suggest_provisioning

    groups: dict[str, list[str]] = {}
    for name, error in failures.items():
        groups.setdefault(generalise_error(str(error), name), []).append(name)
    for names in groups.values():
        error = failures[names[0]]
        selection = fleet.fold(names)
        text = f"{selection}: not checked, because the job login fails: {error.message}"
        fix = error.hint
        if suggest_provisioning(names[0]) in fix:
            fix = suggest_provisioning(selection).removeprefix("fix: ")
        yield SetupFinding("job limits", False, text, complete_hint(context, fix), needed=False)


def _check_engines(fleet: FleetCore) -> list[SetupFinding]:
    """Ask each configured engine other than `ssh` for its nodes."""
    import asyncio

    from ...settings import configured_engines
    from ..prompts import passphrase_prompt

    async def check(engine: str) -> SetupFinding:
        name = clean(f"engine {engine}")
        fix = _ENGINE_FIXES.get(engine, "check jobs.engine and gridtui_engine")
        try:
            nodes = await fleet.jobs.engine_nodes(engine)
        except GridtuiError as error:
            return SetupFinding(name, False, clean(error.message), error.hint or fix)
        if not nodes and engine not in _ENGINE_FIXES:
            return SetupFinding(name, True, "loaded")  # a plug-in need not list nodes
        ready = sum(not node.closed for node in nodes)
        text = f"{ready:,} of {len(nodes):,} nodes accept jobs"
        return SetupFinding(name, ready > 0, text, "gridtui job nodes", needed=False)

    async def check_all() -> list[SetupFinding]:
        fleet.access.ask = passphrase_prompt()
        with contextlib.closing(fleet.jobs):
            return await asyncio.gather(*map(check, engines))

    engines = [name for name in configured_engines(fleet.settings.jobs, fleet.nodes) if is_scheduler(name)]
    return run(check_all()) if engines else []


def _check_prometheus(reader: PrometheusReader) -> SetupFinding:
    try:
        reader.require_nodes()
        return SetupFinding("prometheus", True, f"{len(reader.list_targets().targets):,} targets at {reader.url}")
    except GridtuiError as error:
        return SetupFinding("prometheus", False, error.message, error.hint)


def _check_python() -> SetupFinding:
    version = ".".join(map(str, sys.version_info[:3]))
    return SetupFinding("python", sys.version_info >= (3, 11), version, "install Python 3.11 or newer")


def _check_programs() -> Iterator[SetupFinding]:
    from ...inventory import ansible_cli as ansible
    from ...push.command import find_rsync_problem

    for program, package, purpose, needed in (
        ("ssh", "openssh-client", "its configuration and agent are shared with gridtui", False),
        ("rsync", "rsync", "needed for file transfers", False),
        ("ansible-inventory", "ansible-core", "needed for inventory scripts, plugins and directories", False),
    ):
        path = ansible.find() if program == "ansible-inventory" else shutil.which(program)
        if program == "rsync" and path and find_rsync_problem():
            path = None
            purpose = "the installed one is older than 3.1"
        yield SetupFinding(program, bool(path), path or f"not found; {purpose}", _install_command(package), needed)


def _install_command(package: str) -> str:
    if package == "ansible-core":
        return "pipx install ansible-core"
    if sys.platform == "darwin":
        return f"brew install {package.removesuffix('-client')}"
    for manager, call in (("apt-get", "apt-get install"), ("dnf", "dnf install"), ("pacman", "pacman -S")):
        if shutil.which(manager):
            name = "openssh-clients" if manager == "dnf" and package == "openssh-client" else package
            return f"sudo {call} {name}"
    return f"install the package {package}"


def _route(fleet: FleetCore) -> Route | None:
    """Return the first remote node's route, which lists the configured keys."""
    from ...ssh.route import RouteCache

    with contextlib.suppress(GridtuiError):
        for node in fleet.nodes.values():
            if not node.local:
                return RouteCache(fleet.settings.ssh).route(node)
    return None


def _check_keys(context: CliContext, route: Route | None) -> Iterator[SetupFinding]:
    folder = Path.home() / ".ssh"
    keys = sorted(path.name for path in folder.glob("id_*") if path.suffix != ".pub")
    named = [str(path) for path in (route and route.identities) or () if path.parent != folder and path.is_file()]
    agent = (route.agent or "") if route else os.environ.get("SSH_AUTH_SOCK", "")
    reachable = bool(agent) and Path(agent).is_socket()
    text = ", ".join([*keys, *named, *(["an agent"] if reachable else [])])
    yield SetupFinding("ssh keys", bool(text), text or "no key and no agent", "ssh-keygen -t ed25519", needed=False)
    known = route.known_hosts[0] if route and route.known_hosts else folder / "known_hosts"
    yield SetupFinding(
        "known_hosts",
        known.is_file(),
        str(known) if known.is_file() else f"{known} does not exist: every host key is unknown",
        f"if you trust this network, run `{format_command(context, '--host-keys', 'accept-new', 'check')}`",
        needed=False,
    )
    try:
        loose = [name for name in keys if (folder / name).stat().st_mode & 0o077]
    except OSError:
        loose = []
    if loose:
        yield SetupFinding(
            "key modes",
            False,
            f"other users can read {', '.join(loose)}",
            shlex.join(["chmod", "600", *(str(folder / name) for name in loose)]),
        )


def _check_ping() -> SetupFinding:
    from ...model import PingMethod
    from ...ping import Pinger

    try:
        pinger = Pinger.open()
    except PingError as error:
        return SetupFinding("ping", False, str(error), error.hint)
    try:
        if pinger.method is PingMethod.TCP:
            return SetupFinding("ping", False, f"over TCP only: {pinger.fallback_reason}", pinger.fix, needed=False)
        text = "unprivileged ICMP" if pinger.method is PingMethod.ICMP else "raw ICMP"
        return SetupFinding("ping", True, text)
    finally:
        pinger.close()


def _check_descriptors(nodes: int) -> SetupFinding:
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = nodes * DESCRIPTORS_PER_NODE + DESCRIPTORS_SPARE
    enough = hard == resource.RLIM_INFINITY or hard >= wanted
    text = f"{'unlimited' if hard == resource.RLIM_INFINITY else hard} available, {wanted} needed"
    return SetupFinding("open files", enough, text, f"ulimit -Hn {wanted} (limits.conf(5))")


def _check_state() -> SetupFinding:
    from ..._base.store import ensure_state_dir, filesystem

    try:
        path = ensure_state_dir()
    except StateError as error:
        return SetupFinding("state folder", False, str(error), error.hint)
    usage = shutil.disk_usage(path)
    full = usage.free < 16 << 20
    if not full and (warning := filesystem.network_warning(path)):
        return SetupFinding("state folder", False, warning, filesystem.NETWORK_FIX, needed=False)
    return SetupFinding(
        "state folder", not full, f"{path}" + (" has less than 16 MB free" if full else ""), "free up disk space"
    )


def _check_terminal() -> SetupFinding:
    encoding = (sys.stdout.encoding or "").lower().replace("-", "")
    return SetupFinding(
        "terminal",
        encoding == "utf8",
        f"{os.environ.get('TERM') or 'no TERM'}, {sys.stdout.encoding}",
        "use a UTF-8 locale, e.g. export LANG=C.UTF-8",
        needed=False,
    )


def _check_cron() -> Iterator[SetupFinding]:
    """Check the crontab lines that call gridtui, if there are any."""
    from . import cron

    try:
        calls = list(cron.check_lines(crontab := cron.read_crontab()))
    except GridtuiError:
        return
    for line, fault in calls:
        service = cron.find_service(crontab) if cron.is_managed(line) else None
        number = crontab.splitlines().index(line) + 1  # its text may contain secrets
        fix = service.install if service else f"crontab -e, and replace line {number} by the output of: gridtui cron"
        finding = SetupFinding("cron", not fault, fault or "the crontab calls this gridtui", fix)
        yield from _try_service(finding, service)
    if calls and cron.is_daemon_missing():
        yield SetupFinding("cron daemon", False, *cron.NO_DAEMON, needed=False)  # systemd-cron needs none


def _try_service(finding: SetupFinding, service: Service | None) -> list[SetupFinding]:
    """Replace the finding about a correctly installed service if that cannot log in, or alerts nobody."""
    from ..service.trial import run_trial

    try:
        problems = list(run_trial(service).list_problems(service)) if service and finding.ok else []
    except GridtuiError as error:
        problems = [(f"not tested: {error.message}", error.hint)]
    return [SetupFinding(finding.name, False, clean(text), fix) for text, fix in problems] or [finding]


def _check_integrations(settings: Settings | None) -> Iterator[SetupFinding]:
    """Check the units, the definitions of monitoring systems and the notifications, where there are any."""
    from ...monitor import notify
    from .. import definitions, units

    for ok, text, fix, service in units.diagnose_units():
        yield from _try_service(SetupFinding("systemd", ok, clean(text), fix), service)
    for kind, ok, text, fix in definitions.diagnose_definitions():
        yield SetupFinding(kind, ok, clean(text), clean(fix))
    for ok, text, fix in notify.diagnose(settings) if settings else ():
        yield SetupFinding("notifications", ok, text, fix)
