"""Parse the sections of a scan about pending updates, the age of package lists, and automatic updates.

`sections` is the output of scan.sh, split by the names of its sections. The formats are those of
`apt-get -s dist-upgrade`, `apt-config dump`, and `updateinfo list` of dnf and yum.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from ...model import Unsupported
from .scan import NOT_REPORTED, AutomaticUpdates, Updates

MAX_PACKAGES = 512

# `Inst NAME[:ARCH] [OLD] (NEW ORIGINS [ARCH])`, as in `Inst curl [7.1] (7.2 Debian-Security:12/stable [amd64])`.
_APT_UPDATE = re.compile(
    rb"Inst (?P<name>[a-z0-9][a-z0-9+.-]{0,127})(?::[a-z0-9]{1,16})? "
    rb"(?:\[\S{1,128}\] )?"
    rb"\(\S{1,128} (?P<origins>.{1,400}?)(?:\).*)?"
)
_SECURITY_ORIGIN = re.compile(rb"(?i)\bDebian-Security:|[\w-]-security\b|\bsecurity\b|ESM:")
# dnf 4 and yum print `ADVISORY Important/Sec. PACKAGE`.
_DNF4_ADVISORY = re.compile(rb"\S{1,64} +(?:[A-Za-z]{1,16}/)?Sec\.? +(?P<package>\S{1,200})")
# dnf 5 prints `ADVISORY security Important PACKAGE DATE`.
_DNF5_ADVISORY = re.compile(rb"\S{1,64} +security +\S{1,16} +(?P<package>\S{1,200})(?: +.*)?")
# `NAME-[EPOCH:]VERSION-RELEASE.ARCH`, as in `openssl-libs-1:3.0.7-27.el9.x86_64`.
_RPM_PACKAGE = re.compile(rb"(?P<name>[A-Za-z0-9][A-Za-z0-9+._-]{0,127}?)-(?:[0-9]{1,9}:)?[^-]{1,64}-[^-]{1,64}")
# When package lists were fetched, in seconds since the epoch.
_FETCH_TIME = re.compile(rb"listed ([0-9]{1,11})")


def parse_updates(sections: Mapping[str, bytes], node_time: int | None) -> Updates | Unsupported:
    """Parse the pending updates. File times are compared with `node_time`, the node's own clock."""
    for manager, parser in (("apt", _parse_apt_updates), ("dnf", _parse_dnf_updates)):
        text = sections.get(f"updates.{manager}")
        if text is None:
            continue
        rows = [line.rstrip() for line in text.split(b"\n")[:2048]]
        if b"complete" not in rows:  # scan.sh prints this line last, if the package manager has succeeded
            return Unsupported(f"{manager} failed or timed out")
        return parser(rows, _find_age_of_lists(rows, node_time))
    return NOT_REPORTED


def _find_age_of_lists(rows: list[bytes], node_time: int | None) -> float | None:
    """Return how many seconds ago the package lists were last fetched, or None if that is unknown."""
    matches = [_FETCH_TIME.fullmatch(row) for row in rows]
    fetch_times = [int(match[1]) for match in matches if match]
    if node_time is None or not fetch_times:
        return None
    return float(max(0, node_time - max(fetch_times)))


def _parse_apt_updates(rows: list[bytes], age: float | None) -> Updates | Unsupported:
    """Parse the names of apt's package lists (`list FILE`), and the updates that it would install (`Inst ...`).

    `age` is the seconds since the lists were fetched, or None if that is unknown.
    """
    list_files = [row.removeprefix(b"list ") for row in rows if row.startswith(b"list ")]
    # The name of a package list ends in `_Packages`, or in something like `_Packages.lz4` if it is compressed.
    if not any(file.endswith(b"_Packages") or b"_Packages." in file for file in list_files):
        return Unsupported("no package lists: apt-get update never ran")

    all_packages = set()
    security_packages = set()
    for row in rows:
        if match := _APT_UPDATE.fullmatch(row):
            name = match["name"].decode("ascii")
            all_packages.add(name)
            if _SECURITY_ORIGIN.search(match["origins"]):
                security_packages.add(name)

    # Security updates are recognised by their source, such as the suite `bookworm-security`. If the node has no such
    # source, we cannot tell them from the other updates.
    has_security_source = any(b"security" in file.lower() for file in list_files)
    return Updates(
        "apt",
        security=tuple(sorted(security_packages)[:MAX_PACKAGES]),
        others=len(all_packages - security_packages),
        age=age,
        source=has_security_source,
    )


def _parse_dnf_updates(rows: list[bytes], age: float | None) -> Updates | Unsupported:
    """Parse the security advisories of dnf or yum. The scan does not ask them for other updates.

    `age` is the seconds since the package lists were fetched, or None if the scan has found none.
    """
    if age is None:
        return Unsupported("no package lists: dnf makecache never ran")

    names = set()
    for row in rows:
        advisory = _DNF4_ADVISORY.fullmatch(row) or _DNF5_ADVISORY.fullmatch(row)
        if not advisory:
            continue
        if match := _RPM_PACKAGE.fullmatch(advisory["package"]):
            names.add(match["name"].decode("ascii"))
    return Updates("dnf", security=tuple(sorted(names)[:MAX_PACKAGES]), others=0, age=age)


_APT_PERIODIC_SETTING = re.compile(
    rb'APT::Periodic::(?P<name>Enable|Unattended-Upgrade|Update-Package-Lists) "(?P<value>[0-9a-z]{1,16})";'
)
_APT_OFF = (b"0", b"no", b"false")
_DNF_TIMERS = (b"dnf-automatic.timer", b"dnf-automatic-install.timer", b"dnf5-automatic.timer")
_DNF_APPLIES_UPDATES = (b"apply_updates=yes", b"apply_updates=true", b"apply_updates=1")


def parse_automatic_updates(sections: Mapping[str, bytes]) -> AutomaticUpdates | Unsupported:
    """Tell whether the node installs security updates by itself."""
    if "automatic.apt" in sections:
        lines = sections["automatic.apt"].split(b"\n")[:64]
        return _parse_unattended_upgrades([line.strip() for line in lines])
    if "automatic.dnf" in sections:
        return _parse_dnf_automatic(sections["automatic.dnf"].split(b"\n")[:64])
    return NOT_REPORTED


def _parse_unattended_upgrades(rows: list[bytes]) -> AutomaticUpdates:
    """Tell whether apt installs updates by itself. That needs unattended-upgrades, two settings and a timer.

    The rows look like `program` (which says that it is installed), `APT::Periodic::Enable "1";` and `timer enabled`.
    """
    if b"program" not in rows:
        return AutomaticUpdates(on=False, how="unattended-upgrades is not installed")

    settings = {}
    for row in rows:
        if match := _APT_PERIODIC_SETTING.fullmatch(row):
            settings[match["name"]] = match["value"]
    # A setting that is absent has apt's default.
    if settings.get(b"Enable", b"1") in _APT_OFF:
        return AutomaticUpdates(on=False, how="APT::Periodic::Enable is off")
    if settings.get(b"Unattended-Upgrade", b"0") in _APT_OFF:
        return AutomaticUpdates(on=False, how="APT::Periodic::Unattended-Upgrade is off")

    timer_state = _find_apt_timer_state(rows)
    if timer_state not in ("enabled", "static", "enabled-runtime"):
        # The state is the node's own text, so it is quoted only if it is a plain word.
        shown_state = timer_state if re.fullmatch("[a-z-]{1,20}", timer_state) else "not enabled"
        return AutomaticUpdates(on=False, how=f"apt-daily-upgrade.timer is {shown_state}")
    return AutomaticUpdates(on=True, how="unattended-upgrades")


def _find_apt_timer_state(rows: list[bytes]) -> str:
    """Return the state in the row `timer STATE`. A node without systemd sends no such row, and counts as enabled."""
    for row in rows:
        if row.startswith(b"timer "):
            return row.removeprefix(b"timer ").decode("ascii", "replace")
    return "enabled"


def _parse_dnf_automatic(rows: list[bytes]) -> AutomaticUpdates:
    """Tell whether dnf-automatic installs updates. The rows look like `TIMER enabled` and `apply_updates = yes`."""
    enabled_timers = []
    applies_updates = False
    for row in rows:
        words = row.split()
        if len(words) == 2:
            timer, state = words
            if timer in _DNF_TIMERS and state == b"enabled":
                enabled_timers.append(timer.decode("ascii"))
        row_without_spaces = b"".join(words)
        if row_without_spaces.lower() in _DNF_APPLIES_UPDATES:
            applies_updates = True

    if not enabled_timers:
        return AutomaticUpdates(on=False, how="no timer of dnf-automatic is enabled")
    if applies_updates or "dnf-automatic-install.timer" in enabled_timers:  # that timer ignores `apply_updates`
        return AutomaticUpdates(on=True, how=enabled_timers[0])
    return AutomaticUpdates(on=False, how=f"{enabled_timers[0]} does not install updates (apply_updates)")
