"""The keys that change a systemd unit, the preview of a change, and its entry in the activity log.

A `Service` is a unit or a container on one node. Its `engine` is `docker` or `podman` for a container, and its `boot`
says whether it starts at boot: `enabled`, `static`, `masked` and so on. A verb is a command of systemctl, such as
`restart`. A span is a text with its role, which the theme turns into a colour. `fold` shortens a list of node names,
for example to `web[01-03]`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from ...errors import GridtuiError
from ...exec import containers
from ...jobs.model import AttemptKey
from ...monitor.probes.services import CONTAINER, MISSING, Service
from ...ops.docker_units import RESTARTING_POLICIES, DockerUnit, LinkedContainer
from ...ops.services import ServiceResult
from ..context import DashboardContext
from ..kit.text import Span, plural
from ..node.survey import SurveyPage, group_nodes
from ..steps import find_unit_problem

ACTION_VERBS = {
    "start_unit": "start",
    "stop_unit": "stop",
    "restart_unit": "restart",
    "reload_unit": "reload",
    "enable_unit": "enable",
    "disable_unit": "disable",
    "reset_failed": "reset-failed",
}
"""The verb of systemctl for each action of the dashboard."""
_FIXED_BOOT_STATES = ("static", "transient", "masked", "masked-runtime")
"""A unit in one of these states can be neither enabled nor disabled."""
_MAX_NAMES = 3
"""The most names that a line of the preview lists."""
_MAX_CONTAINER_NAMES = 8


class ServiceKeys:
    """The keys that change a unit. Each calls `request` with its verb of systemctl."""

    def __init__(self, request: Callable[[str], None]) -> None:
        self._request = request

    def action_start_unit(self) -> None:
        self._request("start")

    def action_stop_unit(self) -> None:
        self._request("stop")

    def action_restart_unit(self) -> None:
        self._request("restart")

    def action_reload_unit(self) -> None:
        self._request("reload")

    def action_enable_unit(self) -> None:
        self._request("enable")

    def action_disable_unit(self) -> None:
        self._request("disable")

    def action_reset_failed(self) -> None:
        self._request("reset-failed")


class HiddenContainers:
    """The nodes of a page on which only root can list some containers, and the key that asks for the sudo password."""

    def __init__(self, page: SurveyPage[Any, Any]) -> None:
        self._page = page
        self._context = page.context

    @property
    def nodes(self) -> list[str]:
        """The nodes of the page that may have hidden containers."""
        hidden = self._context.feed.fleet.services.hidden
        return [node for node in self._page.nodes if node in hidden and node in self._context.fleet.nodes]

    def list_notes(self) -> dict[str, str]:
        """Return, for each of these nodes, a note that names the key."""
        key = self._context.key("sudo")
        return dict.fromkeys(self.nodes, f"{key} lists root's containers too")

    def action_sudo(self) -> None:
        """Ask for the sudo password in the background, and then query these nodes again."""

        async def unlock() -> None:
            fleet = self._context.feed.fleet
            nodes = self.nodes
            try:
                # The result is not needed: the typed password is remembered for the queries that `reload` starts.
                with self._context.expect_sudo_prompt():
                    await fleet.access.find_sudo_password([fleet.nodes[node] for node in nodes])
            except GridtuiError as error:
                self._page.show_message(str(error))
            self._page.reload(nodes)

        self._page.run_worker(unlock, group="sudo", exclusive=True)  # type: ignore[arg-type]


def name_job(name: str) -> str:
    """Return `job 12` for the name of the container or unit in which that job runs, and "" for any other name."""
    prefix, _, key_text = name.removeprefix(CONTAINER).removesuffix(".service").partition("-")
    key = AttemptKey.parse(key_text) if prefix == "gridtui" else None
    return f"job {key.id}" if key else ""


def label_unit(name: str) -> str:
    """Return the name of a unit or container, after that of its job if it has one."""
    job = name_job(name)
    return f"{job} ({name})" if job else name


def describe_effect(verb: str, service: Service) -> str:
    """Return what a verb is expected to do to a service, such as `failed → active`, or "" if it does not apply."""
    state = service.state
    boot = service.boot
    is_unsupported_for_container = bool(service.engine) and verb not in containers.VERBS
    if state == MISSING or is_unsupported_for_container:
        return ""
    match verb:
        case "restart" | "reload" if service.running:
            return f"{state} → {verb}ed"
        case "start" | "restart" if not service.running and not boot.startswith("masked"):
            return f"{state} → active"
        case "stop" if service.running:
            return f"{state} → inactive"
        case "reset-failed" if state == "failed":
            return "failed → inactive"
        # The verb with a `d` is the state that it leads to: `enabled` or `disabled`.
        case "enable" | "disable" if boot != f"{verb}d" and boot not in _FIXED_BOOT_STATES:
            before = boot or "unknown"
            return f"{before} → {verb}d"
    return ""


def explain_skip(verb: str, service: Service) -> str:
    """Return why a verb does not apply to a service. Usually that is its state, such as `inactive` or `masked`."""
    if service.engine and verb not in containers.VERBS:
        return "not for containers"
    is_about_boot = verb in ("enable", "disable") or service.boot.startswith("masked")
    if is_about_boot and service.boot:
        return service.boot
    return service.state


def preview_change(
    verb: str, targets: Mapping[str, Service], skipped: Mapping[str, str], fold: Callable[[Iterable[str]], str]
) -> list[Span]:
    """Return the lines of the confirmation: the command, warnings, and the effect on each node.

    `targets` has the service on each node that is changed, and `skipped` a reason for each other node. The warnings
    come before the lists of nodes, which a small terminal may cut off.
    """
    services = list(targets.values())
    sudo = "sudo " if any(service.needs_sudo for service in services) else ""
    program = _join_names(service.engine or "systemctl" for service in services)
    names = _join_names(service.name.removeprefix(CONTAINER) for service in services)
    lines = [(f"{sudo}{program} {verb} {names}", "accent")]

    if verb != "reset-failed" and any(service.affects_access for service in services):
        lines.append(("▲ This may cut SSH access. Without SSH, it cannot be undone.", "critical"))
    warnings = _list_side_effects(verb, services, program)
    if verb in ("stop", "restart"):
        warnings = [*_list_job_effects(services), *_list_docker_effects(verb, services), *warnings]
    lines += [(warning, "warning") for warning in warnings]
    lines.append(("", "text"))

    effects = {node: describe_effect(verb, service) for node, service in targets.items()}
    # Nodes with the same text share a line, such as `failed → active: web[01-03]`. `limit` is the number of lines.
    lines += [(line, "text") for line in group_nodes(effects, fold, limit=4)]
    lines += [(f"skipped, {line}", "dim") for line in group_nodes(skipped, fold, limit=3)]

    restarts_running = verb == "restart" and any(service.running for service in services)
    if verb in ("reload", "reset-failed") or restarts_running:
        lines.append((f"A {verb} cannot be undone.", "dim"))
    return lines


def _list_side_effects(verb: str, services: Sequence[Service], program: str) -> list[str]:
    """Return a warning for each thing that a change does, or may cause, beyond what its verb says.

    `program` is `systemctl` for units, or the engines of containers. A service's `dependants` stop and restart with it,
    and its `triggers` are the sockets, timers and paths that start it. A transient one disappears when it stops, and a
    `linked` one has a symbolic link as its file in /etc.
    """
    dependants = _join_names(unit for service in services for unit in service.dependants)
    triggers = _join_names(unit for service in services for unit in service.triggers)
    transient = [service for service in services if service.boot == "transient"]

    warnings = []
    if verb == "stop":
        if dependants:
            warnings.append(f"Also stops dependent units: {dependants}. Undo does not start them.")
        if triggers:
            warnings.append(f"{triggers} can start it again.")
        if transient and program == "systemctl":
            warnings.append("This removes the transient unit and cannot be undone.")
        elif transient:
            warnings.append(
                "This removes the container with its files (it was started with --rm) and cannot be undone."
            )
    elif verb == "restart":
        if dependants:
            warnings.append(f"Also restarts dependent units: {dependants}.")
        if any(service.engine == "podman" for service in transient):
            warnings.append("Podman may remove the container with its files, because it was started with --rm.")
    elif verb == "disable" and any(service.linked for service in services):
        warnings.append("This removes the link to the unit file and cannot be undone.")
    if verb in ("stop", "restart"):
        warnings += _list_link_effects(verb, [service for service in services if isinstance(service, LinkedContainer)])
    return warnings


def _list_link_effects(verb: str, containers: Sequence[LinkedContainer]) -> list[str]:
    """Return warnings about the units and the other containers that a stop or restart of these containers affects."""
    units = _join_names(unit for container in containers for unit in container.units)
    pid_sharers = _join_names(name for container in containers for name in container.pid_sharers)
    network_sharers = _join_names(name for container in containers for name in container.network_sharers)

    warnings = []
    if units:
        warnings.append(f"If {units} runs this container, the unit ends too, and may then stop or delete it.")
    if units and verb == "restart":
        warnings.append("Restart that unit instead, so that the container runs again.")
    if pid_sharers:
        warnings.append(
            f"Also kills the containers that share its processes, and removes any with --rm: {pid_sharers}."
        )
    if network_sharers:
        warnings.append(f"These containers lose their network until you restart them too: {network_sharers}.")
    return warnings


def _list_job_effects(services: Sequence[Service]) -> list[str]:
    """Return a warning if a stop or restart of these services concerns jobs."""
    stopped_containers = [service for service in services if service.engine]
    for service in services:
        if isinstance(service, DockerUnit):
            # live-restore does not save a job, which ends with its `docker run`.
            stopped_containers += service.containers

    if ended := _name_jobs(stopped_containers):
        return [f"This ends {ended}. Unsaved work is lost."]
    if refusing := _name_jobs(services):  # their units have RefuseManualStop=yes
        return [f"systemd refuses this for a job. To end {refusing}, use gridtui job cancel."]
    return []


def _name_jobs(services: Iterable[Service]) -> str:
    jobs = [name_job(service.name) for service in services if service.running]
    return _join_names(filter(None, jobs), _MAX_CONTAINER_NAMES)


def _list_docker_effects(verb: str, services: Sequence[Service]) -> list[str]:
    """Return warnings that name the containers which a stop or restart of Docker interrupts, except those of jobs."""
    units = [service for service in services if isinstance(service, DockerUnit)]
    names_by_heading: dict[str, list[str]] = {}
    for unit in units:
        if unit.has_live_restore:
            continue
        for container in unit.containers:
            if not name_job(container.name):
                heading = _choose_warning_heading(verb, container)
                names_by_heading.setdefault(heading, []).append(container.name.removeprefix(CONTAINER))

    warnings = []
    for heading, names in sorted(names_by_heading.items()):
        warnings.append(f"{heading}: {_join_names(names, _MAX_CONTAINER_NAMES)}.")
    if warnings and any(unit.containers and unit.has_live_restore is None for unit in units):
        warnings.append("They keep running if Docker has live-restore, which gridtui could not read.")
    if errors := _join_names(unit.listing_error for unit in units if unit.listing_error):
        warnings.append(f"Also stops any running containers. Cannot list them: {errors}.")
    return warnings


def _choose_warning_heading(verb: str, container: Service) -> str:
    """Say what becomes of a container if Docker stops or restarts. Its `boot` is its restart policy."""
    if container.boot == "transient":
        return "Also removes containers with their files (--rm)"
    if container.boot not in RESTARTING_POLICIES:
        return "Also stops containers that you may have to start again"
    if verb == "stop":
        return "Also stops containers until Docker starts"
    return "Also restarts containers"


def _join_names(names: Iterable[str], limit: int = _MAX_NAMES) -> str:
    """Return the sorted names without duplicates, such as `a, b, c and 2 more`."""
    unique = sorted(set(names))
    listed = ", ".join(unique[:limit])
    omitted = len(unique) - limit
    return f"{listed} and {omitted} more" if omitted > 0 else listed


async def apply_change(
    context: DashboardContext,
    verb: str,
    unit: str,
    targets: Mapping[str, Service],
    on_result: Callable[[str, ServiceResult], None],
) -> None:
    """Change a unit on the nodes of `targets`, record that, and tell the user, even if its screen has been closed.

    `on_result` is called for each node as soon as it is done.
    """
    # This text stays for the nodes that have no result when the task is cancelled.
    errors = dict.fromkeys(targets, "result unknown: the dashboard was closed")
    repaired: list[str] = []

    def note_result(node: str, result: ServiceResult) -> None:
        errors[node] = result.error
        if result.is_needless:
            repaired.append(node)
        on_result(node, result)

    needs_sudo = any(service.needs_sudo for service in targets.values())
    try:
        with context.expect_password_after_question(needs_sudo=needs_sudo):
            await context.fleet.services.change(verb, unit, targets, ask=context.ask_sudo, on_result=note_result)
    except GridtuiError as error:
        errors = dict.fromkeys(targets, str(error))
    finally:
        tried = [node for node in targets if node not in repaired]
        errors = {node: error for node, error in errors.items() if error and node in tried}
        # `audited` says that the audit log already has this change, so that it is not stored twice.
        if tried:
            context.activity.record_change(f"{verb} {unit}", tried, errors, audited=True)

    if repaired:
        context.app.warn(describe_repaired(unit, context.fleet.fold(repaired)))
    if not tried:
        return
    all_nodes = plural(len(tried), "node")
    outcome = f"failed on {len(errors)} of {all_nodes}" if errors else f"done on {all_nodes}"
    parts = [f"{verb} {unit}: {outcome}", *group_nodes(errors, context.fleet.fold, limit=2)]
    crashing = [node for node in tried if node not in errors and _may_still_crash(context, node, unit)]
    if verb == "restart" and crashing:
        parts.append(f"its alert is not over yet on {context.fleet.fold(crashing)}")
    context.app.notify("; ".join(parts), severity="error" if errors else "information")


def describe_repaired(unit: str, nodes: str) -> str:
    return f"nothing was restarted on {nodes}: {unit} runs again"


def _may_still_crash(context: DashboardContext, node: str, unit: str) -> bool:
    """Whether a unit has a problem that a restart does not disprove: one that keeps crashing runs for a moment."""
    problem = find_unit_problem(context.feed.status(node), unit) if node in context.fleet.nodes else None
    return problem is not None and problem.rule in ("units.restarts", "containers.failed")
