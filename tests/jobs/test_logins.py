"""Attempts and Python environments after the job login has changed."""

from __future__ import annotations

from typing import Any
from unittest.mock import AsyncMock

import pytest

from gridtui.errors import ConnectError, LoginError, ShellError, SshError
from gridtui.exec import ExecResult, ExecStatus
from gridtui.jobs.engines.channels import JobLogins
from gridtui.jobs.functions.environments import create_environment
from gridtui.jobs.model import AttemptKey, JobId
from gridtui.model import Node
from gridtui.settings import SshSettings
from gridtui.ssh import Completed, refusals

KEY = AttemptKey("0abcdef0", JobId(1), 1)
NODE = Node("n", "n", user="admin", job_user="grid")


def logins(**homes: AttemptKey | SshError | None) -> JobLogins:
    """A login that is not named must not be tried."""

    def connect(node: Node) -> Any:
        if isinstance(found := homes[node.user or ""], SshError):
            raise found
        return AsyncMock(run=AsyncMock(return_value=Completed(0, f"spool:\n{found}\n".encode(), b"")))

    return JobLogins(AsyncMock(return_value=AsyncMock(connect=AsyncMock(side_effect=connect))), SshSettings())


@pytest.mark.parametrize(
    ("homes", "user"),
    [
        ({"grid": KEY}, "grid"),
        ({"grid": None, "admin": KEY}, "admin"),
        ({"grid": LoginError("no such user"), "admin": KEY}, "admin"),
        ({"grid": None, "admin": None, "old": KEY}, "old"),
        ({"grid": None, "admin": LoginError("refused"), "old": refusals.session_error(b"", b"", "n", "n", 1)}, "grid"),
    ],
)
async def test_an_attempt_is_found(homes: dict[str, Any], user: str) -> None:
    logins().remember([Node("n", "n", user="old")])
    logins().remember([NODE])
    assert (await logins(**homes).find(NODE, KEY)).user == user


async def test_an_attempt_is_found_after_ssh_config_has_named_another_user(tmp_path) -> None:
    def configure(user: str) -> Node:
        (tmp_path / user).write_text(f"Host *\n  User {user}\n")
        return Node("n", "n", ssh_options={"config": str(tmp_path / user)})

    logins().remember([configure("old")])
    assert (await logins().find(configure("old"), KEY)).user is None  # it needs no second login
    assert (await logins(old=KEY, **{"": None}).find(configure("new"), KEY)).user == "old"


@pytest.mark.parametrize("error", [ConnectError("no route"), ShellError("timeout")])
async def test_an_attempt_is_not_missing_while_a_login_does_not_answer(error: SshError) -> None:
    with pytest.raises(type(error)):
        await logins(grid=None, admin=error).find(NODE, KEY)


async def test_a_new_login_gets_its_own_environment() -> None:
    made = {"n": ExecResult("n", ExecStatus.OK, 0)}
    foreign = {"n": ExecResult("n", ExecStatus.FAILED, 73)}
    first = await create_environment(AsyncMock(side_effect=[made]), "", "", "queue")
    second = await create_environment(AsyncMock(side_effect=[foreign, made]), "", "", "queue")
    assert second.mount.path == f"{first.mount.path}-2"
