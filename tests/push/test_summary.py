"""The last line of a transfer."""

import pytest

from gridtui.push import TransferResult, TransferStatus
from gridtui.push.summary import format_headline

OK = TransferResult("a", TransferStatus.OK, exit=0, files=1, size=6, bytes=90)
DELETED = TransferResult("a", TransferStatus.OK, exit=0, deleted=2, bytes=90)
DENIED = TransferResult("b", TransferStatus.FAILED, exit=23, files=1, size=6, bytes=90)
STOPPED = TransferResult("c", TransferStatus.CANCELLED, exit=20)
DOWN = TransferResult("d", TransferStatus.UNREACHABLE)


@pytest.mark.parametrize(
    ("results", "totals"),
    [
        ([OK, DOWN], "1 file, 6 B, 90 B over the wire"),
        ([OK, DENIED], "1 file, 6 B, 90 B over the wire; 1 partial transfer not counted"),
        ([STOPPED, DENIED], "2 partial transfers not counted"),
        ([DOWN], ""),
        ([DELETED], "0 files, 0 B, 90 B over the wire; 2 deletions"),
    ],
)
def test_only_complete_transfers_are_added_up(results, totals):
    assert format_headline(results, 1).partition("; ")[2] == totals
