"""The line protocol: length limits for requests, and untrusted replies."""

from __future__ import annotations

import math
import time
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridtui.errors import ShellError
from gridtui.jobs.engines.protocol import Reservation
from gridtui.jobs.model import AttemptKey, Cause, Hours, Idle, JobId, Needs, Phase, SandboxLevel, UnfetchedFiles
from gridtui.jobs.runner import build_script, wire
from gridtui.jobs.runner.wire import (
    ReplyLine,
    ReplySplitter,
    batch_keys,
    encode_limits,
    encode_needs,
    encode_text,
    parse_files,
    parse_report,
    parse_reservation,
)

from .builders import build_request

KEY = AttemptKey("0123abcd", JobId(12, 7), 3)


def parse_line(line: str) -> object:
    return parse_report(line.encode("utf-8", "surrogateescape"), "node")


def test_a_whole_report() -> None:
    found = parse_report(
        b"0123abcd.12.7.3 ended exit=3 cause=exit level=bwrap took=1234 "
        b"cpu=1m2.5s,0m0.250000s memory=4096 wrote=99 why=",
        "node",
    )
    assert found is not None
    assert (found.key, found.phase, found.node) == (KEY, Phase.ENDED, "node")
    assert (found.exit, found.cause, found.level, found.elapsed) == (3, Cause.EXIT, SandboxLevel.BWRAP, 12.34)
    assert (found.cpu, found.memory, found.output, found.why) == (62.75, 4096, 99, "")


@pytest.mark.parametrize(
    ("line", "phase", "why"),
    [
        ("0123abcd.12.7.3 unknown", Phase.UNKNOWN, ""),
        ("0123abcd.12.7.3 lost its supervisor process died", Phase.LOST, "its supervisor process died"),
        ("0123abcd.12.7.3 frozen took=5 level=plain", Phase.FROZEN, ""),
        ("0123abcd.12.7.3 running took=x cpu=1e9 memory=-1 wrote=0x1", Phase.RUNNING, ""),
        (
            "0123abcd.12.7.3 ended exit=1 cause=evicted level=plain took=1 why=a=b c=d why=e",
            Phase.ENDED,
            "a=b c=d why=e",
        ),
        ("0123abcd.12.7.3 ended exit=- cause=refused why=\x1b[2Jno\x07 \u202eroom", Phase.ENDED, None),
        # An end without a valid result counts as lost.
        ("0123abcd.12.7.3 ended exit= cause=exit", Phase.LOST, "cannot read the exit report"),
        ("0123abcd.12.7.3 ended exit=0 cause=perfect", Phase.LOST, "cannot read the exit report"),
        ("0123abcd.12.7.3 ended", Phase.LOST, "cannot read the exit report"),
    ],
)
def test_reports(line: str, phase: Phase, why: str | None) -> None:
    found = parse_report(line.encode(), "node")
    assert found is not None and (found.key, found.phase) == (KEY, phase)
    assert found.why == why if why is not None else not set("\x1b\x07\u202e") & set(found.why)
    assert found.cpu is None and found.memory is None and found.output == 0


@pytest.mark.parametrize(
    "line",
    [
        "",
        " ",
        "x",
        "0123abcd.12.7.3",
        "0123abcd.12.7.3-0 running",
        "0123abcd.12.7.3 Running",
        "../../x.1.-.1 ended",
        "0123ABCD.1.-.1 lost",
        "0123abcd.012.7.3 lost",
    ],
)
def test_invalid_reports(line: str) -> None:
    assert parse_line(line) is None


@given(st.text(max_size=200))
def test_no_line_raises(text: str) -> None:
    parse_line(text)
    found = parse_line(f"0123abcd.12.7.3 ended exit=1 cause=exit {text}")
    assert found is not None


@given(st.binary(max_size=600), st.integers(1, 50))
def test_lines_do_not_depend_on_chunk_boundaries(data: bytes, step: int) -> None:
    data = b"noise\n@nonce 1 one\n" + data.replace(b"\n", b"") + b"\n@nonce ! two\n@other 1 x\n"
    whole = list(ReplySplitter("nonce").feed(data))
    torn = ReplySplitter("nonce")
    assert [line for at in range(0, len(data), step) for line in torn.feed(data[at : at + step])] == whole
    assert whole[1] == ReplyLine(1, b"one") and whole[-2] == ReplyLine(0, b"two") and whole[-1] == b"@other 1 x"


@pytest.mark.parametrize("flood", [b"x" * 100_000, b"y\n" * 100_000, b"@nonce 99999999999999999999 x\n", b"@nonce x\n"])
def test_floods_and_damage_end_it(flood: bytes) -> None:
    lines = ReplySplitter("nonce")
    pieces = (flood[at : at + 4096] for at in range(0, len(flood), 4096))
    with pytest.raises(ShellError):
        [line for piece in pieces for line in lines.feed(piece)]


@given(st.binary(max_size=9000))
def test_texts_round_trip(text: bytes) -> None:
    back = bytearray()
    for line in encode_text(text):
        assert len(line) < 4000 and b"\n" not in line
        back += line[1:] + (b"\n" if line.startswith(b"=") else b"")
        assert line[:1] in b"=-"
    assert bytes(back) == text


def test_requests_are_short_enough_to_stay_whole() -> None:
    keys = [AttemptKey("f" * 8, JobId(999_999_999, 999_999_999), 999_999)] * 1000
    words = list(batch_keys(keys))
    assert sum(len(one.split()) for one in words) == 1000 and max(map(len, words)) < 4000


@pytest.mark.parametrize(
    ("clock", "hours", "left"),
    [
        ("21:30:00", Hours(20 * 60, 22 * 60), 1800),
        ("21:30:15", Hours(20 * 60, 22 * 60), 1785),
        ("23:00:00", Hours(22 * 60, 6 * 60), 7 * 3600),
        ("05:59:59", Hours(22 * 60, 6 * 60), 1),
        ("12:00:00", Hours(22 * 60, 6 * 60), 0),
        ("12:00:00", Hours(0, 0), 12 * 3600),
        ("00:00:00", Hours(0, 0), 86400),
    ],
)
def test_hours_are_sent_as_a_duration(clock: str, hours: Hours, left: int) -> None:
    now = time.strptime(f"2026-01-01 {clock}", "%Y-%m-%d %H:%M:%S")
    words = encode_limits(build_request(idle=Idle(900, 0.25, hours, True, 1.5, 600, 7)), now).split()
    assert words == ["-", "7", str(16 << 20), "0", "plain", f"900,250,1,150,60000,{left * 100}"]


def test_terms_of_a_plain_job() -> None:
    now = time.gmtime(0)
    assert encode_limits(build_request(), now) == f"- 10 {16 << 20} 0 plain -"
    assert (
        encode_limits(build_request(needs=Needs(wall=0.001, disk=5), output_limit=1000), now) == "1 10 1000 5 plain -"
    )
    never = encode_limits(build_request(needs=Needs(wall=math.inf), idle=Idle(evict=math.inf)), now)
    assert never.split()[0] == "1" + 12 * "0" and never.endswith(f",{10**12},-")


def test_encode_needs() -> None:
    """Jobs that fill a node to the last digit are not refused for it."""
    third = build_request(needs=Needs(cpus=4 / 3, memory=5))
    assert encode_needs(replace(third, gpus=(0, 2)), None) == "1333 5 - 0 2"
    assert [encode_needs(third, slots).split()[2] for slots in (4, 0.7, 3.99951)] == ["4000", "700", "4000"]


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("ffff0000 alice 1500 4096 -", Reservation("ffff0000", "alice", 1.5, 4096)),
        ("ffff0000 a\x1b[2J 0 0 0+12", Reservation("ffff0000", "a·[2J", 0.0, 0, (0, 12))),
        ("ffff0000 alice 1500 4096", None),
        ("ffff0000 alice -1 4096 -", None),
        ("ffff0000 alice 1 1 +1", None),
        ("x alice 1 1 -", None),
    ],
)
def test_reservations(text: str, found: Reservation | None) -> None:
    assert parse_reservation(text) == found


def test_remaining_files() -> None:
    lines = [b"exit=0 cause=exit files=3 bytes=70 disk=99 why=files=9 bytes=1", b"a/b", b"x\x01\xff", b"c", b"more"]
    found = parse_files(lines)
    assert (found.files, found.bytes, found.names[0], len(found.names)) == (3, 70, "a/b", 3)
    assert "\x01" not in found.names[1]
    assert parse_files([]) == parse_files([b"exit=0 cause=exit why=", b"   "]) == UnfetchedFiles()


def test_the_runner_keeps_the_words_that_are_part_of_the_protocol() -> None:
    script = build_script().decode()
    assert f'closed = "{wire.OUTSIDE_HOURS}"' in script
    assert f'refuse "{wire.BY_OWNER} allows no $kind' in script
