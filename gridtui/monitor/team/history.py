"""The request `history`, with which the team's watcher hands out excerpts of its recording.

A request has the fields of a `HistoryRequest`. The answer is one *page*: as many of the requested nodes as fit the
limits of size and time. The client asks again for the rest. The watcher keeps no state between two requests.

The answer's fields describe the whole recording. Its payload is deflated, and has for each node a line of JSON,
followed by the columns that this line names. A request's times are by the client's clock, an answer's by the watcher's.

Only what was measured leaves the watcher: no addresses, logins or labels, and no text of a message about the watcher
itself, which may name its files or notification targets. Both sides treat what they receive as untrusted.
"""

from __future__ import annotations

import io
import json
import time
import zlib
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from ...errors import StateError
from ...model import clean
from ..health.causes import CONTROLLER, WATCHER
from ..recorder import codec, serialiser
from ..recorder.excerpt import Excerpt, ExcerptCutter, HistoryRequest, NodeExcerpt
from ..recorder.recording import Recording, Segment, StoredPiece, StoredRow
from ..recorder.schema import MAX_CHECK_INTERVAL, TIERS
from ..recorder.serialiser import RowKind
from .protocol import Refusal, Reply, Request, RequestRefused

MAX_NODES = 200
"""In one request."""
MAX_SERIES = 100
MAX_ROWS = 100_000
"""Of one node, in one answer."""
MAX_ALARMS = 1000
PAGE_BYTES = 2_000_000
"""A page ends with the node that makes it longer than this, before compression."""
PAGE_SECONDS = 1.0
"""A page also ends once the watcher has worked on it for so long."""
MAX_PAGE_BYTES = codec.MAX_BLOB_BYTES
LAST_TIME = 1e11
"""No time, in seconds since the epoch, is later."""

_TIERS_BY_STEP = {tier.step: tier for tier in TIERS}
_INVALID_DATA = (TypeError, ValueError, OverflowError, LookupError, AttributeError, RecursionError)
"""What reading JSON of the wrong shape raises."""


class Page(NamedTuple):
    """One answer of the watcher."""

    excerpt: Excerpt
    done: int
    """How many of the requested nodes it has dealt with, from the first on."""
    size: int
    """Its bytes, without compression."""


def encode_request(request: HistoryRequest) -> dict[str, Any]:
    return {
        "since": min(max(request.since, 0.0), LAST_TIME),
        "until": min(max(request.until, 0.0), LAST_TIME),
        "nodes": list(request.nodes),
        "series": None if request.series is None else sorted(request.series),
        "step": min(request.step, LAST_TIME),
        "rows": "all",  # an older watcher requires this field
        "newest": request.newest,
    }


# ---- on the watcher ----


def answer_history(find_recording: Callable[[], Path | None], request: Request) -> Reply:
    """Return one page from the recording, whose path `find_recording` returns. Blocks. Raises RequestRefused."""
    wanted = _read_request(request.fields, request.offset)
    try:
        path = find_recording()
        if path is None:
            raise RequestRefused(Refusal.FAILED, "it has no recording; fix: set history.on to true in its settings")
        with Recording.open(path) as recording:
            return _write_page(recording, wanted)
    except StateError:  # its text has the path
        text = "it cannot read its recording; fix: run `gridtui history about` there"
        raise RequestRefused(Refusal.FAILED, text) from None


def _read_request(fields: Mapping[str, Any], offset: float) -> HistoryRequest:
    """Return the request by this machine's clock, which is `offset` seconds ahead of the client's."""
    try:
        series = fields["series"]
        return HistoryRequest(
            since=_read_time(fields["since"]) + offset,
            until=_read_time(fields["until"]) + offset,
            nodes=_read_names(fields["nodes"], MAX_NODES),
            series=None if series is None else frozenset(_read_names(series, MAX_SERIES)),
            step=_read_time(fields["step"]),
            newest=_read_count(fields["newest"], MAX_ROWS),
        )
    except _INVALID_DATA:
        raise RequestRefused(Refusal.INVALID, "it has got an invalid request for history") from None


def _write_page(recording: Recording, request: HistoryRequest) -> Reply:
    deadline = time.monotonic() + PAGE_SECONDS
    cutter = ExcerptCutter(recording, request, max_rows=MAX_ROWS + 1)
    packer = zlib.compressobj(level=1, wbits=codec.RAW_DEFLATE)  # noise hardly shrinks more at higher levels
    chunks = []
    size = 0
    done = len(request.nodes)
    for node in cutter.iter_nodes():
        content = _encode_node(node)
        size += len(content)
        if len(node.rows) > MAX_ROWS or size > MAX_PAGE_BYTES:
            raise RequestRefused(
                Refusal.FAILED, f"it has too much history of {node.name}; fix: choose a shorter period"
            )
        chunks.append(packer.compress(content))
        if size > PAGE_BYTES or time.monotonic() > deadline:
            done = request.nodes.index(node.name) + 1
            break

    alarms = [row for row in cutter.list_messages() if serialiser.loads(row.body).get("alarm")]
    fields = {
        "since": recording.since,
        "until": recording.until,
        "oldest": [cutter.oldest[tier] for tier in TIERS],
        "alarms": [[row.number, row.time] for row in alarms[-MAX_ALARMS:]],
        "done": done,
    }
    return Reply(fields, b"".join(chunks) + packer.flush())


def _encode_node(node: NodeExcerpt) -> bytes:
    tiers = []
    columns: list[bytes] = []
    for tier, pieces in node.pieces.items():
        shapes = []
        for _, step, start, piece in pieces:
            shapes.append([step, start, codec.count_slots(piece), list(piece)])
            columns += piece.values()
        tiers.append([tier.step, shapes])
    segments = [[part.since, part.until, part.checked is not None, part.interval] for part in node.segments]
    head = {"name": node.name, "segments": segments, "rows": node.rows, "tiers": tiers, "facts": node.facts}
    return b"".join([json.dumps(head, separators=(",", ":")).encode(), b"\n", *columns])


# ---- on the client ----


def read_page(request: HistoryRequest, fields: Mapping[str, Any], payload: bytes, watcher: str) -> Page:
    """Check and decode the answer of the `watcher` to a request. Blocks. Raises StateError.

    Everything is parsed here, so that reading the excerpt cannot fail later, when it is too late to do without it.
    """
    try:
        done = _read_count(fields["done"], len(request.nodes))
        if request.nodes and not done:
            raise ValueError("no progress")
        content = codec.inflate(payload)
        stream = io.BytesIO(content)
        expected_names = set(request.nodes[:done])
        nodes = {}
        while line := stream.readline():
            node = _read_node(json.loads(line), stream)
            expected_names.remove(node.name)
            nodes[node.name] = node

        oldest = [None if value is None else _read_time(value) for value in fields["oldest"]]
        excerpt = Excerpt(
            since=_read_time(fields["since"]),
            until=_read_time(fields["until"]),
            oldest=dict(zip(TIERS, oldest, strict=True)),
            nodes=nodes,
            messages=[_read_alarm(entry, watcher) for entry in fields["alarms"][:MAX_ALARMS]],
        )
    except _INVALID_DATA as error:
        raise StateError("invalid answer") from error
    return Page(excerpt, done, len(content))


def _read_node(head: Mapping[str, Any], stream: io.BytesIO) -> NodeExcerpt:
    """Decode one node from its line of JSON, and read its columns from the `stream`."""
    name = _require_text(head["name"])
    segments = [_read_segment(name, entry) for entry in head["segments"]]
    rows = [_read_row(name, entry) for entry in head["rows"]]
    pieces = {}
    for step, shapes in head["tiers"]:
        tier = _TIERS_BY_STEP[step]
        pieces[tier] = [_read_piece(name, shape, tier.step, stream) for shape in shapes]

    facts = head["facts"]
    if facts is not None:
        facts = serialiser.encode_facts(serialiser.read_facts(name, serialiser.loads(facts)))
    segments.sort(key=lambda segment: segment.since)
    rows.sort(key=lambda row: row.time)
    return NodeExcerpt(name, segments, rows, pieces, facts)


def _read_segment(name: str, entry: Any) -> Segment:
    since, until, is_checked, interval = entry
    begin = _read_time(since)
    end = max(begin, _read_time(until))
    checked = frozenset([name]) if is_checked else None
    return Segment(begin, end, checked, min(_read_time(interval), MAX_CHECK_INTERVAL))


def _read_row(name: str, entry: Any) -> StoredRow:
    number, when, kind, body = entry
    text = _require_text(body).replace(f'"b":"{CONTROLLER}"', f'"b":"{WATCHER}"')  # the blamed machine
    row = StoredRow(_read_count(number, 2**63), _read_time(when), int(RowKind(kind)), text)
    parsed = serialiser.loads(row.body)
    if row.kind in (RowKind.CHANGED, RowKind.STATE):
        serialiser.read_state(name, row.time, parsed)
    serialiser.read_event(row.kind, row.time, name, parsed)
    for holder, key in serialiser.locate_times(row.kind, parsed):
        _read_time(holder[key])
    return row


def _read_piece(node: str, shape: Any, longest_step: int, stream: io.BytesIO) -> StoredPiece:
    step, start, slots, names = shape
    step = _TIERS_BY_STEP[step].step
    length = _read_count(slots, MAX_PAGE_BYTES)
    piece = {}
    for name in names:
        codec.find_scale(name)  # raises KeyError for an unknown metric
        column = stream.read(length)
        if len(column) < length or step > longest_step:
            raise ValueError("invalid column")
        piece[clean(name)] = column
    return StoredPiece(node, step, _read_count(start, int(LAST_TIME) // step), piece)


def _read_alarm(entry: Any, watcher: str) -> StoredRow:
    """Return a message for an alarm that the watcher has logged about itself. Its text stays there."""
    number, when = entry
    text = f"the watcher {watcher} had a problem of its own, or could reach no node; `gridtui events` there shows it"
    body = serialiser.dumps({"text": text, "alarm": 1})
    return StoredRow(_read_count(number, 2**63), _read_time(when), int(RowKind.NOTED), body)


# ---- single values; these raise one of `_INVALID_DATA` ----


def _read_time(value: Any) -> float:
    if not 0 <= value <= LAST_TIME:
        raise ValueError("invalid time")
    return float(value)


def _read_count(value: Any, most: int) -> int:
    if not isinstance(value, int) or not 0 <= value <= most:
        raise ValueError("invalid number")
    return value


def _require_text(value: Any) -> str:
    text: str = value.encode().decode()  # JSON allows halves of characters, but SQLite does not
    return text


def _read_names(value: Any, most: int) -> tuple[str, ...]:
    if not isinstance(value, list) or len(value) > most:
        raise ValueError("invalid list")
    return tuple(dict.fromkeys(map(_require_text, value)))
