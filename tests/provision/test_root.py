"""Parsing su's untrusted output before the command starts."""

from __future__ import annotations

import pytest

from gridtui.exec.sudo import SudoStage
from gridtui.provision.root import SuHandshake


@pytest.mark.slow
def test_endless_output_uses_bounded_memory() -> None:
    talk = SuHandshake()
    for _ in range(4000):
        assert talk.feed(b"x" * 8192) == b""
    assert len(talk.stderr) <= 1 << 16
    assert talk.stage is SudoStage.WAITING


def test_output_is_parsed_in_any_chunks() -> None:
    talk = SuHandshake()
    mark = talk.script("id").partition("printf %s ")[2].split()[0]
    for byte in b"a word of the day\nPassword: ":
        assert talk.feed(bytes([byte])) == b""
    assert talk.stage.name == "ASKED"
    talk.stage = SudoStage.ANSWERED
    rest = b"".join(talk.feed(bytes([byte])) for byte in f"\n{mark}the command's".encode())
    assert (talk.stage, rest) == (SudoStage.STARTED, b"the command's")
