"""Encode metric values as one byte each, and merge and compress columns of them.

Percentages are stored to 0.5, temperatures to 0.6 °C, and rates, load and round trips logarithmically to 2.5 to 4.5 %. That is finer than a
plot shows. Two bytes per value gave 1 % precision at 1.7 times the size.
"""

from __future__ import annotations

import json
import math
import re
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache

from ...errors import StateError
from ...model import clean

NAN = math.nan
MAX_CODE = 255
PEAK = "^"
"""Before a name: the highest value that went into each mean. Without this column, the peaks equal the means."""

Piece = Mapping[str, bytes]
"""Columns of equal length by name, with one byte per slot."""


@dataclass(frozen=True, slots=True)
class ByteScale:
    """Converts a metric between value and byte. Byte 0 means no value."""

    metric: str
    encode: Callable[[float], int]
    """Clamps values outside the scale."""
    values: tuple[float, ...]
    """Indexed by byte."""
    is_linear: bool = False

    def add_up(self, codes: bytes) -> float:
        """Return the sum of the values. No byte may be 0."""
        if self.is_linear:
            return self.values[1] * len(codes) + (self.values[2] - self.values[1]) * (sum(codes) - len(codes))
        return sum(map(self.values.__getitem__, codes))


def _linear(metric: str, step: float, low: float = 0.0) -> ByteScale:
    def encode(value: float) -> int:
        if value != value:
            return 0
        return 1 + min(MAX_CODE - 1, max(0, round(min(max(value - low, 0.0), 1e9) / step)))

    return ByteScale(metric, encode, (NAN, *(round(low + step * code, 6) for code in range(MAX_CODE))), True)


def _logarithmic(metric: str, low: float, ratio: float) -> ByteScale:
    width = math.log(ratio)

    def encode(value: float) -> int:
        if value != value:
            return 0
        if value < low * 0.5:
            return 1
        return 2 + min(MAX_CODE - 2, max(0, round(math.log(min(value, 1e300) / low) / width)))

    return ByteScale(metric, encode, (NAN, 0.0, *(low * ratio**code for code in range(MAX_CODE - 1))))


SCALES: tuple[ByteScale, ...] = (
    _logarithmic("rtt", 1e-5, 1.065),
    _linear("loss", 0.5),
    _linear("cpu", 0.5),
    _linear("mem", 0.5),
    _logarithmic("load", 0.01, 1.05),
    _linear("disk", 0.5),
    _logarithmic("net.rx", 10.0, 1.09),
    _logarithmic("net.tx", 10.0, 1.09),
    _logarithmic("disk.read", 10.0, 1.09),
    _logarithmic("disk.write", 10.0, 1.09),
    _linear("gpu", 0.5),
    _linear("temp", 0.6, -30.0),
)
"""In storage order. The journal has exactly these; further series go by name, like those of objects."""

RECORDED: tuple[str, ...] = tuple(scale.metric for scale in SCALES)
INDEX = {name: index for index, name in enumerate(RECORDED)}
COUNT = len(SCALES)
SERIES_NAMES = frozenset({*RECORDED, "echoes"})

_SCALES = {scale.metric: scale for scale in SCALES}
_SCALES |= {"gpu.mem.used": _SCALES["mem"], "gpu.temp": _SCALES["temp"]}
_ENCODE = tuple(scale.encode for scale in SCALES)


def encode(values: Sequence[float]) -> bytes:
    """Encode one node's values, given in the order of `RECORDED`."""
    return bytes([code(value) for code, value in zip(_ENCODE, values, strict=True)])


def find_scale(name: str) -> ByteScale:
    """Return the scale of a metric, of an object's series such as `disk:/home`, or of their peaks. Raises KeyError."""
    return _SCALES[name.removeprefix(PEAK).partition(":")[0]]


def encode_objects(values: Mapping[str, float]) -> dict[str, int]:
    return {name: find_scale(name).encode(value) for name, value in values.items()}


def decode(name: str, codes: bytes) -> list[float]:
    values = find_scale(name).values
    return [values[code] for code in codes]


def decode_series(name: str, column: Callable[[str], bytes]) -> list[float]:
    """Decode a series, with NaN for gaps. `column` returns the bytes with a name.

    `echoes` is `rtt`, but infinite where all pings were lost: such a slot has a `loss` and no `rtt`.
    """
    if name != "echoes":
        return decode(name, column(name))
    values = _SCALES["rtt"].values
    return [
        math.inf if loss and not code else values[code]
        for code, loss in zip(column("rtt"), column("loss"), strict=True)
    ]


def downsample(name: str, codes: bytes, each: int) -> bytes:
    """Average each group of `each` bytes, ignoring gaps; of peaks, take the highest. An incomplete last group is dropped."""
    scale = find_scale(name)
    is_peak = name.startswith(PEAK)
    out = bytearray(len(codes) // each)
    begin, end = len(codes) - len(codes.lstrip(b"\0")), len(codes.rstrip(b"\0"))  # checks leave most slots empty
    for start in range(begin // each * each, min(end, len(out) * each), each):
        known = codes[start : start + each].replace(b"\0", b"")
        if known:
            is_plain = is_peak or known.count(known[0]) == len(known)
            out[start // each] = max(known) if is_plain else scale.encode(scale.add_up(known) / len(known))
    return bytes(out)


def shrink_piece(piece: Piece, each: int) -> Piece:
    """Return the means and peaks of each `each` slots."""
    return {name: downsample(name, codes, each) for name, codes in add_peaks(piece).items()}


def add_peaks(piece: Piece) -> Piece:
    return {PEAK + name: codes for name, codes in piece.items() if not name.startswith(PEAK)} | dict(piece)


def merge_pieces(pieces: Iterable[tuple[int, Piece]], first: int, slots: int) -> Piece:
    """Merge pieces, each with its first slot, into `slots` slots from `first`. Overlaps, caused by a clock set back, are averaged."""
    every = list(pieces)
    columns = {name: bytearray(slots) for _, piece in every for name in piece}
    for start, piece in every:
        for name, column in columns.items():
            codes = piece.get(name) or piece.get(name.removeprefix(PEAK))
            if codes:
                _merge_column(column, name, start - first, codes)
    return {name: bytes(column) for name, column in columns.items()}


def _merge_column(column: bytearray, name: str, at: int, codes: bytes) -> None:
    """Merge `codes` into `column` at slot `at`, dropping values outside it."""
    if at < 0:
        codes = codes[-at:]
        at = 0
    codes = codes[: max(0, len(column) - at)]
    there = column[at : at + len(codes)]
    if codes.count(0) == len(codes):
        return
    if there.count(0) == len(there):
        column[at : at + len(codes)] = codes
        return
    for offset, (old, new) in enumerate(zip(there, codes, strict=True), at):
        column[offset] = downsample(name, bytes((old, new)), 2)[0] if old and new else old or new


def repeat_values(columns: Sequence[bytearray], begin: int, end: int, most: int) -> None:
    """Between `begin` and `end`, copy each slot of a node into up to `most` following slots in which no metric has a value."""
    used = 0
    for column in columns:
        used |= int.from_bytes(column[begin:end])
    for match in re.finditer(rb"[^\0]\0{1,%d}" % most, used.to_bytes(end - begin)):
        at = begin + match.start()
        length = len(match[0])
        for column in columns:
            column[at : at + length] = column[at : at + 1] * length


DEFLATE_LEVEL = 6


def pack(columns: Iterable[bytes]) -> bytes:
    """Concatenate and deflate columns. Delta encoding gains nothing, because quantisation has removed the noise."""
    packer = zlib.compressobj(DEFLATE_LEVEL, zlib.DEFLATED, -15)
    return packer.compress(b"".join(columns)) + packer.flush()


def pack_piece(piece: Piece) -> tuple[int, bytes, str | None]:
    """Return `slots`, `body` and `names` of a row of the table `pieces`."""
    slots = len(next(iter(piece.values())))
    names = [name for name, codes in piece.items() if name not in RECORDED and codes.count(0) < slots]
    names = [name for name in names if not name.startswith(PEAK) or piece[name] != piece.get(name[1:])]
    body = pack(piece.get(name) or bytes(slots) for name in (*RECORDED, *names))
    return slots, body, json.dumps(names) if names else None


def unpack_piece(slots: int, body: bytes, names: str | None, wanted: frozenset[str] | None = None) -> Piece:
    """Undo `pack_piece`, optionally only for some series; see `is_wanted`. Raises StateError."""
    content = inflate(body, slots)
    count, columns = _locate_columns(names, wanted)
    if len(content) < count * slots:
        raise StateError("the recording is damaged: a column is missing")
    return {name: content[at * slots : (at + 1) * slots] for at, name in columns}


def is_wanted(name: str, wanted: frozenset[str] | None) -> bool:
    """`wanted` has names of series, and prefixes such as `disk:` for all objects. None wants everything."""
    metric, colon, _ = name.partition(":")
    return metric in _SCALES and (wanted is None or name in wanted or metric + colon in wanted)


@lru_cache(4096)
def _locate_columns(names: str | None, wanted: frozenset[str] | None) -> tuple[int, list[tuple[int, str]]]:
    try:
        every = [*RECORDED, *(clean(name) for name in json.loads(names or "[]"))]
    except (ValueError, TypeError, RecursionError):
        raise StateError("the recording is damaged: invalid names of columns") from None
    return len(every), [(at, name) for at, name in enumerate(every) if is_wanted(name.removeprefix(PEAK), wanted)]


def unpack(blob: bytes, length: int) -> list[bytes]:
    """Inflate a blob into columns of `length` bytes. Raises StateError."""
    content = inflate(blob, length)
    return [content[at : at + length] for at in range(0, len(content), length)]


def inflate(blob: bytes, length: int = 1) -> bytes:
    """Inflate an untrusted blob, with a size limit, to a multiple of `length` bytes. Raises StateError."""
    if not 0 < length <= 1 << 20 or len(blob) > 1 << 26:
        raise StateError("the recording is damaged: invalid block size")
    unpacker = zlib.decompressobj(-15)
    try:
        content = unpacker.decompress(blob, 1 << 26)
    except zlib.error as error:
        raise StateError(f"the recording is damaged: {error}") from error
    if not unpacker.eof or unpacker.unconsumed_tail or len(content) % length:
        raise StateError("the recording is damaged: block length mismatch")
    return content


def pack_objects(slots: Sequence[Mapping[int, Mapping[str, int]]]) -> bytes | None:
    """Return `objects` of a row of the journal. Each slot has the bytes of objects by node id and name."""
    columns: dict[int, dict[str, bytearray]] = {}
    for at, slot in enumerate(slots):
        for node, codes in slot.items():
            for name, code in codes.items():
                columns.setdefault(node, {}).setdefault(name, bytearray(len(slots)))[at] = code
    return pack([json.dumps(columns, default=bytearray.hex).encode()]) if columns else None


def unpack_journal(
    rows: Iterable[tuple[int, int, bytes, bytes | None]],
    first: int,
    slots: int,
    node_ids: Sequence[int],
    wanted: frozenset[str] | None = None,
) -> Callable[[int], Piece]:
    """Return a function that gives `slots` slots from `first` for each index of `node_ids`, the ids of the segment's nodes.

    The rows have `start`, `slots`, `body` and `objects`. Raises StateError, or built-in errors for invalid cells.
    """
    width = COUNT * len(node_ids)
    records = [bytes(width)] * slots
    objects: list[tuple[int, dict[str, dict[str, str]]]] = []
    for start, count, body, packed in rows:
        for at, record in enumerate(unpack(body, width)[:count], start - first):
            if 0 <= at < slots:
                records[at] = record
        if packed and (wanted is None or not wanted.issubset(RECORDED)):
            objects.append((start, json.loads(inflate(packed))))
    content = b"".join(records)
    metrics = [(at, name) for at, name in enumerate(RECORDED) if is_wanted(name, wanted)]

    def read_node(index: int) -> Piece:
        own = [(start, nodes.get(str(node_ids[index]), {})) for start, nodes in objects]
        pieces = (
            (start, {clean(name): bytes.fromhex(codes) for name, codes in series.items() if is_wanted(name, wanted)})
            for start, series in own
        )
        columns = {name: content[index * COUNT + at :: width] for at, name in metrics}
        return {**columns, **merge_pieces(pieces, first, slots)}

    return read_node
