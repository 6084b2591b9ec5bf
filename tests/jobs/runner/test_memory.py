"""The memory limit without a cgroup."""

import sys

import pytest

from gridtui.jobs.model import Needs
from gridtui.ssh import quote

from .builders import build_request, plain_launcher
from .conftest import run

FORK = "os.fork(); os.fork()"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "cause"),
    [
        ("[threading.Thread(target=time.sleep, args=[3]).start() for _ in range(64)]", "exit"),
        ("unused = mmap.mmap(-1, 1 << 30, mmap.MAP_PRIVATE)", "exit"),
        (f"shared = b'x' * (100 << 20); {FORK}", "exit"),
        (
            "file = open('f', 'w+b'); file.truncate(1 << 28); mapped = mmap.mmap(file.fileno(), 0); mapped.find(b'x')",
            "exit",
        ),
        (f"{FORK}; own = b'x' * (60 << 20)", "memory"),
        ("os.fork() or os.setsid(); own = b'x' * (100 << 20)", "memory"),
    ],
)
async def test_only_memory_in_use_counts_and_each_page_once(runner, code, cause):
    program = f"import mmap, os, threading, time; {code}; time.sleep({3 if cause == 'exit' else 25})"
    request = build_request(quote(sys.executable, "-c", program), needs=Needs(cpus=0, memory=150 << 20))
    report = await run(runner, request, plain_launcher(request))
    assert (report.cause, report.exit) == (cause, 0 if cause == "exit" else 137), report
