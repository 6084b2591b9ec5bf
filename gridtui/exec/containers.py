"""Present containers as services, so that they share the screens and the verbs of systemd units.

As a service, a container has the name `container:NAME`.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace

from ..monitor import probes
from ..monitor.probes.container_usage import ContainerUsage
from ..monitor.probes.containers import Container, Containers
from ..monitor.probes.services import CONTAINER, Service
from .model import ExecResult

VERBS = ("start", "stop", "restart")
_NONCE_DIGITS = 16
"""The length that `probes.containers_command` requires."""
_EXITS_AFTER_STOP = (0, 130, 137, 143)
"""The exit statuses that a container may have after `docker stop`."""
_EXITED = re.compile(r"exited \((-?\d{1,9})\)")
"""Matches a status such as `exited (137) 2 hours ago`."""
_REMOTE_ACCESS = re.compile("tailscale|wireguard|wg-easy|openvpn|cloudflared|zerotier|netbird|sshd|openssh")
"""Programs through which administrators may reach the node."""


async def add_root_containers(own: Containers, run_script: Callable[..., Awaitable[ExecResult]]) -> Containers:
    """Add the containers that only root can see to those that the login user sees. sudo may ask for a password.

    `run_script` is `ScriptRunner.run` for one node. If it fails, the result is `own` with one more error.
    """
    nonce = probes.new_nonce()[:_NONCE_DIGITS]  # marks the script's own lines in the output
    result = await run_script(probes.containers_command(nonce), root=True, timeout=50)
    if not result.ok:
        return replace(own, errors=(*own.errors, result.error))
    seen_by_root = probes.parse_containers(nonce, result.stdout)

    known_ids = {container.id for container in own.found}
    new = [container for container in seen_by_root.found if container.id not in known_ids]
    added = [replace(container, needs_root=True) for container in new]
    running_first = sorted((*own.found, *added), key=lambda container: not container.running)

    unique_engines = dict.fromkeys((*own.engines, *seen_by_root.engines))
    # `faults` leaves out the errors that only say that the login user lacks permission.
    unique_errors = dict.fromkeys((*own.faults, *seen_by_root.errors))
    return Containers(found=tuple(running_first), engines=tuple(unique_engines), errors=tuple(unique_errors))


def describe_containers(
    containers: Containers, usages: Mapping[str, ContainerUsage] | None = None
) -> dict[str, Service]:
    """Return the containers as services, by service name. `usages` has what was measured, by id.

    If two containers have the same name, the one that needs root is named after its id.
    """
    services: dict[str, Service] = {}
    # The first container with a name keeps it, so root's containers come last.
    ordered = sorted(containers.found, key=lambda container: (container.needs_root, container.engine))
    for container in ordered:
        name = CONTAINER + container.name
        if name in services:
            name = CONTAINER + container.id
        state, detail = _read_state(container)
        usage = (usages or {}).get(container.id, ContainerUsage())
        services[name] = Service(
            name,
            state,
            detail,
            # `boot` says whether a service starts at boot. For a container, its restart policy decides that.
            boot="transient" if container.is_temporary else container.restart_policy,
            description=container.image,
            pid=container.pid or None,
            cpu=usage.cpu,
            memory=usage.memory,
            affects_access=bool(_REMOTE_ACCESS.search(f"{container.name} {container.image}")),
            needs_sudo=container.needs_root,
            engine=container.engine,
        )
    return services


def _read_state(container: Container) -> tuple[str, str]:
    """Return the container's state in systemd's words and a detail, such as ("failed", "exit 1")."""
    status = container.status.lower()
    if "unhealthy" in status:
        return "unhealthy", status
    if "paused" in status:
        return "paused", status
    if container.running:
        return "active", "running"
    if status.startswith("restarting"):
        return "activating", "auto-restart"
    if match := _EXITED.match(status):
        exit_status = match[1]
        if container.ran_out_of_memory and exit_status != "0":
            return "failed", "killed for memory"
        if int(exit_status) not in _EXITS_AFTER_STOP:
            return "failed", f"exit {exit_status}"
    if status == "dead":  # Docker could neither run nor remove it
        return "failed", status
    return "inactive", status
