"""A connection variable that cannot be evaluated affects only its node, and encrypted values are never revealed."""

from __future__ import annotations

import pytest

from gridtui import inventory
from gridtui.cli.commands.inventory import _list_threshold_errors
from gridtui.errors import UsageError
from gridtui.fleet import Fleet
from gridtui.model import Node
from gridtui.monitor.health.mutes import get_location
from gridtui.monitor.recorder.serialiser import encode_node
from gridtui.settings import SshSettings
from gridtui.ssh import Pool

from ..program import Program

HOSTS = """\
all:
  hosts:
    here: {ansible_connection: local}
    lost: {ansible_host: 127.0.0.1, ansible_port: 1, ansible_user: "{{ nobody }}"}
"""
WHY = (
    "hosts.yaml:4:54: ansible_user of lost cannot be evaluated: `nobody` is not set; set it, or add `| default('...')`"
)


@pytest.mark.parametrize(
    ("words", "status"),
    [
        (("inventory", "list"), 0),
        (("inventory", "list", "--json"), 0),
        (("inventory", "validate"), 1),
        (("check",), 2),
        (("exec", "echo", "it works"), 4),
        (("ping",), 1),
        (("facts",), None),
        (("push", "hosts.yaml", "pushed"), None),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, tuple) else "",
)
def test_all_others_can_be_used(words: tuple[str, ...], status: int | None, program: Program) -> None:
    program.inventory(HOSTS, "hosts.yaml")
    done = program.run("-i", "hosts.yaml", *words)
    assert status in (None, done.status), done
    assert WHY in " ".join((done.stdout + done.stderr).split()), done
    if words[0] == "exec":
        assert "it works" in done.stdout


def test_cron_check_does_not_repeat_errors(program: Program) -> None:
    program.inventory(HOSTS, "hosts.yaml")
    first, second = (program.run("-i", "hosts.yaml", "check", "--changed") for _ in range(2))
    assert "nobody" in first.stdout
    assert (second.out, second.err) == (b"", b"")


SECRET = Node(
    "a",
    "203.0.113.77",
    2222,
    "al1ce",
    labels={"x": "h1dden"},
    encrypted=frozenset({"address", "port", "user", "labels"}),
)


def test_encrypted_values_are_not_stored_or_in_arguments() -> None:
    kept = encode_node(SECRET) + get_location(SECRET)
    assert not any(secret in kept for secret in ("203.0.113.77", "2222", "al1ce", "h1dden"))
    fleet = Fleet(inventory.contents.from_nodes([SECRET]), Fleet.open([], None).settings)
    with pytest.raises(UsageError, match="encrypted"):
        fleet.shell("a")


def test_validate_does_not_quote_an_encrypted_threshold() -> None:
    node = Node("a", "a", thresholds={"h1dden": 5}, encrypted=frozenset({"thresholds"}))
    (error,) = _list_threshold_errors([node])
    assert str(error) == "gridtui_thresholds of a is encrypted, and is invalid"


async def test_encrypted_values_are_in_no_message() -> None:
    # Port 1 of this machine, which nothing listens on.
    node = Node("a", "127.0.0.1", 1, "al1ce", encrypted=frozenset({"address", "user"}))
    async with Pool(SshSettings(config="none")) as pool:
        with pytest.raises(Exception, match="<vault>") as caught:
            await pool.connect(node)
    assert "al1ce" not in str(caught.value)
    assert "127.0.0.1" not in str(caught.value)
