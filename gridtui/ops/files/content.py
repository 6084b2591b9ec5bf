"""Turn the bytes of files into lines for display: encodings, hex dumps and diffs. Large files need a thread."""

from __future__ import annotations

import codecs
from difflib import Match, SequenceMatcher

HEX = "hex"
ENCODINGS = ("utf-8", "cp1252", "cp1251", "shift_jis", "gb18030", "utf-16-le", "utf-16-be", HEX)
_HEX_ROW = 16
"""The bytes in each line of a hex dump."""
_MAX_EXACT_COST = 4_000_000
"""The product of the numbers of lines up to which two files are compared by difflib."""
_PRINTABLE = bytes(byte if 32 <= byte < 127 else ord(".") for byte in range(256))
"""A table for `bytes.translate` that turns all but printable ASCII into dots."""


def detect_encoding(data: bytes) -> str:
    """Guess one of `ENCODINGS`. A few invalid bytes, as in logs or at the end of a part, do not rule out UTF-8."""
    if data.startswith(codecs.BOM_UTF16_LE):
        return "utf-16-le"
    if data.startswith(codecs.BOM_UTF16_BE):
        return "utf-16-be"
    if b"\0" in data[:8192]:
        return HEX
    if data.isascii():
        return "utf-8"
    # Drop the invalid bytes. If more than ASCII remains, the data has at least one valid character of several bytes.
    has_valid_utf8 = not data.decode("utf-8", "ignore").isascii()
    return "utf-8" if has_valid_utf8 else "cp1252"


def decode_lines(data: bytes, encoding: str, offset: int = 0) -> list[bytes]:
    """Return the lines of `data` in UTF-8, not yet sanitised. `offset` is the first address of a hex dump."""
    if encoding == HEX:
        return _dump_hex(data, offset)
    byte_order_mark = "\ufeff"
    decoded = data.decode(encoding, "replace").removeprefix(byte_order_mark).encode()
    if not decoded:
        return []
    return decoded.removesuffix(b"\n").split(b"\n")


def _dump_hex(data: bytes, offset: int) -> list[bytes]:
    """Return lines that have an address, 16 bytes in hexadecimal, and the same bytes as text."""
    lines = []
    for start in range(0, len(data), _HEX_ROW):
        row = data[start : start + _HEX_ROW]
        digits = row.hex(" ")  # 47 characters for a full row
        lines.append(f"{offset + start:08x}  {digits:47}  ".encode() + row.translate(_PRINTABLE))
    return lines


def escape_text(text: str) -> str:
    r"""Show invisible characters and invalid bytes as `\n` or `\xff`, so that different texts look different."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else _escape_character(char) for char in text)


def _escape_character(char: str) -> str:
    escape = ascii(char)[1:-1]  # without the quotes
    # The invalid byte 0xff was decoded as the surrogate \udcff.
    return escape.replace("\\udc", "\\x")


def diff_contents(before: bytes, after: bytes) -> list[str]:
    """Return a unified diff that also shows changes of line endings and encoding."""
    encoding = _choose_common_encoding(before, after)
    old = _split_for_diff(before, encoding)
    new = _split_for_diff(after, encoding)

    def mark(sign: str, lines: list[str]) -> list[str]:
        return [sign + escape_text(line.expandtabs()) for line in lines]

    diff = []
    for hunk in BoundedMatcher(old, new).get_grouped_opcodes():
        _tag, _old_start, _old_end, first_new_line, _new_end = hunk[0]
        diff.append(f"@@ line {first_new_line + 1}")
        for tag, old_start, old_end, new_start, new_end in hunk:
            if tag == "equal":
                diff += mark(" ", old[old_start:old_end])
            else:
                diff += mark("-", old[old_start:old_end])
                diff += mark("+", new[new_start:new_end])
    return diff


def _choose_common_encoding(before: bytes, after: bytes) -> str:
    """Return the encoding in which two contents are compared. If theirs differ, UTF-8 makes the difference visible."""
    old_encoding = detect_encoding(before)
    new_encoding = detect_encoding(after)
    if HEX in (old_encoding, new_encoding):
        return HEX
    return old_encoding if old_encoding == new_encoding else "utf-8"


def _split_for_diff(data: bytes, encoding: str) -> list[str]:
    """Return the lines to compare. Invalid bytes and a missing last newline stay visible."""
    if encoding == HEX:
        return [line.decode() for line in decode_lines(data, HEX)]
    *lines, unfinished_line = data.decode(encoding, "backslashreplace").split("\n")
    if unfinished_line:
        lines.append(f"{unfinished_line} (no newline at the end)")
    return lines


class BoundedMatcher(SequenceMatcher[str]):
    """Compares two lists of lines in a limited time, although difflib can take minutes on long files.

    For long files, it resumes at the nearest common line after each difference. The diff is then correct, but may be
    longer than necessary.
    """

    def __init__(self, old: list[str], new: list[str]) -> None:
        super().__init__(None, old, new)
        self._old = old
        self._new = new

    def get_matching_blocks(self) -> list[Match]:
        """Return the runs of equal lines, in the form that difflib uses."""
        old = self._old
        new = self._new
        if len(old) * len(new) <= _MAX_EXACT_COST:
            return super().get_matching_blocks()

        blocks = []
        old_at = 0
        new_at = 0
        while common_line := self._find_common_line(old_at, new_at):
            old_start, new_start = common_line
            old_at, new_at = common_line
            while old_at < len(old) and new_at < len(new) and old[old_at] == new[new_at]:
                old_at += 1
                new_at += 1
            blocks.append(Match(old_start, new_start, old_at - old_start))
        # difflib expects an empty block at the end.
        return [*blocks, Match(len(old), len(new), 0)]

    def _find_common_line(self, old_at: int, new_at: int) -> tuple[int, int] | None:
        """Return the nearest positions, from these on, at which the old and the new lines agree again, or None.

        Pairs of lines are compared, because single ones such as `}` match by accident.
        """
        # Walk through both lists in step, and note where each pair was first seen. Stop at a pair that both have.
        in_old: dict[tuple[str, ...], int] = {}
        in_new: dict[tuple[str, ...], int] = {}
        while old_at < len(self._old) or new_at < len(self._new):
            # After the end of a list, its pair is empty. That matches nothing, because the other list has not ended.
            old_pair = tuple(self._old[old_at : old_at + 2])
            new_pair = tuple(self._new[new_at : new_at + 2])
            in_old.setdefault(old_pair, old_at)
            in_new.setdefault(new_pair, new_at)
            for pair in (old_pair, new_pair):
                if pair in in_old and pair in in_new:
                    return in_old[pair], in_new[pair]
            old_at += 1
            new_at += 1
        return None
