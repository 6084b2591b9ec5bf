"""List docker and podman containers on demand. Format: `ps` with a tab-separated template.

Not part of a sample: a hung daemon would block the probe loop.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field, replace

from ...model import clean
from .shell import build_command

CONTAINERS_LIMIT = 512 * 1024
"""Output limit in bytes."""
MAX_CONTAINERS = 500
"""Per engine."""

_MARKER = re.compile(rb"@([0-9a-f]{16}) (docker|podman|end) ?(own|root|hidden)? ?(\d{1,3})?")
_DENIED = re.compile(
    rb"permission denied|connect: operation not permitted|a password is required|sudo: .*not allowed|may not run sudo"
    rb"|authentication is required|I'm afraid I can|is not in the sudoers|sudo: command not found|sudo: not found",
    re.I,
)
_SETTINGS = re.compile(rb"^= ([0-9a-f]{12})[0-9a-f]{0,52} (true|false) ([a-z-]{0,20})$", re.M)
_ABSENT = re.compile(rb"cannot connect to the docker daemon|is the docker daemon running", re.I)


@dataclass(frozen=True, slots=True)
class Container:
    """One container. Text is sanitised."""

    engine: str
    id: str
    name: str
    image: str
    status: str
    """The engine's wording: `Up 3 hours`, `Exited (1) 2 days ago`."""
    ports: str = ""
    needs_root: bool = False
    """It was listed through sudo."""
    restart_policy: str = ""
    is_temporary: bool = False
    """Started with `--rm`: stopping it removes it."""

    @property
    def running(self) -> bool:
        return self.status.startswith("Up")


@dataclass(frozen=True, slots=True)
class Containers:
    """The containers of all engines on a node."""

    found: tuple[Container, ...] = ()
    """Running ones first."""
    engines: tuple[str, ...] = ()
    """The engines that responded."""
    errors: tuple[str, ...] = ()
    """One line per installed engine that failed."""
    is_partial: bool = False
    """Root may see more."""
    denials: tuple[str, ...] = field(default=(), compare=False)
    """Those of `errors` that only say that the login may not ask."""

    @property
    def faults(self) -> tuple[str, ...]:
        """The errors that root would get too."""
        return tuple(error for error in self.errors if error not in self.denials)


def containers_command(nonce: str, *, sudo: bool = False) -> str:
    """Build the command. `nonce` (16 hex digits) prefixes its markers. With `sudo`, root's containers are listed through `sudo -n`."""
    if not re.fullmatch(r"[0-9a-f]{16}", nonce):
        raise ValueError(f"invalid nonce {nonce!r}")
    variables = {"nonce": nonce, "MAY_USE_SUDO": int(sudo), "MAX_CONTAINERS": MAX_CONTAINERS}
    return build_command("containers.sh", variables=variables)


def parse_containers(nonce: str, stdout: bytes) -> Containers:
    """Parse the command's output. Never raises; truncated output is reported in `errors`."""
    containers: dict[tuple[str, str], Container] = {}
    engines: list[str] = []
    errors: dict[str, str] = {}
    engine = ""
    failed = complete = needs_root = False
    hidden: set[str] = set()
    denied: set[str] = set()
    output: list[bytes] = []

    def close() -> None:
        is_denied = failed and bool(_DENIED.search(b"\n".join(output)))
        if is_denied and needs_root:
            hidden.add(engine)
        if not engine or not failed or engine in engines:
            return
        if not is_denied:
            errors[engine] = _explain_failure(engine, output)
            denied.discard(engine)
        elif engine not in errors:  # prefer the engine's error to sudo's
            errors[engine] = f"{engine}: permission denied"
            denied.add(engine)

    for line in stdout[:CONTAINERS_LIMIT].split(b"\n"):
        marker = _MARKER.fullmatch(line)
        if marker and marker[1].decode() == nonce:
            close()
            engine = marker[2].decode()
            output = []
            failed, needs_root = marker[4] not in (b"0", None), marker[3] == b"root"
            if marker[3] == b"hidden":
                hidden.add(engine)
                engine = ""
            elif engine == "end":
                complete = True
                engine = ""
            elif not failed:
                engines += [engine] if engine not in engines else []
                errors.pop(engine, None)
                denied.discard(engine)
        elif engine and not failed:
            container = _container(engine, line, needs_root)
            if container:
                containers.setdefault((container.id, container.name), container)  # `docker` may be an alias of podman
        elif engine:
            output.append(line)
    close()
    if not complete:
        errors["answer"] = "incomplete reply from the node"
    settings = {id.decode(): (policy.decode(), removes == b"true") for id, removes, policy in _SETTINGS.findall(stdout)}
    ordered = []
    for container in sorted(containers.values(), key=lambda other: not other.running):
        policy, is_temporary = settings.get(container.id, ("", False))
        ordered.append(replace(container, restart_policy=policy, is_temporary=is_temporary))
    is_partial = "podman" in hidden or ("docker" in hidden and "docker" in denied)
    denials = tuple(errors[engine] for engine in denied)
    return Containers(tuple(ordered), tuple(engines), tuple(errors.values()), is_partial, denials)


def _container(engine: str, line: bytes, needs_root: bool) -> Container | None:
    fields = line.split(b"\t")
    if len(fields) < 4 or not re.fullmatch(rb"[0-9a-f]{6,64}", fields[0]):
        return None
    id, name, image, status, ports = (clean(text, 200) for text in (*fields, b"")[:5])
    return Container(engine, id[:12], name, image, status, ports, needs_root)


def _explain_failure(engine: str, output: list[bytes]) -> str:
    complete = b"\n".join(output)
    if _ABSENT.search(complete):
        return f"{engine}: the daemon is not running"
    message = next((clean(line, 200) for line in output if line.strip() and b"level=warning" not in line), "")
    return f"{engine}: {message}" if message else f"{engine}: timed out after 10 s"
