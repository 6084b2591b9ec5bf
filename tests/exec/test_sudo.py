"""The sudo handshake and the shared password."""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import time
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridtui.exec.sudo import NoPasswordError, SudoHandshake, SudoPassword, SudoStage
from gridtui.inventory.become import SudoPrompt, answer_with, find_password
from gridtui.model import Node


def markers(handshake: SudoHandshake) -> tuple[bytes, bytes]:
    found = re.search(r"-p (sudo-asks-\w+:) .*printf %s (sudo-runs-\w+:) >&2", handshake.command("true"))
    assert found
    return found[1].encode(), found[2].encode()


@pytest.mark.parametrize("shell", ["sh", "fish", "tcsh"])
def test_every_login_shell_gives_root_the_same(shell: str, tmp_path: Path) -> None:
    (tmp_path / "sudo").write_text('#!/bin/sh\nwhile [ "$1" != -- ]; do shift; done; shift; exec "$@"\n')
    (tmp_path / "sudo").chmod(0o755)
    command = SudoHandshake().command("""echo '!a \\ "b' | cat\necho "it's"; exit 3""")
    env = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "SHELL": "/bin/sh", "HOME": str(tmp_path)}
    done = subprocess.run([shell, "-c", command], env=env, capture_output=True, text=True)
    assert (done.stdout, done.returncode) == ("""!a \\ "b\nit's\n""", 3)


@pytest.mark.slow
@given(st.data())
def test_the_handshake_in_any_chunks(data: st.DataObject) -> None:
    handshake = SudoHandshake()
    prompt, start = markers(handshake)
    whole = b"We trust you have received\n" + prompt + b"\n" + start + b"stderr of the command"
    passed = b""
    stages: list[SudoStage] = []
    while whole:
        size = data.draw(st.integers(1, len(whole)))
        passed += handshake.feed(whole[:size])
        whole = whole[size:]
        if handshake.stage is SudoStage.ASKED:
            handshake.stage = SudoStage.ANSWERED
        if not stages or stages[-1] is not handshake.stage:
            stages.append(handshake.stage)
    assert passed == b"stderr of the command"
    assert stages[-1] is SudoStage.STARTED
    assert b"sudo-" not in handshake.stderr


def test_no_prompt_no_question() -> None:
    handshake = SudoHandshake()
    _, start = markers(handshake)
    assert handshake.feed(start + b"x") == b"x"
    assert handshake.stage is SudoStage.STARTED
    assert handshake.feed(start) == start, "what the command says afterwards is its own"


def test_endless_prompts_use_bounded_memory() -> None:
    handshake = SudoHandshake()
    prompt, _ = markers(handshake)
    for _ in range(20):
        handshake.feed(b"x" * 30_000 + prompt)
    assert len(handshake.stderr) <= 1 << 16


def test_a_second_prompt_is_a_refusal() -> None:
    handshake = SudoHandshake()
    prompt, _ = markers(handshake)
    handshake.feed(prompt)
    handshake.stage = SudoStage.ANSWERED
    handshake.feed(b"Sorry, try again.\n" + prompt)
    assert handshake.stage is SudoStage.WRONG
    assert str(handshake.explain_failure(1)) == "sudo: the password was refused"


@pytest.mark.parametrize(
    ("stderr", "status", "reason"),
    [
        (b"bash: line 1: exec: sudo: not found\n", 127, "sudo is not installed"),
        (b"me is not in the sudoers file.\x1b[2J\n\n", 1, "sudo refused: me is not in the sudoers file.·[2J"),
        (b"", 1, "sudo exited before the command started"),
    ],
)
def test_why_it_did_not_start(stderr: bytes, status: int, reason: str) -> None:
    handshake = SudoHandshake()
    handshake.feed(stderr)
    assert str(handshake.explain_failure(status)) == reason


class FakePrompt:
    def __init__(self, answer: str | None) -> None:
        self.answer = answer
        self.asked = 0

    async def __call__(self, question: str) -> str | None:
        self.asked += 1
        await asyncio.sleep(0)
        return self.answer


async def test_the_password_is_requested_once_and_verified_on_one_node() -> None:
    prompt = FakePrompt("secret")
    password = SudoPassword(prompt)
    assert await password.get("a") == "secret"
    others = [asyncio.create_task(password.get(node)) for node in "bcd"]
    await asyncio.sleep(0.01)
    assert not any(other.done() for other in others), "other nodes wait for the verification"
    password.mark_accepted()
    assert await asyncio.gather(*others) == ["secret"] * 3
    assert prompt.asked == 1


async def test_a_refused_password_is_not_sent_to_other_nodes() -> None:
    password = SudoPassword(FakePrompt("tpyo"))
    await password.get("a")
    password.mark_refused("a")
    with pytest.raises(NoPasswordError, match="refused on a, so it was not tried here"):
        await password.get("b")
    with pytest.raises(NoPasswordError):
        await password.get("c")


async def test_a_refusal_after_verification_affects_one_node() -> None:
    password = SudoPassword(FakePrompt("secret"))
    await password.get("a")
    password.mark_accepted()
    await password.get("b")
    password.mark_refused("b")
    assert await password.get("c") == "secret"


async def test_another_node_verifies_if_the_first_is_lost() -> None:
    password = SudoPassword(FakePrompt("secret"))
    await password.get("a")
    password.mark_unverified()
    assert await password.get("b") == "secret"


@pytest.mark.parametrize(("prompt", "reason"), [(None, "no terminal"), (FakePrompt(None), "none was given")])
async def test_no_password_available(prompt: FakePrompt | None, reason: str) -> None:
    password = SudoPassword(prompt)
    for node in "ab":
        with pytest.raises(NoPasswordError, match=reason):
            await password.get(node)
    assert prompt is None or prompt.asked == 1


async def test_a_cancelled_prompt_is_repeated_for_the_next_node() -> None:
    password = SudoPassword(FakePrompt("secret"))
    first = asyncio.create_task(password.get("a"))
    await asyncio.sleep(0)
    first.cancel()
    assert await password.get("b") == "secret"


@pytest.mark.parametrize(("is_right", "hours", "asked"), [(True, 0, 1), (True, 1, 2), (False, 0, 2)])
async def test_the_next_operation_repeats_an_accepted_password_for_a_while(monkeypatch, is_right, hours, asked):
    prompt = SudoPrompt(typed := FakePrompt("secret"))
    await (password := SudoPassword(prompt)).get("a")
    password.mark_accepted() if is_right else password.mark_refused("a")
    later = time.time() + 3600 * hours
    monkeypatch.setattr(time, "time", lambda: later)
    assert (await SudoPassword(prompt).get("b"), typed.asked) == ("secret", asked)


@pytest.mark.parametrize("saved", ["secret\n", "secret\r\n", "secret\nlogin: ann\n"])
async def test_only_the_first_line_of_a_password_reaches_sudo(saved):
    assert await answer_with(saved)("") == "secret"
    assert find_password(Node("a", "a", vars={"ansible_become_password": saved})) == "secret"
