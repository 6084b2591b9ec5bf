"""Docker's own systemd unit, and the containers that stop with it.

Docker stops its containers when its daemon ends, unless its setting `live-restore` is on (its manual, "Live restore").
"""

from __future__ import annotations

import re
from dataclasses import dataclass, fields
from pathlib import Path

from .._base.scripts import read_stripped_script
from ..errors import GridtuiError
from ..exec.containers import describe_containers
from ..monitor.probes import Containers
from ..monitor.probes.services import CONTAINER, Service
from ..ssh import Connection, portable

DOCKER_UNITS = {"docker.service", "snap.docker.dockerd.service"}
_LIVE_RESTORE = re.compile(rb"live-restore=(true|false),\w")
"""Matches an answer of the daemon. Without access to it, Docker 26 succeeds too, and prints `false` but no version."""
_TIMEOUT = 15.0
"""Seconds."""


@dataclass(frozen=True, slots=True)
class DockerUnit(Service):
    """A unit whose stop or restart ends Docker's daemon."""

    containers: tuple[Service, ...] = ()
    """Those that Docker runs."""
    has_live_restore: bool | None = None
    """Whether they keep running without the daemon. None if our login could not ask."""
    listing_error: str = ""
    """Why the containers are unknown."""


def ends_docker(unit: Service) -> bool:
    """Whether a stop of this unit ends Docker's daemon. That is also true of one that it requires, as of its socket."""
    return unit.running and not DOCKER_UNITS.isdisjoint((unit.name, *unit.dependants))


async def add_containers(unit: Service, listed: Containers, connection: Connection) -> DockerUnit:
    """Return the unit with Docker's running containers, which are among those `listed` on its node."""
    unit_fields = {field.name: getattr(unit, field.name) for field in fields(unit)}
    if "docker" not in listed.engines:
        return DockerUnit(**unit_fields, listing_error="; ".join(listed.errors) or "docker is not in the PATH")

    all_containers = describe_containers(listed).values()
    running = tuple(container for container in all_containers if container.engine == "docker" and container.running)
    has_live_restore = await _ask_live_restore(connection) if running else None
    return DockerUnit(**unit_fields, containers=running, has_live_restore=has_live_restore)


def describe_new_work(confirmed: DockerUnit, now: Service) -> str:
    """Say what a stop of Docker would end `now` that the user has not `confirmed`, or return ""."""
    if confirmed.listing_error or not isinstance(now, DockerUnit):
        return ""  # the user has agreed to end any container, or Docker has stopped meanwhile
    if now.listing_error:
        return f"cannot list the containers: {now.listing_error}"
    if confirmed.has_live_restore and now.containers and not now.has_live_restore:
        return "Docker no longer has live-restore"

    # A container's `boot` is its restart policy, or `transient` for --rm.
    known = {(container.name, container.boot) for container in confirmed.containers}
    names = [
        container.name.removeprefix(CONTAINER)
        for container in now.containers
        if (container.name, container.boot) not in known and container.boot not in ("always", "unless-stopped")
    ]
    return f"further containers have started meanwhile ({', '.join(names)})" if names else ""


async def _ask_live_restore(connection: Connection) -> bool | None:
    script = read_stripped_script(Path(__file__).with_suffix(".sh"))
    try:
        done = await connection.run(f"exec {portable(script)}", timeout=_TIMEOUT)
    except GridtuiError:
        return None
    match = _LIVE_RESTORE.search(done.stdout)
    if not match:
        return None
    # A daemon that starts without the setting stops the containers that it finds.
    return match[1] == b"true" and b"configured" in done.stdout.split()
