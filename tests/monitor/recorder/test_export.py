"""Exported and redacted recordings."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from gridtui.errors import StateError
from gridtui.events import Event, MessageLogged, VerdictChanged
from gridtui.model import Facts, Layer, Mute, MuteKind, Node, Reach, Reason, State, Verdict
from gridtui.monitor.recorder import Recording, codec, export_recording
from gridtui.monitor.recorder.schema import FINE
from gridtui.monitor.recorder.writer import SLOTS_PER_HOUR, RecordingWriter, WriteBatch
from gridtui.settings import HistorySettings

from .recording import START

SECRETS = ("acme", "hooli", "10.66.", "2222", "berta", "vault", "xeon", "kernel-acme", "customer")


def recording_of(path: Path, hours: int = 3) -> None:
    web = Node(
        "web-acme",
        "10.66.0.1",
        2222,
        "berta",
        groups=("hooli",),
        labels={"customer": "hooli"},
        parent="gw-acme",
        vars={"p": "vault"},
    )
    gateway = Node("gw-acme", "10.66.0.254", groups=("hooli",))
    tape = RecordingWriter(path, HistorySettings())
    tape.begin([web, gateway], START)
    reason = Reason("disk", State.CRITICAL, "/srv/hooli is 99 % full", START + 50, 99.0, object="/srv/hooli")
    mute = Mute(MuteKind.SILENCED, "web-acme", START, START + 900, "berta", "hooli knows")
    after = Verdict("web-acme", State.CRITICAL, START + 50, Layer.TCP, (reason,), blamed="gw-acme", mute=mute)
    events: list[tuple[Event, Reach | None]] = [
        (
            VerdictChanged(START + 50, "web-acme", Verdict("web-acme", State.OK, START), after),
            Reach(START + 50, Layer.TCP, "connect to 10.66.0.1: refused"),
        ),
        (MessageLogged(START + 51, None, "the key of web-acme changed", alarm=True), None),
        (MessageLogged(START + 52, "web-acme", "the key of web-acme changed"), None),
    ]
    states = [(START, name, (Verdict(name, State.OK, START), Reach(START))) for name in ("web-acme", "gw-acme")]
    facts = Facts(
        "web-acme",
        START,
        "web-acme",
        "debian",
        "12",
        "Debian for hooli",
        "kernel-acme",
        "x86_64",
        cpu_model="xeon",
        cpus=8,
    )
    tape.add(WriteBatch(events=events, states=states, facts={"web-acme": facts}))
    one = codec.encode([42.0] * codec.COUNT) * 2
    for hour in range(hours):
        tape.add(
            WriteBatch(
                start=int(START) // 10 + hour * SLOTS_PER_HOUR,
                slots=[one] * SLOTS_PER_HOUR,
                until=START + (hour + 1) * 3600,
            )
        )
    while tape.compact(START + (hours - 1) * 3600):
        pass
    tape.close()


def test_nothing_of_the_owner_is_left(tmp_path: Path) -> None:
    recording_of(tmp_path / "a.db")
    with Recording.open(tmp_path / "a.db") as recording:
        size = export_recording(recording, tmp_path / "given.rec", START, START + 7200, list(recording.nodes))
    given = tmp_path / "given.rec"
    assert given.stat().st_size == size and given.stat().st_mode & 0o777 == 0o600
    content = given.read_bytes()
    for secret in SECRETS:
        assert secret.encode() not in content, secret
    with Recording.open(given) as recording:
        assert list(recording.nodes) == ["node01", "node02"]
        web = recording.nodes["node01"]
        assert web.parent == "node02" and web.groups == recording.nodes["node02"].groups == ("group1",)
        assert web.labels == {"label1": "value1"} and web.user == "user1" and web.port is None
        changed, noted, again = recording.events(0, 1e12)
        assert isinstance(changed, VerdictChanged) and changed.node == "node01" and changed.time == START + 50
        assert changed.after.blamed == "node02" and changed.after.layer is Layer.TCP
        assert changed.after.reasons[0].key == "disk:part1" and changed.after.reasons[0].value == 99.0
        assert changed.after.mute is not None and changed.after.mute.hush is MuteKind.SILENCED
        assert (
            isinstance(noted, MessageLogged)
            and isinstance(again, MessageLogged)
            and noted.text == again.text
            and noted.alarm
        )
        assert recording.series("node02", "cpu", START, START + 600).values == [42.0] * 60
        status = recording.at(START + 60)["node01"]
        assert status.verdict == changed.after and status.facts is not None and status.facts.cpus == 8


def test_plain_is_as_it_was(tmp_path: Path) -> None:
    recording_of(tmp_path / "a.db")
    with Recording.open(tmp_path / "a.db") as recording:
        export_recording(recording, tmp_path / "b.rec", START, START + 7200, ["web-acme"], redacted=False)
        events = [event for event in recording.events(0, 1e12) if event.node is not None]
        with Recording.open(tmp_path / "b.rec") as copy:
            assert copy.nodes == {"web-acme": replace(recording.nodes["web-acme"])}
            assert [event for event in copy.events(0, 1e12) if event.node] == events
            assert copy.series("web-acme", "load", START, START + 7200, 60) == recording.series(
                "web-acme", "load", START, START + 7200, 60
            )


def test_a_span_is_cut_at_its_ends(tmp_path: Path) -> None:
    recording_of(tmp_path / "a.db")
    with Recording.open(tmp_path / "a.db") as recording:
        export_recording(recording, tmp_path / "b.rec", START + 600, START + 1200, list(recording.nodes))
    with Recording.open(tmp_path / "b.rec") as copy:
        values = copy.series("node01", "cpu", START, START + 3600).values
        assert [index for index, value in enumerate(values) if value == value] == list(range(60, 120))
        assert not list(copy.events(0, 1e12))
        assert copy.at(START + 700)["node01"].verdict.state is State.CRITICAL
        assert (copy.since, copy.until) == (START + 600, START + 1200)


@pytest.mark.invariant
def test_a_file_that_is_there_is_not_overwritten(tmp_path: Path) -> None:
    recording_of(tmp_path / "a.db")
    (tmp_path / "mine").write_text("mine")
    with Recording.open(tmp_path / "a.db") as recording:
        with pytest.raises(StateError, match="already exists"):
            export_recording(recording, tmp_path / "mine", START, START + 10, list(recording.nodes))
        with pytest.raises(StateError, match="cannot be written"):
            export_recording(recording, tmp_path / "no" / "folder", START, START + 10, list(recording.nodes))
    assert (tmp_path / "mine").read_text() == "mine"
    assert not list(tmp_path.glob(".gridtui-export-*"))


def test_it_opens_where_nothing_can_be_written(tmp_path: Path) -> None:
    recording_of(tmp_path / "a.db")
    with Recording.open(tmp_path / "a.db") as recording:
        export_recording(recording, tmp_path / "b.rec", START, START + 7200, list(recording.nodes))
    header = (tmp_path / "b.rec").read_bytes()[18:20]
    assert header == b"\1\1"  # no write-ahead log, which would need files beside it
    with closing(sqlite3.connect(f"file:{tmp_path / 'b.rec'}?immutable=1", uri=True)) as database:
        assert database.execute("PRAGMA integrity_check").fetchone() == ("ok",)


@pytest.mark.parametrize("redacted", [False, True])
def test_pools_are_exported_and_redacted(tmp_path: Path, redacted: bool) -> None:
    writer = RecordingWriter(tmp_path / "all.db", HistorySettings())
    writer.begin([Node("nas", "10.66.0.1")], START)
    objects = {"nas": codec.encode_objects({"pool:hooli/data": 97.5, "pool.meta:hooli/data": 12.0})}
    slot = codec.encode([42.0] * codec.COUNT)
    writer.add(WriteBatch(start=int(START) // 10, slots=[slot] * 6, objects=[objects] * 6, until=START + 60))
    writer.close()
    with Recording.open(tmp_path / "all.db") as recording:
        export_recording(recording, tmp_path / "part.db", START, START + 60, ["nas"], redacted)

    node = "node01" if redacted else "nas"
    with Recording.open(tmp_path / "part.db") as exported:
        piece = exported.merge_pieces(FINE, int(START) // 10, 6, [node], frozenset({"pool:", "pool.meta:"}))[node]
    values = {name.partition(":")[0]: codec.decode(name, codes)[0] for name, codes in piece.items()}
    assert (values["pool"], values["pool.meta"]) == (97.5, 12.0)
    assert any("hooli" in name for name in piece) != redacted
