"""A sudo prompt that arrives before `open` returns must not be lost."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any, cast

import pytest

from gridtui.exec import ExecPlan, ExecRun, ExecStatus, Task
from gridtui.inventory.become import SudoPrompt
from gridtui.model import Node
from gridtui.settings import SshSettings
from gridtui.ssh import Channel, Connection, Pool, Receiver

SUDO = """#!/bin/sh
printf %s "$3" >&2
IFS= read -r password
[ "$password" = secret ] || { echo "not in the sudoers file" >&2; exit 1; }
shift 4
exec "$@"
"""


class Late:
    """A connection whose `open` returns only after output on standard error."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def __getattr__(self, name: str) -> Any:
        return getattr(self._connection, name)

    async def open(self, command: str, receiver: Receiver) -> Channel:
        spoke = asyncio.Event()
        hear = cast(Any, receiver).received_stderr

        def received_stderr(data: bytes) -> None:
            hear(data)
            spoke.set()

        cast(Any, receiver).received_stderr = received_stderr
        channel = await self._connection.open(command, receiver)
        await spoke.wait()
        await asyncio.sleep(0.05)  # let the resulting tasks run
        return channel


class LatePool:
    def __init__(self, pool: Pool) -> None:
        self._pool = pool

    def __getattr__(self, name: str) -> Any:
        return getattr(self._pool, name)

    async def connect(self, node: Node) -> Late:
        return Late(await self._pool.connect(node))


@pytest.mark.parametrize(
    ("password", "ending", "error"),
    [("secret", ExecStatus.OK, ""), ("wrong", ExecStatus.FAILED, "sudo refused: not in the sudoers file")],
)
async def test_the_password_arrives(
    password: str, ending: ExecStatus, error: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = tmp_path / "sudo"
    program.write_text(SUDO)
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    monkeypatch.setenv("SHELL", "/bin/sh")

    async def ask(question: str) -> str | None:
        return password

    async with Pool(SshSettings()) as pool:
        task = Task("echo well", sudo=True, timeout=10)
        run = ExecRun(task, [Node("here", "here", local=True)], cast(Pool, LatePool(pool)), ExecPlan(), ask=ask)
        outcome = (await run.finish())["here"]
    assert (outcome.status, outcome.error) == (ending, error)
    assert outcome.stdout == (b"well\n" if ending is ExecStatus.OK else b"")


async def test_the_input_arrives_where_no_password_is_asked_for(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = tmp_path / "sudo"
    program.write_text('#!/bin/sh\nshift 4\nexec "$@"\n')
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    monkeypatch.setenv("SHELL", "/bin/sh")
    async with Pool(SshSettings()) as pool:
        task = Task("echo well; cat", b"input\n", sudo=True, timeout=10)
        run = ExecRun(task, [Node("here", "here", local=True)], cast(Pool, LatePool(pool)), ExecPlan())
        outcome = (await run.finish())["here"]
    assert (outcome.status, outcome.stdout) == (ExecStatus.OK, b"well\ninput\n")


RETRYING_SUDO = """#!/bin/sh
for _ in $TRIES; do
    printf %s "$3" >&2
    IFS= read -r password || exit
    echo "$password" >>"$0.log"
    [ "$password" != secret ] || { shift 4 && exec "$@"; }
    echo 'Sorry, try again.' >&2
    sleep 0.05
done
exit 1
"""


@pytest.mark.parametrize(
    ("tries", "typed", "tried"),
    [
        ("1 2 3", ["a", "b", "secret"], ["a", "b", *["secret"] * 3]),
        ("1 2 3 4", ["a", "b", "c", "secret"], ["a", "b", "c"]),
        ("1 2 3", ["a", None], ["a"]),
        ("1", ["a", "secret"], ["a"]),
    ],
)
async def test_typos_stay_on_one_node(tries, typed, tried, tmp_path, monkeypatch):
    (program := tmp_path / "sudo").write_text(RETRYING_SUDO.replace("$TRIES", tries))
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    monkeypatch.delenv("SHELL", raising=False)  # as in a container
    answers = iter(typed)

    async def ask(question):
        return next(answers)

    async with Pool(SshSettings()) as pool:
        nodes = [Node(name, name, local=True) for name in "xyz"]
        results = await ExecRun(Task("true", sudo=True), nodes, pool, ExecPlan(), ask=SudoPrompt(ask)).finish()
    assert (tmp_path / "sudo.log").read_text().split() == tried
    assert all(result.ok if "secret" in tried else "refused" in result.error for result in results.values())
