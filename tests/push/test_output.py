"""Parsing the output of rsync 3.2 and later, including malicious output."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridtui.errors import Cause
from gridtui.model import clean
from gridtui.push.command import SUDO_FAILED
from gridtui.push.output import (
    MAX_CHANGES,
    RsyncProgress,
    RsyncStderr,
    RsyncStdout,
    explain_failure,
    parse_file_cause,
    parse_sudo_failure,
)

STATS = b"""
Number of files: 3 (reg: 2, dir: 1)
Number of created files: 3 (reg: 2, dir: 1)
Number of deleted files: 4 (reg: 4)
Number of regular files transferred: 2
Total file size: 20,012 bytes
Total transferred file size: 20012 bytes
Literal data: 19000 bytes
Matched data: 1012 bytes
File list size: 0
Total bytes sent: 19321
Total bytes received: 61

sent 19321 bytes  received 61 bytes  38764.00 bytes/sec
total size is 20012  speedup is 1.03
"""


def test_statistics() -> None:
    report = RsyncStdout()
    report.feed(STATS)
    report.end()
    assert report.stats == {"deleted": 4, "files": 2, "size": 20012, "literal": 19000, "sent": 19321, "received": 61}


@pytest.mark.parametrize(
    ("line", "step"),
    [
        (b"     32,768   0%    0.00kB/s    0:00:00", None),
        (b"          32768   0%    0.00kB/s    0:00:00  ", RsyncProgress(32768, 0)),
        (b"      209715200 100%  190.31MB/s    0:00:01 (xfr#1, to-chk=0/1)", RsyncProgress(209715200, 100, 1, 0)),
        (
            b"      104890368  50%   99.99MB/s    0:00:01 (xfr#5, ir-chk=1022/2034)",
            RsyncProgress(104890368, 50, 5, 1022),
        ),
        (b"      104890368  50%   99.99MB/s   ??:??:?? ", RsyncProgress(104890368, 50)),
        (b"99999999999999999999  50%   1.00MB/s    0:00:01", None),
        (b"      104890368  -5%   99.99MB/s    0:00:01", None),
        ("      ١٢٣  50%   99.99MB/s    0:00:01".encode(), None),
    ],
)
def test_progress(line: bytes, step: RsyncProgress | None) -> None:
    assert RsyncStdout().feed(b"\r" + line + b"\r") == step


def test_the_newest_progress_in_one_piece_counts() -> None:
    line = b"\r %d  10%%    1.00kB/s    0:00:00"
    assert RsyncStdout().feed(line % 1 + line % 2 + line % 3) == RsyncProgress(2, 10)


def test_a_total_is_guessed_from_the_share() -> None:
    assert RsyncProgress(50, 25).total == 200
    assert RsyncProgress(50, 0).total is None


def test_only_an_overlong_line_is_dropped():
    report = RsyncStdout()
    report.feed(b">f+++++++++ before\n>f+++++++++ " + b"x" * 100_000)
    report.feed(b"x\n>f+++++++++ after\n")
    assert report.changes == [">f+++++++++ before", ">f+++++++++ after"]


def test_itemised_changes_are_sanitised() -> None:
    report = RsyncStdout()
    report.feed(
        b">f+++++++++ a\x1b[31mb\n*deleting   old/\ncd+++++++++ d/\n"
        b"skipping non-regular file\n.f...p..... x\nhL+++++++++ l -> x\n"
    )
    assert report.changes == [
        ">f+++++++++ a·[31mb",
        "*deleting old/",
        "cd+++++++++ d/",
        ".f...p..... x",
        "hL+++++++++ l -> x",
    ]


def test_changes_are_bounded() -> None:
    report = RsyncStdout()
    report.feed(b">f+++++++++ a\n" * (MAX_CHANGES + 5))
    assert (len(report.changes), report.omitted) == (MAX_CHANGES, 5)


def test_an_endless_line_is_dropped() -> None:
    report = RsyncStdout()
    for _ in range(40):
        report.feed(b"x" * 10_000)
    assert len(report._rest) <= 1 << 16
    assert report.feed(b"\n          32768   0%    0.00kB/s    0:00:00\n") == RsyncProgress(32768, 0)


@pytest.mark.slow
@given(st.lists(st.binary(max_size=200), max_size=20))
def test_any_bytes_are_taken(pieces: list[bytes]) -> None:
    report = RsyncStdout()
    stderr = RsyncStderr()
    for piece in pieces:
        report.feed(piece)
        stderr.feed(piece)
    report.end()
    stderr.end()
    assert all(clean(line) == line for line in (*report.changes, *stderr.lines))
    assert explain_failure(23, stderr)


@given(st.integers(0, len(STATS)), st.integers(0, len(STATS)))
def test_chunk_boundaries_do_not_change_statistics(first: int, second: int) -> None:
    whole = RsyncStdout()
    parts = RsyncStdout()
    whole.feed(STATS)
    low, high = sorted((first, second))
    for piece in (STATS[:low], STATS[low:high], STATS[high:]):
        parts.feed(piece)
    assert parts.stats == whole.stats


@pytest.mark.parametrize(
    ("code", "text", "expected_reason"),
    [
        (
            11,
            'rsync: [receiver] write failed on "/full/big": No space left on device (28)\n'
            "rsync error: error in file IO (code 11) at receiver.c(381) [receiver=3.2.7]\n",
            "no space left on device: /full/big",
        ),
        (
            23,
            'rsync: [receiver] mkstemp "/ro/.a b.Xy12Za" failed: Permission denied (13)\n'
            'rsync: [receiver] mkstemp "/ro/.c.Xy12Zb" failed: Permission denied (13)\n'
            "rsync error: some files/attrs were not transferred (see previous errors) (code 23) "
            "at main.c(1338) [sender=3.2.7]\n",
            "permission denied: /ro/a b (and 1 more)",
        ),
        (
            11,
            'rsync: [Receiver] mkdir "/proc/x" failed: No such file or directory (2)\n',
            "no such file or directory: /proc/x",
        ),
        (
            23,
            'rsync: [sender] link_stat "/nowhere" failed: No such file or directory (2)\n',
            "no such file or directory: /nowhere",
        ),
        (
            23,
            'rsync: [sender] send_files failed to open "/etc/shadow": Permission denied (13)\n',
            "permission denied: /etc/shadow",
        ),
        (
            2,
            "protocol version mismatch -- is your shell clean?\n(see the rsync manpage for an explanation)\n",
            "rsync protocol mismatch: (see the rsync manpage for an explanation)",
        ),
        (
            12,
            "rsync: connection unexpectedly closed (0 bytes received so far) [sender]\n"
            "rsync error: error in rsync protocol data stream (code 12) at io.c(231) [sender=3.2.7]\n",
            "connection lost",
        ),
        (99, "", "rsync exited with status 99"),
    ],
)
def test_why(code: int, text: str, expected_reason: str) -> None:
    stderr = RsyncStderr()
    stderr.feed(text.encode())
    stderr.end()
    assert explain_failure(code, stderr) == expected_reason


def test_a_full_disk_is_found_in_any_error_but_not_in_a_name() -> None:
    stderr = RsyncStderr()
    stderr.feed(b'rsync: [sender] link_stat "/No space left on device" failed: No such file or directory (2)\n')
    assert parse_file_cause(stderr) is None
    stderr.feed(b'rsync: [receiver] write failed on "/srv/a": No space left on device (28)\n')
    assert parse_file_cause(stderr) is Cause.DISK_FULL


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("sudo: a password is required", Cause.NO_SUDO_PASSWORD),
        ("sudo: account validation failure", Cause.SUDO_REFUSED),
        ("rsync error: syntax or usage error (code 1)", None),
    ],
)
def test_the_cause_of_a_sudo_failure(line: str, cause: Cause | None) -> None:
    stderr = RsyncStderr()
    stderr.feed(f"{line}\n{SUDO_FAILED}\n".encode())
    failure = parse_sudo_failure(stderr)
    assert (failure.cause if failure else None) is cause


def test_the_first_and_last_error_lines_are_stored() -> None:
    stderr = RsyncStderr()
    stderr.feed(b"".join(b"line %d\n" % number for number in range(1000)))
    stderr.end()
    assert stderr.lines[0] == "line 0"
    assert stderr.lines[-1] == "line 999"
    assert len(stderr.lines) == 24
    assert stderr.find_marker("line") == "0"
    assert stderr.find_marker("lin") is None
