"""Build the scan script (scan.sh) and parse its output. Invalid output never raises an exception.

The output is a series of named sections. Each begins with a marker line that contains the nonce, a random word that is
new for each scan. The parsers of the single sections are in `network`, `sshd`, `packages` and `system`.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Callable, Mapping
from pathlib import Path

from ..._base.scripts import read_stripped_script
from ...model import Unsupported, clean
from . import network, packages, sshd, system
from .scan import Scan, Services, read_unsupported

COMMAND = "exec /bin/sh -c 'q=$(cat); eval \"$q\"'"
"""The command that runs the output of `script`, which is its input. It works in any login shell, and keeps the script
out of `ps`."""
LIMIT = 512 * 1024
"""Output limit in bytes. The script truncates each section to stay below it."""
TIMEOUT = 60.0
"""Timeout in seconds. The package manager, systemd-analyze and sudo can each be slow."""

_SCRIPT = Path(__file__).with_name("scan.sh")
_NEXT_BOOT = Path(__file__).parents[1] / "probes/next_boot.sh"
_DIRECTORIES = Path(__file__).parents[2] / "ops/accounts/directories.sh"
_HEX = re.compile(r"[0-9a-f]{0,32}")


def new_nonce() -> str:
    """Create the random prefix of section markers, so that file and process names cannot imitate one."""
    return secrets.token_hex(8)


def script(nonce: str, *, sudo: bool = False, services: str = "") -> bytes:
    """Build the scan script. `sudo` allows it one attempt to become root with `sudo -n`.

    `services` is the checksum of the node's services from the previous scan, or ''. If it still matches, the script
    skips their slow analysis. Raises ValueError unless it and the nonce are hexadecimal, as they become shell code.
    """
    for value in (nonce, services):
        if not _HEX.fullmatch(value):
            raise ValueError(f"invalid nonce or checksum {value!r}")

    may_sudo = int(sudo)
    variables = f"NONCE={nonce} MAY_SUDO={may_sudo} CACHED_CHECKSUM={services}\n"
    return (variables + read_stripped_script(_NEXT_BOOT, _DIRECTORIES, _SCRIPT)).encode()


Sections = Mapping[str, bytes]
"""The text of each section, by its name."""
_MAX_LINE_BYTES = 600
"""Lines are cut to this length, as in scan.sh. Longer lines could make the regular expressions very slow."""
_MAX_LINE_BYTES_BY_SECTION = {"sshd.effective": 2000, "sshd.options": 2000}
_NAME_AND_REASON = r"([a-z0-9.]{1,24})(?: \?([ -~]{1,60}))?"
"""The rest of a marker line after the nonce: `ports.ss`, or `firewall ?needs root` for an unavailable section."""


def parse(text: bytes, nonce: str, now: float, services: Services | None = None) -> Scan | None:
    """Parse the script's output, which may be incomplete. Return None if the script did not run at all.

    `now` is the controller's clock. The cached `services` are used if the node reports them as unchanged.
    """
    sections, unavailable = split_sections(text[:LIMIT], nonce)
    # The script's first section has three lines: its uid, the login user, and the node's time since the epoch.
    who_lines = sections.get("who", b"").split(b"\n")
    uid, user, timestamp, *_ = [*who_lines, b"", b""]  # missing lines count as empty
    if not re.fullmatch(rb"[0-9]{1,10}", uid):
        return None

    def read[Value](name: str, parser: Callable[[Sections], Value]) -> Value | Unsupported:
        """Return the parser's result, or the reason why this part of the scan is missing."""
        if name in unavailable:
            return unavailable[name]
        try:
            return parser(sections)
        except (ValueError, IndexError, KeyError, OverflowError) as error:
            detail = clean(str(error), 60)
            return Unsupported(f"malformed: {detail}")

    container = sections.get("container") == b"yes"
    node_time = int(timestamp) if re.fullmatch(rb"[0-9]{1,11}", timestamp) else None
    return Scan(
        time=now,
        privileged=uid == b"0",
        user=clean(user, 64),
        os=system.parse_os_id(sections.get("os", b"")),
        container=container,
        ports=read("ports", network.parse_ports),
        services=read("services", lambda sections: system.parse_services(sections, services)),
        sshd=read("sshd", sshd.parse_settings),
        firewall=read("firewall", network.parse_firewall),
        updates=read("updates", lambda sections: packages.parse_updates(sections, node_time)),
        automatic=read("automatic", packages.parse_automatic_updates),
        clock=read("clock", lambda sections: system.parse_clock(sections, container)),
        accounts=read("accounts", system.parse_accounts),
        sudo=read("sudo", system.parse_sudoers),
        writable=read("writable", system.parse_writable_files),
        # "mac" is mandatory access control, and "ids" is the intrusion detection system.
        mandatory=read("mac", lambda sections: system.parse_access_control(sections, container)),
        sysctls=read("sysctls", system.parse_sysctls),
        detection=read("ids", system.parse_intrusion_detection),
        reboot=read("reboot", system.parse_reboot),
        lynis=read("lynis", system.parse_lynis),
        cpu=system.parse_cpu_seconds(sections.get("cost", b"")),
        redirects=system.parse_redirects(sections),
        published=network.parse_published_ports(sections),
        directory_roots=read("accounts.directories", system.parse_directory_roots),
    )


def split_sections(text: bytes, nonce: str) -> tuple[dict[str, bytes], dict[str, Unsupported]]:
    """Split the output into the text of each readable section, and the reason of each unavailable one.

    If a name occurs twice, its first section counts.
    """
    marker = rf"^@{re.escape(nonce)} {_NAME_AND_REASON}\n".encode()
    # The pieces are the text before the first marker, and then a name, a reason and a body for each section.
    pieces = re.split(marker, text + b"\n", flags=re.M)
    names = pieces[1::3]
    reasons = pieces[2::3]
    bodies = pieces[3::3]

    readable: dict[str, bytes] = {}
    unavailable: dict[str, Unsupported] = {}
    for raw_name, reason, body in zip(names, reasons, bodies, strict=True):
        name = raw_name.decode("ascii")
        if reason:
            unavailable.setdefault(name, read_unsupported(reason.decode("ascii")))
        else:
            max_bytes = _MAX_LINE_BYTES_BY_SECTION.get(name, _MAX_LINE_BYTES)
            lines = [line[:max_bytes] for line in body.strip(b"\n").split(b"\n")]
            readable.setdefault(name, b"\n".join(lines))
    return readable, unavailable
