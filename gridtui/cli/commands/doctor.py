"""`gridtui doctor`: check this machine's setup and the nodes' job limits, and suggest fixes.

Each `_check_…` function returns or yields findings, and each finding becomes one line of the output.

A node's job login is the account in which its jobs run, which may differ from the one that monitors it. Job limits are
the limits, such as on memory, that a node can enforce on jobs. A blind spot is something that `gridtui check` cannot
see on a node. An engine runs jobs: `ssh` is gridtui's own, and the others are schedulers such as Slurm.

`fleet.fold` shortens a list of node names, as in `web[1-3]`.
"""

from __future__ import annotations

import contextlib
import os
import re
import resource
import shlex
import shutil
import sys
from collections.abc import Generator, Iterator
from dataclasses import asdict, dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

import click

from ..._base import libraries
from ...errors import GridtuiError, HostKeyError, LoginError, PingError, ShellError, SshError, StateError
from ...model import clean, duration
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
    from ...ssh import Pool
    from ...ssh.route import Route
    from ..service.trial import Service

NODE_TIMEOUT = 60.0
"""Seconds to wait for the nodes."""
DESCRIPTORS_PER_NODE = 2
DESCRIPTORS_SPARE = 64
"""Open files that gridtui needs besides those for the nodes."""
_MIN_FREE_BYTES = 16 * 1024 * 1024
"""With less free space, the state folder counts as full."""
_ENGINE_FIXES = {
    "slurm": "set jobs.slurm.login to a node where sinfo works, or: gridtui playbook run slurm",
    "htcondor": "set jobs.htcondor.login to a node where condor_q works, or: gridtui playbook run htcondor",
    "kubernetes": "check [jobs.kubernetes] in the settings, and: kubectl get nodes",
}


@dataclass(frozen=True, slots=True)
class SetupFinding:
    """The result of one setup check: one line of the output, and the `fix` that is printed unless it is `ok`.

    `needed` is False if only some features depend on the check.
    """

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
    # With the hidden option --trial, another gridtui process has started this one in the way that the installed service
    # (cron or systemd) is started. It wants to know whether logins and alerts work there.
    if trial:
        from ..service.trial import answer_trial

        answer_trial(context, trial)
        return exits.OK

    findings = list(_check_setup(context))
    is_missing = any(finding.needed and not finding.ok for finding in findings)
    if as_json:
        # `mend` is the released name of `fix`.
        entries = [asdict(finding) | {"mend": finding.fix} for finding in findings]
        output.document({"schema": 1, "ok": not is_missing, "findings": entries})
    else:
        for finding in findings:
            _print_finding(finding)
    return exits.FAILED if is_missing else exits.OK


def _print_finding(finding: SetupFinding) -> None:
    if finding.ok:
        label = "ok"
        style = "green"
    elif finding.needed:
        label = "MISSING"
        style = "red"
    else:
        label = "note"
        style = "yellow"
    mark = output.styled(f"{label:<8}", style)
    output.data(f"{mark}{finding.name:<18} {finding.text}")
    if finding.fix and not finding.ok:
        indent = " " * 27  # the fix starts below the text
        output.data(f"{indent}fix: {finding.fix}")


def _check_setup(context: CliContext) -> Iterator[SetupFinding]:
    """Run all checks, in the order of the output."""
    yield _check_python()
    yield from _check_libraries()
    settings = yield from _check_settings(context)
    fleet = yield from _check_inventory(context, settings)
    route = _find_route(fleet) if fleet else None
    node_count = len(fleet.nodes) if fleet else 0

    if fleet and fleet.prometheus:
        yield _check_prometheus(fleet.prometheus)
    yield from _check_programs()
    yield from _check_keys(context, route)
    yield _check_ping()
    yield _check_descriptors(node_count)
    yield _check_state()
    yield _check_terminal()
    yield from _check_cron()
    yield from _check_integrations(settings)
    if fleet is not None:
        yield from _check_watcher(fleet)
        yield from _check_engines(fleet)
        yield from run(_check_job_limits(context, fleet))
        yield from _check_blind_spots(context, fleet)


def _check_settings(context: CliContext) -> Generator[SetupFinding, None, Settings | None]:
    """Yield the finding about the settings. Then return them, or None if they cannot be read."""
    try:
        settings = context.settings()
    except GridtuiError as error:
        yield SetupFinding("settings", ok=False, text=str(error), fix="edit the file, or pass another with -c")
        return None

    if context.warnings:  # reading the settings has collected these
        yield SetupFinding("settings", ok=False, text="; ".join(context.warnings), fix="edit the file", needed=False)
    else:
        yield SetupFinding("settings", ok=True, text="readable")
    return settings


def _check_inventory(context: CliContext, settings: Settings | None) -> Generator[SetupFinding, None, FleetCore | None]:
    """Yield the finding about the inventory. Then return its fleet, or None if it cannot be opened."""
    from ...fleet.core import FleetCore
    from ...settings import Settings

    try:
        fleet = FleetCore.open(context.sources, settings or Settings())
    except GridtuiError as error:
        yield SetupFinding("inventory", ok=False, text=str(error), fix=format_command(context, "inventory", "validate"))
        return None

    if fleet.inventory.sources:
        files = ", ".join(str(source) for source in fleet.inventory.sources)
        yield SetupFinding("inventory", ok=True, text=f"{len(fleet.nodes)} nodes from {files}")
    elif not fleet.prometheus:  # with Prometheus, its targets are the nodes, and no file is needed
        fix = "pass one with -i, or create one: gridtui inventory import > inventory.yaml"
        yield SetupFinding("inventory", ok=False, text="none found: only this machine is shown", fix=fix, needed=False)
    return fleet


def _check_watcher(fleet: FleetCore) -> Iterator[SetupFinding]:
    """Exchange mutes with the team's watcher, if the inventory names one, and say what it shares."""
    watcher = fleet.live.watcher
    if watcher is None:
        return

    run(watcher.sync())
    if watcher.error:
        fix = watcher.error.hint.removeprefix("fix: ") or f"on {watcher.name}, restart `gridtui watch`"
        yield SetupFinding("watcher", ok=False, text=watcher.error.message, fix=fix)
        return

    answer = watcher.answer
    assert answer
    audience = f"the group {answer.group}" if answer.group else "no other login"
    text = f"{watcher.name} knows you as {answer.login}; {answer.owner} runs it, and shares it with {audience}"
    yield SetupFinding("watcher", ok=True, text=text)

    for error in answer.list_faults(watcher.name):
        yield SetupFinding("watcher", ok=False, text=error.message, fix=error.hint.removeprefix("fix: "))
    unknown = fleet.nodes.keys() - watcher.shared_nodes
    if unknown:
        text = f"it does not know {fleet.fold(unknown)}, whose mutes and history stay on this machine"
        yield SetupFinding("watcher", ok=False, text=text, fix="add that to the watcher's inventory", needed=False)
    if missing_checks := watcher.describe_missing_checks():
        yield SetupFinding("watcher", ok=False, text=missing_checks, fix="add them to its inventory", needed=False)
    if answer.offset:
        text = f"its clock differs from this machine's by {duration(abs(answer.offset))}; times are converted"
        fix = "on both machines: sudo timedatectl set-ntp true"
        yield SetupFinding("watcher", ok=False, text=text, fix=fix, needed=False)


def _check_blind_spots(context: CliContext, fleet: FleetCore) -> Iterator[SetupFinding]:
    """Run a health check, and report what it cannot see on the nodes.

    This is skipped if the values come from Prometheus instead of from the nodes.
    """
    from ...monitor.blind_spots import diagnose

    if fleet.prometheus:
        return
    try:
        report = run(fleet.queries.check(keep=False, max_runtime=NODE_TIMEOUT, _alone=True))  # nothing is stored
        spots_of_monitor = _ask_monitor_for_blind_spots(context, fleet)
        findings = list(diagnose(report, fleet.fold, spots_of_monitor))
    except GridtuiError as error:
        findings = [(False, f"not checked: {error}", "gridtui check")]  # ok, text and fix
    for ok, text, fix in findings:
        full_fix = complete_hint(context, fix)  # adds this run's inventory and settings: `gridtui -i hosts.yaml check`
        yield SetupFinding("blind spots", ok=ok, text=text, fix=full_fix, needed=False)


def _ask_monitor_for_blind_spots(context: CliContext, fleet: FleetCore) -> dict[str, list[BlindSpot]]:
    """Return the blind spots of the background monitor, by node. The result is empty if no monitor answers.

    The monitor may see less than a direct check does, because of its sandbox or of a probe that it skips.
    """
    import json

    from ..._base import watch_socket
    from ...inventory.identity import find_origin
    from ...monitor.health.report import BlindSpot

    # Send the monitor the same request as `gridtui check --json -w '@*'` would.
    # `@*` selects all nodes. It is there because the monitor remembers for each selection what it has already reported.
    # Without it, this check would use up the changes that the user's next `check --changed` should print.
    _program, *args = shlex.split(format_command(context, "check", "--json", "-w", "@*"))
    has_terminal = False
    invocation = (args, os.getcwd(), dict(os.environ), has_terminal)
    build = watch_socket.get_build()  # identifies our code: a monitor from before an upgrade must not be used
    request = ("check", build, invocation)
    try:
        socket_name = watch_socket.identify(find_origin(fleet.inventory))  # each inventory has its own monitor
        with contextlib.closing(watch_socket.open_socket(socket_name)) as connection:
            connection.sendall(watch_socket.encode(request))
            reply = watch_socket.receive(connection)
        if not isinstance(reply, tuple):  # the monitor has declined
            return {}
        _status, report_text, *_ = reply
        nodes = json.loads(report_text)["nodes"]
    except OSError, ValueError, EOFError:
        return {}

    spots_by_node = {}
    for node in nodes:
        spots_by_node[node["name"]] = [BlindSpot(**spot) for spot in node["blind_spots"]]
    return spots_by_node


def _check_libraries() -> Iterator[SetupFinding]:
    """Report libraries whose installed version is not tested with gridtui, and what the user loses by that."""
    losses = {
        "asyncssh": "logins need more CPU, and cannot use agent keys that are restricted to hosts",
        "textual": "the dashboard is slower over SSH, and can misplace keys that are typed very fast",
    }
    for name, loss in losses.items():
        if find_spec(name) is not None and not libraries.is_tested(name):
            newest_tested = libraries.TESTED[name][-1]
            fix = f"update gridtui, or install {name}~={newest_tested}.0"
            yield SetupFinding(name, ok=False, text=f"this version is not tested: {loss}", fix=fix, needed=False)


async def _check_job_limits(context: CliContext, fleet: FleetCore) -> list[SetupFinding]:
    """Ask each node which limits it can enforce on jobs. Nodes with the same answer share a finding.

    Nodes that take no jobs from the engine `ssh` are not asked, and none is if the values come from Prometheus.
    """
    import asyncio

    from ...jobs.dispatch.routing import accepts_engine
    from ...jobs.model import LIMITS, JobLimits

    nodes = [node for node in fleet.nodes.values() if accepts_engine(node, SSH_ENGINE) and not fleet.prometheus]
    async with fleet.access.hold_connections() as pool:
        answers = await asyncio.gather(*(_ask_for_job_limits(context, pool, node) for node in nodes))

    names_by_answer: dict[str, list[str]] = {}
    failures: dict[str, SshError] = {}
    for node, answer in zip(nodes, answers, strict=True):
        if isinstance(answer, SshError):
            failures[node.name] = answer
        else:
            names_by_answer.setdefault(answer, []).append(node.name)

    findings = list(_describe_job_logins(context, fleet, failures))
    best_answer = str(JobLimits(LIMITS))  # the text for a node that can enforce every limit
    for answer, names in names_by_answer.items():
        has_all_limits = answer == best_answer
        # An answer may end with its fix: `no memory limit: REASON; fix: COMMAND`.
        text, *rest = re.split("; fix[:,] ", answer, maxsplit=1)
        fix = rest[0] if rest else ""
        findings.append(
            SetupFinding("job limits", ok=has_all_limits, text=f"{fleet.fold(names)}: {text}", fix=fix, needed=False)
        )
    return findings


async def _ask_for_job_limits(context: CliContext, pool: Pool, node: Node) -> str | SshError:
    """Describe the limits that a node can enforce, or why it could not be asked. Nothing is installed on it.

    The text is such as `cpu, memory, tasks` or `no memory limit: REASON`.

    If the node fails, the text tells the user to run `gridtui check`. But `check` does not try a separate job login.
    So if that login fails, this function returns the error instead of a text.
    """
    from ...jobs.sandbox import parse_capabilities, script
    from ...ssh import portable

    try:
        connection = await pool.connect(node.for_jobs())
        done = await connection.run(portable(script.FIND_LIMITS), timeout=NODE_TIMEOUT)
    except SshError as error:
        is_about_login = isinstance(error, LoginError | ShellError) and not isinstance(error, HostKeyError)
        has_own_job_login = node.for_jobs() is not node  # without one, `for_jobs` returns the node itself
        if is_about_login and has_own_job_login:
            return error
        fix = format_command(context, "check")
        return f"not checked, because the node fails at the layer {error.layer}; fix: {fix}"

    capabilities = parse_capabilities(done.stdout.decode(errors="replace"))
    return str(capabilities.job_limits or "unexpected reply")


def _describe_job_logins(
    context: CliContext, fleet: FleetCore, failures: dict[str, SshError]
) -> Iterator[SetupFinding]:
    """Yield one finding for each group of nodes whose job login fails in the same way.

    `failures` has the error of each node, by name. A finding shows the error of the first node in its group.
    """
    from ...monitor.health.causes import generalise_error
    from ...ssh.refusals import suggest_provisioning

    groups: dict[str, list[str]] = {}
    for name, error in failures.items():
        general_error = generalise_error(str(error), name)  # without the node's name and addresses
        groups.setdefault(general_error, []).append(name)

    for names in groups.values():
        error = failures[names[0]]
        selection = fleet.fold(names)
        text = f"{selection}: not checked, because the job login fails: {error.message}"
        fix = error.hint
        # If the hint is to run `gridtui provision` for the first node, suggest that for the whole group instead.
        if suggest_provisioning(names[0]) in fix:
            fix = suggest_provisioning(selection).removeprefix("fix: ")
        yield SetupFinding("job limits", ok=False, text=text, fix=complete_hint(context, fix), needed=False)


def _check_engines(fleet: FleetCore) -> list[SetupFinding]:
    """Ask each configured engine other than `ssh` for its nodes."""
    import asyncio

    from ...settings import configured_engines
    from ..prompts import passphrase_prompt

    engines = [name for name in configured_engines(fleet.settings.jobs, fleet.nodes) if is_scheduler(name)]
    if not engines:
        return []

    async def check(engine: str) -> SetupFinding:
        """Report whether one engine answers, and how many of its nodes accept jobs."""
        name = clean(f"engine {engine}")
        fix = _ENGINE_FIXES.get(engine, "check jobs.engine and gridtui_engine")
        try:
            nodes = await fleet.jobs.engine_nodes(engine)
        except GridtuiError as error:
            return SetupFinding(name, ok=False, text=clean(error.message), fix=error.hint or fix)
        is_plugin = engine not in _ENGINE_FIXES
        if not nodes and is_plugin:
            return SetupFinding(name, ok=True, text="loaded")  # a plug-in need not list nodes

        ready = sum(not node.closed for node in nodes)  # `closed` is the reason why a node accepts no jobs
        text = f"{ready:,} of {len(nodes):,} nodes accept jobs"
        return SetupFinding(name, ok=ready > 0, text=text, fix="gridtui job nodes", needed=False)

    async def check_all() -> list[SetupFinding]:
        fleet.access.ask = passphrase_prompt()  # the login to a scheduler may need a key's passphrase
        with contextlib.closing(fleet.jobs):
            return await asyncio.gather(*map(check, engines))

    return run(check_all())


def _check_prometheus(reader: PrometheusReader) -> SetupFinding:
    try:
        reader.require_nodes()
        return SetupFinding(
            "prometheus", ok=True, text=f"{len(reader.list_targets().targets):,} targets at {reader.url}"
        )
    except GridtuiError as error:
        return SetupFinding("prometheus", ok=False, text=error.message, fix=error.hint)


def _check_python() -> SetupFinding:
    version = ".".join(map(str, sys.version_info[:3]))
    return SetupFinding("python", ok=sys.version_info >= (3, 15), text=version, fix="install Python 3.15 or newer")


def _check_programs() -> Iterator[SetupFinding]:
    """Look for the programs that gridtui calls. Each is needed only for some features."""
    from ...inventory import ansible_cli
    from ...push.command import find_rsync_problem

    ssh = shutil.which("ssh")
    yield _describe_program(
        "ssh", ssh, package="openssh-client", remark="its configuration and agent are shared with gridtui"
    )

    rsync = shutil.which("rsync")
    if rsync and find_rsync_problem():
        yield _describe_program("rsync", path=None, package="rsync", remark="the installed one is older than 3.1")
    else:
        yield _describe_program("rsync", rsync, package="rsync", remark="needed for file transfers")

    purpose = "needed for inventory scripts, plugins and directories"
    yield _describe_program("ansible-inventory", ansible_cli.find(), package="ansible-core", remark=purpose)


def _describe_program(name: str, path: str | None, package: str, remark: str) -> SetupFinding:
    """Return the finding about one program. `path` is None if it is missing, and `remark` is then shown."""
    text = path or f"not found; {remark}"
    return SetupFinding(name, ok=bool(path), text=text, fix=_build_install_command(package), needed=False)


def _build_install_command(package: str) -> str:
    """Return the command that installs a package on this machine. `package` is its name in Debian."""
    if package == "ansible-core":
        return "pipx install ansible-core"
    if sys.platform == "darwin":
        name = package.removesuffix("-client")
        return f"brew install {name}"
    if shutil.which("apt-get"):
        return f"sudo apt-get install {package}"
    if shutil.which("dnf"):
        name = "openssh-clients" if package == "openssh-client" else package
        return f"sudo dnf install {name}"
    if shutil.which("pacman"):
        return f"sudo pacman -S {package}"
    return f"install the package {package}"


def _find_route(fleet: FleetCore) -> Route | None:
    """Return the SSH settings of the first remote node, which name its keys, its agent and its known_hosts files.

    Return None if there is no remote node, or if its settings cannot be read.
    """
    from ...ssh.route import RouteCache

    with contextlib.suppress(GridtuiError):
        for node in fleet.nodes.values():
            if not node.local:
                return RouteCache(fleet.settings.ssh).route(node)
    return None


def _check_keys(context: CliContext, route: Route | None) -> Iterator[SetupFinding]:
    """Check the user's SSH keys and known_hosts. Without a `route`, look only in the usual places."""
    folder = Path.home() / ".ssh"
    key_names = sorted(path.name for path in folder.glob("id_*") if path.suffix != ".pub")
    yield _check_login_means(folder, key_names, route)
    yield _check_known_hosts(context, folder, route)
    yield from _check_key_modes(folder, key_names)


def _check_login_means(folder: Path, key_names: list[str], route: Route | None) -> SetupFinding:
    """List what the user can log in with: the keys in `folder`, configured keys in other places, and an agent."""
    means = list(key_names)
    if route and route.identities:
        means += [str(path) for path in route.identities if path.parent != folder and path.is_file()]

    agent_socket = route.agent if route else os.environ.get("SSH_AUTH_SOCK")
    if agent_socket and Path(agent_socket).is_socket():
        means.append("an agent")

    text = ", ".join(means) or "no key and no agent"
    return SetupFinding("ssh keys", ok=bool(means), text=text, fix="ssh-keygen -t ed25519", needed=False)


def _check_known_hosts(context: CliContext, folder: Path, route: Route | None) -> SetupFinding:
    """Check that a known_hosts file exists: the first one that `route` names, or else the one in `folder`."""
    path = route.known_hosts[0] if route and route.known_hosts else folder / "known_hosts"
    exists = path.is_file()
    text = str(path) if exists else f"{path} does not exist: every host key is unknown"
    accept_command = format_command(context, "--host-keys", "accept-new", "check")
    fix = f"if you trust this network, run `{accept_command}`"
    return SetupFinding("known_hosts", ok=exists, text=text, fix=fix, needed=False)


def _check_key_modes(folder: Path, key_names: list[str]) -> Iterator[SetupFinding]:
    """Report the private keys that give any permission to the group or to others."""
    try:
        exposed = [name for name in key_names if (folder / name).stat().st_mode & 0o077]
    except OSError:
        return
    if exposed:
        names = ", ".join(exposed)
        paths = [str(folder / name) for name in exposed]
        yield SetupFinding(
            "key modes", ok=False, text=f"other users can read {names}", fix=shlex.join(["chmod", "600", *paths])
        )


def _check_ping() -> SetupFinding:
    """Report how this machine can send pings: with ICMP, or only over TCP."""
    from ...model import PingMethod
    from ...ping import Pinger

    try:
        pinger = Pinger.open()
    except PingError as error:
        return SetupFinding("ping", ok=False, text=str(error), fix=error.hint)

    try:
        if pinger.method is PingMethod.TCP:
            return SetupFinding(
                "ping", ok=False, text=f"over TCP only: {pinger.fallback_reason}", fix=pinger.fix, needed=False
            )
        text = "unprivileged ICMP" if pinger.method is PingMethod.ICMP else "raw ICMP"
        return SetupFinding("ping", ok=True, text=text)
    finally:
        pinger.close()


def _check_descriptors(node_count: int) -> SetupFinding:
    """Check that the limit on open files allows connections to all nodes."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = node_count * DESCRIPTORS_PER_NODE + DESCRIPTORS_SPARE
    is_unlimited = hard_limit == resource.RLIM_INFINITY
    is_enough = is_unlimited or hard_limit >= wanted
    available = "unlimited" if is_unlimited else str(hard_limit)
    text = f"{available} available, {wanted} needed"
    return SetupFinding("open files", ok=is_enough, text=text, fix=f"ulimit -Hn {wanted} (limits.conf(5))")


def _check_state() -> SetupFinding:
    """Check that the folder for gridtui's state can be used, has free space, and is not on a network file system."""
    from ..._base.store import ensure_state_dir, filesystem

    try:
        path = ensure_state_dir()
    except StateError as error:
        return SetupFinding("state folder", ok=False, text=str(error), fix=error.hint)

    space_fix = "free up disk space"
    if shutil.disk_usage(path).free < _MIN_FREE_BYTES:
        return SetupFinding("state folder", ok=False, text=f"{path} has less than 16 MB free", fix=space_fix)
    warning = filesystem.network_warning(path)
    if warning:
        return SetupFinding("state folder", ok=False, text=warning, fix=filesystem.NETWORK_FIX, needed=False)
    return SetupFinding("state folder", ok=True, text=str(path), fix=space_fix)


def _check_terminal() -> SetupFinding:
    encoding = (sys.stdout.encoding or "").lower().replace("-", "")
    terminal = os.environ.get("TERM") or "no TERM"
    fix = "use a UTF-8 locale, e.g. export LANG=C.UTF-8"
    return SetupFinding(
        "terminal", ok=encoding == "utf8", text=f"{terminal}, {sys.stdout.encoding}", fix=fix, needed=False
    )


def _check_cron() -> Iterator[SetupFinding]:
    """Check the crontab lines that call gridtui, if there are any.

    The line that `gridtui cron` has written ("managed") is also tested as a service, and its fix is to install it
    again.
    """
    from . import cron

    try:
        crontab = cron.read_crontab()
        calls = list(cron.check_lines(crontab))
    except GridtuiError:
        return

    for line, fault in calls:  # `fault` says why the line fails in cron, and is "" if it works
        service = cron.find_service(crontab) if cron.is_managed(line) else None
        if service:
            fix = service.install  # the command that installs it
        else:
            number = crontab.splitlines().index(line) + 1  # do not print the line: it may contain secrets
            fix = f"crontab -e, and replace line {number} by the output of: gridtui cron"
        finding = SetupFinding("cron", ok=not fault, text=fault or "the crontab calls this gridtui", fix=fix)
        yield from _try_service(finding, service)

    if calls and cron.is_daemon_missing():
        # This is only a note, because systemd-cron needs no daemon.
        yield SetupFinding("cron daemon", ok=False, text=cron.NO_DAEMON, fix=cron.NO_DAEMON_FIX, needed=False)


def _try_service(finding: SetupFinding, service: Service | None) -> list[SetupFinding]:
    """Test whether an installed service, such as the cron job, can log in to the nodes and send alerts.

    `finding` says whether the service is installed correctly. It is returned as it is if there is nothing to test, or
    if the test passes. Otherwise it is replaced by one finding for each problem.
    """
    from ..service.trial import run_trial

    if not service or not finding.ok:
        return [finding]
    try:
        problems = list(run_trial(service).list_problems(service))
    except GridtuiError as error:
        problems = [(f"not tested: {error.message}", error.hint)]

    if not problems:
        return [finding]
    return [SetupFinding(finding.name, ok=False, text=clean(text), fix=fix) for text, fix in problems]


def _check_integrations(settings: Settings | None) -> Iterator[SetupFinding]:
    """Check gridtui's systemd services, its command definitions for Icinga and Nagios, and the notifications.

    What is not set up yields nothing. `settings` is None if they cannot be read.
    """
    from ...monitor import notify
    from .. import definitions, units

    for ok, text, fix, service in units.diagnose_units():
        yield from _try_service(SetupFinding("systemd", ok=ok, text=clean(text), fix=fix), service)
    for kind, ok, text, fix in definitions.diagnose_definitions():
        yield SetupFinding(kind, ok=ok, text=clean(text), fix=clean(fix))
    if settings:
        for ok, text, fix in notify.diagnose(settings):
            yield SetupFinding("notifications", ok=ok, text=text, fix=fix)
