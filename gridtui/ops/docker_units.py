"""Docker's own systemd unit and the containers that stop with it, and what stops with a container.

Docker stops its containers when its daemon ends, unless its setting `live-restore` is on (its manual, "Live restore").
"""

from __future__ import annotations

import re
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any

from .._base.scripts import read_stripped_script
from ..errors import GridtuiError
from ..exec.containers import describe_containers
from ..model import clean
from ..monitor.probes import Containers
from ..monitor.probes.services import CONTAINER, Service
from ..ssh import Connection, portable

DOCKER_UNITS = {"docker.service", "snap.docker.dockerd.service"}
RESTARTING_POLICIES = ("always", "unless-stopped")
"""The restart policies by which Docker starts a container again when its daemon starts."""
_LIVE_RESTORE = re.compile(rb"live-restore=(true|false),\w")
"""Matches an answer of the daemon. Without access to it, Docker 26 succeeds too, and prints `false` but no version."""
_CONTAINER_LINE = re.compile(r"^container (\w+) /(\S+) pid=(\S*) network=(\S*)$", re.M)
_ENGINE_COMMAND = re.compile(r"argv\[\]=.*\b(?:docker|podman)\b(.*?) ; ignore_errors=")
"""Matches an ExecStart that calls an engine. The group has the arguments."""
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


@dataclass(frozen=True, slots=True)
class LinkedContainer(Service):
    """A container whose stop affects more than itself."""

    units: tuple[str, ...] = ()
    """Those that may run it in the foreground. They end when it stops, and may then delete it."""
    pid_sharers: tuple[str, ...] = ()
    """The containers that were started with `--pid container:NAME`. They are killed."""
    network_sharers: tuple[str, ...] = ()
    """The containers that were started with `--network container:NAME`. They lose their network."""


def ends_docker(unit: Service) -> bool:
    """Whether a stop of this unit ends Docker's daemon. That is also true of one that it requires, as of its socket."""
    return unit.running and not DOCKER_UNITS.isdisjoint((unit.name, *unit.dependants))


async def add_containers(unit: Service, listed: Containers, connection: Connection) -> DockerUnit:
    """Return the unit with Docker's running containers, which are among those `listed` on its node."""
    unit_fields = _copy_fields(unit)
    if "docker" not in listed.engines:
        return DockerUnit(**unit_fields, listing_error="; ".join(listed.errors) or "docker is not in the PATH")

    all_containers = describe_containers(listed).values()
    running = tuple(container for container in all_containers if container.engine == "docker" and container.running)
    has_live_restore = await _ask_live_restore(connection) if running else None
    return DockerUnit(**unit_fields, containers=running, has_live_restore=has_live_restore)


async def add_links(container: Service, connection: Connection) -> Service:
    """Return a running container as a `LinkedContainer` if it has such links. Raises GridtuiError."""
    if not container.running:
        return container
    script = read_stripped_script(Path(__file__).with_name("docker_links.sh"))
    engine = "" if container.needs_sudo else container.engine
    done = await connection.run(f"exec {portable(script, engine)}", timeout=_TIMEOUT)
    reply = done.stdout.decode("utf-8", "replace")

    name = container.name.removeprefix(CONTAINER)
    rows = _CONTAINER_LINE.findall(reply)
    # A mode has the id or the name of the other container.
    modes = {f"container:{name}", *(f"container:{id_}" for id_, other, _, _ in rows if other == name)}
    links: dict[str, Any] = {
        "units": find_attached_units(name, reply),
        "pid_sharers": tuple(clean(other, 100) for _, other, mode, _ in rows if mode in modes),
        "network_sharers": tuple(clean(other, 100) for _, other, _, mode in rows if mode in modes),
    }
    return LinkedContainer(**_copy_fields(container), **links) if any(links.values()) else container


def describe_missing_containers(before: DockerUnit, after: Service) -> str:
    """Say which containers have stayed down in a restart of Docker, in spite of their restart policy; or return ""."""
    if not isinstance(after, DockerUnit) or after.listing_error:
        return ""
    running = {container.name for container in after.containers}
    names = [
        container.name.removeprefix(CONTAINER)
        for container in before.containers
        if container.boot in RESTARTING_POLICIES and container.name not in running
    ]
    return f"these containers have not come back: {', '.join(names)}" if names else ""


def find_attached_units(name: str, properties: str) -> tuple[str, ...]:
    """Return the units in the output of `systemctl show` that run this container, or else those that run Compose."""
    naming_units = []
    compose_units = []
    for block in properties.split("\n\n"):
        unit = re.search(r"^Id=(.+)", block, re.M)
        command = _ENGINE_COMMAND.search(block)
        if not unit or not command:
            continue
        words = re.findall(r"[\w.][\w./:-]*", command[1])
        if "compose" in words and "up" in words:
            compose_units.append(clean(unit[1], 100))
        elif name in words and not {"run", "start", "wait", "attach"}.isdisjoint(words):
            naming_units.append(clean(unit[1], 100))
    return tuple(naming_units or compose_units)


def _copy_fields(service: Service) -> dict[str, Any]:
    return {field.name: getattr(service, field.name) for field in fields(service)}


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
        if (container.name, container.boot) not in known and container.boot not in RESTARTING_POLICIES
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
