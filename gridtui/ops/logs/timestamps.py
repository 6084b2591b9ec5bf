"""Find the time in a line of a log file.

Many formats leave out the zone or the year. They are guessed from `written`, the time of the file's last change.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from zoneinfo import ZoneInfo

_MONTHS = ("Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec")
_MONTH = f"(?P<month>{'|'.join(_MONTHS)})"
_CLOCK = r"(?P<hour>\d\d?):(?P<minute>\d\d):(?P<second>\d\d)(?:[.,](?P<fraction>\d{1,9}))?(?: (?P<half>[AP])M\b)?"
"""`14:30:05`, `14:30:05.123` or `2:30:05 PM`."""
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
    "EST": -5,
    "EDT": -4,
    "MST": -7,
    "MDT": -6,
    "PDT": -7,
    "AEST": 10,
    "AEDT": 11,
}
"""Hours ahead of UTC. CST, IST and other names with several meanings are left to `infer_zone`."""
_ZONE = rf"(?: ?(?:UTC|GMT)?(?P<offset>[+-][01]\d(?::?[0-5]\d)?)\b| ?(?P<zone>{'|'.join(_ZONES)})\b)?"
"""An optional zone: `+0100`, ` UTC+01:00`, `Z` or ` CET`."""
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
"""The key of the time in a line of JSON."""
_DAY = 86400
_HOUR = 3600
_HALF_HOUR = 1800
_SLACK = 120.0
"""Seconds by which a buffered line may be older than its writing."""
_MAX_LAST_LINE_AGE = 5 * _SLACK
"""Seconds by which a file's last time may precede its last change, if it is read in the node's zone or in UTC."""
_HEAD = 100
"""The characters to search. A time further right is part of the message."""
_MAX_ZONE_LINES = 100
"""How many of a file's last lines are searched for a time that shows its zone."""


def parse_timestamp(text: str, zone: tzinfo, written: float, previous: float = 0.0) -> float | None:
    """Return the first time in a line, in seconds since the epoch, or None.

    `zone` is used if the line names none. A missing year is taken from `written`, the file's last change. The time of
    the `previous` line decides in the hour that repeats when summer time ends.
    """
    match = _find_first_time(text)
    if match is None:
        return None
    # An optional part that the line lacks is "". A part that its format does not have is no key at all.
    parts = match.groupdict("")
    fraction = float(f"0.{parts['fraction']}")
    if "epoch" in parts:
        return int(parts["epoch"]) + fraction

    month = int(parts["month"]) if parts["month"].isdigit() else _MONTHS.index(parts["month"]) + 1
    day = int(parts["day"])
    hour = _parse_hour(parts["hour"], parts["half"])
    minute = int(parts["minute"])
    second = int(parts["second"])
    if parts.get("offset"):
        zone = _parse_offset(parts["offset"])
    elif parts.get("zone"):
        zone = timezone(timedelta(hours=_ZONES[parts["zone"]]))

    latest = written + _DAY  # allows for a wrong zone
    for year in _list_possible_years(parts.get("year", ""), latest):
        with suppress(ValueError):  # no such date, as February 29 in most years
            local = datetime(year, month, day, hour, minute, second, tzinfo=zone)
            when = local.timestamp()
            if when <= previous - _SLACK:
                # The time has jumped back. If this hour occurs twice, take the second one.
                when = local.replace(fold=1).timestamp()
            when += fraction
            if 0 <= when <= latest:  # a time in the future is wrong, so try the next year in the list
                return when
    return None


def _find_first_time(text: str) -> re.Match[str] | None:
    """Return the leftmost match of one of the formats near the start of a line, or near its JSON key for the time."""
    if text[:1].isspace():
        return None  # a continuation line
    key = _JSON_KEY.search(text) if text.startswith("{") else None
    start = key.end() if key else 0
    head = text[start : start + _HEAD]

    first = None
    for pattern in _FORMATS:
        if match := pattern.search(head):
            first = match
            # The remaining formats count only if they match further left.
            head = head[: match.start()]
    return first


def _parse_hour(digits: str, half: str) -> int:
    """Return the hour from 0 to 23. `half` is `A` or `P` for a time with AM or PM, and otherwise empty."""
    hour = int(digits)
    if half == "A":
        return hour % 12
    if half == "P":
        return hour % 12 + 12
    return hour


def _list_possible_years(digits: str, latest: float) -> tuple[int, ...]:
    """Return the year that a line names. If it names none, return the year of the time `latest`, and the one before."""
    if digits:
        return (int(digits),)
    year = datetime.fromtimestamp(latest, UTC).year
    return year, year - 1


def infer_zone(texts: Sequence[str], zone: tzinfo, written: float) -> tzinfo | None:
    """Guess the zone of a file's times from its last lines, `texts`. Return None if no zone fits, or none is needed.

    The last time in the file must be near `written`, the file's last change. The node's `zone` is preferred, then UTC.
    """
    for text in reversed(texts[-_MAX_ZONE_LINES:]):
        # If the line is from the hour that repeats when summer time ends, `written` decides which of the two it is.
        as_local = parse_timestamp(text, zone, written, previous=written)
        if as_local is not None:
            return _fit_zone(text, as_local, zone, written, is_last_line=text is texts[-1])
    return None


def _fit_zone(text: str, as_local: float, zone: tzinfo, written: float, is_last_line: bool) -> tzinfo | None:
    """Return the zone in which the time of the line `text` is near `written`, or None.

    `zone` is the node's zone, and `as_local` is the line's time when it is read in that zone.
    """
    as_utc = parse_timestamp(text, UTC, written)
    if as_utc is None:
        return None
    # If two different zones give the same time, the line names its own zone, and needs no guess.
    as_other_zone = parse_timestamp(text, timezone(timedelta(hours=-1)), written)
    if as_utc == as_other_zone:
        return None

    for candidate, when in ((zone, as_local), (UTC, as_utc)):
        if -_SLACK <= written - when <= _MAX_LAST_LINE_AGE:
            return candidate

    # Try any other zone, in steps of half an hour. A line that is simply old could fit one by chance. So the match must
    # be closer, and the line must be the file's last one, or else lie in the future when it is read in the node's zone.
    difference = as_utc - written
    offset = round(difference / _HALF_HOUR) * _HALF_HOUR
    is_close = abs(difference - offset) <= _SLACK
    is_real_zone = -12 * _HOUR <= offset <= 14 * _HOUR
    if is_close and is_real_zone and (is_last_line or as_local > written):
        return timezone(timedelta(seconds=offset))
    return None


def find_zone(link: str, offset: str, now: float) -> tzinfo:
    """Return a node's zone, from the target of its /etc/localtime and its current `offset`, such as `+0100`.

    The zone that the `link` names knows summer time, but is used only if it agrees with the offset.
    """
    fixed_zone = _parse_offset(offset)
    # This finds `Europe/Berlin` in `/usr/share/zoneinfo/Europe/Berlin`.
    if match := re.search(r"zoneinfo/(\w[\w/+-]*)$", link):
        with suppress(KeyError, ValueError, OSError):
            named_zone = ZoneInfo(match[1])
            if datetime.fromtimestamp(now, named_zone).utcoffset() == fixed_zone.utcoffset(None):
                return named_zone
    return fixed_zone


def _parse_offset(text: str) -> tzinfo:
    """Return the zone for an offset such as `+01`, `+0100` or `-05:30`."""
    hours = int(text[1:3])
    minutes = int(text[3:].lstrip(":") or 0)
    offset = timedelta(hours=hours, minutes=minutes)
    return timezone(-offset if text.startswith("-") else offset)
