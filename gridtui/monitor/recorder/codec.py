"""Encode metric values as one byte each, and merge and compress columns of them.

A code is such a byte, and 0 means "no value". A slot is one step of time. A column has the codes of one series for
consecutive slots. A series is a metric such as `cpu`, or the metric of one object such as `disk:/home`. A piece has the
columns of one node. The journal is the table with the newest values, stored by slot and not yet by node.

Percentages are stored to 0.5, and temperatures to 0.6 °C. Rates, load and round trips are stored logarithmically, to
2.5 to 4.5 %. That is finer than a plot shows. Two bytes per value gave 1 % precision at 1.7 times the size.

A piece that has been shrunk has two columns for a series: the means, and the peaks (see `PEAK`). A segment is a period
of uninterrupted recording. A cell is one value in a row of the database.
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
from ...model.metrics import is_check_time

NAN = math.nan
MAX_CODE = 255
PEAK = "^"
"""Begins the name of a column of peaks: `^cpu` has the highest value that went into each mean in `cpu`.

Where a piece has no such column, the peaks equal the means.
"""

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
        """Return the sum of the values that these bytes stand for. No byte may be 0."""
        if self.is_linear:
            # This shortcut is faster. Each value is the lowest one, plus `code - 1` steps.
            lowest = self.values[1]
            step = self.values[2] - lowest
            count = len(codes)
            return lowest * count + step * (sum(codes) - count)
        return sum(map(self.values.__getitem__, codes))


def _linear(metric: str, step: float, low: float = 0.0) -> ByteScale:
    """Create a scale on which code 1 stands for `low`, and each further code for one `step` more."""

    def encode(value: float) -> int:
        if value != value:  # NaN
            return 0
        above_low = min(max(value - low, 0.0), 1e9)  # `round` cannot take infinity
        return 1 + min(MAX_CODE - 1, round(above_low / step))

    values = [round(low + step * steps, 6) for steps in range(MAX_CODE)]
    return ByteScale(metric, encode, (NAN, *values), is_linear=True)


def _logarithmic(metric: str, low: float, ratio: float) -> ByteScale:
    """Create a scale on which code 1 stands for zero, 2 for `low`, and each further code for `ratio` times as much."""
    log_ratio = math.log(ratio)

    def encode(value: float) -> int:
        if value != value:  # NaN
            return 0
        if value < low * 0.5:  # closer to zero than to `low`
            return 1
        finite_value = min(value, 1e300)  # `round` cannot take infinity
        steps = round(math.log(finite_value / low) / log_ratio)
        return 2 + min(MAX_CODE - 2, max(0, steps))

    values = [low * ratio**steps for steps in range(MAX_CODE - 1)]
    return ByteScale(metric, encode, (NAN, 0.0, *values))


SCALES: tuple[ByteScale, ...] = (
    _logarithmic("rtt", low=1e-5, ratio=1.065),
    _linear("loss", step=0.5),
    _linear("cpu", step=0.5),
    _linear("mem", step=0.5),
    _logarithmic("load", low=0.01, ratio=1.05),
    _linear("disk", step=0.5),
    _logarithmic("net.rx", low=10.0, ratio=1.09),
    _logarithmic("net.tx", low=10.0, ratio=1.09),
    _logarithmic("disk.read", low=10.0, ratio=1.09),
    _logarithmic("disk.write", low=10.0, ratio=1.09),
    _linear("gpu", step=0.5),
    _linear("temp", step=0.6, low=-30.0),
)
"""The metrics that every node has, in the order in which they are stored. Further series are stored with their name."""

RECORDED: tuple[str, ...] = tuple(scale.metric for scale in SCALES)
INDEX = {name: index for index, name in enumerate(RECORDED)}
COUNT = len(SCALES)
SERIES_NAMES = frozenset({*RECORDED, "echoes"})

_SCALE_BY_METRIC = {scale.metric: scale for scale in SCALES}
_SCALE_BY_METRIC["pool"] = _SCALE_BY_METRIC["disk"]
_SCALE_BY_METRIC["pool.meta"] = _SCALE_BY_METRIC["disk"]
_SCALE_BY_METRIC["gpu.mem.used"] = _SCALE_BY_METRIC["mem"]
_SCALE_BY_METRIC["gpu.temp"] = _SCALE_BY_METRIC["temp"]
_CHECK_TIME_SCALE = _logarithmic("check.time", low=1e-4, ratio=1.06)
_ENCODERS = tuple(scale.encode for scale in SCALES)


def encode(values: Sequence[float]) -> bytes:
    """Encode one node's values, given in the order of `RECORDED`."""
    return bytes([encoder(value) for encoder, value in zip(_ENCODERS, values, strict=True)])


def find_scale(name: str) -> ByteScale:
    """Return the scale of a metric, of an object's series such as `disk:/home`, or of their peaks. Raises KeyError."""
    metric, _, _ = name.removeprefix(PEAK).partition(":")
    if is_check_time(metric):
        return _CHECK_TIME_SCALE
    return _SCALE_BY_METRIC[metric]


def encode_objects(values: Mapping[str, float]) -> dict[str, int]:
    """Encode one value of each of these series, whose names are like `disk:/home`."""
    return {name: find_scale(name).encode(value) for name, value in values.items()}


def decode(name: str, codes: bytes) -> list[float]:
    """Decode a column of the series with this name, with NaN for gaps."""
    values = find_scale(name).values
    return [values[code] for code in codes]


def decode_series(name: str, column: Callable[[str], bytes]) -> list[float]:
    """Like `decode`, but also for the series `echoes`, which is not stored. `column` returns a column by its name.

    `echoes` is `rtt`, but infinite where all pings were lost: such a slot has a `loss` and no `rtt`.
    """
    if name != "echoes":
        return decode(name, column(name))
    rtt_values = _SCALE_BY_METRIC["rtt"].values
    echoes = []
    for rtt_code, loss_code in zip(column("rtt"), column("loss"), strict=True):
        if loss_code and not rtt_code:
            echoes.append(math.inf)
        else:
            echoes.append(rtt_values[rtt_code])
    return echoes


def count_slots(piece: Piece) -> int:
    """Return the length of a piece's columns, or 0 if it has none."""
    for column in piece.values():
        return len(column)
    return 0


def downsample(name: str, codes: bytes, each: int) -> bytes:
    """Shrink the column of the series `name` by combining every `each` slots into one.

    A group gives the mean of its values, ignoring gaps. In a column of peaks, it gives the highest value. An incomplete
    last group is dropped.
    """
    scale = find_scale(name)
    is_peak = name.startswith(PEAK)
    result = bytearray(len(codes) // each)

    # For speed, skip the groups before the first value and after the last one. In a recording that `gridtui check`
    # has made, most slots are empty.
    first_value = len(codes) - len(codes.lstrip(b"\0"))
    end_of_values = len(codes.rstrip(b"\0"))
    begin = first_value - first_value % each
    end = min(end_of_values, len(result) * each)

    for start in range(begin, end, each):
        known = codes[start : start + each].replace(b"\0", b"")
        if not known:
            continue
        # A peak is the highest code. If all codes are equal, the highest is also their mean, which saves computing it.
        if is_peak or known.count(known[0]) == len(known):
            result[start // each] = max(known)
        else:
            result[start // each] = scale.encode(scale.add_up(known) / len(known))
    return bytes(result)


def shrink_piece(piece: Piece, each: int) -> Piece:
    """Combine every `each` slots of a piece into one. The result has the means and the peaks of each series."""
    return {name: downsample(name, codes, each) for name, codes in add_peaks(piece).items()}


def add_peaks(piece: Piece) -> Piece:
    """Return a piece with a column of peaks for every series. A missing one is a copy of the series itself."""
    default_peaks = {PEAK + name: codes for name, codes in piece.items() if not name.startswith(PEAK)}
    return default_peaks | dict(piece)


def merge_pieces(pieces: Iterable[tuple[int, Piece]], first: int, slots: int) -> Piece:
    """Merge pieces into one that has `slots` slots, beginning with slot `first`.

    `pieces` are pairs of a first slot and a piece. They overlap if the clock was set back, and are then averaged.
    """
    all_pieces = list(pieces)
    columns: dict[str, bytearray] = {}
    for _, piece in all_pieces:
        for name in piece:
            if name not in columns:
                columns[name] = bytearray(slots)

    for start, piece in all_pieces:
        for name, column in columns.items():
            codes = piece.get(name) or piece.get(name.removeprefix(PEAK))  # missing peaks equal the means
            if codes:
                _merge_column(column, name, start - first, codes)
    return {name: bytes(column) for name, column in columns.items()}


def _merge_column(column: bytearray, name: str, offset: int, codes: bytes) -> None:
    """Write `codes` into `column` at an offset, which may be negative. What lies outside the column is dropped.

    `name` is that of the column. Where a slot already has a value, it gets the mean of the two, or the higher one in a
    column of peaks.
    """
    if offset < 0:
        codes = codes[-offset:]
        offset = 0
    room = max(0, len(column) - offset)
    codes = codes[:room]
    length = len(codes)
    if codes.count(0) == length:
        return  # there are no new values

    existing = column[offset : offset + length]
    if existing.count(0) == length:  # there are no old values
        column[offset : offset + length] = codes
        return

    for position, (old, new) in enumerate(zip(existing, codes, strict=True), offset):
        if old and new:
            combined = downsample(name, bytes((old, new)), each=2)
            column[position] = combined[0]
        elif new:
            column[position] = new


def repeat_values(columns: Sequence[bytearray], begin: int, end: int, most: int) -> None:
    """Fill the gaps in one node's columns between the slots `begin` and `end`.

    Each slot with values is copied into up to `most` following slots, as long as no column has a value in those.
    """
    # Combine the columns with a bitwise OR. In the result, a byte is 0 only if the slot is empty in all of them.
    combined = 0
    for column in columns:
        combined |= int.from_bytes(column[begin:end])
    used_slots = combined.to_bytes(end - begin)

    value_and_gap = rb"[^\0]\0{1,%d}" % most  # a used slot, followed by up to `most` empty ones
    for match in re.finditer(value_and_gap, used_slots):
        start = begin + match.start()
        length = len(match[0])
        for column in columns:
            column[start : start + length] = column[start : start + 1] * length


DEFLATE_LEVEL = 6
RAW_DEFLATE = -15
"""The value of zlib's `wbits` for data without a header and a checksum."""
MAX_BLOB_BYTES = 64 * 1024 * 1024
_MAX_COLUMN_BYTES = 1024 * 1024


def pack(columns: Iterable[bytes]) -> bytes:
    """Concatenate and deflate columns. Delta encoding gains nothing, because quantisation has removed the noise."""
    packer = zlib.compressobj(DEFLATE_LEVEL, zlib.DEFLATED, RAW_DEFLATE)
    return packer.compress(b"".join(columns)) + packer.flush()


def pack_piece(piece: Piece) -> tuple[int, bytes, str | None]:
    """Return the cells `slots`, `body` and `names` for a row of the table `pieces`.

    The body has the columns of `RECORDED`, and then those that `names` lists in JSON.

    Further columns are left out if they have no values, or if they are peaks that equal the means.
    """
    slots = count_slots(piece)
    extra_names = []
    for name, codes in piece.items():
        # The columns of `RECORDED` are always stored, and need no name. A column that has only zeros has no values.
        if name in RECORDED or codes.count(0) == slots:
            continue
        peaks_equal_means = name.startswith(PEAK) and codes == piece.get(name.removeprefix(PEAK))
        if not peaks_equal_means:
            extra_names.append(name)

    body = pack(piece.get(name) or bytes(slots) for name in (*RECORDED, *extra_names))
    names = json.dumps(extra_names) if extra_names else None
    return slots, body, names


def unpack_piece(slots: int, body: bytes, names: str | None, wanted: frozenset[str] | None = None) -> Piece:
    """Undo `pack_piece`, optionally only for some series; see `is_wanted`. Raises StateError."""
    content = inflate(body, slots)
    column_count, wanted_columns = _locate_columns(names, wanted)
    if len(content) < column_count * slots:
        raise StateError("the recording is damaged: a column is missing")
    return {name: content[index * slots : (index + 1) * slots] for index, name in wanted_columns}


def is_wanted(name: str, wanted: frozenset[str] | None) -> bool:
    """Whether a series has a known metric, and is among the `wanted` ones.

    `wanted` has names of series, and prefixes such as `disk:` for all objects of a metric. None wants everything.
    """
    metric, colon, _ = name.partition(":")
    if metric not in _SCALE_BY_METRIC and not is_check_time(metric):
        return False
    return wanted is None or name in wanted or metric + colon in wanted


@lru_cache(4096)
def _locate_columns(names: str | None, wanted: frozenset[str] | None) -> tuple[int, list[tuple[int, str]]]:
    """Return how many columns a piece with this cell `names` has, and the index and name of each wanted one."""
    try:
        extra_names = [clean(name) for name in json.loads(names or "[]")]
    except ValueError, TypeError, RecursionError:
        raise StateError("the recording is damaged: invalid names of columns") from None
    all_names = [*RECORDED, *extra_names]
    located = [(index, name) for index, name in enumerate(all_names) if is_wanted(name.removeprefix(PEAK), wanted)]
    return len(all_names), located


def unpack(blob: bytes, length: int) -> list[bytes]:
    """Inflate a blob into columns of `length` bytes. Raises StateError."""
    content = inflate(blob, length)
    return [content[start : start + length] for start in range(0, len(content), length)]


def inflate(blob: bytes, length: int = 1) -> bytes:
    """Inflate an untrusted blob, with a size limit. Raises StateError unless its size is a multiple of `length`."""
    if not 0 < length <= _MAX_COLUMN_BYTES or len(blob) > MAX_BLOB_BYTES:
        raise StateError("the recording is damaged: invalid block size")
    unpacker = zlib.decompressobj(RAW_DEFLATE)
    try:
        content = unpacker.decompress(blob, MAX_BLOB_BYTES)
    except zlib.error as error:
        raise StateError(f"the recording is damaged: {error}") from error
    is_complete = unpacker.eof and not unpacker.unconsumed_tail
    if not is_complete or len(content) % length != 0:
        raise StateError("the recording is damaged: block length mismatch")
    return content


def pack_objects(slots: Sequence[Mapping[int, Mapping[str, int]]]) -> bytes | None:
    """Return the cell `objects` for a row of the journal, or None if there are no objects.

    Each of the `slots` has the codes of the objects' series, by node id and then by name.

    The cell is deflated JSON like `{"7": {"disk:/home": "5a5b"}}`, with one byte per slot in hexadecimal.
    """
    columns_by_node: dict[int, dict[str, bytearray]] = {}
    for position, slot in enumerate(slots):
        for node_id, codes in slot.items():
            for name, code in codes.items():
                columns = columns_by_node.setdefault(node_id, {})
                column = columns.setdefault(name, bytearray(len(slots)))
                column[position] = code
    if not columns_by_node:
        return None
    document = json.dumps(columns_by_node, default=bytearray.hex)
    return pack([document.encode()])


def unpack_journal(
    rows: Iterable[tuple[int, int, bytes, bytes | None]],
    first: int,
    slots: int,
    node_ids: Sequence[int],
    wanted: frozenset[str] | None = None,
) -> Callable[[int], Piece]:
    """Unpack the journal's rows of one segment, and return a function that extracts one node's piece from them.

    A row has its first slot, its number of slots, the packed records, and the result of `pack_objects`. `node_ids` are
    the segment's nodes, and the returned function takes an index into them. Its piece has `slots` slots from the slot
    `first`, and only the `wanted` series (see `is_wanted`). Raises StateError, or built-in errors for invalid cells.
    """
    # A record is one slot: the codes of all metrics of the first node, then those of the second node, and so on.
    record_size = COUNT * len(node_ids)
    records = [bytes(record_size)] * slots  # empty until a row fills them

    # Each series that is not in `RECORDED` is that of an object. The list has pairs: the first slot of a row, and the
    # columns of the row's objects by node id and name.
    wants_objects = wanted is None or not wanted.issubset(RECORDED)
    objects: list[tuple[int, dict[str, dict[str, str]]]] = []

    for row_start, row_slots, body, packed_objects in rows:
        row_records = unpack(body, record_size)[:row_slots]
        for position, record in enumerate(row_records, start=row_start - first):
            if 0 <= position < slots:
                records[position] = record
        if packed_objects and wants_objects:
            objects.append((row_start, json.loads(inflate(packed_objects))))

    content = b"".join(records)
    wanted_metrics = [(offset, name) for offset, name in enumerate(RECORDED) if is_wanted(name, wanted)]

    def read_node(index: int) -> Piece:
        # A metric's column is the byte at the same offset of every record.
        columns = {name: content[index * COUNT + offset :: record_size] for offset, name in wanted_metrics}
        node_key = str(node_ids[index])
        object_pieces = [(start, _read_objects(by_node.get(node_key, {}), wanted)) for start, by_node in objects]
        return {**columns, **merge_pieces(object_pieces, first, slots)}

    return read_node


def _read_objects(hex_columns: Mapping[str, str], wanted: frozenset[str] | None) -> Piece:
    """Decode the wanted columns of one node's objects, which the journal stores in hexadecimal."""
    return {clean(name): bytes.fromhex(codes) for name, codes in hex_columns.items() if is_wanted(name, wanted)}
