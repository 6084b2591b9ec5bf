"""Build the scan script (scan.sh) and parse its output. Invalid output never raises.

The parsers of individual sections are in `network`, `sshd`, `packages` and `system`.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Callable, Mapping
from functools import cache
from pathlib import Path
from typing import TypeVar

from ...model import Unsupported, clean
from . import network, packages, sshd, system
from .scan import Scan, Services, read_unsupported

COMMAND = "exec /bin/sh -c 'q=$(cat); eval \"$q\"'"
"""Run with `script` as input. Works in any login shell and keeps the script out of `ps`."""
LIMIT = 512 * 1024
"""Output limit in bytes. The script truncates each section to stay below it."""
TIMEOUT = 60.0
"""Timeout in seconds. The package manager, systemd-analyze and sudo can each be slow."""

_HEX = re.compile(r"[0-9a-f]{0,32}")


def new_nonce() -> str:
    """Create the random prefix of section markers, so that file and process names cannot imitate one."""
    return secrets.token_hex(8)


def script(nonce: str, *, sudo: bool = False, services: str = "") -> bytes:
    """Build the scan script. `sudo` allows one `sudo -n`; `services` is the checksum of the cached service list."""
    for value in (nonce, services):
        if not _HEX.fullmatch(value):
            raise ValueError(f"invalid nonce or checksum {value!r}")
    return f"N={nonce} S={int(sudo)} F={services}\n{_script_text()}".encode()


@cache
def _script_text() -> str:
    return Path(__file__).with_name("scan.sh").read_text(encoding="utf-8")


Value = TypeVar("Value")

Sections = Mapping[str, bytes]
_WIDTHS = {"sshd.effective": 2000, "sshd.options": 2000}
_WIDTH = 600
"""Maximum line length in bytes, as in scan.sh. Longer lines could make the regular expressions very slow."""
_NAME = r"([a-z0-9.]{1,24})(?: \?([ -~]{1,60}))?"


def parse(text: bytes, nonce: str, now: float, services: Services | None = None) -> Scan | None:
    """Parse possibly incomplete output. Return None if the script did not run at all.

    `now` is the controller's clock. The cached `services` are used if the node reports them as unchanged.
    """
    sections, unavailable = split_sections(text[:LIMIT], nonce)
    who = [*sections.get("who", b"").split(b"\n"), b"", b"", b""]
    if not re.fullmatch(rb"[0-9]{1,10}", who[0]):
        return None

    def read(name: str, reader: Callable[[Sections], Value]) -> Value | Unsupported:
        if name in unavailable:
            return unavailable[name]
        try:
            return reader(sections)
        except (ValueError, IndexError, KeyError, OverflowError) as error:
            return Unsupported(f"malformed: {clean(str(error), 60)}")

    container = sections.get("container") == b"yes"
    node_time = int(who[2]) if re.fullmatch(rb"[0-9]{1,11}", who[2]) else None
    return Scan(
        time=now,
        privileged=who[0] == b"0",
        user=clean(who[1], 64),
        os=system.release(sections.get("os", b"")),
        container=container,
        ports=read("ports", network.ports),
        services=read("services", lambda sections: system.services(sections, services)),
        sshd=read("sshd", sshd.read),
        firewall=read("firewall", network.firewall),
        updates=read("updates", lambda sections: packages.updates(sections, node_time)),
        automatic=read("automatic", packages.automatic),
        clock=read("clock", lambda sections: system.clock(sections, container)),
        accounts=read("accounts", system.accounts),
        sudo=read("sudo", system.sudo),
        writable=read("writable", system.writable),
        mandatory=read("mac", lambda sections: system.mandatory(sections, container)),
        sysctls=read("sysctls", system.sysctls),
        detection=read("ids", system.detection),
        reboot=read("reboot", system.reboot),
        lynis=read("lynis", system.lynis),
        cpu=system.cost(sections.get("cost", b"")),
        redirects=system.redirects(sections),
        published=network.published_ports(sections),
    )


def split_sections(text: bytes, nonce: str) -> tuple[dict[str, bytes], dict[str, Unsupported]]:
    """Split output into readable sections and unavailable ones. The first section of each name wins."""
    pieces = re.split(rf"^@{re.escape(nonce)} {_NAME}\n".encode(), text + b"\n", flags=re.M)
    readable: dict[str, bytes] = {}
    unavailable: dict[str, Unsupported] = {}
    for name, reason, body in zip(pieces[1::3], pieces[2::3], pieces[3::3], strict=True):
        key = name.decode("ascii")
        if reason:
            unavailable.setdefault(key, read_unsupported(reason.decode("ascii")))
        else:
            width = _WIDTHS.get(key, _WIDTH)
            readable.setdefault(key, b"\n".join(line[:width] for line in body.strip(b"\n").split(b"\n")))
    return readable, unavailable
