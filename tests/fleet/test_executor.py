"""The executor over this machine, used as `ProcessPoolExecutor` is."""

from __future__ import annotations

import concurrent.futures
import gc
import itertools
import os
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from gridtui import Executor, Fleet
from gridtui.errors import UsageError
from gridtui.fleet import executor
from gridtui.jobs import JobState

from .. import leftovers

pytestmark = pytest.mark.timeout(120)


@pytest.fixture
def inventory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    path = tmp_path / "inventory.yaml"
    path.write_text("all:\n  hosts:\n    here: {ansible_connection: local, gridtui_slots: 64}\n")
    yield path
    left = leftovers.end(tmp_path)
    assert not left, left


def power(base: int, exponent: int = 2) -> int:
    return base**exponent


@pytest.mark.slow
def test_calls_and_their_futures(inventory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(executor, "BATCH_WINDOW", 0.5)  # however busy this machine is
    with Executor(inventory, cpus=0.5) as pool:
        assert list(pool.map(power, range(5), [3] * 5, chunksize=2)) == [0, 1, 8, 27, 64]
        futures = [pool.submit(power, 2, exponent=exponent) for exponent in range(3)]
        assert sorted(future.result() for future in concurrent.futures.as_completed(futures)) == [1, 2, 4]
        assert [str(future.id) for future in futures] == ["2.1", "2.2", "2.3"], "they are one array"
        failing = pool.submit(divmod, 1, 0)
        assert isinstance(failing.exception(), ZeroDivisionError)
        with pytest.raises(UsageError, match="cannot send"):
            pool.submit(print, threading.Lock())
    with pytest.raises(RuntimeError, match="after shutdown"):
        pool.submit(power, 1)


@pytest.mark.slow
@pytest.mark.parametrize(("seconds", "calls", "jobs"), [(0, 2000, range(5, 100)), (1.1, 10, [10])])
def test_short_calls_are_bundled_and_long_ones_are_not(inventory, seconds, calls, jobs):
    inventory.write_text(inventory.read_text().replace("64", "4"))
    with Executor(inventory) as pool:
        found = list(pool.map(lambda item: (time.sleep(seconds), item, os.environ["GRIDTUI_JOB"])[1:], range(calls)))
    assert [item for item, _ in found] == list(range(calls))
    assert len({job for _, job in found}) in jobs


@pytest.mark.slow
@pytest.mark.parametrize(("max_workers", "chunksize", "ahead"), [(None, None, 3), (None, 2, 6), (2, None, 2)])
def test_a_buffer_reads_an_endless_input_step_by_step(inventory, max_workers, chunksize, ahead):
    numbers = itertools.count()
    with Executor(inventory, max_workers=max_workers) as pool:
        results = pool.map(power, numbers, chunksize=chunksize, buffersize=3)
        assert list(itertools.islice(results, 5)) == [0, 1, 4, 9, 16]
        results.close()
        assert next(numbers) == 4 + ahead
        assert list(pool.map(power, range(5), chunksize=chunksize, buffersize=1)) == [0, 1, 4, 9, 16]
        with pytest.raises(ValueError, match="buffersize"):
            pool.map(power, [1], buffersize=0)


def set_base(value):
    global base
    base = value


def add_base(value):
    return base + value


@pytest.mark.slow
def test_a_buffered_map_sees_the_variables_of_its_start(inventory):
    set_base(1)
    with Executor(inventory) as pool:
        results = pool.map(add_base, [0, 0], buffersize=1)
        set_base(100)
        assert list(results) == [1, 1]


@pytest.mark.slow
def test_the_arguments_of_a_process_pool(inventory, monkeypatch):
    monkeypatch.setenv("GRIDTUI_INVENTORY", str(inventory))
    with Executor(2, initializer=set_base, initargs=(100,)) as pool:
        assert list(pool.map(add_base, range(20))) == list(range(100, 120))
        assert pool.submit(add_base, value=1).result() == 101


@pytest.mark.slow
def test_joblib_runs_its_calls_as_jobs(inventory):
    import gridtui.joblib  # noqa: F401
    import joblib

    with joblib.parallel_config("gridtui", inventory=inventory):
        assert joblib.effective_n_jobs(-1) == 64
        assert joblib.Parallel()(joblib.delayed(os.getenv)("GRIDTUI_NODE") for _ in range(3)) == ["here"] * 3
        with pytest.raises(ZeroDivisionError):
            joblib.Parallel(2)(joblib.delayed(divmod)(1, item) for item in range(3))


@pytest.mark.slow
def test_a_closed_executor_is_collected(inventory: Path) -> None:
    with Executor(inventory) as pool:
        assert pool.submit(power, 3).result() == 9
    kept = weakref.ref(pool)
    del pool
    gc.collect()
    assert kept() is None


@pytest.mark.parametrize("options", [{"bundle": 3}, {"function": power}, {"memery": "8G"}])
def test_invalid_options(inventory: Path, options: dict[str, Any]) -> None:
    with Executor(inventory, **options) as pool:
        with pytest.raises((TypeError, UsageError), match=next(iter(options))):
            list(pool.map(power, [1]))
        assert pool.submit(power, 1).exception()


@pytest.mark.slow
def test_cancellation(inventory: Path) -> None:
    pool = Executor(inventory, cpus=0.1)
    with pytest.raises(TimeoutError):
        list(pool.map(time.sleep, [60, 60], timeout=0.5))
    running = pool.submit(time.sleep, 60)
    kept = pool.submit(time.sleep, 2)
    jobs = Fleet.open([inventory]).jobs
    while len(jobs.list(states=[JobState.RUNNING], name="sleep")) < 2 or kept.id is None:
        time.sleep(0.05)
    jobs.drain("here")
    queued = pool.submit(time.sleep, 60)
    assert running.cancel() and running.cancelled()
    assert concurrent.futures.wait([running], 10).done == {running}
    pool.shutdown(cancel_futures=True)
    assert kept.result() is None and queued.cancelled()
    jobs.close()


@pytest.mark.slow
def test_a_program_that_ends_waits_for_its_calls(inventory: Path) -> None:
    program = (
        "import gridtui, sys\n"
        "class Own:\n    def __init__(self, value): self.value = value\n"
        "gridtui.Executor(sys.argv[1]).submit(Own, 7).add_done_callback(lambda future: print(future.result().value))\n"
    )
    done = subprocess.run([sys.executable, "-c", program, inventory], capture_output=True, text=True, env=os.environ)
    assert (done.returncode, done.stdout) == (0, "7\n"), done


@pytest.mark.slow
def test_the_example_of_the_reference(inventory: Path) -> None:
    readme = Path(__file__).parents[2].joinpath("docs/reference/python.md").read_text()
    program = readme.partition("```python\nimport random\n")[2].partition("```")[0]
    environment = os.environ | {"GRIDTUI_INVENTORY": str(inventory)}
    done = subprocess.run(
        [sys.executable, "-c", f"import random\n{program}"], capture_output=True, text=True, env=environment
    )
    assert float(done.stdout) == pytest.approx(3.14, abs=0.01), done


POOL = """
import dataclasses, multiprocessing, sys, gridtui
@dataclasses.dataclass
class Number:
    value: int
def initialise(value):
    global offset
    offset = value
def shift(number):
    return Number(number.value + offset)
def work(method):
    with multiprocessing.get_context(method).Pool(2, initialise, [10]) as pool:
        return pool.map_async(shift, [Number(1), Number(2)]).get(60)
with gridtui.Executor(sys.argv[1]) as executor:
    assert list(executor.map(work, ["fork", "spawn", "forkserver"])) == [[Number(11), Number(12)]] * 3
"""


@pytest.mark.slow
def test_a_function_can_use_a_pool_of_processes(inventory):
    subprocess.run([sys.executable, "-c", POOL, inventory], check=True)
