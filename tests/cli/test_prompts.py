"""Prompts, on a pseudo-terminal."""

from __future__ import annotations

import asyncio
import os
import termios
from collections.abc import Iterator

import pytest

from gridtui.cli import prompts


@pytest.fixture
def user(monkeypatch: pytest.MonkeyPatch) -> Iterator[int]:
    """The user's end of the terminal."""
    ours, theirs = os.openpty()
    monkeypatch.setattr(prompts, "_TERMINAL", os.ttyname(theirs))
    yield ours
    os.close(theirs)
    os.close(ours)


def test_a_non_utf8_path_can_be_confirmed(user: int) -> None:
    os.write(user, b"/srv/\xff\n")
    assert prompts.confirm_by_typing("sure?", os.fsdecode(b"/srv/\xff"))
    os.write(user, b"yes\n")
    assert not prompts.confirm_by_typing("sure?", os.fsdecode(b"/srv/\xff"))


async def test_a_secret_is_not_shown(user: int) -> None:
    asked = asyncio.create_task(prompts.read_secret("Password: "))
    shown = await asyncio.to_thread(os.read, user, 100)
    assert shown == b"Password: "
    os.write(user, b"s3cret\n")
    assert await asked == "s3cret"
    assert b"s3cret" not in os.read(user, 100)


@pytest.mark.parametrize("error", [OSError(5, "Input/output error"), termios.error(5, "Input/output error")])
async def test_a_closed_terminal_ends_the_prompt(user: int, monkeypatch: pytest.MonkeyPatch, error: Exception) -> None:
    """After an ignored hangup (nohup), the prompt must not wait forever."""

    def gone(*_: object) -> bytes:
        raise error

    if isinstance(error, OSError):
        monkeypatch.setattr(os, "read", gone)
    else:
        monkeypatch.setattr(termios, "tcsetattr", gone)
    asyncio.get_running_loop().call_later(0.1, os.write, user, b"x\n")
    assert await asyncio.wait_for(prompts.read_secret("Password: "), 5) is None


async def test_an_unanswered_question_can_time_out(monkeypatch):
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    monkeypatch.setattr(prompts, "has_terminal", lambda: True)
    monkeypatch.setattr(prompts, "read_secret", lambda question: asyncio.Future())
    assert await prompts.passphrase_prompt(0.01)("Password") is None
