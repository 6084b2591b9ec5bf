"""Unexpected engine exceptions become EngineError and are reported once."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest

from gridtui.errors import ConnectError, EngineError, StateError
from gridtui.jobs.engines import guarded
from gridtui.jobs.engines.guarded import GuardedEngine
from gridtui.jobs.model import AttemptKey, AttemptReport, JobId, Phase, Spec, StartRequest

KEY = AttemptKey("c0ffee00", JobId(1), 1)
ORDER = StartRequest(KEY, Spec("true"), node="n1")

CALLS: dict[str, Callable[[GuardedEngine], Coroutine[Any, Any, object]]] = {
    "start": lambda engine: engine.start([ORDER]),
    "poll": lambda engine: engine.poll("n1", [KEY]),
    "terminate": lambda engine: engine.terminate("n1", [KEY], grace=1),
    "freeze": lambda engine: engine.freeze("n1", [KEY], True),
    "read": lambda engine: engine.read("n1", KEY, 0, 1),
    "fetch": lambda engine: engine.fetch("n1", KEY, (), Path("into"), Path("log"), 1),
    "remove": lambda engine: engine.remove("n1", [KEY]),
}


class Failing:
    """An engine that raises what it was given."""

    name = "failing"
    self_placing = False

    def __init__(self, *errors: BaseException) -> None:
        self.errors = list(errors)

    def __getattr__(self, name: str) -> Any:
        async def call(*args: object, **options: object) -> object:
            raise self.errors[0] if len(self.errors) == 1 else self.errors.pop(0)

        return call

    def capabilities(self, node: str) -> object:
        raise self.errors[0]

    async def changes(self) -> AsyncIterator[AttemptReport]:
        if self.errors:
            raise self.errors.pop(0)
        yield AttemptReport(KEY, Phase.RUNNING, "n1")


class Bench:
    def __init__(self, *errors: BaseException) -> None:
        self.reported: list[tuple[str | None, str]] = []
        self.engine = GuardedEngine(Failing(*errors), lambda node, text: self.reported.append((node, text)))  # type: ignore[arg-type]


@pytest.mark.parametrize("name", CALLS)
async def test_unexpected_errors_warn_once_per_node(name: str) -> None:
    bench = Bench(KeyError("a \033[2Jkey"))
    for _ in range(3):
        with pytest.raises(EngineError) as caught:
            await CALLS[name](bench.engine)
    [(node, text)] = bench.reported
    assert node == "n1"
    assert text == str(caught.value)
    assert text.startswith(f"the engine failing failed: {name}: KeyError: ")
    assert "\033" not in text


@pytest.mark.parametrize("error", [ConnectError("n1: no answer"), EngineError("it cannot stop jobs")])
async def test_expected_errors_pass_through_without_a_warning(error: Exception) -> None:
    bench = Bench(error)
    for call in CALLS.values():
        with pytest.raises(type(error)) as caught:
            await call(bench.engine)
        assert caught.value is error
    assert not bench.reported


async def test_gridtui_errors_keep_their_message() -> None:
    bench = Bench(StateError("the state folder is full", hint="free some space there"))
    with pytest.raises(EngineError, match="failed: the state folder is full; free some space there"):
        await bench.engine.poll("n1", [])


async def test_failed_queries_return_empty_results() -> None:
    bench = Bench(RuntimeError("no"))
    assert bench.engine.capabilities("n1") is None
    assert await bench.engine.inputs(Spec("true")) == {}
    await bench.engine.close()
    assert [node for node, _ in bench.reported] == ["n1", None, None]


async def test_changes_restarts_after_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(guarded, "RESTART_DELAY", 0.0)
    bench = Bench(RuntimeError("one"), ConnectError("two"), RuntimeError("three"))
    assert [report.key async for report in bench.engine.changes()] == [KEY]
    assert len(bench.reported) == 1


async def test_an_interrupt_passes_through() -> None:
    bench = Bench(KeyboardInterrupt())
    with pytest.raises(KeyboardInterrupt):
        await bench.engine.poll("n1", [])
    assert not bench.reported
