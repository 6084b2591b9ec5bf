"""Encode metric values as one byte each, and merge and compress columns of them.

Percentages are stored to 0.5, temperatures to 0.6 °C, and rates, load and round trips logarithmically to 2.5 to 4.5 %. That is finer than a
plot shows. Two bytes per value gave 1 % precision at 1.7 times the size.
"""

from __future__ import annotations

import math
import re
import zlib
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from ...errors import StateError

NAN = math.nan
MAX_CODE = 255


@dataclass(frozen=True, slots=True)
class ByteScale:
    """Converts a metric between value and byte. Byte 0 means no value."""

    metric: str
    encode: Callable[[float], int]
    """Clamps values outside the scale."""
    values: tuple[float, ...]
    """Indexed by byte."""


def _linear(metric: str, step: float, low: float = 0.0) -> ByteScale:
    def encode(value: float) -> int:
        if value != value:
            return 0
        return 1 + min(MAX_CODE - 1, max(0, round(min(max(value - low, 0.0), 1e9) / step)))

    return ByteScale(metric, encode, (NAN, *(round(low + step * code, 6) for code in range(MAX_CODE))))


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
"""In storage order. Add new metrics at the end, so that older files remain readable."""

RECORDED: tuple[str, ...] = tuple(scale.metric for scale in SCALES)
INDEX = {name: index for index, name in enumerate(RECORDED)}
COUNT = len(SCALES)
SERIES_NAMES = frozenset({*RECORDED, "echoes"})

_ENCODE = tuple(scale.encode for scale in SCALES)


def encode(values: Sequence[float]) -> bytes:
    """Encode one node's values, given in the order of `RECORDED`."""
    return bytes([code(value) for code, value in zip(_ENCODE, values, strict=True)])


def decode(metric: str, codes: bytes) -> list[float]:
    values = SCALES[INDEX[metric]].values
    return [values[code] for code in codes]


def decode_series(metric: str, column: Callable[[int], bytes]) -> list[float]:
    """Decode one of `SERIES_NAMES`, with NaN for gaps. `column` returns the bytes of the metric with the given index.

    `echoes` is `rtt`, but infinite where all pings were lost: such a slot has a `loss` and no `rtt`.
    """
    if metric != "echoes":
        return decode(metric, column(INDEX[metric]))
    values = SCALES[INDEX["rtt"]].values
    return [
        math.inf if loss and not code else values[code]
        for code, loss in zip(column(INDEX["rtt"]), column(INDEX["loss"]), strict=True)
    ]


def downsample(index: int, codes: bytes, each: int) -> bytes:
    """Average each group of `each` bytes, ignoring gaps. An incomplete last group is dropped."""
    values, encode = SCALES[index].values, SCALES[index].encode
    out = bytearray(len(codes) // each)
    begin, end = len(codes) - len(codes.lstrip(b"\0")), len(codes.rstrip(b"\0"))  # checks leave most slots empty
    for start in range(begin // each * each, min(end, len(out) * each), each):
        if known := codes[start : start + each].replace(b"\0", b""):
            constant = known.count(known[0]) == len(known)
            out[start // each] = known[0] if constant else encode(sum([values[code] for code in known]) / len(known))
    return bytes(out)


def merge_pieces(pieces: Iterable[tuple[int, Sequence[bytes]]], first: int, slots: int) -> list[bytes]:
    """Merge (first slot, columns) pieces into `slots` slots from `first`. Overlaps, caused by a clock set back, are averaged."""
    columns = [bytearray(slots) for _ in range(COUNT)]
    for start, piece in pieces:
        for metric, codes in enumerate(piece[:COUNT]):
            merge_column(columns[metric], metric, start - first, codes)
    return [bytes(column) for column in columns]


def merge_column(column: bytearray, metric: int, at: int, codes: bytes) -> None:
    """Merge `codes` into `column` at slot `at`, dropping values outside it."""
    if at < 0:
        codes, at = codes[-at:], 0
    codes = codes[: len(column) - at]
    there = column[at : at + len(codes)]
    if codes.count(0) == len(codes):
        return
    if there.count(0) == len(there):
        column[at : at + len(codes)] = codes
        return
    values, encode = SCALES[metric].values, SCALES[metric].encode
    for offset, (old, new) in enumerate(zip(there, codes, strict=True), at):
        if not old:
            column[offset] = new
        elif new and new != old:
            column[offset] = encode((values[old] + values[new]) / 2)


def repeat_values(columns: Sequence[bytearray], begin: int, end: int, most: int) -> None:
    """Between `begin` and `end`, copy each slot of a node into up to `most` following slots in which no metric has a value."""
    used = 0
    for column in columns:
        used |= int.from_bytes(column[begin:end])
    for match in re.finditer(rb"[^\0]\0{1,%d}" % most, used.to_bytes(end - begin)):
        at, length = begin + match.start(), len(match[0])
        for column in columns:
            column[at : at + length] = column[at : at + 1] * length


DEFLATE_LEVEL = 6


def pack(columns: Iterable[bytes]) -> bytes:
    """Concatenate and deflate columns. Delta encoding gains nothing, because quantisation has removed the noise."""
    packer = zlib.compressobj(DEFLATE_LEVEL, zlib.DEFLATED, -15)
    return packer.compress(b"".join(columns)) + packer.flush()


def unpack(blob: bytes, length: int) -> list[bytes]:
    """Inflate an untrusted blob, with a size limit, into columns of `length` bytes. Raises StateError."""
    if not 0 < length <= 1 << 20 or len(blob) > 1 << 26:
        raise StateError("the recording is damaged: invalid block size")
    unpacker = zlib.decompressobj(-15)
    try:
        content = unpacker.decompress(blob, 1 << 26)
    except zlib.error as error:
        raise StateError(f"the recording is damaged: {error}") from error
    if not unpacker.eof or unpacker.unconsumed_tail or len(content) % length:
        raise StateError("the recording is damaged: block length mismatch")
    return [content[at : at + length] for at in range(0, len(content), length)]
