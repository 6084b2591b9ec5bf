"""Parse and format durations, sizes, percentages and booleans for options, settings, variables and the dashboard.

docs/REFERENCE.md lists the formats. Callers choose only the unit of a bare number and the valid range. Parsing uses integer arithmetic, so
`0.1h` is exactly 360 seconds. Invalid input raises UsageError with examples.
"""

from __future__ import annotations

import contextlib
import math
import re
from collections.abc import Mapping

from ..errors import UsageError
from . import clean

MAX_SECONDS = 10**6 * 604800.0
"""A million weeks. Larger values are typos and overflow timers."""
MAX_BYTES = (1 << 63) - 1
"""The largest SQLite integer."""

_MAX_LENGTH = 400
"""Maximum length of a number. The longest float without an exponent has 345 characters."""
_DIGITS = r"(?:[0-9]+(?:_[0-9]+)*(?:\.[0-9]*)?|\.[0-9]+)(?:e[+-]?[0-9]+)?"
_NUMBER_WITH_UNIT = re.compile(rf"([+-]?)\s*({_DIGITS})\s*(.*)", re.ASCII | re.DOTALL)
_PART = re.compile(rf"({_DIGITS})\s*([a-zµμ]*)\s*")
# Compiled on first use: `check` runs every minute and does not need them.
_CLOCK = r"(?:([0-9]{1,6})-)?([0-9]{1,6}):([0-5][0-9]):([0-5][0-9])"
_HALF_CLOCK = r"[0-9]+:[0-9]+"
_TIME = r"([01]?[0-9]|2[0-3]):([0-5][0-9])(?::([0-5][0-9]))?"
_SEPARATOR = r"[0-9][,\s][0-9]"

_NANO = 10**9
_UNITS = (
    (1, "ns nsec"),
    (10**3, "us µs μs usec"),
    (10**6, "ms msec millisecond milliseconds"),
    (_NANO, "s sec secs second seconds"),
    (60 * _NANO, "m min mins minute minutes"),
    (3600 * _NANO, "h hr hrs hour hours"),
    (86400 * _NANO, "d day days"),
    (604800 * _NANO, "w week weeks"),
)
_TIMES = {name: factor for factor, names in _UNITS for name in names.split()}
"""Nanoseconds of each unit."""
_SIZES = {"byte": 1, "bytes": 1} | {
    letter + tail: 1 << 10 * power for power, letter in enumerate("kmgtp", 1) for tail in ("", "b", "i", "ib")
}
"""1 K is 1024 bytes everywhere, as `model.size` shows it."""
_METRIC_UNITS: Mapping[str, Mapping[str, int]] = {
    "%": dict.fromkeys(("", "%", "percent", "per cent"), 1000),
    "°C": dict.fromkeys(("", "c", "°c"), 1000),
    "W": {"mw": 1, "": 1000, "w": 1000, "kw": 1_000_000},
    "1/s": dict.fromkeys(("", "/s", "1/s"), 1000),
    "": {"": 1000},
}
"""Thousandths of each unit that a metric may have (`metrics.Unit`)."""

_EXAMPLES = {
    "duration": "try `90s`, `2h`, `1d`",
    "size": "try `500M`, `8G`, `1.5T`",
    "rate": "try `500K`, `10M`, `1.5M/s`",
    "percentage": "try `90`, `90%`",
    "temperature": "try `80`, `80C`",
    "power": "try `300`, `300W`",
    "number per second": "try `5`, `5/s`",
    "number": "try `4`, `0.5`",
    "share": "try `5`, `10%`",
    "time": "try `2h`, `14:30`, `2026-11-22`, `2026-11-22T14:30`",
    "truth value": "try `true`, `false`",
}
_KINDS = {
    "%": "percentage",
    "B": "size",
    "B/s": "rate",
    "s": "duration",
    "°C": "temperature",
    "W": "power",
    "1/s": "number per second",
    "": "number",
}

_YES = frozenset(("true", "yes", "on", "y", "t", "1", "1.0"))
_NO = frozenset(("false", "no", "off", "n", "f", "0", "0.0"))


def invalid(kind: str, text: str, reason: str = "") -> UsageError:
    """Build the error for an invalid amount, with examples as its hint."""
    return UsageError(f"invalid {kind} `{clean(text.strip(), 60)}`{reason and f': {reason}'}", hint=_EXAMPLES[kind])


# ---- durations ----


def parse_duration(text: str, *, bare: int | None = 1, least: float = 0.0, most: float = MAX_SECONDS) -> float:
    """Parse `90`, `1.5h`, `1h30m`, `2 days`, `1:30:00` or `1-02:00:00`. `bare` is the unit of a bare number in seconds; None requires a
    unit."""
    seconds = _seconds(text, bare)
    if not least <= seconds <= most:
        limit = (
            f"the minimum is {format_exact_duration(least)}"
            if seconds < least
            else f"the maximum is {format_exact_duration(most)}"
        )
        raise invalid("duration", text, limit)
    return seconds


def parse_positive_duration(text: str, *, bare: int = 1, most: float = MAX_SECONDS) -> float:
    """Parse a duration above 0."""
    seconds = parse_duration(text, bare=bare, most=most)
    if not seconds:
        raise invalid("duration", text, "it must be above 0")
    return seconds


def _seconds(text: str, bare: int | None) -> float:
    """Parse a duration without checking its range."""
    body = text.strip().lower()
    if len(body) > _MAX_LENGTH:
        raise invalid("duration", text, "too many characters")
    sign = -1 if body.startswith("-") else 1
    body = body[1:].lstrip() if body[:1] in ("+", "-") else body
    if ":" in body and (match := re.fullmatch(_CLOCK, body)):
        days, hours, minutes, rest = (int(part or 0) for part in match.groups())
        if match[1] is not None and hours > 23:
            raise invalid("duration", text, "hours must be below 24")
        return float(sign * (((days * 24 + hours) * 60 + minutes) * 60 + rest))
    if ":" in body and re.fullmatch(_HALF_CLOCK, body):
        raise invalid("duration", text, "hours and minutes or minutes and seconds? write `1h30m`, `1m30s` or `1:30:00`")
    numerator = 0
    denominator = 1
    position = 0
    last = math.inf
    while position < len(body) or not position:
        match = _PART.match(body, position)
        if match is None:
            raise invalid("duration", text, _separator_hint(body))
        number, unit = match.groups()
        alone = not position and match.end() == len(body)
        if not unit and (bare is None or not alone):
            raise invalid(
                "duration", text, f"`{number}` needs a unit" if match.end() == len(body) else _separator_hint(body)
            )
        factor = _TIMES.get(unit) if unit else (bare or 0) * _NANO
        if factor is None:
            raise invalid("duration", text, f"unknown unit `{unit}`" if position else "")
        if factor >= last:
            raise invalid("duration", text, "write each unit once, the largest first")
        above, below = _ratio(number, "duration", text)
        numerator = numerator * below + above * factor * denominator
        denominator = denominator * below
        position = match.end()
        last = factor
    return sign * _divide(numerator, denominator * _NANO, "duration", text)


def split_duration(text: str, *, most: float = MAX_SECONDS) -> tuple[float, str] | None:
    """Split a line such as `1h 30m new fans` into a duration and the rest. Return None if it starts with other text.

    Raises UsageError if the first word resembles a duration but is invalid.
    """
    text = text.strip()
    if match := re.match(_LEADING, text[:_MAX_LENGTH]):
        with contextlib.suppress(UsageError):  # in `8h 2 weeks of work`, the second duration is part of the text
            return parse_positive_duration(match[0], most=most), text[match.end() :].strip()
    first, _, rest = text.partition(" ")
    return (parse_positive_duration(first, most=most), rest.strip()) if re.fullmatch(_DURATION_LIKE, first) else None


_NAMED = rf"{_DIGITS}\s*(?:{'|'.join(sorted(_TIMES, key=len, reverse=True))})"
_LEADING = rf"(?i:{_NAMED}(?:\s*{_NAMED})*)(?!\S)"
_DURATION_LIKE = r"[0-9][0-9.]*[A-Za-z][0-9.A-Za-z]*"


_TIME_OF_DAY = re.compile(r"([01]?[0-9]|2[0-4])(?::([0-5][0-9]))?", re.ASCII)


def parse_hours(text: str) -> tuple[int, int]:
    """Parse a daily period (`22:00-06:00`, `9-17`) into its begin and end, in minutes after midnight."""
    begin, dash, end = text.strip().partition("-")
    first = _TIME_OF_DAY.fullmatch(begin.strip())
    last = _TIME_OF_DAY.fullmatch(end.strip())
    if not dash or not first or not last:
        raise UsageError(f"invalid hours of the day `{clean(text, 60)}`", hint="try `22:00-06:00`")
    minutes = tuple(int(match[1]) * 60 + int(match[2] or 0) for match in (first, last))
    if minutes[0] >= 1440 or minutes[1] > 1440:
        raise UsageError(f"invalid hours of the day `{clean(text, 60)}`", hint="a day goes from 0:00 to 24:00")
    return minutes[0], minutes[1]


def is_within_hours(minute: int, begin: int, end: int) -> bool:
    """The period may cross midnight. Equal `begin` and `end` mean the whole day."""
    return begin <= minute < end if begin < end else minute >= begin or minute < end


def parse_time(text: str, now: float) -> float:
    """Parse `now`, an age (`2h`, `2 days ago`), the latest `14:30` or an ISO date into seconds since the epoch."""
    word = text.strip().lower()
    if word == "now":
        return now
    if match := re.fullmatch(_TIME, word):
        from datetime import datetime

        hour, minute, second = (int(part or 0) for part in match.groups())
        day = datetime.fromtimestamp(now)
        today = day.replace(hour=hour, minute=minute, second=second, microsecond=0).timestamp()
        return today if today <= now else today - 86400
    age = word.removesuffix("ago").removeprefix("-").strip()
    if re.fullmatch(_LEADING, age[:_MAX_LENGTH]):
        return now - parse_positive_duration(age)
    from datetime import datetime

    try:
        return datetime.fromisoformat(text.strip()).timestamp()
    except (ValueError, OverflowError):
        if re.match(_DURATION_LIKE, age):
            parse_positive_duration(age)  # raises a more specific error
        raise invalid("time", text) from None


# ---- sizes ----


def parse_size(text: str, *, bare: int = 1, most: int = MAX_BYTES) -> int:
    """Parse `4096`, `8G`, `1.5 TB` or `10Mi` into bytes. `bare` is the unit of a number without a prefix."""
    return _bytes(text, "size", _units(bare), most)


def parse_rate(text: str, *, bare: int = 1, least: int = 0) -> int:
    """Parse bytes per second: a size, with or without `/s`."""
    per_second = _bytes(text, "rate", _units(bare, rate=True), MAX_BYTES)
    if per_second < least:
        raise invalid("rate", text, f"the minimum is {format_exact_size(least)}")
    return per_second


def _units(bare: int = 1, rate: bool = False) -> Mapping[str, int]:
    units = _SIZES | dict.fromkeys(("", "b", "i", "ib"), bare)
    return units | {f"{name}/s": factor for name, factor in units.items()} if rate else units


def _bytes(text: str, kind: str, units: Mapping[str, int], most: int) -> int:
    numerator, denominator, factor = _parse_with_unit(text, kind, units)
    if numerator < 0:
        raise invalid(kind, text, "it is negative")
    if factor == 1 and numerator % denominator:
        raise invalid(kind, text, "not a whole number of bytes")
    if numerator // denominator > most:
        raise invalid(kind, text, "too large")
    return numerator // denominator


# ---- other values ----


def parse_quantity(text: str, unit: str) -> float:
    """Parse a metric value in its unit (`metrics.Unit`): `90%`, `8G`, `20ms`, `80C`. It may be negative."""
    kind = _KINDS[unit]
    if unit == "s":
        return _seconds(text, 1)
    if unit in ("B", "B/s"):
        units = _units(rate=unit == "B/s")
        parts = 1
    else:
        units = _METRIC_UNITS[unit]
        parts = 1000
    numerator, denominator, _ = _parse_with_unit(text, kind, units)
    return _divide(numerator, denominator * parts, kind, text)


def is_quantity(text: str, unit: str) -> bool:
    """Whether `text` is a valid value in `unit`."""
    try:
        parse_quantity(text, unit)
    except UsageError:
        return False
    return True


def parse_number(text: str) -> float | None:
    """Parse a plain number. Return None for any other text."""
    match = _NUMBER_WITH_UNIT.fullmatch(text.strip().lower()) if len(text) <= _MAX_LENGTH else None
    return parse_quantity(text, "") if match and not match[3] and is_quantity(text, "") else None


def parse_share(text: str) -> tuple[int, bool]:
    """Parse a count or a percentage (`5`, `10%`) into (number, is a percentage)."""
    match = re.fullmatch(r"([0-9]{1,9})\s*(%?)", text.strip(), re.ASCII)
    if not match:
        raise invalid("share", text, _separator_hint(text))
    if match[2] and int(match[1]) > 100:
        raise invalid("share", text, "the maximum is 100%")
    return int(match[1]), bool(match[2])


def parse_bool(text: str) -> bool:
    """Parse `true`, `yes`, `on`, `1` and their opposites, ignoring case."""
    word = text.strip().lower()
    if word in _YES or word in _NO:
        return word in _YES
    raise invalid("truth value", text)


# ---- formatting ----


def format_exact_duration(value: float) -> str:
    """Format a duration so that it parses back exactly."""
    if value != int(value):
        return f"{format_number(value)}s"
    left = int(value)
    parts = []
    for unit in ("d", "h", "m", "s"):
        count, left = divmod(left, _TIMES[unit] // _NANO)
        if count:
            parts.append(f"{count}{unit}")
    return "".join(parts) or "0s"


def format_exact_size(count: int) -> str:
    """Format a size as the shortest text that parses back exactly."""
    power = 0
    while count and power < 5 and count % 1024 == 0:
        count = count // 1024
        power = power + 1
    return f"{count}{('', 'K', 'M', 'G', 'T', 'P')[power]}"


def format_number(value: float) -> str:
    """Format a finite number without an exponent, so that it parses back exactly."""
    if value == int(value):
        return str(int(value))
    text = repr(value)
    if "e" not in text:
        return text
    from decimal import Decimal  # rarely needed, and takes 3 ms to import

    return format(Decimal(text), "f")


# ---- numbers ----


def _parse_with_unit(text: str, kind: str, units: Mapping[str, int]) -> tuple[int, int, int]:
    """Parse a number with a unit into (numerator, denominator, factor of the unit). The numerator includes the factor."""
    if len(text) > _MAX_LENGTH:
        raise invalid(kind, text, "too many characters")
    match = _NUMBER_WITH_UNIT.fullmatch(text.strip().lower())
    if match is None:
        raise invalid(kind, text)
    sign, digits, unit = match.groups()
    factor = units.get(" ".join(unit.split()).replace(" /", "/"))
    if factor is None:
        bits = kind in ("size", "rate") and ("bit" in unit or unit.endswith("bps"))
        raise invalid(kind, text, "bits or bytes? write bytes" if bits else _separator_hint(text))
    numerator, denominator = _ratio(digits, kind, text)
    return (-numerator if sign == "-" else numerator) * factor, denominator, factor


def _ratio(digits: str, kind: str, text: str) -> tuple[int, int]:
    """Convert a decimal number into (numerator, denominator)."""
    mantissa, _, power = digits.partition("e")
    whole, _, part = mantissa.replace("_", "").partition(".")
    count = int(whole + part)
    shift = int(power or 0) - len(part)
    if not count or shift < -2 * _MAX_LENGTH:
        return 0, 1
    if shift > _MAX_LENGTH:
        raise invalid(kind, text, "too large")
    return count * 10 ** max(0, shift), 10 ** max(0, -shift)


def _divide(numerator: int, denominator: int, kind: str, text: str) -> float:
    try:
        return numerator / denominator
    except OverflowError:
        raise invalid(kind, text, "too large") from None


def _separator_hint(text: str) -> str:
    return "use a decimal point and no thousands separator" if re.search(_SEPARATOR, text) else ""
