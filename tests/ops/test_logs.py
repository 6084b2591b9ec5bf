"""Log queries, timestamps, journal entries and merging."""

from __future__ import annotations

import asyncio
import json
import math
import random
import time
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from gridtui.errors import UsageError
from gridtui.ops.logs import LogLine, LogQuery
from gridtui.ops.logs.merge import MAX_WAITING, LogMerger
from gridtui.ops.logs.model import count_backlog
from gridtui.ops.logs.readers import parse_entry
from gridtui.ops.logs.timestamps import find_zone, parse_timestamp

NOON = datetime(2026, 1, 2, 12, tzinfo=UTC).timestamp()


@pytest.mark.parametrize(
    ("line", "after_noon"),
    [
        ("2026-01-02T12:00:00.25Z x", 0.25),
        ("2026-01-02T17:30:00+05:30 host sshd[1]: x", 0),
        ("2026-01-02 12:00:00.500 UTC [7] LOG: x", 0.5),
        ("2026-01-02 13:00:00,500 - root - INFO", 0.5),
        ("2026/01/02 13:00:00 [error] 7#7: x", 0),
        ('::1 - - [02/Jan/2026:05:00:00 -0700] "GET /2020-01-01T00:00:00"', 0),
        ("[Fri Jan 02 13:00:00.500000 2026] [core:notice] x", 0.5),
        ("7:M 02 Jan 2026 13:00:00.500 * Ready", 0.5),
        ("Jan  2 13:00:00 host x: since 2020-01-01 00:00:00", 0),
        ("Dec 31 13:00:00 host x", -2 * 86400),
        ("I0102 13:00:00.500000 7 main.go:1] x", 0.5),
        (f"type=LOGIN msg=audit({NOON:.0f}.500:7): x", 0.5),
        (f'{{"level":30,"time":{NOON:.0f}500}}', 0.5),
        (f'{{"msg":"{"x" * 200}","ts":"2026-01-02T12:00:00Z"}}', 0),
        ("Fri Jan  2 07:00:00 EST 2026 x", 0),
        ("2026-01-02 14:00:00 EET x", 0),
        ("Jan 02, 2026 1:00:00 PM org.example.Main", 0),
        ("2026-01-02 12:30:00 AM x", -12.5 * 3600),
        ("  at 2026-01-02 13:00:00", None),
        ("expires 2030-01-01 00:00:00", None),
        ("2026-13-45 99:00:00", None),
        ("0001-01-01T00:00:00Z", None),
        ("", None),
    ],
)
def test_timestamps(line: str, after_noon: float | None) -> None:
    found = parse_timestamp(line, find_zone("", "+0100", NOON), NOON)
    assert found == (None if after_noon is None else NOON + after_noon)


@pytest.mark.parametrize(("name", "hours"), [("Europe/Oslo", 2), ("Asia/Tokyo", 1), ("Nowhere", 1), ("../x", 1)])
def test_summer_time_needs_a_zone_that_agrees_with_the_node(name: str, hours: int) -> None:
    zone = find_zone(f"/usr/share/zoneinfo/{name}", "+0100", NOON)
    assert zone.utcoffset(datetime(2025, 7, 1)) == timedelta(hours=hours)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"units": ["a b"]}, "invalid unit"),
        ({"units": [""]}, "invalid unit"),
        ({"files": ["a\nb"]}, "invalid file"),
        ({"containers": ["--help"]}, "invalid container"),
        ({"containers": list("abcde")}, "too many containers"),
        ({"priority": "loud"}, "invalid priority"),
        ({"priority": "err", "files": "x"}, "no priority"),
        ({"boot": 1}, "invalid boot"),
        ({"boot": 0, "files": "x"}, "cannot select a boot"),
        ({"boot": -1, "follow": True}, "cannot follow"),
        ({"lines": -1}, "invalid number"),
        ({"lines": 1001}, "too many lines for 500 nodes"),
    ],
)
def test_invalid_queries(options: dict[str, Any], message: str) -> None:
    with pytest.raises(UsageError, match=message):
        count_backlog(LogQuery(**options), 500)


@pytest.mark.parametrize(
    ("fields", "texts"),
    [
        ({"MESSAGE": "a\n\tb\n"}, ["a", "\tb"]),
        ({"MESSAGE": list(b"\x1b[31mred\x1b[2J")}, ["red·[2J"]),
        ({"MESSAGE": ["a", [98]]}, ["a b"]),
        ({"MESSAGE": None, "PRIORITY": "x"}, [""]),
        ({"MESSAGE": [999]}, None),
        ({"__CURSOR": "\0"}, None),
        ({"__REALTIME_TIMESTAMP": "9" * 400}, None),
    ],
)
def test_journal_entries(fields: dict[str, Any], texts: list[str] | None) -> None:
    entry = parse_entry(json.dumps({"__CURSOR": "s=1", "__REALTIME_TIMESTAMP": "1", **fields}).encode(), "n", False)
    assert (entry and [line.text for line in entry[1]]) == texts


@pytest.mark.parametrize("ordered", [True, False])
def test_merging_keeps_every_line_and_the_order_of_each_source(ordered: bool) -> None:
    for seed in range(50):
        rng = random.Random(seed)
        merger = LogMerger()
        sources = {}
        moments = []
        for node in "abcd":
            times = rng.choices(range(20), k=12)
            sources[node] = [LogLine(at, node, "", str(rng.random())) for at in (sorted(times) if ordered else times)]
        for start in range(0, 12, 3):
            for node, lines in sources.items():
                merger.add(node, lines[start : start + 3])
            moments.append(time.monotonic())
        merged = [line for until in moments for line in merger.take(until)]
        assert {node: [line for line in merged if line.node == node] for node in sources} == sources
        assert not ordered or merged == sorted(merged, key=lambda line: line.time)


async def test_only_the_flooding_source_waits() -> None:
    merger = LogMerger()
    merger.add("loud", [LogLine(0, "", "", "x" * MAX_WAITING)])
    loud = asyncio.create_task(merger.wait_for_space("loud"))
    await asyncio.create_task(merger.wait_for_space("quiet"))
    assert not loud.done()
    merger.take(math.inf)
    await loud


def test_the_hour_that_repeats_follows_the_previous_line():
    oslo = find_zone("zoneinfo/Europe/Oslo", "+0100", NOON)
    change = 1761440400
    assert parse_timestamp("2025-10-26 02:10:00", oslo, NOON, change - 3100) == change - 3000
    assert parse_timestamp("2025-10-26 02:10:00", oslo, NOON, change - 5) == change + 600
