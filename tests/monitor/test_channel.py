"""When a probe channel gives up on a reply. test_monitor.py tests it with a real sshd."""

import asyncio
from contextlib import closing
from unittest.mock import AsyncMock, Mock

import pytest

from gridtui.errors import ProbeError
from gridtui.model import Node, PingMethod
from gridtui.monitor.channel import ProbeBatch, ProbeChannel
from gridtui.settings import Intervals


async def test_a_pause_of_this_process_does_not_count_against_the_node(monkeypatch):
    loop = asyncio.get_running_loop()
    read_clock = loop.time
    watch = Mock(node=Node("web", "192.0.2.1"), method=PingMethod.SSH, logins_pending=False)
    watch.list_ending_metrics.return_value = []
    with closing(ProbeChannel(watch, Intervals(fast=0.05, overdue=2), frozenset(), ProbeBatch())) as channel:
        following = asyncio.create_task(channel.follow(Mock(open=AsyncMock(return_value=Mock()))))
        await asyncio.sleep(0)
        monkeypatch.setattr(loop, "time", lambda: read_clock() + 21)
        await asyncio.sleep(0.1)
        assert not following.done()
        with pytest.raises(ProbeError, match="no sample received"):
            await following
