"""Turn the bytes of files into lines for display: encodings, hex dumps and diffs. Large files need a thread."""

from __future__ import annotations

import codecs
from difflib import Match, SequenceMatcher

HEX = "hex"
ENCODINGS = ("utf-8", "cp1252", "cp1251", "shift_jis", "gb18030", "utf-16-le", "utf-16-be", HEX)
_MAX_EXACT_COST = 4_000_000
_PRINTABLE = bytes(byte if 32 <= byte < 127 else ord(".") for byte in range(256))


def detect_encoding(data: bytes) -> str:
    """Guess one of `ENCODINGS`. A few invalid bytes, as in logs or at the end of a part, do not rule out UTF-8."""
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return "utf-16-le" if data.startswith(codecs.BOM_UTF16_LE) else "utf-16-be"
    if b"\0" in data[:8192]:
        return HEX
    return "cp1252" if not data.isascii() and data.decode("utf-8", "ignore").isascii() else "utf-8"


def decode_lines(data: bytes, encoding: str, offset: int = 0) -> list[bytes]:
    """Return unsanitised UTF-8 lines. `offset` is the first address of a hex dump."""
    if encoding == HEX:
        rows = ((offset + at, data[at : at + 16]) for at in range(0, len(data), 16))
        return [f"{at:08x}  {row.hex(' '):47}  ".encode() + row.translate(_PRINTABLE) for at, row in rows]
    decoded = data.decode(encoding, "replace").removeprefix("\ufeff").encode()
    return decoded.removesuffix(b"\n").split(b"\n") if decoded else []


def escape_text(text: str) -> str:
    r"""Show invisible characters and invalid bytes as `\n` or `\xff`, so that different names and lines look different."""
    if text.isprintable():
        return text
    escaped = (char if char.isprintable() else ascii(char)[1:-1].replace("\\udc", "\\x") for char in text)
    return "".join(escaped)


def diff_contents(before: bytes, after: bytes) -> list[str]:
    """Return a unified diff that also shows changes of line endings and encoding."""
    encodings = {detect_encoding(before), detect_encoding(after)}
    common = HEX if HEX in encodings else encodings.pop() if len(encodings) == 1 else "utf-8"

    def split(data: bytes) -> list[str]:
        if common == HEX:
            return [line.decode() for line in decode_lines(data, HEX)]
        *lines, last = data.decode(common, "backslashreplace").split("\n")
        return [*lines, f"{last} (no newline at the end)"] if last else lines

    old = split(before)
    new = split(after)
    lines = []
    for hunk in BoundedMatcher(old, new).get_grouped_opcodes():
        lines.append(f"@@ line {hunk[0][3] + 1}")
        for tag, a, b, c, d in hunk:
            sides = [(" ", old[a:b])] if tag == "equal" else [("-", old[a:b]), ("+", new[c:d])]
            lines += [sign + escape_text(line.expandtabs()) for sign, side in sides for line in side]
    return lines


class BoundedMatcher(SequenceMatcher[str]):
    """difflib can take minutes on long files. For those, this resumes at the nearest common line: correct, but not always minimal."""

    def __init__(self, old: list[str], new: list[str]) -> None:
        super().__init__(None, old, new)
        self._old = old
        self._new = new

    def get_matching_blocks(self) -> list[Match]:
        old = self._old
        new = self._new
        if len(old) * len(new) <= _MAX_EXACT_COST:
            return super().get_matching_blocks()
        blocks = []
        a = 0
        b = 0
        while start := self._find_common_line(a, b):
            a, b = start
            while a < len(old) and b < len(new) and old[a] == new[b]:
                a = a + 1
                b = b + 1
            blocks.append(Match(*start, a - start[0]))
        return [*blocks, Match(len(old), len(new), 0)]

    def _find_common_line(self, a: int, b: int) -> tuple[int, int] | None:
        # Pairs of lines are compared, because single ones such as `}` match by accident.
        in_old: dict[tuple[str, ...], int] = {}
        in_new: dict[tuple[str, ...], int] = {}
        while a < len(self._old) or b < len(self._new):
            pairs = tuple(self._old[a : a + 2]), tuple(self._new[b : b + 2])
            in_old.setdefault(pairs[0], a)
            in_new.setdefault(pairs[1], b)
            for pair in pairs:
                if pair in in_old and pair in in_new:
                    return in_old[pair], in_new[pair]
            a = a + 1
            b = b + 1
        return None
