"""Parse the firmware's event log, and use it to explain why a TPM's registers (PCRs) differ between two boots.

Each step of a boot extends a register: its new value is the hash of its old value and the step's digest. The log lists
these steps, the events. Only an event's digest is covered by the TPM's signature. Its description is the node's claim.
The format is in the TCG PC Client Platform Firmware Profile, section 10.
"""

from __future__ import annotations

import difflib
import hashlib
import io
import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ...model import clean
from .quotes import DIGEST_BYTES, SHA256

MAX_EVENTS = 5000
_MAX_ALGORITHMS = 16
_MAX_LINES = 10
"""The most differences that are listed for one register."""

# Types of events.
_NO_ACTION = 3
"""An event that only informs, and extends no register."""
_TAGGED = 6
_EFI_VARIABLE_TYPES = (0x80000001, 0x80000002, 0x8000000C, 0x800000E0)
_EFI_PROGRAM_TYPES = (0x80000003, 0x80000004, 0x80000005)
_TYPE_NAMES = {
    1: "firmware code",
    4: "separator",
    8: "firmware version",
    0x80000006: "partition table",
    0x80000008: "firmware code",
}

_TAG_NAMES = {0x8F3B22EC: "initrd", 0x8F3B22ED: "kernel command line"}
"""The tags of tagged events that Linux's EFI stub uses (drivers/firmware/efi/libstub/efistub.h)."""
_FILE_NODE = b"\4\4"
"""The type and subtype of that node of a device path which has a file name."""
_PCR_PURPOSES = {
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
    """One measured step of a boot: its SHA-256 digest in hexadecimal, and its description."""

    digest: str
    text: str


BootEvents = Mapping[int, Sequence[BootEvent]]
"""Events by register."""


def read_events(log: bytes, values: Mapping[int, str]) -> BootEvents:
    """Parse an event log, and return the events of each register. `values` are the registers' verified values.

    The log is not signed. So each register is computed again from its events, and left out unless that gives its
    verified value. A malformed log gives no events at all.
    """
    try:
        events, locality = _parse_log(log)
    except EOFError, KeyError:
        return {}

    confirmed = {}
    for pcr, expected in values.items():
        initial = locality if pcr == 0 else 0  # only register 0 may start with another value than zero
        value = initial.to_bytes(DIGEST_BYTES)
        for event in events.get(pcr, ()):
            value = hashlib.sha256(value + bytes.fromhex(event.digest)).digest()
        if value.hex() == expected:
            confirmed[pcr] = events.get(pcr, [])
    return confirmed


def _parse_log(log: bytes) -> tuple[dict[int, list[BootEvent]], int]:
    """Return the events by register, and the "locality", which is the initial value of register 0.

    Raises EOFError or KeyError if the log is malformed.
    """
    stream = io.BytesIO(log)
    digest_sizes = _read_header(stream)

    events: dict[int, list[BootEvent]] = {}
    locality = 0
    for _ in range(MAX_EVENTS):
        if stream.tell() >= len(log):
            break
        pcr = _read_number(stream)
        event_type = _read_number(stream)
        digests = _read_digests(stream, digest_sizes)
        data_size = _read_number(stream)
        data = _read_bytes(stream, data_size)

        if event_type != _NO_ACTION:
            event = BootEvent(digests[SHA256].hex(), _describe_event(event_type, data[:2000]))
            events.setdefault(pcr, []).append(event)
        elif data.startswith(b"StartupLocality\0"):
            locality = data[-1]  # one byte follows that name
    return events, locality


def _read_header(stream: io.BytesIO) -> dict[int, int]:
    """Read the first event, which has the old SHA-1 format. Return the digest size of each algorithm that it lists."""
    _read_bytes(stream, 28)  # skip its register (4 bytes), type (4) and digest (20)
    data_size = _read_number(stream)
    end_of_header = stream.tell() + data_size
    _read_bytes(stream, 24)  # skip the name and the version of the format

    digest_sizes = {}
    count = _read_number(stream)
    for _ in range(min(count, _MAX_ALGORITHMS)):
        algorithm = _read_number(stream, width=2)
        digest_sizes[algorithm] = _read_number(stream, width=2)
    stream.seek(end_of_header)
    return digest_sizes


def _read_digests(stream: io.BytesIO, digest_sizes: Mapping[int, int]) -> dict[int, bytes]:
    """Read the digests of one event, by the number of their hash algorithm."""
    digests = {}
    count = _read_number(stream)
    for _ in range(min(count, _MAX_ALGORITHMS)):
        algorithm = _read_number(stream, width=2)
        digests[algorithm] = _read_bytes(stream, digest_sizes[algorithm])
    return digests


def _read_bytes(stream: io.BytesIO, count: int) -> bytes:
    """Read exactly `count` bytes, or raise EOFError."""
    data = stream.read(count)
    if len(data) < count:
        raise EOFError
    return data


def _read_number(stream: io.BytesIO, width: int = 4) -> int:
    """Read a little-endian number of `width` bytes, or raise EOFError."""
    return int.from_bytes(_read_bytes(stream, width), "little")


def _describe_event(event_type: int, data: bytes) -> str:
    """Return a short, sanitised description of an event, such as `EFI variable BootOrder`."""
    if event_type in _EFI_VARIABLE_TYPES:
        # The data has a GUID (16 bytes), the lengths of the name and of the value (8 each), and the name in UTF-16.
        name_length = int.from_bytes(data[16:24], "little")
        name = data[32 : 32 + 2 * name_length].decode("utf-16-le", "replace")
        return clean(f"EFI variable {name}", 100)

    if event_type in _EFI_PROGRAM_TYPES:
        # The data has addresses and lengths (32 bytes), and then the program's device path.
        file_name = _find_file_name(data[32:])
        return clean(f"EFI program {file_name}".strip(), 200)

    if event_type == _TAGGED:
        # The data has a tag and a length (4 bytes each), and then a description.
        tag = int.from_bytes(data[:4], "little")
        if tag in _TAG_NAMES:
            return _TAG_NAMES[tag]
        data = data[8:]

    type_name = _TYPE_NAMES.get(event_type, "")
    text = _decode_text(data)
    description = f"{type_name} {text}".strip()
    return clean(description or f"event {event_type:#x}", 200)


def _decode_text(data: bytes) -> str:
    """Return an event's data as text if it has only printable ASCII characters, and otherwise ''."""
    if re.fullmatch(rb"(?:[ -~]\0){2,}\0*", data):  # in UTF-16, where a zero byte follows each character
        return data.replace(b"\0", b"").decode()
    if re.fullmatch(rb"[\t\n -~]+\0*", data):
        return data.rstrip(b"\0").decode()
    return ""


def _find_file_name(device_path: bytes) -> str:
    """Return the file name in a device path (UEFI, section 10.3), or '' if it has none.

    A device path is a series of nodes. Each has a type (1 byte), a subtype (1), its whole length (2), and then data.
    """
    header_size = 4
    name = b""
    rest = device_path
    while True:
        node_length = int.from_bytes(rest[2:header_size], "little")
        if node_length < header_size:  # the node is invalid, or `rest` is empty, which gives the length 0
            break
        if rest.startswith(_FILE_NODE):
            name += rest[header_size:node_length]
        rest = rest[node_length:]
    return name.decode("utf-16-le", "replace").replace("\0", "")


def explain_difference(pcr: int, before: Sequence[BootEvent] | None, after: Sequence[BootEvent] | None) -> list[str]:
    """Describe how a register's events have changed since the enrolment. None stands for events that are unknown."""
    title = f"PCR {pcr} ({_PCR_PURPOSES[pcr]})"
    if before is None or after is None:
        when = "at the enrolment" if before is None else "now"
        return [f"{title}: cause unknown, because the event log was missing or did not match the quote {when}"]

    old_digests = [event.digest for event in before]
    new_digests = [event.digest for event in after]
    matcher = difflib.SequenceMatcher(None, old_digests, new_digests)
    lines = []
    for operation, old_start, old_end, new_start, new_end in matcher.get_opcodes():
        if operation != "equal":
            lines += _describe_replacement(before[old_start:old_end], after[new_start:new_end])

    left_out = len(lines) - _MAX_LINES
    if left_out > 0:
        lines = [*lines[:_MAX_LINES], f"and {left_out} more"]
    return [f"{title}: {line}" for line in lines]


def _describe_replacement(old_events: Sequence[BootEvent], new_events: Sequence[BootEvent]) -> list[str]:
    """Return the lines `removed ...`, `changed ...` and `added ...` for events that have taken the place of others."""
    old_texts = [event.text for event in old_events]
    new_texts = [event.text for event in new_events]
    if len(old_texts) == len(new_texts):
        # Earlier releases stored tagged events without their description. Assume that it has stayed the same.
        for position, text in enumerate(old_texts):
            if text == "event 0x6":  # 6 is the type `_TAGGED`
                old_texts[position] = new_texts[position]

    # All these events differ in their digests. So one whose description occurs on both sides has changed.
    lines = [f"removed {text}" for text in old_texts if text not in new_texts]
    for text in new_texts:
        change = "changed" if text in old_texts else "added"
        lines.append(f"{change} {text}")
    return lines
