"""Parsing, error messages and round trips of durations, sizes and other amounts."""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gridtui.errors import UsageError
from gridtui.model import amounts, clean

READERS: tuple[Callable[[str], object], ...] = (
    amounts.parse_duration,
    amounts.parse_positive_duration,
    amounts.parse_size,
    amounts.parse_rate,
    amounts.parse_share,
    amounts.parse_bool,
    amounts.split_duration,
    lambda text: amounts.parse_time(text, 1.8e9),
    *(
        lambda text, unit=unit: amounts.parse_quantity(text, unit)
        for unit in ("%", "B", "B/s", "s", "°C", "W", "1/s", "")
    ),
)


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("90", 90),
        ("0.5", 0.5),
        (".5", 0.5),
        ("5.", 5),
        ("1e3", 1000),
        ("1_000", 1000),
        ("0", 0),
        ("90s", 90),
        ("3 sec", 3),
        ("500ms", 0.5),
        ("250 µs", 0.00025),
        ("250 μs", 0.00025),
        ("10M", 600),
        ("10 MIN", 600),
        ("0.1h", 360),
        ("1.5h", 5400),
        ("1h30m", 5400),
        ("2h 30 min", 9000),
        ("1 hour 30 minutes", 5400),
        (" 2 days ", 172800),
        ("2\N{NO-BREAK SPACE}days", 172800),
        ("1d12h", 129600),
        ("1w", 604800),
        ("1:30:00", 5400),
        ("100:00:01", 360001),
        ("1-02:00:00", 93600),
    ],
)
def test_a_duration(text: str, seconds: float) -> None:
    assert amounts.parse_duration(text) == seconds


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("", ""),
        ("h", ""),
        ("5 fortnights", ""),
        ("1h-30m", ""),
        ("٣s", ""),
        ("nan", ""),
        ("inf", ""),
        ("-5", ": the minimum is 0s"),
        ("1,5h", ": use a decimal point and no thousands separator"),
        ("1 000", ": use a decimal point and no thousands separator"),
        ("1:30", ": hours and minutes or minutes and seconds? write `1h30m`, `1m30s` or `1:30:00`"),
        ("2-24:00:00", ": hours must be below 24"),
        ("1h30", ": `30` needs a unit"),
        ("1h2x", ": unknown unit `x`"),
        ("1h1h", ": write each unit once, the largest first"),
        ("30m2h", ": write each unit once, the largest first"),
        ("1e999", ": too large"),
        ("1e999999999999", ": too large"),
        ("1e300", ": the maximum is 7000000d"),
    ],
)
def test_invalid_durations(text: str, why: str) -> None:
    with pytest.raises(UsageError) as caught:
        amounts.parse_duration(text)
    assert str(caught.value) == f"invalid duration `{text}`{why}; try `90s`, `2h`, `1d`"


def test_callers_set_unit_and_bounds() -> None:
    assert amounts.parse_duration("3", bare=86400) == 3 * 86400
    assert amounts.parse_duration("3s", bare=86400) == 3
    with pytest.raises(UsageError, match="`3` needs a unit"):
        amounts.parse_duration("3", bare=None)
    with pytest.raises(UsageError, match="the maximum is 1h"):
        amounts.parse_duration("2h", most=3600)
    with pytest.raises(UsageError, match=r"the minimum is 0\.05s"):
        amounts.parse_duration("1ms", least=0.05)
    with pytest.raises(UsageError, match="must be above 0"):
        amounts.parse_positive_duration("0s")


@pytest.mark.parametrize(
    ("text", "count"),
    [
        ("0", 0),
        ("4096", 4096),
        ("4096 bytes", 4096),
        ("12b", 12),
        ("1e9", 10**9),
        ("1k", 1024),
        ("1 kB", 1024),
        ("0.1k", 102),
        ("10M", 10 << 20),
        ("10 M", 10 << 20),
        ("10 MB", 10 << 20),
        ("10MiB", 10 << 20),
        ("10Mi", 10 << 20),
        ("8g", 8 << 30),
        ("8Gi", 8 << 30),
        ("1.5T", 3 << 39),
        (" 7p ", 7 << 50),
    ],
)
def test_a_size(text: str, count: int) -> None:
    assert amounts.parse_size(text) == count
    assert amounts.parse_rate(text) == count
    assert amounts.parse_rate(f"{text}/s") == count
    assert amounts.parse_quantity(text, "B") == pytest.approx(count, abs=1)


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("", ""),
        ("G", ""),
        ("8Q", ""),
        ("8 G B", ""),
        ("0x10", ""),
        ("inf", ""),
        ("١٢", ""),
        ("10M/s", ""),
        ("-1", ": it is negative"),
        ("1.5", ": not a whole number of bytes"),
        ("8,5G", ": use a decimal point and no thousands separator"),
        ("10 Mbit", ": bits or bytes? write bytes"),
        ("9999999999999P", ": too large"),
        ("1e999", ": too large"),
    ],
)
def test_invalid_sizes(text: str, why: str) -> None:
    with pytest.raises(UsageError) as caught:
        amounts.parse_size(text)
    assert str(caught.value) == f"invalid size `{text}`{why}; try `500M`, `8G`, `1.5T`"


def test_a_rate_counts_as_rsync_does() -> None:
    assert [amounts.parse_rate(text, bare=1024) for text in ("500", "1.5m", "10 M/s")] == [500 << 10, 3 << 19, 10 << 20]
    with pytest.raises(UsageError, match="the minimum is 1K"):
        amounts.parse_rate("100 bytes", least=1024)


@pytest.mark.parametrize(
    ("text", "unit", "value"),
    [
        ("90%", "%", 90),
        ("90 per cent", "%", 90),
        ("10M/s", "B/s", 10 << 20),
        ("-5ms", "s", -0.005),
        ("80 °C", "°C", 80),
        ("1.5kW", "W", 1500),
        ("5/s", "1/s", 5),
        ("-0.5", "", -0.5),
    ],
)
def test_a_value_of_a_metric(text: str, unit: str, value: float) -> None:
    assert amounts.parse_quantity(text, unit) == value


def test_numbers_shares_and_booleans() -> None:
    assert [amounts.parse_number(text) for text in ("7", " -1.5 ", "1e3", "7a", "", "9" * 500)] == [7, -1.5, 1000] + [
        None
    ] * 3
    assert [amounts.parse_share(text) for text in ("5", "10%", "10 %")] == [(5, False), (10, True), (10, True)]
    assert [amounts.parse_bool(text) for text in ("ON", "yes", "1", "OFF", "No", "false")] == [True] * 3 + [False] * 3
    for text in ("101%", "0.5", "half", "-1"):
        with pytest.raises(UsageError, match=r"invalid share .*; try `5`, `10%`"):
            amounts.parse_share(text)


def test_a_moment() -> None:
    now = datetime(2026, 11, 22, 12, 0).timestamp()
    for text, back in (("now", 0), ("2h", 7200), ("2 days ago", 172800), ("-1h30m", 5400), ("11:00", 3600)):
        assert amounts.parse_time(text, now) == now - back
    assert amounts.parse_time("13:00", now) == now - 23 * 3600
    assert amounts.parse_time("2026-11-22T11:59", now) == amounts.parse_time("2026-11-22 11:59", now) == now - 60
    for text, error in (("soon", "invalid time `soon`"), ("60", "invalid time"), ("2h30", "`30` needs a unit")):
        with pytest.raises(UsageError, match=error):
            amounts.parse_time(text, now)


def test_a_duration_followed_by_text() -> None:
    assert amounts.split_duration("1h new fans") == (3600, "new fans")
    assert amounts.split_duration("1h 30 min new fans") == (5400, "new fans")
    assert amounts.split_duration("8h 2 weeks of work") == (28800, "2 weeks of work")
    assert amounts.split_duration("2 days") == (172800, "")
    assert amounts.split_duration("new fans") is amounts.split_duration("2 disks") is None
    with pytest.raises(UsageError, match="`30` needs a unit"):
        amounts.split_duration("1h30 fans")


@settings(deadline=None, derandomize=True, max_examples=200)
@given(st.one_of(st.integers(0, int(amounts.MAX_SECONDS)), st.floats(0, 1e9)))
def test_a_duration_that_is_written_is_read(seconds: float) -> None:
    text = amounts.format_exact_duration(seconds)
    assert amounts.parse_duration(text) == amounts.parse_quantity(text, "s") == seconds
    assert amounts.parse_duration(text.upper()) == seconds


@settings(deadline=None, derandomize=True, max_examples=200)
@given(st.integers(0, amounts.MAX_BYTES))
def test_a_size_that_is_written_is_read(count: int) -> None:
    text = amounts.format_exact_size(count)
    assert amounts.parse_size(text) == amounts.parse_rate(text) == count
    assert amounts.parse_quantity(text, "B") == float(count)


@settings(deadline=None, derandomize=True, max_examples=200)
@given(st.floats(allow_nan=False, allow_infinity=False))
def test_a_number_that_is_written_is_read(value: float) -> None:
    assert amounts.parse_quantity(amounts.format_number(value), "") == amounts.parse_number(repr(value)) == value


@pytest.mark.slow
@settings(deadline=None, derandomize=True, max_examples=200)
@given(st.one_of(st.text(max_size=20), st.text("0123456789.,:-+eEhmskMG% _/", max_size=20)))
def test_whatever_is_typed_is_read_or_refused_in_one_line(text: str) -> None:
    errors = refusals(text)
    assert errors == [clean(error) for error in errors]
    assert all("; try " in error for error in errors)


def test_long_texts_are_refused() -> None:
    for text in (
        "9" * 10**6,
        "1h" * 10**5,
        "1_" * 10**5,
        "0." + "0" * 10**6 + "1",
        "1 " * 10**5,
        "9" * 399,
        "1h" * 199,
    ):
        errors = refusals(text)
        assert len(errors) >= len(READERS) - 2  # the number 9e398 is none, and `leading` finds no duration
        assert max(map(len, errors)) < 250


def refusals(text: str) -> list[str]:
    """The errors of all readers that do not take `text`."""
    errors = []
    for read in READERS:
        try:
            read(text)
        except UsageError as error:
            errors.append(str(error))
    return errors
