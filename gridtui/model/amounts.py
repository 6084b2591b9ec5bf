"""Parse and format durations, sizes, percentages and booleans for options, settings, variables and the dashboard.

docs/REFERENCE.md lists the formats. Callers choose only the valid range and the unit of a *bare* number, which is one
that is written without a unit. Parsing uses integer arithmetic, so `0.1h` is exactly 360 seconds. Invalid input raises
UsageError with examples. Its message quotes the user's `text` and names the `kind` of amount, such as "size".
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
"""A number without a sign: `1_000`, `1.5`, `.5`, `1e3`."""
_NUMBER_WITH_UNIT = re.compile(rf"(?P<sign>[+-]?)\s*(?P<digits>{_DIGITS})\s*(?P<unit>.*)", re.ASCII | re.DOTALL)
_DURATION_PART = re.compile(rf"({_DIGITS})\s*([a-zµμ]*)\s*")
"""A number and its unit, such as the `1h` of `1h30m`."""
_HOUR_AND_MINUTE = re.compile(r"([01]?[0-9]|2[0-4])(?::([0-5][0-9]))?", re.ASCII)
"""`9` or `22:30`."""

# These are compiled on first use: `check` runs every minute and does not need them.
_CLOCK = r"(?:(?P<days>[0-9]{1,6})-)?([0-9]{1,6}):([0-5][0-9]):([0-5][0-9])"
"""A duration as `[DAYS-]HOURS:MINUTES:SECONDS`."""
_HALF_CLOCK = r"[0-9]+:[0-9]+"
"""`1:30`, which is ambiguous as a duration."""
_TIME_OF_DAY = r"([01]?[0-9]|2[0-3]):([0-5][0-9])(?::([0-5][0-9]))?"
"""`14:30` or `14:30:15`."""
_SEPARATOR = r"[0-9][,\s][0-9]"
"""A comma or a space between digits, as in `1,5` or `10 000`."""

_MINUTES_PER_DAY = 1440
_SECONDS_PER_DAY = 86400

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
_NANOSECONDS = {name: factor for factor, names in _UNITS for name in names.split()}
"""The length of each unit of time, by every name that it has."""

_TIME_UNIT = "|".join(sorted(_NANOSECONDS, key=len, reverse=True))  # longest first, so that `min` is not read as `m`
_NUMBER_AND_TIME_UNIT = rf"{_DIGITS}\s*(?:{_TIME_UNIT})"
_DURATION_WITH_UNITS = rf"(?i:{_NUMBER_AND_TIME_UNIT}(?:\s*{_NUMBER_AND_TIME_UNIT})*)(?!\S)"
"""`1h 30m` or `2 days`, followed by a space or the end of the text."""
_DURATION_LIKE = r"[0-9][0-9.]*[A-Za-z][0-9.A-Za-z]*"
"""A word that was probably meant as a duration, even if it is invalid: `2hh`."""

_SIZE_PREFIXES = ("", "K", "M", "G", "T", "P")
_SIZE_ENDINGS = ("", "b", "i", "ib")
_SIZES = {"byte": 1, "bytes": 1} | {
    letter + ending: 1024**power for power, letter in enumerate("kmgtp", 1) for ending in _SIZE_ENDINGS
}
"""The bytes of each unit. `k`, `kb`, `ki` and `kib` are all 1024 bytes, as `model.size` shows it."""
_METRIC_UNITS: Mapping[str, Mapping[str, int]] = {
    "%": dict.fromkeys(("", "%", "percent", "per cent"), 1000),
    "°C": dict.fromkeys(("", "c", "°c"), 1000),
    "W": {"mw": 1, "": 1000, "w": 1000, "kw": 1_000_000},
    "1/s": dict.fromkeys(("", "/s", "1/s"), 1000),
    "": {"": 1000},
}
"""For a metric's unit (`metrics.Unit`), the units that a user may write. Their factors are in thousandths."""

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
"""The kind of amount that each `metrics.Unit` measures."""

_YES = frozenset(("true", "yes", "on", "y", "t", "1", "1.0"))
_NO = frozenset(("false", "no", "off", "n", "f", "0", "0.0"))


def invalid(kind: str, text: str, reason: str = "") -> UsageError:
    """Build the error for an invalid amount, with examples as its hint."""
    shown = clean(text.strip(), 60)
    message = f"invalid {kind} `{shown}`"
    if reason:
        message += f": {reason}"
    return UsageError(message, hint=_EXAMPLES[kind])


# ---- durations ----


def parse_duration(text: str, *, bare: int | None = 1, least: float = 0.0, most: float = MAX_SECONDS) -> float:
    """Parse `90`, `1.5h`, `1h30m`, `2 days`, `1:30:00` or `1-02:00:00` into seconds.

    `bare` is the unit of a bare number, in seconds. With None, a unit is required.
    The result must be from `least` to `most` seconds.
    """
    seconds = _parse_seconds(text, bare)
    if least <= seconds <= most:
        return seconds
    if seconds < least:
        raise invalid("duration", text, f"the minimum is {format_exact_duration(least)}")
    raise invalid("duration", text, f"the maximum is {format_exact_duration(most)}")


def parse_positive_duration(text: str, *, bare: int = 1, most: float = MAX_SECONDS) -> float:
    """Parse a duration above 0."""
    seconds = parse_duration(text, bare=bare, most=most)
    if not seconds:
        raise invalid("duration", text, "it must be above 0")
    return seconds


def _parse_seconds(text: str, bare: int | None) -> float:
    """Parse a duration without checking its range. It may be negative."""
    body = text.strip().lower()
    if len(body) > _MAX_LENGTH:
        raise invalid("duration", text, "too many characters")

    sign = -1 if body.startswith("-") else 1
    if body.startswith(("+", "-")):
        body = body[1:].lstrip()

    if ":" in body:
        if match := re.fullmatch(_CLOCK, body):
            return float(sign * _count_clock_seconds(match, text))
        if re.fullmatch(_HALF_CLOCK, body):
            reason = "hours and minutes or minutes and seconds? write `1h30m`, `1m30s` or `1:30:00`"
            raise invalid("duration", text, reason)
    return sign * _add_duration_parts(body, bare, text)


def _count_clock_seconds(match: re.Match[str], text: str) -> int:
    """Return the seconds of a duration that `_CLOCK` has matched."""
    days, hours, minutes, seconds = (int(part or 0) for part in match.groups())
    if match["days"] is not None and hours > 23:
        raise invalid("duration", text, "hours must be below 24")
    return days * _SECONDS_PER_DAY + hours * 3600 + minutes * 60 + seconds


def _add_duration_parts(body: str, bare: int | None, text: str) -> float:
    """Return the seconds of a duration such as `1h30m`. `body` is `text` in lower case and without its sign."""
    if not body:
        raise invalid("duration", text)

    # The sum so far, in nanoseconds. It is a fraction, so that nothing is rounded before the end.
    numerator = 0
    denominator = 1
    previous_factor = math.inf
    position = 0
    while position < len(body):
        match = _DURATION_PART.match(body, position)
        if match is None:
            raise invalid("duration", text, _separator_hint(body))
        factor = _find_time_factor(match, bare, text)
        if factor >= previous_factor:
            raise invalid("duration", text, "write each unit once, the largest first")

        part_numerator, part_denominator = _parse_fraction(match[1], "duration", text)
        part_numerator *= factor  # now in nanoseconds
        # Add the part to the sum: a/b + c/d = (a*d + c*b) / (b*d).
        numerator = numerator * part_denominator + part_numerator * denominator
        denominator *= part_denominator
        previous_factor = factor
        position = match.end()
    return _divide(numerator, denominator * _NANO, "duration", text)


def _find_time_factor(part: re.Match[str], bare: int | None, text: str) -> int:
    """Return the unit of one `_DURATION_PART`, in nanoseconds. Only a number that stands alone may be bare."""
    number, unit = part.groups()
    is_first = part.start() == 0
    is_last = part.end() == len(part.string)

    if unit in _NANOSECONDS:
        return _NANOSECONDS[unit]
    if unit:
        # In the first part, the text may be no duration at all, so the examples of the hint say enough.
        reason = "" if is_first else f"unknown unit `{unit}`"
        raise invalid("duration", text, reason)

    # The number has no unit.
    if not is_last:  # as in `1,5h` or `10 000s`
        raise invalid("duration", text, _separator_hint(part.string))
    follows_other_part = not is_first  # like the `30` of `1h30`
    if bare is None or follows_other_part:
        raise invalid("duration", text, f"`{number}` needs a unit")
    return bare * _NANO


def split_duration(text: str, *, most: float = MAX_SECONDS) -> tuple[float, str] | None:
    """Split a line such as `1h 30m new fans` into a duration and the rest. Return None if it starts with other text.

    The duration is in seconds. Raises UsageError if the first word resembles a duration but is invalid.
    """
    text = text.strip()
    if match := re.match(_DURATION_WITH_UNITS, text[:_MAX_LENGTH]):
        rest = text[match.end() :]
        # In `8h 2 weeks of work`, the match `8h 2 weeks` is invalid, because the largest unit must come first.
        # The code below then takes only the first word as the duration.
        with contextlib.suppress(UsageError):
            return parse_positive_duration(match[0], most=most), rest.strip()

    first_word, _, rest = text.partition(" ")
    if not re.fullmatch(_DURATION_LIKE, first_word):
        return None
    return parse_positive_duration(first_word, most=most), rest.strip()


def parse_hours(text: str) -> tuple[int, int]:
    """Parse a daily period (`22:00-06:00`, `9-17`) into its begin and end, in minutes after midnight."""
    begin_text, _, end_text = text.strip().partition("-")
    begin = _parse_minute_of_day(begin_text)
    end = _parse_minute_of_day(end_text)
    if begin is None or end is None:
        raise UsageError(f"invalid hours of the day `{clean(text, 60)}`", hint="try `22:00-06:00`")
    if begin >= _MINUTES_PER_DAY or end > _MINUTES_PER_DAY:
        raise UsageError(f"invalid hours of the day `{clean(text, 60)}`", hint="a day goes from 0:00 to 24:00")
    return begin, end


def _parse_minute_of_day(text: str) -> int | None:
    """Parse `9` or `22:30` into minutes after midnight. Return None for other text."""
    match = _HOUR_AND_MINUTE.fullmatch(text.strip())
    if not match:
        return None
    hour, minute = match.groups()
    return int(hour) * 60 + int(minute or 0)


def is_within_hours(minute: int, begin: int, end: int) -> bool:
    """Whether `minute` is in a daily period from `parse_hours`. Equal `begin` and `end` mean the whole day."""
    if begin < end:
        return begin <= minute < end
    return minute >= begin or minute < end  # the period crosses midnight


def parse_time(text: str, now: float) -> float:
    """Parse a moment into seconds since the epoch.

    The text is `now`, a time of day (`14:30`, which means yesterday's if today's is still to come), an age (`2h`, `2
    days ago`) or an ISO date.
    """
    lowered = text.strip().lower()
    if lowered == "now":
        return now

    if match := re.fullmatch(_TIME_OF_DAY, lowered):
        from datetime import datetime

        hour, minute, second = (int(part or 0) for part in match.groups())
        day = datetime.fromtimestamp(now)
        today = day.replace(hour=hour, minute=minute, second=second, microsecond=0).timestamp()
        return today if today <= now else today - _SECONDS_PER_DAY

    age = lowered.removesuffix("ago").removeprefix("-").strip()
    if re.fullmatch(_DURATION_WITH_UNITS, age[:_MAX_LENGTH]):
        return now - parse_positive_duration(age)

    from datetime import datetime

    try:
        return datetime.fromisoformat(text.strip()).timestamp()
    except ValueError, OverflowError:
        if re.match(_DURATION_LIKE, age):
            parse_positive_duration(age)  # raises a more specific error
        raise invalid("time", text) from None


# ---- sizes ----


def parse_size(text: str, *, bare: int = 1, most: int = MAX_BYTES) -> int:
    """Parse `4096`, `8G`, `1.5 TB` or `10Mi` into bytes. `bare` is the unit of a number without a prefix."""
    return _parse_bytes(text, "size", _list_size_units(bare), most)


def parse_rate(text: str, *, bare: int = 1, least: int = 0) -> int:
    """Parse bytes per second: a size, with or without `/s`."""
    per_second = _parse_bytes(text, "rate", _list_size_units(bare, rate=True), MAX_BYTES)
    if per_second < least:
        raise invalid("rate", text, f"the minimum is {format_exact_size(least)}")
    return per_second


def _list_size_units(bare: int = 1, rate: bool = False) -> Mapping[str, int]:
    """Return the bytes of each unit, by its name. With `rate`, `/s` may follow a unit.

    No unit at all, and one without a prefix such as `b`, count as `bare` bytes.
    """
    units = _SIZES | dict.fromkeys(_SIZE_ENDINGS, bare)
    if rate:
        units |= {f"{name}/s": factor for name, factor in units.items()}
    return units


def _parse_bytes(text: str, kind: str, units: Mapping[str, int], most: int) -> int:
    """Parse a number with one of `units` into whole bytes, from 0 to `most`. `1.3K` is rounded down."""
    numerator, denominator, unit_bytes = _parse_with_unit(text, kind, units)
    if numerator < 0:
        raise invalid(kind, text, "it is negative")

    count, remainder = divmod(numerator, denominator)
    if unit_bytes == 1 and remainder:
        raise invalid(kind, text, "not a whole number of bytes")
    if count > most:
        raise invalid(kind, text, "too large")
    return count


# ---- other values ----


def parse_quantity(text: str, unit: str) -> float:
    """Parse a metric value in its unit (`metrics.Unit`): `90%`, `8G`, `20ms`, `80C`. It may be negative."""
    kind = _KINDS[unit]
    if unit == "s":
        return _parse_seconds(text, bare=1)

    if unit in ("B", "B/s"):
        units = _list_size_units(rate=unit == "B/s")
        scale = 1
    else:
        units = _METRIC_UNITS[unit]
        scale = 1000  # their factors are in thousandths
    numerator, denominator, _ = _parse_with_unit(text, kind, units)
    return _divide(numerator, denominator * scale, kind, text)


def is_quantity(text: str, unit: str) -> bool:
    """Whether `text` is a valid value in `unit`."""
    try:
        parse_quantity(text, unit)
    except UsageError:
        return False
    return True


def parse_number(text: str) -> float | None:
    """Parse a plain number. Return None for any other text."""
    if len(text) > _MAX_LENGTH:
        return None
    match = _NUMBER_WITH_UNIT.fullmatch(text.strip().lower())
    if not match or match["unit"]:
        return None
    try:
        return parse_quantity(text, "")
    except UsageError:  # too large
        return None


def parse_share(text: str) -> tuple[int, bool]:
    """Parse a count or a percentage (`5`, `10%`) into (number, is a percentage)."""
    match = re.fullmatch(r"([0-9]{1,9})\s*(%?)", text.strip(), re.ASCII)
    if not match:
        raise invalid("share", text, _separator_hint(text))

    number = int(match[1])
    is_percentage = bool(match[2])
    if is_percentage and number > 100:
        raise invalid("share", text, "the maximum is 100%")
    return number, is_percentage


def parse_bool(text: str) -> bool:
    """Parse `true`, `yes`, `on`, `1` and their opposites, ignoring case."""
    word = text.strip().lower()
    if word in _YES:
        return True
    if word in _NO:
        return False
    raise invalid("truth value", text)


# ---- formatting ----


def format_exact_duration(value: float) -> str:
    """Format seconds so that they parse back exactly: `1h30m` for 5400, and `90.5s` for 90.5."""
    if value != int(value):
        return f"{format_number(value)}s"
    left = int(value)
    parts = []
    for unit in ("d", "h", "m", "s"):
        unit_seconds = _NANOSECONDS[unit] // _NANO
        count, left = divmod(left, unit_seconds)
        if count:
            parts.append(f"{count}{unit}")
    return "".join(parts) or "0s"


def format_exact_size(count: int) -> str:
    """Format a size as the shortest text that parses back exactly."""
    power = 0
    highest_power = len(_SIZE_PREFIXES) - 1
    while count and count % 1024 == 0 and power < highest_power:
        count //= 1024
        power += 1
    return f"{count}{_SIZE_PREFIXES[power]}"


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
    """Parse a number with one of `units` into an exact fraction. Return (numerator, denominator, factor of the unit).

    The numerator includes the factor: `1.5K` gives (15 * 1024, 10, 1024).
    """
    if len(text) > _MAX_LENGTH:
        raise invalid(kind, text, "too many characters")
    match = _NUMBER_WITH_UNIT.fullmatch(text.strip().lower())
    if match is None:
        raise invalid(kind, text)
    sign, digits, unit = match.groups()

    tidy_unit = " ".join(unit.split()).replace(" /", "/")  # `mb  /s` becomes `mb/s`
    factor = units.get(tidy_unit)
    if factor is None:
        looks_like_bits = "bit" in unit or unit.endswith("bps")
        if kind in ("size", "rate") and looks_like_bits:
            raise invalid(kind, text, "bits or bytes? write bytes")
        raise invalid(kind, text, _separator_hint(text))

    numerator, denominator = _parse_fraction(digits, kind, text)
    if sign == "-":
        numerator = -numerator
    return numerator * factor, denominator, factor


def _parse_fraction(digits: str, kind: str, text: str) -> tuple[int, int]:
    """Convert a decimal number into (numerator, denominator): `1.25` gives (125, 100), and `2e3` gives (2000, 1)."""
    mantissa, _, exponent_text = digits.partition("e")
    whole, _, decimals = mantissa.replace("_", "").partition(".")

    # The number is significand * 10**exponent.
    significand = int(whole + decimals)
    exponent = int(exponent_text or 0) - len(decimals)
    # The significand has at most `_MAX_LENGTH` digits. So with such an exponent, the number is too small for a float.
    is_negligible = exponent < -2 * _MAX_LENGTH
    if not significand or is_negligible:
        return 0, 1
    if exponent > _MAX_LENGTH:
        raise invalid(kind, text, "too large")
    if exponent < 0:
        return significand, 10**-exponent
    return significand * 10**exponent, 1


def _divide(numerator: int, denominator: int, kind: str, text: str) -> float:
    """Turn a fraction into a float. Raises UsageError if it is too large for one."""
    try:
        return numerator / denominator
    except OverflowError:
        raise invalid(kind, text, "too large") from None


def _separator_hint(text: str) -> str:
    """Return advice if `text` has a number like `1,5` or `10 000`, or else ''."""
    return "use a decimal point and no thousands separator" if re.search(_SEPARATOR, text) else ""
