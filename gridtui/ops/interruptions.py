"""What an upgrade interrupts on a node: before it as a part of the plan, and afterwards as it was observed.

interruptions.sh finds these facts. Services are restarted by the scripts of packages, or by needrestart. "Work" is
what nothing starts again: a job, a person's programs, a guest, or a container without a restart policy. needrestart is
told to leave work alone. A package's own scripts cannot be told that, so the package is "spared": it is not upgraded.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from ..model import clean

_MAX_NAMES = 5


@dataclass(frozen=True, slots=True)
class SparedPackage:
    """A package that is not upgraded, because that would end work."""

    name: str
    work: tuple[str, ...]
    """What it would end, such as `the container db (--rm would delete it)`."""

    def describe(self) -> str:
        return f"{self.name}, which would stop {', '.join(self.work)}"


@dataclass(frozen=True, slots=True)
class Interruptions:
    """What an upgrade will interrupt, or has interrupted."""

    services: tuple[str, ...] = ()
    """The services that restart."""
    containers: tuple[str, ...] = ()
    """The containers that stop, and start again."""
    stopped_containers: tuple[str, ...] = ()
    """The containers that have not come back. Empty in a plan."""
    outdated: tuple[str, ...] = ()
    """The services and virtual machines that keep running old code, because nothing restarts them."""
    spared: tuple[SparedPackage, ...] = ()
    unknown: tuple[str, ...] = ()
    """What could not be found out."""
    ended_containers: tuple[str, ...] = ()
    """The other containers that no longer run. They may have finished their work. Empty in a plan."""

    def describe_planned_restarts(self) -> Iterator[str]:
        """Yield a line each for the services and the containers that will restart, and for what is unknown."""
        if self.services:
            yield f"restarts {_join_services(self.services)}"
        if self.containers:
            yield f"restarts the {_join_containers(self.containers)}"
        yield from self.unknown

    def describe_real_restarts(self) -> Iterator[str]:
        """Yield a phrase each for the services and the containers that have restarted."""
        if self.services:
            yield f"restarted {_join_services(self.services)}"
        if self.containers:
            yield f"restarted the {_join_containers(self.containers)}"

    def describe_ended_containers(self) -> str:
        return f"the {_join_containers(self.ended_containers)} ended meanwhile"

    def name_outdated(self) -> str:
        """Return the first few of what runs old code. After an upgrade of the C library, that is nearly everything."""
        names = _join_services(self.outdated[:_MAX_NAMES])
        left_out = len(self.outdated) - _MAX_NAMES
        return f"{names} and {left_out} more" if left_out > 0 else names


def _join_services(units: Sequence[str]) -> str:
    return ", ".join(unit.removesuffix(".service") for unit in units)


def _join_containers(names: Sequence[str]) -> str:
    noun = "container" if len(names) == 1 else "containers"
    return f"{noun} {', '.join(names)}"


def parse_interruptions(text: str) -> Interruptions:
    """Parse the lines `KIND PACKAGE TEXT` of interruptions.sh. PACKAGE is `-` if no package in particular is meant."""
    texts: dict[str, set[str]] = defaultdict(set)
    work: dict[str, set[str]] = defaultdict(set)
    for line in text.splitlines():
        kind, _, rest = line.partition(" ")
        package, _, subject = rest.partition(" ")
        if kind == "work":
            work[clean(package, 200)].add(clean(subject, 200))
        else:
            texts[kind].add(clean(subject, 200))

    # A plan lists what is `affected` by the new packages, and an outcome what really is `outdated`.
    outdated = texts["outdated"] | (texts["affected"] - texts["service"])
    return Interruptions(
        services=tuple(sorted(texts["service"])),
        containers=tuple(sorted(texts["container"])),
        stopped_containers=tuple(sorted(texts["stopped"])),
        # Guests come first, because they matter most. Unlike the name of a unit, their text has spaces.
        outdated=tuple(sorted(outdated, key=lambda name: (" " not in name, name))),
        spared=tuple(SparedPackage(name, tuple(sorted(work[name]))) for name in sorted(work)),
        unknown=tuple(sorted(texts["unknown"])),
        ended_containers=tuple(sorted(texts["ended"] - texts["stopped"])),
    )
