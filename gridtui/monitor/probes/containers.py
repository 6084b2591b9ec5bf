"""List docker and podman containers on demand. Format: `ps` with a tab-separated template.

Not part of a sample: podman creates directories in the caller's home, and a hung daemon would block the probe loop.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from ...model import clean

CONTAINERS_LIMIT = 512 * 1024
"""Output limit in bytes."""
MAX_CONTAINERS = 500
"""Per engine."""
ENGINES = ("docker", "podman")

_MARKER = re.compile(rb"@([0-9a-f]{16}) (docker|podman|end) ?(own|root)? ?(\d{1,3})?")
_DENIED = re.compile(
    rb"permission denied|connect: operation not permitted|a password is required|sudo: .*not allowed|may not run sudo"
    rb"|authentication is required|I'm afraid I can|is not in the sudoers|sudo: command not found|sudo: not found",
    re.I,
)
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


def containers_command(nonce: str, *, sudo: bool = False) -> str:
    """Build the command. `nonce` (16 hex digits) prefixes its markers. With `sudo`, root's containers are listed through `sudo -n`."""
    if not re.fullmatch(r"[0-9a-f]{16}", nonce):
        raise ValueError(f"invalid nonce {nonce!r}")
    fields = "{{.ID}}\\t{{.Names}}\\t{{.Image}}\\t{{.Status}}\\t{{.Ports}}"
    script = (
        'LC_ALL=C; export LC_ALL; exec </dev/null; cd /; T=; if timeout 5 true 2>/dev/null; then T="timeout 10"; fi; '
        f'a() {{ w=$1; e=$2; shift; o=$($S $T "$@" ps -a --format "{fields}" 2>&1); s=$?; '
        f'echo "@{nonce} $e $w $s"; printf "%s\\n" "$o" | head -n {MAX_CONTAINERS} | cut -b 1-600; }}; '
        f"for e in {' '.join(ENGINES)}; do if command -v $e >/dev/null; then S=; a own $e; "
        # podman has a separate list for root; docker has only one.
        f'if [ {int(sudo)} = 1 ] && [ "$(id -u)" != 0 ] && {{ [ $e = podman ] || [ $s != 0 ]; }}; then S="sudo -n"; a root $e; fi; fi; done; '
        f'echo "@{nonce} end"'
    )
    return f"exec /bin/sh -c '{script}'"


def parse_containers(nonce: str, stdout: bytes) -> Containers:
    """Parse the command's output. Never raises; truncated output is reported in `errors`."""
    containers: dict[tuple[str, str], Container] = {}
    engines: list[str] = []
    errors: dict[str, str] = {}
    engine = ""
    failed, complete = False, False
    output: list[bytes] = []

    def close() -> None:
        if engine and failed and engine not in engines:
            reason = _explain_failure(engine, output)
            if reason != _permission_error(engine) or engine not in errors:  # prefer the engine's error to sudo's
                errors[engine] = reason

    for line in stdout[:CONTAINERS_LIMIT].split(b"\n"):
        marker = _MARKER.fullmatch(line)
        if marker and marker[1].decode() == nonce:
            close()
            engine, output = marker[2].decode(), []
            failed = marker[4] not in (b"0", None)
            if engine == "end":
                complete, engine = True, ""
            elif not failed:
                engines += [engine] if engine not in engines else []
                errors.pop(engine, None)
        elif engine and not failed:
            if container := _container(engine, line):
                containers.setdefault((container.id, container.name), container)  # `docker` may be an alias of podman
        elif engine:
            output.append(line)
    close()
    if not complete:
        errors["answer"] = "incomplete reply from the node"
    ordered = sorted(containers.values(), key=lambda other: not other.running)
    return Containers(tuple(ordered), tuple(engines), tuple(errors.values()))


def _container(engine: str, line: bytes) -> Container | None:
    fields = line.split(b"\t")
    if len(fields) < 4 or not re.fullmatch(rb"[0-9a-f]{6,64}", fields[0]):
        return None
    id, name, image, status, ports = (clean(field, 200) for field in (*fields, b"")[:5])
    return Container(engine, id[:12], name, image, status, ports)


def _explain_failure(engine: str, output: list[bytes]) -> str:
    complete = b"\n".join(output)
    if _DENIED.search(complete):
        return _permission_error(engine)
    if _ABSENT.search(complete):
        return f"{engine}: the daemon is not running"
    message = next((clean(line, 200) for line in output if line.strip()), "")
    return f"{engine}: {message}" if message else f"{engine}: timed out after 10 s"


def _permission_error(engine: str) -> str:
    return f"{engine}: permission denied"
