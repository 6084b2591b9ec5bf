"""How the dashboard notices that a shell in a tmux window has ended."""

import asyncio
import subprocess
import sys
from unittest.mock import Mock

import pytest

from gridtui.tui.kit import tmux


@pytest.mark.skipif(sys.platform != "linux", reason="zombies are recognised only on Linux")
async def test_a_window_has_ended_even_if_tmux_has_not_reaped_its_process():
    has_ended = asyncio.Event()
    with subprocess.Popen(["true"]) as unreaped:  # noqa: ASYNC220 - asyncio would reap it
        tmux.watch_window(Mock(pid=unreaped.pid), has_ended.set)
        await asyncio.wait_for(has_ended.wait(), 10)
