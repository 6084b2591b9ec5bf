"""Measure wall time, CPU and peak memory, and print them relative to another tool (the peer).

Every benchmark compares with a peer in the same run, on the same machine: only the ratios mean anything elsewhere.

    ours = measure.command("gridtui", "check")
    peer = measure.command("clush", "-a", "true")
    measure.table("check, 200 nodes", {"gridtui": ours, "clush": peer}, against="clush")
"""

from __future__ import annotations

import contextlib
import os
import platform
import re
import resource
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any


@dataclass(frozen=True, slots=True)
class Cost:
    """Seconds, seconds, bytes. `cpu` holds user and system time of the process and of the children it waited for."""

    wall: float
    cpu: float
    memory: int
    """Peak resident set: of the largest process of a command, of the whole measuring process so far for `call`.

    Linux carries the parent's high-water mark over exec(2), so it is 0, unknown, for a command that is smaller than
    this process.
    """
    status: int = 0
    """Exit status; minus the signal's number when it was killed."""
    output: str = ""
    """Standard output and standard error together, of a command."""


def command(
    *argv: str | Path,
    env: Mapping[str, str] | None = None,
    cwd: Path | None = None,
    stdin: bytes = b"",
    timeout: float = 300,
    expect: Sequence[int] | None = (0,),
) -> Cost:
    """Run a program to its end. wait4(2) gives the usage of that child alone, its own waited-for children included.

    Raises RuntimeError when the exit status is not in `expect` (None allows any) or the time is up.
    """
    words = [str(word) for word in argv]
    with tempfile.TemporaryFile() as out, tempfile.TemporaryFile() as source:
        source.write(stdin)
        source.seek(0)
        start = time.perf_counter()
        child = subprocess.Popen(
            words,
            stdin=source,
            stdout=out,
            stderr=subprocess.STDOUT,
            cwd=cwd,
            env={**os.environ, **(env or {})},
            start_new_session=True,
        )
        expired = threading.Event()

        def expire() -> None:
            expired.set()
            os.killpg(child.pid, signal.SIGKILL)

        watchdog = threading.Timer(timeout, expire)
        watchdog.start()
        try:
            _, raw, usage = os.wait4(child.pid, 0)
        finally:
            watchdog.cancel()
        wall = time.perf_counter() - start
        child.returncode = status = os.waitstatus_to_exitcode(raw)
        out.seek(0)
        output = out.read().decode("utf-8", "replace")
    if expired.is_set():
        raise RuntimeError(f"{words[0]} did not end within {timeout:g} s\n{output[-2000:]}")
    if expect is not None and status not in expect:
        raise RuntimeError(f"{' '.join(words)[:200]} ended with {status}\n{output[-2000:]}")
    memory = usage.ru_maxrss * 1024
    return Cost(wall, usage.ru_utime + usage.ru_stime, memory if memory > _peak() else 0, status, output)


def call[T](function: Callable[[], T]) -> tuple[T, Cost]:
    """Run `function` in this process: its result, and the CPU of this process and its waited-for children meanwhile."""
    start = time.perf_counter()
    cpu = _cpu()
    result = function()
    return result, Cost(time.perf_counter() - start, _cpu() - cpu, _peak())


async def acall[T](work: Coroutine[Any, Any, T]) -> tuple[T, Cost]:
    """As `call`, for a coroutine in the running loop."""
    start = time.perf_counter()
    cpu = _cpu()
    result = await work
    return result, Cost(time.perf_counter() - start, _cpu() - cpu, _peak())


def process_cpu(pid: int) -> float:
    """Seconds of CPU that a running process has used, its waited-for children included (proc(5), fields 14 to 17)."""
    after_name = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return sum(map(int, after_name[11:15])) / os.sysconf("SC_CLK_TCK")


def process_peak(pid: int) -> int:
    """Return the peak resident set of a running process, in bytes."""
    return int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]) * 1024


def process_family(pid: int) -> list[int]:
    """Return a process and its children."""
    found = [pid]
    for path in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # it has just ended
            if int((path / "stat").read_text().rpartition(")")[2].split()[1]) == pid:
                found.append(int(path.name))
    return found


def median(run: Callable[[], Cost], times: int = 3) -> Cost:
    """Repeat a run and take the medians: single runs vary by 20 %."""
    return median_of([run() for _ in range(times)])


def median_of(costs: Sequence[Cost]) -> Cost:
    """Return the run with the median wall time, with the medians of CPU and memory."""
    costs = sorted(costs, key=lambda cost: cost.wall)
    middle = costs[len(costs) // 2]
    return Cost(
        middle.wall,
        statistics.median(cost.cpu for cost in costs),
        int(statistics.median(cost.memory for cost in costs)),
        middle.status,
        middle.output,
    )


def table(title: str, costs: Mapping[str, Cost], against: str) -> None:
    """Print the costs, each as a ratio to the peer `against`: under 1 is better than the peer."""
    peer = costs[against]
    width = max(len(name) for name in costs)
    print(f"\n{title}")
    print(f"  {'':{width}}  {'wall s':>9} {'ratio':>7}  {'CPU s':>9} {'ratio':>7}  {'MB':>7} {'ratio':>7}")
    for name, cost in costs.items():
        print(
            f"  {name:{width}}  {cost.wall:9.3f} {_ratio(cost.wall, peer.wall)}  "
            f"{cost.cpu:9.3f} {_ratio(cost.cpu, peer.cpu)}"
            + (f"  {cost.memory / 1e6:7.1f} {_ratio(cost.memory, peer.memory)}" if cost.memory else "")
        )
    sys.stdout.flush()


def check_target(text: str, value: float, limit: float, floor: float = 0.0) -> None:
    """Print whether `value` is at most `limit`.

    A limit below the `floor` cannot be met on this machine, and is no target.
    """
    if limit < floor:
        print(f"  floor  {text}: {value:.3g} (the servers alone take {floor:.3g})")
    else:
        print(f"  {'met   ' if value <= limit else 'MISSED'} {text}: {value:.3g} (target: at most {limit:g})")


def interleave(runs: Mapping[str, Callable[[], Cost]], times: int) -> dict[str, Cost]:
    """Take the medians of runs in turn, so that background load affects all equally."""
    rounds = [{name: run() for name, run in runs.items()} for _ in range(times)]
    return {name: median_of([costs[name] for costs in rounds]) for name in runs}


def machine() -> str:
    """Describe this machine in one line."""
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    return (
        f"{os.cpu_count()} CPUs ({model[1] if model else platform.machine()}), "
        f"{platform.system()} {platform.release()}, Python {platform.python_version()}"
    )


def _cpu() -> float:
    used = (resource.getrusage(resource.RUSAGE_SELF), resource.getrusage(resource.RUSAGE_CHILDREN))
    return sum(usage.ru_utime + usage.ru_stime for usage in used)


def _peak() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024


def _ratio(value: float, peer: float) -> str:
    return f"{value / peer:6.2f}x" if peer else f"{'-':>7}"
