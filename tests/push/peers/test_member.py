"""Validation of messages from nodes."""

from __future__ import annotations

import asyncio
import subprocess

import pytest

from gridtui.model import Node
from gridtui.push.peers.member import MAX_BURST, RelayMember, load_script, parse_ready
from gridtui.push.peers.payload import RelayError

GOOD = "/tmp/gridtui-peers-a1B2c3D4 198.18.0.11 22 root no 1000 rsync --server -We.LsfxCIvu --timeout=30 . in/"


def test_a_good_line_is_read() -> None:
    seen = parse_ready(GOOD.split())
    assert (seen.directory, seen.address, seen.port, seen.user) == (
        "/tmp/gridtui-peers-a1B2c3D4",
        "198.18.0.11",
        22,
        "root",
    )
    assert (seen.has_data, seen.free) == (False, 1_024_000)
    assert seen.server_command == "rsync --server -We.LsfxCIvu --timeout=30 . in/"


@pytest.mark.parametrize(
    "spoiled",
    [
        "",
        GOOD.replace("/tmp/", "/etc/"),
        GOOD.replace("a1B2c3D4", "../../etc"),
        GOOD.replace("a1B2c3D4", "a1B2c3D4;id"),
        GOOD.replace("198.18.0.11", "*"),
        GOOD.replace("198.18.0.11", 'x",command="id'),
        # ipaddress accepts any text after `%`
        GOOD.replace("198.18.0.11", "fe80::1%eth0"),
        GOOD.replace("198.18.0.11", 'fe80::1%,*",port-forwarding,pty,user-rc,from="*'),
        GOOD.replace(" 22 ", " 0 "),
        GOOD.replace(" 22 ", " 99999 "),
        GOOD.replace(" 22 ", " ٢٢ "),
        GOOD.replace("root", "-oProxyCommand=id"),
        GOOD.replace("root", "a$b"),
        GOOD.replace("1000", "-1"),
        GOOD.replace("1000", "lots"),
        GOOD.replace("--server", "--server --sender"),
        # creating links (l) and writing through them (K)
        GOOD.replace("-We.LsfxCIvu", "-rlKRe.LsfxCIvu"),
        GOOD.replace("-We.LsfxCIvu", "-lKWe.LsfxCIvu"),
        GOOD.replace("-We.LsfxCIvu", "-lKWr.LsfxCIvu"),
        GOOD.replace(". in/", ". in/ ; id"),
        GOOD.replace(". in/", ". /etc/"),
        GOOD.replace("--timeout=30", "--timeout=30 --remove-source-files"),
        GOOD.replace("rsync", "sh"),
    ],
)
def test_an_invalid_ready_message_is_refused(spoiled: str) -> None:
    with pytest.raises(RelayError):
        parse_ready(spoiled.split())


@pytest.mark.parametrize("shell", ["dash", "bash", "busybox"])
def test_every_shell_can_read_the_script(shell: str) -> None:
    words = ["busybox", "sh"] if shell == "busybox" else [shell]
    done = subprocess.run([*words, "-n"], input=load_script().encode(), capture_output=True, check=False)
    assert (done.returncode, done.stderr) == (0, b"")


def test_a_flooding_node_is_dropped() -> None:
    delivered: list[list[str]] = []
    member = RelayMember(Node("n", "n"), 0, lambda _, words: delivered.append(words))
    for _ in range(100):
        member.received(b"have 1\n" * 1000)
    assert len(delivered) < 2 * MAX_BURST
    assert delivered[-1] == ["lost", "too many messages"]
    assert delivered.count(delivered[-1]) == 1


def test_an_overlong_message_drops_the_node_once() -> None:
    delivered: list[list[str]] = []
    member = RelayMember(Node("n", "n"), 0, lambda _, words: delivered.append(words))
    for _ in range(5):
        member.received(b"x" * 10_000)
    assert delivered == [["lost", "message too long"]]


async def test_two_neighbours_at_once_share_one_socket() -> None:
    """sshd would refuse a second socket with the same name, and the link would fail."""
    made: list[str] = []

    class Ssh:
        async def start_unix_server(self, factory: object, path: str, encoding: None) -> object:
            made.append(path)
            await asyncio.sleep(0)
            return object()

    member = RelayMember(Node("n", "n"), 0, lambda *_: None)
    member.ready = parse_ready(GOOD.split())
    member._ssh = Ssh()  # type: ignore[assignment]
    await asyncio.gather(member.forward_agent(), member.forward_agent())
    assert made == [f"{member.ready.directory}/agent"]
