"""A fake two-hour recording with a five-minute outage of one node and a ten-minute gap."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from gridtui.events import Event, VerdictChanged
from gridtui.model import Layer, Node, Reach, Reason, State, Verdict
from gridtui.monitor.recorder import codec
from gridtui.monitor.recorder.writer import RecordingWriter, WriteBatch
from gridtui.settings import HistorySettings

from .fleet import START

BEGIN = START - 2 * 3600
OUTAGE = START - 3000.0
"""When web01 was lost, for five minutes."""


def recording(path: Path, nodes: Mapping[str, Node]) -> Path:
    """Two hours until the fake fleet's now, with a gap of ten minutes."""
    tape = RecordingWriter(path, HistorySettings())
    tape.begin(nodes.values(), BEGIN)
    names = list(nodes)
    ok = {name: Verdict(name, State.OK, BEGIN) for name in names}
    lost = Reason("reach", State.CRITICAL, "tcp: connection refused", OUTAGE)
    bad = Verdict(names[0], State.CRITICAL, OUTAGE, Layer.TCP, (lost,))
    events: list[tuple[Event, Reach | None]] = [
        (VerdictChanged(OUTAGE, names[0], ok[names[0]], bad), Reach(OUTAGE, Layer.TCP, "connection refused")),
        (VerdictChanged(OUTAGE + 300, names[0], bad, ok[names[0]]), Reach(OUTAGE + 300)),
    ]
    tape.add(
        WriteBatch(
            states=[(BEGIN, name, (ok[name], Reach(BEGIN))) for name in names], events=events, until=START - 1200
        )
    )
    first = int(BEGIN) // 10
    last = int(START) // 10
    for slot in range(first, last):
        if START - 1200 <= slot * 10 < START - 600:
            continue
        if slot * 10 == START - 600:
            tape.begin(nodes.values(), START - 600)
            tape.add(WriteBatch(states=[(START - 600, name, (ok[name], Reach(START - 600))) for name in names]))
        share = 100 * (slot - first) / (last - first)
        one = codec.encode([share if metric == "cpu" else 1.0 for metric in codec.RECORDED])
        tape.add(WriteBatch(start=slot, slots=[one * len(names)], until=slot * 10 + 10.0))
    while tape.compact(START):
        pass
    tape.close()
    return path
