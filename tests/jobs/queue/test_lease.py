"""The dispatcher's lease and wake-up socket, with real processes."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from gridtui.errors import LockedError, StateError
from gridtui.jobs.model import JobId, Spec
from gridtui.jobs.queue import Queue, WakeSocket

ROOT = Path(__file__).parents[3]
DISPATCH = (
    "import pathlib, sys\n"
    "from gridtui.jobs.queue import Queue\n"
    "with Queue.open(pathlib.Path(sys.argv[1])) as queue, queue.lease.hold():\n"
    "    print('held', flush=True)\n"
    "    sys.stdin.read()\n"
)


@pytest.fixture
def queue(tmp_path: Path) -> Iterator[Queue]:
    # The path may exceed the length limit of a socket name.
    folder = tmp_path / ("deep" * 20) / ("er" * 20)
    folder.mkdir(parents=True)
    with Queue.open(folder) as queue:
        yield queue


def folder(queue: Queue) -> Path:
    return queue._directory


@pytest.fixture
def dispatcher(queue: Queue) -> Iterator[subprocess.Popen[bytes]]:
    """Another process that holds the lease until its input ends."""
    words = [sys.executable, "-c", DISPATCH, str(folder(queue))]
    with subprocess.Popen(words, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None and process.stdin is not None
        assert process.stdout.readline() == b"held\n"
        try:
            yield process
        finally:
            process.kill()


def test_other_processes_see_the_lease_holder(queue: Queue, dispatcher: subprocess.Popen[bytes]) -> None:
    holder = queue.dispatcher_info()
    assert holder is not None
    assert (holder.pid, holder.host) == (dispatcher.pid, socket.gethostname())
    assert time.time() - 60 < holder.since <= holder.beat + 1
    with (
        pytest.raises(LockedError, match=rf"another run holds the lock dispatcher \(process {dispatcher.pid}\)"),
        queue.lease.hold(),
    ):
        pass
    assert queue.dispatcher_info() == holder, "the failed attempt changed nothing"


def test_a_dispatcher_that_is_killed_holds_nothing(queue: Queue, dispatcher: subprocess.Popen[bytes]) -> None:
    dispatcher.send_signal(signal.SIGKILL)
    dispatcher.wait()
    assert (folder(queue) / "dispatcher.json").exists()
    assert queue.dispatcher_info() is None
    with queue.lease.hold() as waker:
        assert queue.dispatcher_info().pid == os.getpid()  # type: ignore[union-attr]
        queue.wake()
        assert waker.drain() and not waker.drain()
    assert queue.dispatcher_info() is None and not list(folder(queue).glob("dispatcher.[jw]*"))


def test_a_reused_pid_is_not_the_dispatcher(queue: Queue) -> None:
    with queue.lease.hold():
        path = folder(queue) / "dispatcher.json"
        document = json.loads(path.read_text())
        path.write_text(json.dumps(document | {"born": document["born"] - 1}))
        assert queue.dispatcher_info() is None
        # On another machine only the heartbeat counts.
        path.write_text(json.dumps(document | {"host": "elsewhere", "pid": 1}))
        assert queue.dispatcher_info().host == "elsewhere"  # type: ignore[union-attr]
        os.utime(path, (1, 1))
        assert queue.dispatcher_info() is None
        queue.lease.update_heartbeat()
        assert queue.dispatcher_info() is not None
        path.write_text("[]")
        assert queue.dispatcher_info() is None
        path.write_text("{")
        assert queue.dispatcher_info() is None


async def test_requests_wake_the_dispatcher(queue: Queue) -> None:
    queue.wake()  # no dispatcher
    with queue.lease.hold() as waker:
        assert not await waker.wait(0.01)
        number = queue.submit(Spec("true"))
        assert await waker.wait(10)
        assert not await waker.wait(0.01), "a wake-up is consumed once"
        for change in (queue.requests.hold, queue.requests.release, queue.requests.cancel, queue.requests.retry):
            assert change([JobId(number)]) and waker.drain()
            assert not change([JobId(number)]) or change == queue.requests.retry
            assert not waker.drain(), "nothing changed, nothing to do"
        queue.requests.prioritise([JobId(number)], 5)
        assert waker.drain()
        queue.requests.drain("n1", "why")
        assert waker.drain()
        queue.requests.undrain("n1")
        assert waker.drain()


async def test_wakeups_are_immediate_and_never_block(queue: Queue) -> None:
    with queue.lease.hold() as waker:
        waiting = asyncio.create_task(waker.wait(60))
        await asyncio.sleep(0)
        with Queue.open(folder(queue)) as other:
            other.wake()
        assert await waiting
        for _ in range(5000):  # the socket holds some hundreds
            queue.wake()
        assert await waker.wait(0) and not waker.drain()


def test_the_socket_cannot_be_created(tmp_path: Path) -> None:
    (tmp_path / "dispatcher.wake").mkdir()
    with pytest.raises(StateError, match=r"cannot create .*dispatcher\.wake"):
        WakeSocket(tmp_path)
