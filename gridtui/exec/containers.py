"""Containers as services: they share the units' screens and verbs, under the name `container:NAME`."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from dataclasses import replace

from ..monitor import probes
from ..monitor.probes.containers import Container, Containers
from ..monitor.probes.services import CONTAINER, Service
from .model import ExecResult

VERBS = ("start", "stop", "restart")
_STOPPED = (0, 130, 137, 143)
"""Exit statuses after `docker stop`."""
_ACCESS = re.compile("tailscale|wireguard|wg-easy|openvpn|cloudflared|zerotier|netbird|sshd|openssh")


async def add_root_containers(own: Containers, run_script: Callable[..., Awaitable[ExecResult]]) -> Containers:
    """Complete a partial list, through a sudo that needs a password. `run_script` is `ScriptRunner.run` for one node."""
    nonce = probes.new_nonce()[:16]
    done = await run_script(probes.containers_command(nonce), root=True, timeout=50)
    if not done.ok:
        return replace(own, errors=(*own.errors, done.error))
    roots = probes.parse_containers(nonce, done.stdout)
    known = {container.id for container in own.found}
    added = (replace(container, needs_root=True) for container in roots.found if container.id not in known)
    merged = sorted((*own.found, *added), key=lambda container: not container.running)
    errors = (*own.faults, *roots.errors)
    return Containers(tuple(merged), tuple(dict.fromkeys((*own.engines, *roots.engines))), tuple(dict.fromkeys(errors)))


def describe_containers(containers: Containers) -> dict[str, Service]:
    """Return the containers by their names as services. If two have one name, root's goes by its id."""
    services: dict[str, Service] = {}
    for container in sorted(containers.found, key=lambda container: (container.needs_root, container.engine)):
        name = CONTAINER + (container.id if CONTAINER + container.name in services else container.name)
        services[name] = Service(
            name,
            *_read_state(container),
            boot="transient" if container.is_temporary else container.restart_policy,
            description=container.image,
            affects_access=bool(_ACCESS.search(f"{container.name} {container.image}")),
            needs_sudo=container.needs_root,
            engine=container.engine,
        )
    return services


def _read_state(container: Container) -> tuple[str, str]:
    """Return the state in systemd's words, and its detail."""
    status = container.status.lower()
    if "unhealthy" in status or "paused" in status:
        return ("unhealthy" if "unhealthy" in status else "paused"), status
    if container.running:
        return "active", "running"
    if status.startswith("restarting"):
        return "activating", "auto-restart"
    code = re.match(r"exited \((-?\d{1,9})\)", status)
    return ("failed", f"exit {code[1]}") if code and int(code[1]) not in _STOPPED else ("inactive", status)
