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
async def test_a_list_keeps_its_jobs(first, second, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "hosts").write_text("a ansible_host=192.0.2.1\n")
    one, other = (Fleet(load(source), Settings()).jobs for source in (first, second))
    with closing(one), closing(other):
        number = await one.submit(Spec("true"), held=True)
        assert await other.submit(Spec("true"), held=True) == number + 1
        with pytest.raises(UsageError, match="belongs to another inventory") as error:
            await other.wait([JobId(number)])
    assert error.value.hint.endswith(f"{first} job wait {number}")
