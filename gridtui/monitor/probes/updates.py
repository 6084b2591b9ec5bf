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
NO_PROXMOX_SOURCE = "no package list from Proxmox"
PROXMOX_SOURCE_FIX = "fix: add a subscription key, or use the no-subscription repository in place of the enterprise one"
# In the `release` line of one of apt's sources: an archive, label or codename with `security`, or Ubuntu's ESM.
_SECURITY = re.compile(r"(?i)[ ,][aln]=[^,]*security|,o=UbuntuESM")
# The package in a line such as `RHSA-2026:1 Important/Sec. curl-8.2-1.el9.x86_64`. dnf 5 writes `security Important`.
_ADVISORY = re.compile(r"^\S+ +(?:(?:\w+/)?Sec\.?|security +\S+) +(\S+)-[^-\s]+-[^-\s]+", re.M)
# The name and version in a line of `dnf check-update`, such as `curl.x86_64 8.2-1.el9 baseos`.
_AVAILABLE = re.compile(rf"^({NAME})\.\w+\s+(?:0:)?(\S+-\S+)\s+\S+ *$", re.M | re.A)
# One package in `apt-cache policy`: its name, its installed and its new version, and the table of all its versions.
_POLICY = re.compile(rf"^({NAME}):\n  Installed: (\S+)\n  Candidate: (\S+)\n((?: .*\n)*)", re.M | re.A)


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
class ProxmoxUpdates:
    """What a Proxmox node gets from Proxmox's own repositories. These do not mark their security updates."""

    has_source: bool
    """Whether the node has the package list of such a repository."""
    names: frozenset[str] = frozenset()
    """The packages whose update comes from there."""


@dataclass(frozen=True, slots=True)
class PendingUpdates:
    """The updates that a node's package lists offer."""

    system: Packages
    packages: tuple[PackageUpdate, ...]
    knows_security: bool
    """Whether any source marks its security updates."""
    warning: str = ""
    proxmox: ProxmoxUpdates | None = None
    """None unless the node runs Proxmox."""

    def count(self) -> dict[str, float]:
        """Return the numbers of updates as metrics. Updates that are not released to this node yet do not count.

        A count of 0 is left out if the package lists are old, or if a `warning` says that they are incomplete, because
        it may be wrong. A warning also sets `updates.unknown`.
        """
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
    """Return the text after each line `@NAME`, by that name. The texts of a repeated name are joined.

    Raises ProbeError if the last section is not `@end`.
    """
    _, *pieces = re.split(r"^@(\w+)\n", output.decode("utf-8", "replace"), flags=re.M)
    names = pieces[::2]
    texts = pieces[1::2]
    if not names or names[-1] != "end":
        raise ProbeError("incomplete reply from the node")

    sections: dict[str, str] = {}
    for name, text in zip(names, texts, strict=True):
        sections[name] = sections.get(name, "") + text
    return sections


def parse_updates(sections: Mapping[str, str]) -> PendingUpdates:
    """Parse the sections that `list_updates` prints. Raises ProbeError if the node could not list its updates."""
    system = packages.parse(sections.get("packages", "").encode())
    if isinstance(system, Unsupported):
        raise ProbeError(f"cannot list updates: {system.why}")
    if "error" in sections:
        if system.age is None:  # the node has no package lists yet
            return PendingUpdates(system, (), knows_security=False)
        raise ProbeError("cannot list updates: " + find_error(sections["error"]))

    warnings = sections.get("warnings", "")
    warning = find_error(warnings) if warnings.strip() else ""
    if system.manager == "dnf":
        dnf_updates = tuple(_read_dnf(sections))
        return PendingUpdates(system, dnf_updates, knows_security="advisories" in sections, warning=warning)
    security_sources = _find_security_sources(sections.get("sources", ""))
    apt_updates = tuple(_read_apt(sections, security_sources))
    proxmox = _read_proxmox(sections) if "proxmox" in sections else None
    if proxmox and not proxmox.has_source:
        warning = f"{NO_PROXMOX_SOURCE}; {PROXMOX_SOURCE_FIX}"
    return PendingUpdates(system, apt_updates, bool(security_sources), warning, proxmox)


def find_error(output: str) -> str:
    """Return the line of a package manager's output that says what is wrong: its first error, or else its last line."""
    # apt begins an error with `E: ` and a warning with `W: `. dnf begins an error with `Error: `.
    errors = re.findall(r"^(?:E|Error): (.+)", output, re.M)
    if errors:
        return clean(errors[0], limit=300)
    lines = re.findall(r"^(?:W: )?(.*\S)", output, re.M)
    if lines:
        return clean(lines[-1], limit=300)
    return "no reason given"


def _find_security_sources(policy: str) -> set[str]:
    """Return apt's sources that provide security updates, from the output of `apt-cache policy`.

    There, each source is a line `PRIORITY SOURCE`, followed by a line like `release o=Debian,a=stable-security`.
    """
    sources = re.findall(r"^ *-?\d+ (.+)\n +release (.*)", policy, re.M)
    # `_SECURITY` expects a separator before each field, so put a comma before the first field too.
    return {source for source, release in sources if _SECURITY.search(f",{release}")}


def _read_proxmox(sections: Mapping[str, str]) -> ProxmoxUpdates:
    """Find Proxmox's sources, and the updates that they offer.

    The section `proxmox` lists the sources of its main packages. Others have its origin, such as that of Ceph.
    """
    main_sources = set(re.findall(r"^.*\|.*\| (.* Packages)$", sections["proxmox"], re.M))
    releases = re.findall(r"^ *-?\d+ (.+)\n +release (.*)", sections.get("sources", ""), re.M)
    sources = main_sources | {source for source, release in releases if "o=Proxmox" in release.split(",")}

    names = set()
    for name, _, _, table in _POLICY.findall(sections.get("versions", "")):
        newer_versions, _, _ = table.partition("\n *** ")
        if not sources.isdisjoint(re.findall(r"^ {6,}-?\d+ (.+)", newer_versions, re.M)):
            names.add(name)
    return ProxmoxUpdates(has_source=bool(main_sources), names=frozenset(names))


def _read_apt(sections: Mapping[str, str], security_sources: set[str]) -> Iterator[PackageUpdate]:
    """Yield apt's updates, each with the reason why it would not be installed, if there is one.

    The section `held` names the packages that are on hold. The section `possible` has a line `Inst NAME ...` for each
    upgrade that needs no removal. Both are absent from a brief listing.
    """
    held = sections.get("held", "").split()
    possible = set(re.findall(r"^Inst (\S+)", sections.get("possible", ""), re.M))
    for name, old, new, table in _POLICY.findall(sections.get("versions", "")):
        # The table lists the versions from new to old, each with its sources. `***` marks the installed one:
        # |     8.2-2 500
        # |        500 http://deb.debian.org/debian-security stable-security/main amd64 Packages
        # | *** 8.2-1 100
        # |        100 /var/lib/dpkg/status
        # `candidate` is the line of the version that apt would install.
        candidate = re.search(r"^ {5}" + re.escape(new) + " .*", table, re.M)
        from_candidate = table[candidate.start() :] if candidate else table
        # A version contains the security fixes of the older ones. So look at the sources of the candidate, and of all
        # versions between it and the installed one.
        newer_versions, _, _ = from_candidate.partition("\n *** ")
        sources = re.findall(r"^ {6,}-?\d+ (.+)", newer_versions, re.M)
        is_security = not security_sources.isdisjoint(sources)

        update = PackageUpdate(name, clean(old, limit=100), clean(new, limit=100), is_security)
        if name in held:
            yield replace(update, state="held")
        elif name in possible:
            yield update
        elif candidate and "(phased " in candidate[0] and not is_security:
            yield replace(update, state="phased")
        elif "possible" in sections:
            yield replace(update, state="kept-back")
        else:  # without that section, we cannot tell whether it is kept back
            yield update


def _read_dnf(sections: Mapping[str, str]) -> Iterator[PackageUpdate]:
    """Yield dnf's updates. One is held if it is available, but not allowed by dnf's excludes and version locks."""
    installed = dict(re.findall(r"^(\S+) (\S+)$", sections.get("installed", ""), re.M))
    with_advisory = set(_ADVISORY.findall(sections.get("advisories", "")))
    available = _parse_check_update(sections.get("available", ""))
    # A brief listing has no section `allowed`. No update then counts as held.
    allowed = _parse_check_update(sections["allowed"]) if "allowed" in sections else available

    for name, new in (available | allowed).items():
        yield PackageUpdate(
            name,
            old=clean(installed.get(name, ""), limit=100),
            new=clean(new, limit=100),
            security=name in with_advisory,
            state="pending" if name in allowed else "held",
        )


def _parse_check_update(output: str) -> dict[str, str]:
    """Return the new version of each package in the output of `dnf check-update`."""
    # Ignore all from the heading `Obsoleting Packages` on. It begins a second list, of packages that replace others.
    updates, _, _ = output.partition("Obsoleting")
    return dict(_AVAILABLE.findall(updates))
