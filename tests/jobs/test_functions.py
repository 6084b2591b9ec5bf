"""Functions as jobs on the local transport, and untrusted results."""

from __future__ import annotations

import asyncio
import base64
import functools
import gc
import importlib
import io
import os
import pickle
import shutil
import struct
import subprocess
import sys
import threading
import zipfile
from collections import Counter, defaultdict
from collections.abc import AsyncIterator
from dataclasses import dataclass
from enum import Enum
from fractions import Fraction
from pathlib import Path
from typing import Any

import pytest

from gridtui import Fleet
from gridtui.errors import UsageError
from gridtui.jobs import JobId, JobState, Spec
from gridtui.jobs.functions import JobError, RemoteTraceback, on_node, payload, pickling, results
from gridtui.jobs.functions.options import resolve_paths
from tests.programs import need

from .. import leftovers

pytestmark = pytest.mark.timeout(120)


class Colour(Enum):
    RED = 1


@dataclass(frozen=True, slots=True)
class Point:
    x: int
    colour: Colour = Colour.RED


class Slotted:
    __slots__ = ("item",)

    def __init__(self, item: int) -> None:
        self.item = item


class Refused(Exception):
    def __init__(self, item: int) -> None:
        super().__init__(item)
        self.item = item


def inverse(item: int) -> float:
    if item == 3:
        raise Refused(item)
    return 1 / item


@pytest.fixture
async def fleet(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Fleet]:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    need("rsync")
    # Fixed slots make placement independent of this machine's load.
    (tmp_path / "inventory.yaml").write_text(
        "all:\n  hosts:\n    here: {ansible_connection: local, gridtui_slots: 64}\n"
    )
    fleet = Fleet.open([tmp_path / "inventory.yaml"])
    yield fleet
    await fleet.close()
    left = leftovers.end(tmp_path)
    assert not left, left


@pytest.mark.slow
async def test_the_calls_of_an_automatic_bundle_share_no_objects(fleet: Fleet) -> None:
    missing = object()

    def take(first: dict[str, int], default: object, second: dict[str, int]) -> tuple[int, int, bool]:
        return first.pop("scale", 1), second.pop("scale", 1), default is missing

    function = functools.partial(take, {"scale": 10}, missing)
    calls = [(({"scale": 20},), {})] * 9
    futures = [future async for some in fleet.calls.submit_bundled(function, calls, at_once=1) for future in some]
    assert await asyncio.gather(*futures) == [(10, 20, True)] * 9
    assert len({future.id for future in futures}) < 9


@pytest.mark.slow
async def test_arguments_that_cannot_be_copied_give_a_warning(fleet: Fleet, caplog) -> None:
    calls = [(({"library": io},), {})] * 9
    futures = [future async for some in fleet.calls.submit_bundled(len, calls, at_once=1) for future in some]
    assert await asyncio.gather(*futures) == [1] * 9
    [warning] = [warning for warning in caplog.messages if "chunksize=1" in warning]
    assert "'module' object" in warning


async def test_a_map_gives_results_in_the_order_of_its_items(fleet: Fleet) -> None:
    offset = 10

    def moved(point: Point) -> dict[str, object]:
        return {"point": Point(point.x + offset), "words": Counter("aab"), "node": os.environ["GRIDTUI_NODE"]}

    found = await fleet.map(moved, [Point(item) for item in range(5)], bundle=2, cpus=0.5, memory="200M", name="move")
    assert [one["point"] for one in found] == [Point(item) for item in range(10, 15)]
    assert found[0] == {"point": Point(10), "words": Counter(a=2, b=1), "node": "here"}
    assert [(str(job.id), job.name, job.cpus) for job in fleet.jobs.list()] == [
        ("1.1", "move", 0.5),
        ("1.2", "move", 0.5),
        ("1.3", "move", 0.5),
    ]
    assert await fleet.map(inverse, []) == []
    (slotted,) = await fleet.map(Slotted, [7])
    assert (type(slotted), slotted.item) == (Slotted, 7)


async def test_exceptions_propagate(fleet: Fleet) -> None:
    with pytest.raises(Refused) as caught:
        await fleet.map(inverse, [3])
    assert caught.value.item == 3
    assert isinstance(caught.value.__cause__, RemoteTraceback)
    assert "job 1 on here:\nTraceback" in str(caught.value.__cause__) and "in inverse" in str(caught.value.__cause__)
    assert fleet.jobs.node_restrictions() == {}, "it does not count against the node"
    one, zero, three = await fleet.map(inverse, [1, 0, 3], bundle=3, return_exceptions=True)
    assert (one, type(zero), type(three)) == (1.0, ZeroDivisionError, Refused)
    # Another process, or this one after a crash, finds them by the number.
    assert [type(found) for found in await fleet.results(2, return_exceptions=True)] == [
        float,
        ZeroDivisionError,
        Refused,
    ]
    number = await fleet.submit("true")
    with pytest.raises(UsageError, match="is not a function call"):
        await fleet.results(number)


@pytest.mark.slow
async def test_futures(fleet: Fleet, tmp_path: Path) -> None:
    large = await fleet.submit_function(lambda text, times: text * times, "x" * 5_000_000, 2)
    assert await large == "x" * 10_000_000
    gone = await fleet.submit_function(os._exit, 5, retries=0)
    with pytest.raises(JobError, match=r"^job 2 failed on here: exit status 5"):
        await gone
    go = tmp_path / "go"

    def wait(item: int) -> int:
        import time

        while item and not go.exists():
            time.sleep(0.05)
        return item

    first, second, third = await fleet.submit_map(wait, [0, 1, 2], sandbox="plain")
    assert await first == 0
    assert third.cancel()
    go.touch()
    assert await second == 1
    [job] = await fleet.jobs.wait([third.id])
    assert job.state is JobState.CANCELLED


@pytest.mark.slow
async def test_dispatching_ends_with_the_last_call(fleet: Fleet) -> None:
    """Another process may know nodes that this one does not. Calls that come while it ends are still answered."""
    complaints: list[Any] = []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: complaints.append(context))
    async with asyncio.timeout(60):
        assert await fleet.map(inverse, [1]) == [1.0]
        for pause in range(20):
            await asyncio.sleep(pause * 0.005)
            assert await fleet.results(1) == [1.0]
        while fleet.jobs.dispatcher_info():  # noqa: ASYNC110 # there is no event for this
            await asyncio.sleep(0.05)
    fleet.jobs.drain("here")
    (future,) = await fleet.submit_map(inverse, [1])
    await fleet.close()
    with pytest.raises(JobError, match=r"with results\(2\)"):
        await future
    await fleet.submit_map(inverse, [1])
    await fleet.close()
    gc.collect()
    assert not complaints, "a future that is never awaited logs nothing"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"memery": "8G"}, "unknown job field `memery`; did you mean `memory`?"),
        ({"memory": "much"}, "invalid size `much`"),
        ({"array": "1-5"}, "unknown option array"),
        ({"bundle": 0}, "invalid bundle 0"),
    ],
)
async def test_invalid_options(fleet: Fleet, options: dict[str, Any], message: str) -> None:
    with pytest.raises(UsageError, match=message):
        await fleet.map(inverse, [1], **options)


def test_relative_paths_in_options_are_resolved_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    options = {"inputs": ["a", "b:c"], "secret_files": Path(".env"), "requirements": ["numpy"], "outputs": "*.png"}
    assert resolve_paths(options) == {
        "inputs": [f"{tmp_path}/a:a", f"{tmp_path}/b:c"],
        "secret_files": f"{tmp_path}/.env",
        "requirements": ["numpy"],
        "outputs": "*.png",
        "into": f"{tmp_path}/job-{{number}}/{{index}}",
    }


async def test_unpicklable_arguments(fleet: Fleet, tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=r"cannot send item 2 to nodes: .*lock.*; open files, locks"):
        await fleet.map(print, [1, threading.Lock()])
    assert not list((tmp_path / "state/gridtui/functions").iterdir())


# ---- untrusted results ----


def sent(outcome: Any, tmp_path: Path, writer: Any = on_node.ResultPickler) -> list[Any]:
    """Write an outcome as a node does, and read it back."""
    data = io.BytesIO()
    writer(data, 5).dump(("result", outcome))
    (tmp_path / "result").write_bytes(struct.pack("<Q", data.tell()) + data.getvalue())
    return results.read(tmp_path / "log", tmp_path / "result", False)


def test_plain_data_is_read(tmp_path: Path) -> None:
    value = [1.5, "ö", {1: {2, 3}}, defaultdict(list, a=[1]), Fraction(1, 3), 2j, range(3), None]
    assert sent(value, tmp_path) == [value]


class Evil:
    def __reduce__(self) -> Any:
        return os.system, ("touch evil",)


def test_a_node_runs_nothing_here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (found,) = sent(Evil(), tmp_path, pickle.Pickler)
    assert "contains posix.system, which could run code" in str(found.error)
    assert not (tmp_path / "evil").exists()


@pytest.mark.parametrize(
    ("module", "name"),
    [("subprocess", "Popen"), ("gridtui.fleet.interface", "Fleet"), (__name__, "os"), (__name__, "Path")],
)
def test_classes_are_the_callers_own(module: str, name: str) -> None:
    with pytest.raises(JobError, match="which this program does not define"):
        results._restore_instance(module, name, False, ())


@pytest.mark.parametrize("outcome", [5, (), ("result",), ("failed", b""), ("failed", 1, "short", "text")])
def test_an_invalid_record_fails_its_call(tmp_path: Path, outcome: Any) -> None:
    data = pickle.dumps(outcome)
    (tmp_path / "result").write_bytes(struct.pack("<Q", len(data)) + data)
    (found,) = results.read(tmp_path / "log", tmp_path / "result", False)
    assert str(found.error) == "the result is damaged"


@pytest.mark.parametrize("data", [b"", b"abc", bytes(9), struct.pack("<Q", 1 << 63) + b"x"])
def test_a_partial_record_is_ignored(tmp_path: Path, data: bytes) -> None:
    (tmp_path / "result").write_bytes(data)
    assert results.read(tmp_path / "log", tmp_path / "result", False) == []


def test_the_last_result_in_the_output_counts(tmp_path: Path) -> None:
    data = pickle.dumps(("result", 7))
    line = on_node.MARK + base64.b64encode(struct.pack("<Q", len(data)) + data)
    (tmp_path / "log").write_bytes(b"text\n" + on_node.MARK + b"!\n" + b"\n" + line + b"\nlate output\n")
    assert results.read(tmp_path / "log", tmp_path / "none", False) == [7]
    (tmp_path / "log").write_bytes(b"\n" + on_node.MARK + b"!\n")
    with pytest.raises(JobError, match="damaged"):
        results.read(tmp_path / "log", tmp_path / "none", False)


def test_another_python_recompiles_functions(monkeypatch: pytest.MonkeyPatch) -> None:
    """The version in the pickle is patched."""
    factor = 3

    def times(item: int) -> int:
        return item * factor

    def read(function: Any) -> Any:
        data = payload.pack_function(function).data.replace(payload.VERSION.encode(), b"3.99")
        return on_node.PayloadUnpickler(io.BytesIO(data)).load()

    monkeypatch.setitem(on_node.sources, __file__, Path(__file__).read_text())
    assert read(times)(2) == 6
    with pytest.raises(ValueError, match="no source of `<lambda>` in <string>"):
        read(eval("lambda: 1"))


@pytest.mark.slow
def test_another_python_gets_dataclasses_from_their_module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The version in the pickle is patched. The module's other attributes keep the caller's values."""
    (tmp_path / "own_shapes.py").write_text(
        "import dataclasses\nSCALE = 1\n@dataclasses.dataclass\nclass Square:\n    side: int\n"
        "    def scale(self):\n        return self.side * SCALE\ndef measure(side):\n    return Square(side).scale()\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    import own_shapes  # type: ignore[import-not-found]

    try:
        own_shapes.SCALE = 10
        ((_, arguments),) = payload.pack_arguments([payload.pack_calls([((2,), {})])], payload.BLOCK)
        function = payload.build_function_file(payload.pack_function(own_shapes.measure))
    finally:
        del sys.modules["own_shapes"]
    (tmp_path / ".gridtui").mkdir()
    (tmp_path / ".gridtui/run").write_bytes(payload.build_program())
    (tmp_path / ".gridtui/function").write_bytes(function.replace(payload.VERSION.encode(), b"3.99"))
    (tmp_path / ".gridtui/arguments").write_bytes(arguments)
    variables = {"GRIDTUI_JOB": "1", "GRIDTUI_ATTEMPT": "1", "GRIDTUI_NODE": "here"}
    log = tmp_path / "log"
    log.write_bytes(subprocess.check_output([sys.executable, ".gridtui/run"], cwd=tmp_path, env=variables))
    assert results.read(log, tmp_path / "none", False) == [20]
    assert results.read_differences(log).imported_modules == ["own_shapes"]


@pytest.mark.slow
async def test_modules_of_the_callers_own(fleet: Fleet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Code is sent by value. Unpicklable globals, such as a lock, come from an import on the node."""
    (tmp_path / "own_tools.py").write_text(
        "import threading\nLOCK = threading.Lock()\nclass Thing:\n    item = 0\n"
        "def locked(item):\n    with LOCK:\n        thing = Thing()\n        thing.item = item\n        return thing\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    import own_tools  # type: ignore[import-not-found]

    def through_the_module(item: int) -> int:
        import own_tools as again

        return int(own_tools.locked(item).item + again.locked(item).item)

    try:
        assert await fleet.map(through_the_module, [2]) == [4]
        (found,) = await fleet.map(own_tools.locked, [2])
        assert (type(found), found.item) == (own_tools.Thing, 2)
    finally:
        del sys.modules["own_tools"]


def test_a_module_that_is_loaded_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Notebooks reload modules. Without a reload, the version that was loaded is sent."""

    def text() -> str:
        with pickling.send_own_code():
            _, _, sources = pickling.describe_modules()
        return str(sources[str(file)])

    file = tmp_path / "own_changing.py"
    file.write_text("ITEM = 1\n")
    monkeypatch.syspath_prepend(tmp_path)
    import own_changing  # type: ignore[import-not-found]

    try:
        assert text() == "ITEM = 1\n"
        file.write_text("ITEM = 'two'\n")
        assert text() == "ITEM = 1\n"
        importlib.reload(own_changing)
        assert text() == "ITEM = 'two'\n"
    finally:
        del sys.modules["own_changing"]


@pytest.mark.slow
async def test_an_environment_provides_imports(fleet: Fleet, tmp_path: Path) -> None:
    """Uses a local wheel and no index."""
    with zipfile.ZipFile(tmp_path / "gridtui_spell-1.0-py3-none-any.whl", "w") as wheel:
        wheel.writestr("gridtui_spell.py", "WORD = 'abracadabra'\n")
        about = "gridtui_spell-1.0.dist-info/"
        wheel.writestr(f"{about}METADATA", "Metadata-Version: 2.1\nName: gridtui-spell\nVersion: 1.0\n")
        wheel.writestr(f"{about}WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{about}RECORD", "")

    def word(letters: int) -> str:
        import gridtui_spell  # type: ignore[import-not-found]

        return str(gridtui_spell.WORD[:letters])

    with pytest.raises(ModuleNotFoundError, match="gridtui_spell"):
        await fleet.map(word, [4])
    requirements = ["--no-index", f"--find-links {tmp_path}", "gridtui-spell==1.0"]
    both = await asyncio.gather(*(fleet.map(word, [letters], requirements=requirements) for letters in (4, 5)))
    assert both == [["abra"], ["abrac"]]
    found = await fleet.environment(requirements)
    number = await fleet.submit(Spec(f"{found.python} -c 'import gridtui_spell'", where=found.where))
    [job] = await fleet.jobs.wait([JobId(number)])
    assert job.state is JobState.SUCCEEDED
    shutil.rmtree(found.mount.path)
    with pytest.raises(UsageError, match=r"cannot create the Python environment: here: .*No matching distribution"):
        await fleet.map(word, [4], requirements=["--no-index", f"gridtui-spell # {tmp_path}"])
    assert not leftovers.environments(tmp_path)


@pytest.mark.slow
async def test_the_result_of_a_function_that_redirects_its_output_arrives(fleet: Fleet) -> None:
    def silence(item: int) -> int:
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
        return item

    assert await fleet.map(silence, [7]) == [7]


@pytest.mark.slow
async def test_a_function_that_exits_with_0_has_not_succeeded(fleet: Fleet) -> None:
    with pytest.raises(JobError, match=r"^job 1 ended on here: its process exited without a result$"):
        await (await fleet.submit_function(os._exit, 0))
