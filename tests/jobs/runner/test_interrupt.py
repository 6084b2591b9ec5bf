"""SIGINT reaches a project's program through each login shell. With busybox, perl stands in for GNU env."""

import asyncio
import sys

import pytest

from tests.programs import need

from .builders import build_request, plain_launcher
from .conftest import ended

pytestmark = pytest.mark.slow
CODE = "import time\ntry: print('ready'); time.sleep(600)\nfinally: time.sleep(0.5); print('saved')"


@pytest.mark.parametrize("login", ["bash", "dash", "zsh", "fish", "tcsh"])
async def test_the_program_cleans_up_and_the_loop_around_it_ends(runner, login):
    request = build_request(f'for n in 1 2; do {sys.executable} -c "{CODE}" 2>/dev/null; done', project="/project")
    await runner.start(request, f"{plain_launcher(request)}export SHELL={need(login)}\n", "")
    while b"ready\n" not in await runner.read(request.key, 0, 1000):  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    await runner.interrupt([request.key], 600)
    assert (await ended(runner, request.key)).cause == "cancelled"
    assert await runner.read(request.key, 0, 1000) == b"ready\nsaved\n"
