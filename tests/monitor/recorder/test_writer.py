"""Compaction, retention and untrusted files."""

from __future__ import annotations

import os
import random
import sqlite3
from pathlib import Path

import pytest

from gridtui.errors import GridtuiError, StateError
from gridtui.monitor.recorder import Recording, codec
from gridtui.monitor.recorder.recording import Series
from gridtui.monitor.recorder.schema import DAY, FINE
from gridtui.monitor.recorder.writer import MIN_STEADY_TIME, SLOTS_PER_HOUR, RecordingWriter, WriteBatch
from gridtui.settings import HistorySettings

from .recording import START, nodes

HOUR = 3600.0


def feed(tape: RecordingWriter, since: float, hours: float, value: float = 40.0, names: int = 2) -> None:
    """Hours of values, four writes an hour."""
    slot = int(since) // 10
    end = int(since + hours * HOUR) // 10
    one = codec.encode([value if metric == "cpu" else float("nan") for metric in codec.RECORDED]) * names
    while slot < end:
        count = min(90, end - slot, SLOTS_PER_HOUR - slot % SLOTS_PER_HOUR)
        tape.add(WriteBatch(start=slot, slots=[one] * count, until=(slot + count) * 10.0))
        slot += count


def settled(tape: RecordingWriter, now: float) -> None:
    while tape.compact(now):
        pass


def cpu(path: Path, since: float, until: float, step: float = 0.0) -> Series:
    with Recording.open(path) as recording:
        return recording.series("web01", "cpu", since, until, step)


def read_all(path: Path) -> None:
    with Recording.open(path) as recording:
        recording.columns(FINE, int(START) // 10, 720, recording.nodes)
        recording.at(START + HOUR)


def counts(path: Path) -> tuple[int, int, int, int]:
    with sqlite3.connect(path) as database:
        pieces = dict(database.execute("SELECT tier, count(*) FROM pieces GROUP BY tier"))
        journal = database.execute("SELECT count(*) FROM journal").fetchone()[0]
    database.close()
    return pieces.get(0, 0), pieces.get(1, 0), pieces.get(2, 0), journal


@pytest.fixture
def tape(tmp_path: Path) -> RecordingWriter:
    made = RecordingWriter(tmp_path / "a.db", HistorySettings(keep=30, limit=100))
    made.begin(nodes("web01", "web02").values(), START)
    return made


def test_an_hour_is_packed_by_node_and_reads_the_same(tape: RecordingWriter) -> None:
    feed(tape, START, 1.5)
    before = cpu(tape.path, START, START + 1.5 * HOUR, 10)
    settled(tape, START + 1.5 * HOUR)
    assert counts(tape.path) == (2, 2, 0, 2)
    assert cpu(tape.path, START, START + 1.5 * HOUR, 10) == before
    assert list(before.values) == [40.0] * 540
    assert list(cpu(tape.path, START, START + 1.5 * HOUR, 60).values) == [40.0] * 90
    assert list(cpu(tape.path, START, START + 1.5 * HOUR, 900).values) == [40.0] * 6
    tape.close()


def test_days_are_merged(tape: RecordingWriter) -> None:
    feed(tape, START, 30)
    settled(tape, START + 30 * HOUR)
    assert counts(tape.path) == (60, 2 + 2 * 12, 2, 0)
    for step, values in ((60, 1800), (900, 120), (3600, 30)):
        series = cpu(tape.path, START, START + 30 * HOUR, step)
        assert list(series.values) == [40.0] * values, step
    tape.close()


def test_a_day_recorded_twice_is_merged_again(tape: RecordingWriter) -> None:
    feed(tape, START, 20)
    settled(tape, START + 20 * HOUR)
    tape.begin(nodes("web01", "web02").values(), START + HOUR)
    feed(tape, START + HOUR, 1, 60.0)
    settled(tape, START + 20 * HOUR)
    series = cpu(tape.path, START, START + 3 * HOUR, 60)
    assert list(series.values) == [40.0] * 60 + [50.0] * 60 + [40.0] * 60
    tape.close()


@pytest.mark.invariant
def test_written_data_survives_a_crash(tmp_path: Path) -> None:
    tape = RecordingWriter(tmp_path / "a.db", HistorySettings())
    tape.begin(nodes("web01").values(), START)
    feed(tape, START, 2, names=1)
    tape.compact(START + 2 * HOUR)
    tape.close()
    again = RecordingWriter(tmp_path / "a.db", HistorySettings())
    settled(again, START + 3 * HOUR)
    assert list(cpu(again.path, START, START + 2 * HOUR, 10).values) == [40.0] * 720
    again.close()


def test_data_expires_only_with_a_steady_clock(tape: RecordingWriter) -> None:
    feed(tape, START, 30)
    settled(tape, START + 30 * HOUR)
    later = START + 3 * DAY + HOUR
    tape.prune(later, MIN_STEADY_TIME - 1)
    assert counts(tape.path)[0] == 60
    tape.prune(later, MIN_STEADY_TIME)
    assert counts(tape.path)[0] < 60 and counts(tape.path)[1] == 26
    assert cpu(tape.path, START, START + HOUR).step == 60  # the finer values are gone, so these are shown
    tape.prune(START + 50 * DAY, MIN_STEADY_TIME)
    assert counts(tape.path) == (0, 0, 0, 0)
    tape.close()


@pytest.mark.slow
def test_the_size_limit_deletes_the_finest_data_first(tmp_path: Path) -> None:
    tape = RecordingWriter(tmp_path / "a.db", HistorySettings(limit=1))
    tape.begin(nodes(*(f"n{number}" for number in range(40))).values(), START)
    chance = random.Random(1)
    for slot in range(int(START) // 10, int(START) // 10 + 8 * SLOTS_PER_HOUR, 6):
        tape.add(
            WriteBatch(start=slot, slots=[chance.randbytes(40 * codec.COUNT) for _ in range(6)], until=slot * 10.0)
        )
    settled(tape, START + 8 * HOUR)
    assert tape.count_used_bytes() > 1_000_000
    fine, middle, *_ = counts(tape.path)
    tape.prune(START + 8 * HOUR, 0)
    assert tape.count_used_bytes() <= 1_000_000
    assert counts(tape.path)[0] < fine and counts(tape.path)[1] == middle
    tape.close()


def test_stale_recordings_are_deleted(tape: RecordingWriter) -> None:
    old = tape.path.with_name("old.db")
    new = tape.path.with_name("new.db")
    for path in (old, new):
        RecordingWriter(path, HistorySettings()).close()
    os.utime(old, (START, START))
    os.utime(new, (START + 20 * DAY,) * 2)
    tape.prune(START + 31 * DAY, MIN_STEADY_TIME)
    assert sorted(path.name for path in tape.path.parent.glob("*.db")) == ["a.db", "new.db"]
    tape.close()


@pytest.mark.parametrize(
    "sql",
    [
        "UPDATE pieces SET body = x'00ff'",
        "UPDATE pieces SET body = 7",
        "UPDATE pieces SET slots = 1000000000",
        "UPDATE pieces SET slots = 'many'",
        "UPDATE nodes SET body = '[1]'",
        "UPDATE nodes SET body = '{\"port\": {}}'",
        "UPDATE happened SET body = '{}'",
        "UPDATE happened SET body = '{\"v\": 3}'",
        'UPDATE happened SET body = \'{"v": {"s": 9, "t": 0}}\'',
        "UPDATE spans SET nodes = x'0102'",
        "UPDATE spans SET since = 'x'",
        "UPDATE spans SET until = 9e999",
        "CREATE VIEW evil AS SELECT 1",
        "CREATE TRIGGER evil AFTER INSERT ON about BEGIN SELECT 1; END",
        "DROP TABLE journal",
        "PRAGMA user_version = 99",
    ],
)
def test_a_malformed_recording_is_rejected(tape: RecordingWriter, sql: str) -> None:
    feed(tape, START, 1.2)
    settled(tape, START + 1.2 * HOUR)
    with tape.database.write() as cursor:
        cursor.execute("INSERT INTO happened (time, node, kind, span, body) VALUES (?, 1, 1, 1, '{}')", (START,))
    tape.close()
    with sqlite3.connect(tape.path) as database:
        database.execute(sql)
    database.close()
    with pytest.raises(GridtuiError):
        read_all(tape.path)


def test_other_files_are_rejected(tmp_path: Path) -> None:
    with pytest.raises(StateError, match="no such regular file"):
        Recording.open(tmp_path / "none.db")
    (tmp_path / "text").write_text("hello " * 100)
    with pytest.raises(StateError):
        Recording.open(tmp_path / "text")
    sqlite3.connect(tmp_path / "other.db").execute("CREATE TABLE t (x)").connection.close()
    with pytest.raises(StateError, match="not a recording"):
        Recording.open(tmp_path / "other.db")
