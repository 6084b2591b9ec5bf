"""Copies of the queue. tests/lab/test_handover.py has them on real nodes."""

from contextlib import aclosing

import pytest

from gridtui._base import store
from gridtui.errors import StateError
from gridtui.fleet import Fleet
from gridtui.inventory import from_nodes
from gridtui.jobs import Spec
from gridtui.jobs.queue import Queue
from gridtui.jobs.replicas import Replicas
from gridtui.model import Node
from gridtui.settings import JobSettings, Settings


@pytest.mark.invariant
async def test_a_queue_that_is_deleted_during_a_copy_does_not_replace_its_copies(tmp_path, monkeypatch):
    def delete_and_write(*arguments):
        state.rename(tmp_path / "gone")
        store.ensure_state_dir()
        return write(*arguments)

    state, write = tmp_path / "state", Replicas._write_bundle
    monkeypatch.setenv("XDG_STATE_HOME", str(state))
    monkeypatch.setattr(Replicas, "_write_bundle", delete_and_write)
    monkeypatch.setattr(Replicas, "_update", lambda *_: pytest.fail("sent"))
    fleet = Fleet(from_nodes([Node("nas", "127.0.0.1")]), Settings(jobs=JobSettings(replicas="nas")))
    with Queue.open() as queue:
        queue.submit(Spec("true"))
        async with aclosing(Replicas(fleet, queue, pytest.fail)) as replicas:
            with pytest.raises(StateError, match="was deleted"):
                await replicas.copy()
