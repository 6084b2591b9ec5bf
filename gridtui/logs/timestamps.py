"""Find the time in a line of a log file."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from zoneinfo import ZoneInfo

_MONTHS = ("Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec")
_MONTH = f"(?P<month>{'|'.join(_MONTHS)})"
_CLOCK = r"(?P<hour>\d\d):(?P<minute>\d\d):(?P<second>\d\d)(?:[.,](?P<fraction>\d{1,9}))?"
_ZONE = r"(?: ?(?P<zone>Z|UTC|GMT|[+-][01]\d(?::?[0-5]\d)?)\b)?"
_FORMATS = tuple(
    re.compile(pattern, re.ASCII)
    for pattern in (
        rf"(?P<year>\d{{4}})[-/](?P<month>\d\d)[-/](?P<day>\d\d)(?:T|  ?){_CLOCK}{_ZONE}",  # ISO 8601, nginx, Go
        rf"(?P<day>\d\d?)[-/ ]{_MONTH}[-/ ](?P<year>\d{{4}})[: ]{_CLOCK}{_ZONE}",  # access logs, PHP, Redis
        rf"{_MONTH}  ?(?P<day>\d\d?) {_CLOCK}{_ZONE}(?: (?P<year>20\d\d)\b)?",  # syslog, Apache, date(1)
        rf"^[IWEF](?P<month>\d\d)(?P<day>\d\d) {_CLOCK}",  # glog
        r"(?:^\[?|audit\()(?P<epoch>[12]\d{9})(?:\.?(?P<fraction>\d{3,9}))?\b",  # Squid, Nagios, auditd
    )
)
_JSON_KEY = re.compile(r'"(?:ts|time|@?timestamp)": ?"?')
_HEAD = 100
"""The characters to search. A time further right is part of the message."""


def parse_timestamp(text: str, zone: tzinfo, written: float) -> float | None:
    """The first time in a line, or None. `zone` and `written`, the file's last change, complete a time without zone or year."""
    if text[:1].isspace():
        return None  # a continuation line
    start = key.end() if text.startswith("{") and (key := _JSON_KEY.search(text)) else 0
    head, first = text[start : start + _HEAD], None
    for pattern in _FORMATS:
        if match := pattern.search(head):
            head, first = head[: match.start()], match
    if first is None:
        return None
    found = first.groupdict("")
    fraction = float(f"0.{found['fraction']}")
    if "epoch" in found:
        return int(found["epoch"]) + fraction
    month = int(found["month"]) if found["month"].isdigit() else _MONTHS.index(found["month"]) + 1
    day, hour, minute, second = (int(found[name]) for name in ("day", "hour", "minute", "second"))
    latest = written + 86400
    newest = int(found.get("year") or datetime.fromtimestamp(latest, UTC).year)
    zone = _parse_offset(found["zone"]) if found.get("zone") else zone
    for year in (newest,) if found.get("year") else (newest, newest - 1):
        with suppress(ValueError):
            when = datetime(year, month, day, hour, minute, second, tzinfo=zone).timestamp() + fraction
            if 0 <= when <= latest:
                return when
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
    if text.isalpha():
        return UTC
    offset = timedelta(hours=int(text[1:3]), minutes=int(text[3:].lstrip(":") or 0))
    return timezone(-offset if text[0] == "-" else offset)
