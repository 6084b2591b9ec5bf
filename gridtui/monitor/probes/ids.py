"""Intrusion detection: bans, failed logins and changed files, from the status file set up by the playbook `ids`.

The file is /var/lib/gridtui/ids/status. Everybody can read it, and it is renamed into place. Its times are the node's
own, in seconds since the epoch:

    schema=1                          this format
    time=1790000000                   when the file was written
    bans=2                            addresses currently banned by fail2ban
    failed_logins=14                  failed logins within the last hour
    changed=3                         files that AIDE found added, removed or changed, the baseline itself included
    changed_time=1789990000           when AIDE last ran
    baseline=ok                       ok, changed (differs from the controller's copy), missing
    audit=running                     running, stopped, container (auditing is unavailable there), none
    end=1                             the last line

Unknown values are omitted, never written as zero. Unknown keys are ignored, for forward compatibility.

If there is nothing to measure, `parse` returns `Unsupported` with the reason. `malformed` builds one for invalid text.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass

from ...model import Unsupported
from .frame import Tier
from .probe import Probe, lines, malformed

_MAX_LINES = 32

_NOW = re.compile(rb"now ([0-9]{1,11})")
_LINE = re.compile(rb"([a-z_]{1,32})=([a-z0-9]{1,32})")
_COUNT = re.compile(rb"[0-9]{1,9}")
_TIME = re.compile(rb"[0-9]{1,11}")
_BASELINES = frozenset({b"ok", b"changed", b"missing"})
_AUDITS = frozenset({b"running", b"stopped", b"container", b"none"})


@dataclass(frozen=True, slots=True)
class Ids:
    """Intrusion detection status. Unknown values are None."""

    age: float
    """Seconds since the status file was written."""
    bans: int | None = None
    failed_logins: int | None = None
    """In the hour before the file was written."""
    changed: int | None = None
    changed_age: float | None = None
    """Seconds since AIDE last ran."""
    baseline: str = ""
    audit: str = ""


def parse(text: bytes) -> Ids | Unsupported:
    """Parse a line `now SECONDS` with the node's time, followed by the status file.

    The text is malformed if a line is invalid, a key is repeated, or the first or last line of the file is wrong.
    An invalid value raises ValueError.
    """
    if not text.strip():
        return Unsupported("no intrusion detection: the playbook `ids` sets it up")
    first, *rest = lines(text.rstrip(b"\n"), limit=_MAX_LINES + 1)
    now = _NOW.fullmatch(first)
    if now is None:
        return malformed(first)

    fields: dict[bytes, bytes] = {}
    for line in rest:
        match = _LINE.fullmatch(line)
        if match is None or match[1] in fields:
            return malformed(line)
        fields[match[1]] = match[2]
    if not rest or rest[0] != b"schema=1":
        return malformed(rest[0] if rest else first)
    if rest[-1] != b"end=1":
        return malformed(rest[-1])

    written = _read_number(fields, b"time", _TIME)
    if written is None:
        return malformed("no time")
    checked = _read_number(fields, b"changed_time", _TIME)
    node_time = int(now[1])
    return Ids(
        age=float(max(0, node_time - written)),
        bans=_read_number(fields, b"bans", _COUNT),
        failed_logins=_read_number(fields, b"failed_logins", _COUNT),
        changed=_read_number(fields, b"changed", _COUNT),
        changed_age=None if checked is None else float(max(0, node_time - checked)),
        baseline=_read_choice(fields, b"baseline", _BASELINES),
        audit=_read_choice(fields, b"audit", _AUDITS),
    )


def _read_number(fields: Mapping[bytes, bytes], name: bytes, pattern: re.Pattern[bytes]) -> int | None:
    """Return a field as a number, or None if it is missing. Raises ValueError if it does not match `pattern`."""
    text = fields.get(name)
    if text is None:
        return None
    if not pattern.fullmatch(text):
        raise ValueError(f"{name.decode()}={text.decode()}")
    return int(text)


def _read_choice(fields: Mapping[bytes, bytes], name: bytes, choices: frozenset[bytes]) -> str:
    """Return a field as text, or "" if it is missing. Raises ValueError if it is none of the `choices`."""
    text = fields.get(name, b"")
    if text and text not in choices:
        raise ValueError(f"{name.decode()}={text.decode()}")
    return text.decode("ascii")


def metrics(value: Ids) -> Mapping[str, float]:
    numbers = {
        "ids.age": value.age,
        "ids.bans": value.bans,
        "ids.failed_logins": value.failed_logins,
        "ids.changed": value.changed,
        "ids.changed.age": value.changed_age,
    }
    return {name: float(number) for name, number in numbers.items() if number is not None}


PROBE = Probe("ids", Tier.SLOW, parse, metrics, sections=("ids",), variables={"IDS_LINES": _MAX_LINES + 1})
