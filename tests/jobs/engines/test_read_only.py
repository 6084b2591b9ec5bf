"""In read-only mode, the engine refuses before it connects, whichever caller has forgotten the gate."""

from __future__ import annotations

import pytest

from gridtui.errors import UsageError
from gridtui.jobs.engines.ssh import SshEngine
from gridtui.jobs.model import AttemptKey, JobId, Spec, StartRequest
from gridtui.model import Node
from gridtui.settings import GuardSettings, Settings

from ..fake_fleet import FakeFleet

KEY = AttemptKey("00000000", JobId(1), 1)


@pytest.mark.invariant
@pytest.mark.parametrize(
    "call",
    [
        lambda engine: engine.poll("here", ()),
        lambda engine: engine.start([StartRequest(KEY, Spec("true"), node="here")]),
        lambda engine: engine.remove("here", [KEY]),
        lambda engine: engine.pin_written("here", KEY, ["result"]),
    ],
)
async def test_the_runner_is_never_called(call, tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    fleet = FakeFleet([], Settings(guard=GuardSettings(read_only=True)))
    fleet.nodes = {"here": Node("here", "localhost", local=True)}
    engine = SshEngine(fleet)
    with pytest.raises(UsageError):
        await call(engine)
    await engine.close()
    assert not (tmp_path / "gridtui/jobs").exists()
