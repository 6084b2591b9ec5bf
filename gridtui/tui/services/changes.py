"""The keys that change a unit, the preview of a change, and its entry in the activity log."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from ...errors import GridtuiError
from ...exec import containers
from ...monitor.probes.services import CONTAINER, MISSING, Service
from ...ops.services import ServiceResult
from ..context import DashboardContext
from ..kit.text import Span, plural
from ..node.survey import SurveyPage, group_nodes

ACTION_VERBS = {
    **{f"{verb}_unit": verb for verb in ("start", "stop", "restart", "reload", "enable", "disable")},
    "reset_failed": "reset-failed",
}


class ServiceKeys:
    """Calls `request` with the verb of systemctl."""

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
    """Asks for the sudo password, so that a page can list root's containers."""

    def __init__(self, page: SurveyPage[Any, Any]) -> None:
        self._page = page
        self._context = page.context

    @property
    def nodes(self) -> list[str]:
        hidden = self._context.feed.fleet.services.hidden
        return [node for node in self._page.nodes if node in hidden and node in self._context.fleet.nodes]

    def list_notes(self) -> dict[str, str]:
        return dict.fromkeys(self.nodes, f"{self._context.key('sudo')} lists root's containers too")

    def action_sudo(self) -> None:
        async def unlock() -> None:
            fleet = self._context.feed.fleet
            nodes = self.nodes
            try:
                await fleet.access.find_sudo_password([fleet.nodes[node] for node in nodes])
            except GridtuiError as error:
                self._page.show_message(str(error))
            self._page.reload(nodes)

        self._page.run_worker(unlock, group="sudo", exclusive=True)  # type: ignore[arg-type]


def open_unit_logs(context: DashboardContext, nodes: Sequence[str], name: str) -> None:
    if name.startswith(CONTAINER):
        context.navigator.open_logs(nodes, container=name.removeprefix(CONTAINER))
    else:
        context.navigator.open_logs(nodes, unit=name)


def describe_effect(verb: str, service: Service) -> str:
    """The expected transition, such as `failed → active`; '' if the verb does not apply."""
    state = service.state
    boot = service.boot
    if state == MISSING or (service.engine and verb not in containers.VERBS):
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
        case "enable" | "disable" if boot not in (f"{verb}d", "static", "transient", "masked", "masked-runtime"):
            return f"{boot or 'unknown'} → {verb}d"
    return ""


def explain_skip(verb: str, service: Service) -> str:
    if service.engine and verb not in containers.VERBS:
        return "not for containers"
    by_boot = verb in ("enable", "disable") or service.boot.startswith("masked")
    return (by_boot and service.boot) or service.state


def preview_change(
    verb: str, targets: Mapping[str, Service], skipped: Mapping[str, str], fold: Callable[[Iterable[str]], str]
) -> list[Span]:
    """The lines of the confirmation. Warnings come before node lists, which a small terminal may cut off."""
    services = targets.values()

    def join(names: Iterable[str]) -> str:
        unique = sorted({*names})
        return ", ".join(unique[:3]) + (f" and {len(unique) - 3} more" if unique[3:] else "")

    sudo = "sudo " if any(service.needs_sudo for service in services) else ""
    program = join(service.engine or "systemctl" for service in services)
    names = join(service.name.removeprefix(CONTAINER) for service in services)
    lines = [(f"{sudo}{program} {verb} {names}", "accent")]
    if verb != "reset-failed" and any(service.affects_access for service in services):
        lines.append(("▲ This may cut SSH access. Without SSH, it cannot be undone.", "critical"))
    if verb in ("stop", "restart") and (units := join(unit for service in services for unit in service.dependants)):
        undo = " Undo does not start them." if verb == "stop" else ""
        lines.append((f"Also {verb}s dependent units: {units}.{undo}", "warning"))
    if verb == "stop" and (units := join(unit for service in services for unit in service.triggers)):
        lines.append((f"{units} can start it again.", "warning"))
    if verb == "stop" and any(service.boot == "transient" for service in services):
        what = "transient unit" if program == "systemctl" else "container with its files (it was started with --rm)"
        lines.append((f"This removes the {what} and cannot be undone.", "warning"))
    if verb == "restart" and any(service.engine == "podman" and service.boot == "transient" for service in services):
        lines.append(("Podman may remove the container with its files, because it was started with --rm.", "warning"))
    if verb == "disable" and any(service.linked for service in services):
        lines.append(("This removes the link to the unit file and cannot be undone.", "warning"))
    effects = {node: describe_effect(verb, service) for node, service in targets.items()}
    lines += [("", "text"), *((line, "text") for line in group_nodes(effects, fold, 4))]
    lines += [(f"skipped, {line}", "dim") for line in group_nodes(skipped, fold, 3)]
    if verb in ("reload", "reset-failed") or (verb == "restart" and any(service.running for service in services)):
        lines.append((f"A {verb} cannot be undone.", "dim"))
    return lines


async def apply_change(
    context: DashboardContext,
    verb: str,
    unit: str,
    targets: Mapping[str, Service],
    on_result: Callable[[str, ServiceResult], None],
) -> None:
    """Make a change and report it, even if its screen has been closed."""
    errors = dict.fromkeys(targets, "result unknown: the dashboard was closed")

    def ended(node: str, result: ServiceResult) -> None:
        errors[node] = result.error
        on_result(node, result)

    try:
        await context.fleet.services.change(verb, unit, targets, ask=context.ask_sudo, on_result=ended)
    except GridtuiError as error:
        errors = dict.fromkeys(targets, str(error))
    finally:
        errors = {node: error for node, error in errors.items() if error}
        context.activity.record_change(f"{verb} {unit}", targets, errors, audited=True)
    outcome = f"failed on {len(errors)} of" if errors else "done on"
    lines = [f"{verb} {unit}: {outcome} {plural(len(targets), 'node')}", *group_nodes(errors, context.fleet.fold, 2)]
    context.app.notify("; ".join(lines), severity="error" if errors else "information")
