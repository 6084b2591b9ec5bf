"""List the containers of Docker and podman on demand, with containers.sh. Format: `ps` with a tab-separated template.

This is not part of a sample, because a hung daemon would block the probe loop. "Engine" means `docker` or `podman`.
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

# `@NONCE ENGINE own|root STATUS` begins a list. `@NONCE ENGINE hidden` stands for one that we may not ask for.
_MARKER = re.compile(
    rb"@(?P<nonce>[0-9a-f]{16}) (?P<engine>docker|podman|end) ?(?P<whose>own|root|hidden)? ?(?P<status>\d{1,3})?"
)
_DENIED = re.compile(
    rb"permission denied|connect: operation not permitted|a password is required|sudo: .*not allowed|may not run sudo"
    rb"|authentication is required|I'm afraid I can|is not in the sudoers|sudo: command not found|sudo: not found",
    re.I,
)
# `= ID IS_TEMPORARY RESTART_POLICY`
_SETTINGS = re.compile(rb"^= ([0-9a-f]{12})[0-9a-f]{0,52} (true|false) ([a-z-]{0,20})$", re.M)
# `+ ID PID WAS_KILLED_FOR_MEMORY`
_STATE = re.compile(rb"^\+ ([0-9a-f]{12})[0-9a-f]{0,52} (\d{1,10}) (true|false)$", re.M)
# The last wording is that of Docker 29.
_ABSENT = re.compile(
    rb"cannot connect to the docker daemon|is the docker daemon running|failed to connect to the docker API", re.I
)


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
    pid: int = 0
    """That of its first process on the node, or 0."""
    ran_out_of_memory: bool = False
    """The kernel has killed one of its processes since its last start."""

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


@dataclass(frozen=True, slots=True)
class _Listing:
    """One part of the script's output: what an engine has answered the login or root."""

    engine: str
    """`end` after the last part."""
    whose: str
    """`own`, `root`, or `hidden` if we have not asked."""
    has_failed: bool
    lines: list[bytes]

    @property
    def is_denied(self) -> bool:
        """Whether it has failed for lack of permission."""
        return self.has_failed and bool(_DENIED.search(b"\n".join(self.lines)))


def containers_command(nonce: str, *, sudo: bool = False) -> str:
    """Return the command that lists the containers. With `sudo`, it also lists root's, through `sudo -n`.

    `nonce` is 16 hexadecimal digits, which mark the script's own lines.
    """
    if not re.fullmatch(r"[0-9a-f]{16}", nonce):
        raise ValueError(f"invalid nonce {nonce!r}")
    variables = {"nonce": nonce, "MAY_USE_SUDO": int(sudo), "MAX_CONTAINERS": MAX_CONTAINERS}
    return build_command("containers.sh", variables=variables)


def parse_containers(nonce: str, stdout: bytes) -> Containers:
    """Parse the output of `containers_command`, which was given this `nonce`.

    Never raises; truncated output is reported in `errors`.
    """
    listings = _split_listings(nonce, stdout[:CONTAINERS_LIMIT])
    # Leave out the marker of the end, and the lists that the script has not asked for.
    answers = [listing for listing in listings if listing.engine != "end" and listing.whose != "hidden"]
    successes = [listing for listing in answers if not listing.has_failed]
    engines = tuple(dict.fromkeys(listing.engine for listing in successes))

    # An engine that has answered either the login or root has no error.
    errors, denied = _explain_failures([listing for listing in answers if listing.engine not in engines])
    messages = list(errors.values())
    if not any(listing.engine == "end" for listing in listings):
        messages.append("incomplete reply from the node")

    # podman has a separate list for root, so containers may be missing whenever that list is hidden. Docker has one
    # list for all users, so containers are missing only if the login was denied too.
    hidden = _find_hidden_engines(listings)
    is_partial = "podman" in hidden or ("docker" in hidden and "docker" in denied)
    return Containers(
        found=_collect_containers(successes, stdout),
        engines=engines,
        errors=tuple(messages),
        is_partial=is_partial,
        denials=tuple(errors[engine] for engine in denied),
    )


def _split_listings(nonce: str, stdout: bytes) -> list[_Listing]:
    """Split the script's output into one listing for each line that matches `_MARKER` and has our nonce.

    The nonce is a random text, so an engine's output cannot imitate such a line.
    """
    listings: list[_Listing] = []
    for line in stdout.split(b"\n"):
        marker = _MARKER.fullmatch(line)
        if marker and marker["nonce"].decode() == nonce:
            whose = marker["whose"] or b""
            has_failed = marker["status"] not in (b"0", None)  # the engine's exit status; None if it was not run
            listings.append(_Listing(marker["engine"].decode(), whose.decode(), has_failed, lines=[]))
        elif listings:
            listings[-1].lines.append(line)
    return listings


def _find_hidden_engines(listings: list[_Listing]) -> set[str]:
    """Return the engines for which we have not seen root's list, because we may not use sudo or it has refused."""
    hidden = set()
    for listing in listings:
        if listing.whose == "hidden" or (listing.whose == "root" and listing.is_denied):
            hidden.add(listing.engine)
    return hidden


def _explain_failures(failures: list[_Listing]) -> tuple[dict[str, str], set[str]]:
    """Return one error for each engine, and the engines whose error only says that permission was denied.

    An engine can fail twice: first for the login, and then for root. An error that is not about permission wins.
    """
    errors = {}
    denied: set[str] = set()
    for listing in failures:
        engine = listing.engine
        if not listing.is_denied:
            errors[engine] = f"{engine}: " + _find_cause(listing.lines)
            denied.discard(engine)
        elif engine not in errors:
            errors[engine] = f"{engine}: permission denied"
            denied.add(engine)
    return errors, denied


def _find_cause(output: list[bytes]) -> str:
    """Say why an engine has failed, from its output. If it has printed no error, its time has run out."""
    if _ABSENT.search(b"\n".join(output)):
        return "the daemon is not running"
    errors = [line for line in output if line.strip() and b"level=warning" not in line]
    message = clean(errors[0], limit=200) if errors else ""
    return message or "timed out after 10 s"


def _collect_containers(listings: list[_Listing], stdout: bytes) -> tuple[Container, ...]:
    """Return each container of these lists once, running ones first.

    `stdout` is the script's whole output. Its lines of `_SETTINGS` add the restart policy, and whether a container is
    temporary. Those of `_STATE` add more.
    """
    unique: dict[tuple[str, str], Container] = {}
    for listing in listings:
        for line in listing.lines:
            container = _parse_container(listing.engine, line, needs_root=listing.whose == "root")
            if container:
                unique.setdefault((container.id, container.name), container)  # `docker` may be an alias of podman

    settings = {}
    for container_id, is_temporary, policy in _SETTINGS.findall(stdout):
        settings[container_id.decode()] = (policy.decode(), is_temporary == b"true")

    states = {}
    for container_id, pid, was_killed in _STATE.findall(stdout):
        states[container_id.decode()] = (int(pid), was_killed == b"true")

    containers = []
    for container in sorted(unique.values(), key=lambda container: not container.running):
        policy, is_temporary = settings.get(container.id, ("", False))
        pid, was_killed = states.get(container.id, (0, False))
        containers.append(
            replace(container, restart_policy=policy, is_temporary=is_temporary, pid=pid, ran_out_of_memory=was_killed)
        )
    return tuple(containers)


def _parse_container(engine: str, line: bytes, needs_root: bool) -> Container | None:
    """Parse a line with the id, name, image, status and perhaps ports, between tabs. None for any other line."""
    fields = line.split(b"\t")
    if len(fields) < 4 or not re.fullmatch(rb"[0-9a-f]{6,64}", fields[0]):
        return None
    container_id, name, image, status = (clean(text, limit=200) for text in fields[:4])
    ports = clean(fields[4], limit=200) if len(fields) > 4 else ""
    short_id = container_id[:12]  # as `docker ps` shows it
    return Container(engine, short_id, name, image, status, ports, needs_root)
