"""Parse the firmware's event log, and explain why registers differ. Format: TCG PC Client Platform Firmware Profile, section 10.

Only an event's digest is bound to the quote. Its description is the node's claim.
"""

from __future__ import annotations

import difflib
import hashlib
import io
import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ...model import clean
from .quotes import SHA256

MAX_EVENTS = 5000
_MAX_LINES = 10
_NO_ACTION = 3
_TAGGED = 6
_TAGS = {0x8F3B22EC: "initrd", 0x8F3B22ED: "kernel command line"}
"""Those of Linux's EFI stub (drivers/firmware/efi/libstub/efistub.h)."""
_VARIABLES = (0x80000001, 0x80000002, 0x8000000C, 0x800000E0)
_IMAGES = (0x80000003, 0x80000004, 0x80000005)
_NAMES = {
    1: "firmware code",
    4: "separator",
    8: "firmware version",
    0x80000006: "partition table",
    0x80000008: "firmware code",
}
_PURPOSES = {
    0: "firmware",
    1: "firmware settings",
    2: "option ROMs",
    3: "option ROM settings",
    4: "boot loader",
    5: "partition table",
    6: "platform",
    7: "Secure Boot",
    8: "GRUB commands",
    9: "kernel and initrd",
    11: "unified kernel image",
    12: "kernel command line",
}


class BootEvent(NamedTuple):
    digest: str
    text: str


BootEvents = Mapping[int, Sequence[BootEvent]]
"""Events by register."""


def read_events(log: bytes, values: Mapping[int, str]) -> BootEvents:
    """Return the events of those registers whose value they reproduce."""
    try:
        events, locality = _parse(io.BytesIO(log))
    except (EOFError, KeyError):
        return {}
    replayed = {}
    for pcr, expected in values.items():
        value = (locality if pcr == 0 else 0).to_bytes(32)
        for event in events.get(pcr, ()):
            value = hashlib.sha256(value + bytes.fromhex(event.digest)).digest()
        if value.hex() == expected:
            replayed[pcr] = events.get(pcr, [])
    return replayed


def _parse(stream: io.BytesIO) -> tuple[dict[int, list[BootEvent]], int]:
    """Return the events, and the locality with which register 0 starts. Raises EOFError or KeyError."""

    def read(count: int) -> bytes:
        data = stream.read(count)
        if len(data) < count:
            raise EOFError
        return data

    def read_number(width: int = 4) -> int:
        return int.from_bytes(read(width), "little")

    read(28)  # the first event has the SHA-1 format, and lists the digest sizes
    end = read_number() + stream.tell()
    read(24)
    sizes = {read_number(2): read_number(2) for _ in range(min(read_number(), 16))}
    stream.seek(end)
    events: dict[int, list[BootEvent]] = {}
    locality = 0
    for _ in range(MAX_EVENTS):
        if stream.tell() >= len(stream.getbuffer()):
            break
        pcr = read_number()
        kind = read_number()
        digests = {(algorithm := read_number(2)): read(sizes[algorithm]) for _ in range(min(read_number(), 16))}
        data = read(read_number())
        if kind != _NO_ACTION:
            events.setdefault(pcr, []).append(BootEvent(digests[SHA256].hex(), _describe(kind, data[:2000])))
        elif data.startswith(b"StartupLocality\0"):
            locality = data[-1]
    return events, locality


def _describe(kind: int, data: bytes) -> str:
    if kind in _VARIABLES:
        variable = data[32 : 32 + 2 * int.from_bytes(data[16:24], "little")]
        return clean(f"EFI variable {variable.decode('utf-16-le', 'replace')}", 100)
    if kind in _IMAGES:
        return clean(f"EFI program {_find_file(data[32:])}".strip(), 200)
    if kind == _TAGGED:  # a tag, a length and a description
        name = _TAGS.get(int.from_bytes(data[:4], "little"))
        if name:
            return name
        data = data[8:]
    text = ""
    if re.fullmatch(rb"(?:[ -~]\0){2,}\0*", data):
        text = data.replace(b"\0", b"").decode()
    elif re.fullmatch(rb"[\t\n -~]+\0*", data):
        text = data.rstrip(b"\0").decode()
    return clean(f"{_NAMES.get(kind, '')} {text}".strip() or f"event {kind:#x}", 200)


def _find_file(path: bytes) -> str:
    """Return the file name in a device path (UEFI, 10.3): nodes of type, subtype, length and data."""
    name = b""
    while (length := int.from_bytes(path[2:4], "little")) >= 4:
        name += path[4:length] if path.startswith(b"\4\4") else b""
        path = path[length:]
    return name.decode("utf-16-le", "replace").replace("\0", "")


def explain_difference(pcr: int, before: Sequence[BootEvent] | None, after: Sequence[BootEvent] | None) -> list[str]:
    """Describe how a register's events have changed."""
    title = f"PCR {pcr} ({_PURPOSES[pcr]})"
    if before is None or after is None:
        when = "at the enrolment" if before is None else "now"
        return [f"{title}: cause unknown, because the event log was missing or did not match the quote {when}"]
    matcher = difflib.SequenceMatcher(None, [event.digest for event in before], [event.digest for event in after])
    lines = []
    for operation, old_start, old_end, new_start, new_end in matcher.get_opcodes():
        if operation != "equal":
            old = [event.text for event in before[old_start:old_end]]
            new = [event.text for event in after[new_start:new_end]]
            if len(old) == len(new):  # earlier releases stored tagged events without their description
                old = [now if was == "event 0x6" else was for was, now in zip(old, new, strict=True)]
            lines += [f"removed {text}" for text in old if text not in new]
            lines += [f"{'changed' if text in old else 'added'} {text}" for text in new]
    more = [f"and {len(lines) - _MAX_LINES} more"] if len(lines) > _MAX_LINES else []
    return [f"{title}: {line}" for line in lines[:_MAX_LINES] + more]
