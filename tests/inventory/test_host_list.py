"""`-i HOST,HOST,`."""

from contextlib import closing
from pathlib import Path

import pytest

from gridtui import inventory
from gridtui.errors import InventoryError, UsageError
from gridtui.fleet import Fleet
from gridtui.inventory.edit import InventoryDraft
from gridtui.inventory.host_list import find_host_list
from gridtui.jobs import JobId, Spec
from gridtui.jobs.queue import Queue
from gridtui.settings import Settings


def load(source):
    return inventory.load(inventory.find([Path(source)]))


@pytest.mark.parametrize(
    ("source", "nodes"),
    [
        ("web1,", [("web1", "web1", None, None)]),
        (" web1 ,, ann@web2:2222", [("web1", "web1", None, None), ("web2", "web2", "ann", 2222)]),
        ("ann@corp.example@192.0.2.1,", [("192.0.2.1", "192.0.2.1", "ann@corp.example", None)]),
        ("[2001:db8::1]:22,::1", [("2001:db8::1", "2001:db8::1", None, 22), ("::1", "::1", None, None)]),
        ("a,a", [("a", "a", None, None)]),
        ("a:1,bo@a:2", [("a-1", "a", None, 1), ("bo-a-2", "a", "bo", 2)]),
    ],
)
def test_hosts(source, nodes):
    assert [(node.name, node.address, node.user, node.port) for node in load(source).nodes.values()] == nodes
    assert load(source).sources == load(source).sources  # and so is the history
    assert load(find_host_list(load(source).sources)).nodes == load(source).nodes


@pytest.mark.parametrize(
    ("source", "message"),
    [
        (",", "the list has no hosts"),
        ("a:0,", "invalid host `a:0`"),
        ("a:ssh,", "invalid host"),
        ("-oProxyCommand=x,", "-oProxyCommand"),
        ("ann:secret@a,", "invalid host"),
        ("web1", "for a host, add a comma: -i web1,"),
    ],
)
def test_invalid_hosts(source, message):
    with pytest.raises(InventoryError, match=message) as error:
        load(source)
    assert "secret" not in str(error.value)


def test_a_file_with_a_comma_is_still_a_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("a,b").write_text("c\n")
    assert list(load("a,b").nodes) == ["c"]


def test_a_list_cannot_be_edited():
    with pytest.raises(UsageError, match="cannot edit the hosts of -i"):
        InventoryDraft(load("a,"))


@pytest.mark.invariant
@pytest.mark.parametrize(("first", "second"), [("a,", "b,"), ("a,", "hosts"), ("hosts", "a,")])
async def test_a_list_never_shares_the_queue(first, second, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "hosts").write_text("a\n")
    one, other = (Fleet(load(source), Settings()).jobs for source in (first, second))
    number = await one.submit(Spec("true"), held=True)
    for attempt in (lambda: other.submit(Spec("true")), other.dispatch):
        with pytest.raises(UsageError, match="the queue has unfinished jobs for"):
            await attempt()
    other.cancel([JobId(number)])
    with one._queue.lease(), pytest.raises(UsageError, match="dispatches for"):
        await other.submit(Spec("true"))
    assert await other.submit(Spec("true")) == number + 1
    with pytest.raises(UsageError, match="cannot retry: the queue has unfinished jobs"):
        other.retry([JobId(number)])
    other.cancel([JobId(number + 1)])
    with pytest.raises(UsageError, match="cannot retry these jobs together"):
        other.retry([JobId(number), JobId(number + 1)])
    assert other.retry([JobId(number)])  # it returns to its own nodes
    with pytest.raises(UsageError, match="cannot dispatch"):
        await other.dispatch()
    one.close()
    other.close()


async def test_two_files_share_the_queue_with_a_warning(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("staging", "production"):
        (tmp_path / name).write_text("a\n")
    (tmp_path / "link").symlink_to("staging")

    async def submit(source):
        with closing(Fleet(load(source), Settings()).jobs) as jobs:
            jobs.on_warning = (warnings := []).append
            await jobs.submit(Spec("true"), held=True)
            return "".join(warnings)

    assert await submit("staging") == await submit("link") == ""
    with Queue.open() as queue:
        with queue.lease():
            for _ in range(2):
                assert f"dispatches for another inventory, {tmp_path}/staging;" in await submit("production")
        assert f"unfinished jobs for another inventory, {tmp_path}/staging;" in await submit("production")
        queue.cancel([JobId(number) for number in range(1, 6)])
    assert await submit("staging") == ""
