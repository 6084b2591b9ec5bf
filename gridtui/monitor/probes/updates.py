"""Pending updates, from the output of `updates.sh`.

Formats: apt-cache(8) `policy`, apt-get(8) `-s`, and `check-update` and `updateinfo list` of dnf 4 and 5.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

from ..._base.scripts import read_stripped_script
from ...errors import ProbeError
from ...model import Unsupported, clean
from . import packages
from .packages import Packages

COMMAND = "exec /bin/sh -s gridtui-updates count"
NAME = r"[A-Za-z0-9][\w+.:-]{0,199}"
"""A package's name, which is safe in a shell."""
_SECURITY = re.compile(r"(?i)[ ,][aln]=[^,]*security|,o=UbuntuESM")
_ADVISORY = re.compile(r"^\S+ +(?:(?:\w+/)?Sec\.?|security +\S+) +(\S+)-[^-\s]+-[^-\s]+", re.M)
_AVAILABLE = re.compile(rf"^({NAME})\.\w+\s+(?:0:)?(\S+-\S+)\s+\S+ *$", re.M | re.A)


@dataclass(frozen=True, slots=True)
class PackageUpdate:
    """A package and two versions. `old` is empty if it is new."""

    name: str
    old: str
    new: str
    security: bool = False
    state: Literal["pending", "held", "kept-back", "phased"] = "pending"
    """`kept-back`: it needs a removal or a missing package. `phased`: Ubuntu has not released it to this node yet."""


@dataclass(frozen=True, slots=True)
class PendingUpdates:
    system: Packages
    packages: tuple[PackageUpdate, ...]
    knows_security: bool
    """Whether any source marks its security updates."""
    warning: str = ""

    def count(self) -> dict[str, float]:
        """Return the metrics. Old or incomplete lists cannot show that nothing is pending."""
        due = [package for package in self.packages if package.state != "phased"]
        counts = {"updates": len(due)}
        if self.knows_security:
            counts["updates.security"] = sum(package.security for package in due)
        is_certain = not (self.system.has_old_lists or self.warning)
        metrics = {name: float(count) for name, count in counts.items() if count or is_certain}
        if self.warning:
            metrics["updates.unknown"] = 1.0
        return metrics


def read_script() -> str:
    """Return the shell functions of updates.sh. Its `list_updates` prints what `parse_updates` reads."""
    folder = Path(__file__).parent
    return read_stripped_script(folder / "packages.sh", folder / "updates.sh")


def build_count_input() -> bytes:
    """Return the input for `COMMAND`, which lists the updates briefly and at the lowest priority."""
    return f"{read_script()}count_updates_and_exit\n".encode()


def split_sections(output: bytes) -> dict[str, str]:
    """Raises ProbeError if the last section is not `@end`."""
    _, *parts = re.split(r"^@(\w+)\n", output.decode("utf-8", "replace"), flags=re.M)
    if parts[-2:-1] != ["end"]:
        raise ProbeError("incomplete reply from the node")
    sections: dict[str, str] = {}
    for name, text in zip(parts[::2], parts[1::2], strict=True):
        sections[name] = sections.get(name, "") + text
    return sections


def parse_updates(sections: Mapping[str, str]) -> PendingUpdates:
    """Raises ProbeError."""
    system = packages.parse(sections.get("packages", "").encode())
    if isinstance(system, Unsupported):
        raise ProbeError(f"cannot list updates: {system.why}")
    if "error" in sections:
        if system.age is None:
            return PendingUpdates(system, (), False)
        raise ProbeError(f"cannot list updates: {find_error(sections['error'])}")
    warning = find_error(sections["warnings"]) if sections.get("warnings", "").strip() else ""
    if system.manager == "dnf":
        return PendingUpdates(system, tuple(_read_dnf(sections)), "advisories" in sections, warning)
    sources = re.findall(r"^ *-?\d+ (.+)\n +release (.*)", sections.get("sources", ""), re.M)
    secure = {source for source, release in sources if _SECURITY.search(f",{release}")}
    return PendingUpdates(system, tuple(_read_apt(sections, secure)), bool(secure), warning)


def find_error(output: str) -> str:
    """Return the line of a package manager's output that says what is wrong."""
    lines = re.findall(r"^(?:E|Error): (.+)", output, re.M) or re.findall(r"^(?:W: )?(.*\S)", output, re.M)[-1:]
    return clean(lines[0], 300) if lines else "no reason given"


def _read_apt(sections: Mapping[str, str], secure: set[str]) -> Iterator[PackageUpdate]:
    held = sections.get("held", "").split()
    possible = set(re.findall(r"^Inst (\S+)", sections.get("possible", ""), re.M))
    entry = rf"^({NAME}):\n  Installed: (\S+)\n  Candidate: (\S+)\n((?: .*\n)*)"
    for name, old, new, table in re.findall(entry, sections.get("versions", ""), re.M | re.A):
        # A later version from another suite contains the security fixes before it.
        candidate = re.search(rf"^ {{5}}{re.escape(new)} .*", table, re.M)
        newer = table[candidate.start() if candidate else 0 :].partition("\n *** ")[0]
        is_security = not secure.isdisjoint(re.findall(r"^ {6,}-?\d+ (.+)", newer, re.M))
        update = PackageUpdate(name, clean(old, 100), clean(new, 100), is_security)
        if name in held:
            yield replace(update, state="held")
        elif name in possible:
            yield update
        elif candidate and "(phased " in candidate[0] and not is_security:
            yield replace(update, state="phased")
        else:
            yield replace(update, state="kept-back" if "possible" in sections else "pending")


def _read_dnf(sections: Mapping[str, str]) -> Iterator[PackageUpdate]:
    def read(section: str) -> dict[str, str]:
        return dict(_AVAILABLE.findall(sections.get(section, "").partition("Obsoleting")[0]))

    installed = dict(re.findall(r"^(\S+) (\S+)$", sections.get("installed", ""), re.M))
    secure = set(_ADVISORY.findall(sections.get("advisories", "")))
    allowed = read("allowed" if "allowed" in sections else "available")
    for name, new in (read("available") | allowed).items():
        old = clean(installed.get(name, ""), 100)
        yield PackageUpdate(name, old, clean(new, 100), name in secure, "pending" if name in allowed else "held")
