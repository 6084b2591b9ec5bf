"""Encodings, diffs, replies and drafts of files on nodes."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from gridtui.ops.files import content
from gridtui.ops.files.drafts import open_draft
from gridtui.ops.files.model import FileContent, FileEntry, FileError, parse_reply, short_hash


@pytest.mark.parametrize(
    ("data", "lines"),
    [
        (b"", []),
        (b"\n", [""]),
        *(("é\nb".encode(encoding), ["é", "b"]) for encoding in ("utf-8", "utf-8-sig", "utf-16", "latin-1")),
        ("éé".encode()[:-1], ["é\ufffd"]),
        (b"\0A", [f"00000000  {'00 41':47}  .A"]),
    ],
)
def test_decoding(data, lines):
    assert [line.decode() for line in content.decode_lines(data, content.detect_encoding(data))] == lines


@pytest.mark.parametrize(
    ("after", "shown"),
    [(b"a\r\n", r"+a\r"), (b"a", "+a (no newline at the end)"), (b"a\xff\n", r"+a\xff"), (b"\x1b\n", r"+\x1b")],
)
def test_diff_shows_invisible_changes(after, shown):
    assert content.diff_contents(b"a\n", after) == ["@@ line 1", "-a", shown]


def test_diff_of_a_long_repetitive_file():
    middle = b"a\nb\n" * 50_000
    diff = content.diff_contents(b"1\n" + middle + b"2\n", middle + b"3\n")
    assert [line for line in diff if line[0] in "+-"] == ["-1", "-2", "+3"]


def test_bounded_diff_rebuilds_the_new_text(monkeypatch):
    monkeypatch.setattr(content, "_MAX_EXACT_COST", -1)
    rng = random.Random(1)
    for _ in range(2000):
        old, new = (rng.choices("abc", k=rng.randrange(12)) for _ in range(2))
        steps = content.BoundedMatcher(old, new).get_opcodes()
        assert [line for tag, a, b, c, d in steps for line in (old[a:b] if tag == "equal" else new[c:d])] == new
        assert [line for _, a, b, _, _ in steps for line in old[a:b]] == old


@pytest.mark.parametrize(
    "reply", ["", "hello", "file|/a|x|yes|", "file|a|1/1/1/1/a/a/||", "directory|/||1/1/1/1/a/a/../../b//\n|0|||"]
)
def test_invalid_replies(reply):
    with pytest.raises(FileError, match="unexpected reply"):
        parse_reply("node", reply.replace("|", "\0").encode(), 0, "END")


def test_draft_is_private_exclusive_and_resumed(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    file = FileContent("node", "/a b.conf", FileEntry("a b.conf", 0o100644), True, b"old")
    first = open_draft(file)
    second = open_draft(file)
    assert first.path != second.path
    assert (first.path.name, first.path.stat().st_mode & 0o777) == ("a_b.conf", 0o600)
    second.discard()
    first.path.write_bytes(b"mine")
    first.release()
    resumed = open_draft(replace(file, data=b"theirs"))
    assert (resumed.read(), resumed.base) == (b"mine", short_hash(b"old"))
    resumed.discard()
    assert list(first.path.parent.parent.iterdir()) == []
