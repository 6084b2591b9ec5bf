"""Find the time in a line of a log file."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from zoneinfo import ZoneInfo

_MONTHS = ("Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec")
_MONTH = f"(?P<month>{'|'.join(_MONTHS)})"
_CLOCK = r"(?P<hour>\d\d?):(?P<minute>\d\d):(?P<second>\d\d)(?:[.,](?P<fraction>\d{1,9}))?(?: (?P<half>[AP])M\b)?"
_ZONES = {
    "Z": 0,
    "UTC": 0,
    "GMT": 0,
    "WET": 0,
    "WEST": 1,
    "CET": 1,
    "CEST": 2,
    "EET": 2,
    "EEST": 3,
    "MSK": 3,
    "JST": 9,
    "KST": 9,
}
_ZONES |= {"EST": -5, "EDT": -4, "MST": -7, "MDT": -6, "PDT": -7, "AEST": 10, "AEDT": 11}
"""Hours. CST, IST and other names with several meanings are left to `infer_zone`."""
_ZONE = rf"(?: ?(?:UTC|GMT)?(?P<offset>[+-][01]\d(?::?[0-5]\d)?)\b| ?(?P<zone>{'|'.join(_ZONES)})\b)?"
_FORMATS = tuple(
    re.compile(pattern, re.ASCII)
    for pattern in (
        rf"(?P<year>\d{{4}})[-/](?P<month>\d\d)[-/](?P<day>\d\d)(?:T|  ?){_CLOCK}{_ZONE}",  # ISO 8601, nginx, Go
        rf"(?P<day>\d\d?)[-/ ]{_MONTH}[-/ ](?P<year>\d{{4}})[: ]{_CLOCK}{_ZONE}",  # access logs, PHP, Redis
        rf"{_MONTH} (?P<day>\d\d?), (?P<year>\d{{4}}) {_CLOCK}{_ZONE}",  # Java
        rf"{_MONTH}  ?(?P<day>\d\d?) {_CLOCK}{_ZONE}(?: (?P<year>20\d\d)\b)?",  # syslog, Apache, date(1)
        rf"^[IWEF](?P<month>\d\d)(?P<day>\d\d) {_CLOCK}",  # glog
        r"(?:^\[?|audit\()(?P<epoch>[12]\d{9})(?:\.?(?P<fraction>\d{3,9}))?\b",  # Squid, Nagios, auditd
    )
)
_JSON_KEY = re.compile(r'"(?:ts|time|@?timestamp)": ?"?')
_SLACK = 120.0
"""Seconds by which a buffered line may be older than its writing."""
_HEAD = 100
"""The characters to search. A time further right is part of the message."""


def parse_timestamp(text: str, zone: tzinfo, written: float, previous: float = 0.0) -> float | None:
    """The first time in a line, or None. `zone` and `written`, the file's last change, complete a time without zone or year.

    The `previous` line's time decides in the hour that repeats when summer time ends.
    """
    if text[:1].isspace():
        return None  # a continuation line
    start = key.end() if text.startswith("{") and (key := _JSON_KEY.search(text)) else 0
    head = text[start : start + _HEAD]
    first = None
    for pattern in _FORMATS:
        if match := pattern.search(head):
            head = head[: match.start()]
            first = match
    if first is None:
        return None
    parts = first.groupdict("")
    fraction = float(f"0.{parts['fraction']}")
    if "epoch" in parts:
        return int(parts["epoch"]) + fraction
    month = int(parts["month"]) if parts["month"].isdigit() else _MONTHS.index(parts["month"]) + 1
    day, hour, minute, second = (int(parts[name]) for name in ("day", "hour", "minute", "second"))
    latest = written + 86400
    newest = int(parts.get("year") or datetime.fromtimestamp(latest, UTC).year)
    if parts.get("half"):
        hour = hour % 12 + 12 * (parts["half"] == "P")
    if parts.get("offset") or parts.get("zone"):
        zone = _parse_offset(parts["offset"]) if parts["offset"] else timezone(timedelta(hours=_ZONES[parts["zone"]]))
    for year in (newest,) if parts.get("year") else (newest, newest - 1):
        with suppress(ValueError):
            local = datetime(year, month, day, hour, minute, second, tzinfo=zone)
            when = (local if local.timestamp() > previous - _SLACK else local.replace(fold=1)).timestamp() + fraction
            if 0 <= when <= latest:
                return when
    return None


def infer_zone(texts: Sequence[str], zone: tzinfo, written: float) -> tzinfo | None:
    """Return the zone of a file from its last lines, whose time must be near `written`. Prefers `zone`; None if no zone fits."""
    for text in reversed(texts[-_HEAD:]):
        local = parse_timestamp(text, zone, written, written)
        if local is None:
            continue
        utc = parse_timestamp(text, UTC, written)
        if utc is None or utc == parse_timestamp(text, timezone(timedelta(hours=-1)), written):
            return None  # the line names its zone
        for candidate, when in ((zone, local), (UTC, utc)):
            if -_SLACK <= written - when <= 5 * _SLACK:
                return candidate
        # Other zones need a closer match, and a line from the future or the very last one: a quiet file must not fit by chance.
        offset = round((utc - written) / 1800) * 1800
        fits = abs(utc - written - offset) <= _SLACK and -12 * 3600 <= offset <= 14 * 3600
        return timezone(timedelta(seconds=offset)) if fits and (local > written or text is texts[-1]) else None
    return None


def find_zone(link: str, offset: str, now: float) -> tzinfo:
    """The zone that /etc/localtime links to, which knows summer time, if it agrees with the node's current offset."""
    fixed = _parse_offset(offset)
    if name := re.search(r"zoneinfo/(\w[\w/+-]*)$", link):
        with suppress(KeyError, ValueError, OSError):
            if datetime.fromtimestamp(now, zone := ZoneInfo(name[1])).utcoffset() == fixed.utcoffset(None):
                return zone
    return fixed


def _parse_offset(text: str) -> tzinfo:
    offset = timedelta(hours=int(text[1:3]), minutes=int(text[3:].lstrip(":") or 0))
    return timezone(-offset if text[0] == "-" else offset)
