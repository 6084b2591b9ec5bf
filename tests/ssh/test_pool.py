"""The pool against real servers: sharing, throttling, back-off, refusals, jump hosts, timeouts and restarts."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

import pytest

from gridtui.errors import ConnectError, ConnectionLost, LoginError, ResolveError, ShellError, SshError
from gridtui.model import Node
from gridtui.settings import SshSettings
from gridtui.ssh import Pool, remote

from .fixtures import MakeSshd
from .openssh import Sshd, keygen
from .test_contract import RecordingReceiver

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("ssh_user")]


async def test_callers_share_one_login(make_sshd: MakeSshd) -> None:
    sshd = make_sshd()
    async with Pool(sshd.settings()) as pool:
        begun = time.monotonic()
        found = await asyncio.gather(*(pool.connect(sshd.node()) for _ in range(10)))
        assert len(set(map(id, found))) == 1
        assert await pool.connect(sshd.node()) is found[0]
        assert 0 < found[0].login_seconds <= time.monotonic() - begun
    assert sshd.logins() == 1


async def test_login_survives_one_cancelled_caller(make_sshd: MakeSshd) -> None:
    sshd = make_sshd()
    async with Pool(sshd.settings()) as pool:
        first, second = (asyncio.create_task(pool.connect(sshd.node())) for _ in range(2))
        await asyncio.sleep(0)
        first.cancel()
        assert (await second).is_open
        with pytest.raises(asyncio.CancelledError):
            await first


async def test_a_cancelled_login_does_not_cancel_the_next_caller(make_sshd: MakeSshd) -> None:
    sshd = make_sshd()
    async with Pool(sshd.settings()) as pool:
        first = asyncio.create_task(pool.connect(sshd.node()))
        await asyncio.sleep(0)
        first.cancel()
        await asyncio.sleep(0)
        assert (await pool.connect(sshd.node())).is_open
        await asyncio.wait([first])
        assert first.cancelled()


async def test_login_is_cancelled_with_its_last_caller(make_sshd: MakeSshd) -> None:
    sshd = make_sshd()
    sshd.freeze()
    async with Pool(sshd.settings()) as pool:
        asking = asyncio.create_task(pool.connect(sshd.node()))
        await asyncio.sleep(0.2)
        asking.cancel()
        with pytest.raises(asyncio.CancelledError):
            await asking
        sshd.thaw()
        assert (await pool.connect(sshd.node())).is_open


async def test_closing_the_pool_ends_logins_in_flight(make_sshd: MakeSshd) -> None:
    sshd = make_sshd()
    sshd.freeze()
    pool = Pool(sshd.settings(connect_timeout=600, login_timeout=600))
    asking = [asyncio.create_task(pool.connect(sshd.node(name))) for name in "abcdefgh"]
    await asyncio.sleep(0.1)
    await pool.close()
    results = await asyncio.gather(*asking, return_exceptions=True)
    assert all(isinstance(result, SshError) for result in results), results
    sshd.thaw()


async def test_a_refused_login_is_not_repeated(make_sshd: MakeSshd, tmp_path: Path) -> None:
    sshd = make_sshd(identity=keygen(tmp_path / "right"))
    wrong = Node("n", sshd.address, port=sshd.port, user=sshd.user, identity=str(keygen(tmp_path / "wrong")))
    async with Pool(sshd.settings()) as pool:
        for _ in range(5):
            with pytest.raises(LoginError, match="permission denied"):
                await pool.connect(wrong)
            pool.wake(wrong)
        assert sshd.log().count("Connection from") == 2, "one to see that it runs, one that was refused"
        sshd.authorize(tmp_path / "wrong")
        pool.forget(wrong)
        assert (await pool.connect(wrong)).is_open


async def test_no_more_sessions_than_the_server_has(make_sshd: MakeSshd, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(remote, "EXTRA_LOGIN_AFTER", 20.0)  # load on this machine must not trigger an extra login
    sshd = make_sshd(options=["MaxSessions 2"])
    async with Pool(sshd.settings()) as pool:
        connection = await pool.connect(sshd.node())
        results = await asyncio.gather(*(connection.run(f"sleep 0.1; echo {number}") for number in range(8)))
        assert [int(done.stdout) for done in results] == list(range(8))
        receiver = RecordingReceiver()
        channel = await connection.open("echo ready; cat", receiver)
        await receiver.until(b"ready")
        results = await asyncio.gather(*(connection.run(f"echo {number}") for number in range(4)))
        assert [int(done.stdout) for done in results] == list(range(4))
        channel.close()
    assert sshd.logins() == 1


async def test_one_session_per_connection_is_enough(make_sshd: MakeSshd) -> None:
    """Simulates the long-lived probe and job runner next to short commands."""
    sshd = make_sshd(options=["MaxSessions 1"])
    ears = [RecordingReceiver(), RecordingReceiver()]
    async with Pool(sshd.settings()) as pool:
        connection = await pool.connect(sshd.node())
        for receiver in ears:
            await connection.open("echo ready; cat", receiver)
            await receiver.until(b"ready")
        results = await asyncio.gather(*(connection.run(f"echo {number}") for number in range(6)))
        assert [int(done.stdout) for done in results] == list(range(6))
        assert sshd.logins() <= 4
        sshd.restart()
        for receiver in ears:
            await asyncio.wait_for(receiver.ended.wait(), 10)
        assert (await (await pool.connect(sshd.node())).run("echo back")).stdout == b"back\n"


async def test_extra_connections_survive_a_lost_one(make_sshd: MakeSshd) -> None:
    sshd = make_sshd(options=["MaxSessions 1"])
    ears = [RecordingReceiver(), RecordingReceiver(), RecordingReceiver()]
    async with Pool(sshd.settings()) as pool:
        connection = await pool.connect(sshd.node())
        for receiver in ears:
            await connection.open("echo ready; cat", receiver)
            await receiver.until(b"ready")
        assert isinstance(connection, remote.RemoteConnection) and connection._other
        connection._other.ssh.abort()
        await asyncio.wait_for(ears[1].ended.wait(), 10)
        assert (await connection.run("echo more")).stdout == b"more\n"
        assert not ears[2].ended.is_set()
    await asyncio.wait_for(ears[2].ended.wait(), 5)


async def test_failed_extra_login_shows_the_fix(make_sshd: MakeSshd) -> None:
    sshd = make_sshd(options=["MaxSessions 1"])
    async with Pool(sshd.settings()) as pool:
        connection = await pool.connect(sshd.node())
        receiver = RecordingReceiver()
        await connection.open("echo ready; cat", receiver)
        await receiver.until(b"ready")
        sshd.authorized_keys.unlink()
        for _ in range(2):
            with pytest.raises(ShellError, match=r"allows no more sessions.*permission denied.*raise MaxSessions"):
                await connection.run("true")
        assert sshd.log().count("Connection from") == 3, "one to see that it runs, and no loop of refused logins"


async def test_a_server_without_sessions_is_a_shell_error(make_sshd: MakeSshd) -> None:
    sshd = make_sshd(options=["MaxSessions 0"])
    async with Pool(sshd.settings()) as pool:
        connection = await pool.connect(sshd.node())
        with pytest.raises(ShellError, match="cannot run commands") as caught:
            await connection.run("true")
    assert caught.value.layer == "shell"


async def test_sessions_that_never_end_are_not_waited_for(make_sshd: MakeSshd) -> None:
    sshd = make_sshd(options=["MaxSessions 1"])
    async with Pool(sshd.settings(sessions=1)) as pool:
        connection = await pool.connect(sshd.node())
        with pytest.raises(ShellError, match="did not end"):
            await connection.run("trap '' TERM; sleep 30", timeout=2)
        with pytest.raises(ShellError, match="still running and hold every session"):
            await connection.run("true", timeout=20)


async def test_many_logins_to_one_address_succeed(make_sshd: MakeSshd) -> None:
    sshd = make_sshd(options=["MaxStartups 2:100:2"])
    async with Pool(sshd.settings(logins_per_host=8)) as pool:
        found = await asyncio.gather(*(pool.connect(sshd.node(f"n{number}")) for number in range(24)))
        assert all(connection.is_open for connection in found)


async def test_a_dead_port_is_refused_and_backs_off(make_sshd: MakeSshd) -> None:
    sshd = make_sshd()
    sshd.stop()
    async with Pool(sshd.settings(backoff=30.0)) as pool:
        with pytest.raises(ConnectError, match=r"connection refused; is sshd running") as caught:
            await pool.connect(sshd.node())
        assert caught.value.layer == "tcp"
        sshd.start()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(pool.connect(sshd.node()), 0.3)
        waiting = asyncio.create_task(pool.connect(sshd.node()))
        await asyncio.sleep(0)
        pool.wake(sshd.node())
        assert (await asyncio.wait_for(waiting, 10)).is_open


async def test_a_restarted_server_is_reached_again(make_sshd: MakeSshd) -> None:
    sshd = make_sshd()
    async with Pool(sshd.settings(backoff=0.1)) as pool:
        first = await pool.connect(sshd.node())
        receiver = RecordingReceiver()
        await first.open("echo ready; cat", receiver)
        await receiver.until(b"ready")
        sshd.restart()
        assert isinstance(await asyncio.wait_for(first.closed(), 10), ConnectionLost)
        await asyncio.wait_for(receiver.ended.wait(), 10)
        assert isinstance(receiver.ends[0], ConnectionLost)
        with pytest.raises(ConnectionLost):
            await first.run("true")
        second = await pool.connect(sshd.node())
        assert second is not first
        assert (await second.run("echo back")).stdout == b"back\n"
        assert isinstance(await first.closed(), ConnectionLost), "what ended by itself keeps its cause"


async def test_a_frozen_server_is_noticed(make_sshd: MakeSshd) -> None:
    sshd = make_sshd()
    async with Pool(sshd.settings(keepalive=0.3)) as pool:
        connection = await pool.connect(sshd.node())
        receiver = RecordingReceiver()
        await connection.open("echo ready; cat", receiver)
        await receiver.until(b"ready")
        running = asyncio.create_task(connection.run("sleep 60"))
        begun = time.monotonic()
        sshd.freeze()
        error = await asyncio.wait_for(connection.closed(), 20)
        assert time.monotonic() - begun > 0.6
        assert "stopped responding (keepalive)" in str(error)
        with pytest.raises(ConnectionLost):
            await running
        await asyncio.wait_for(receiver.ended.wait(), 10)
        assert isinstance(receiver.ends[0], ConnectionLost)
        assert not connection.is_open
        sshd.thaw()


async def test_a_slow_login_shell_is_waited_for(make_sshd: MakeSshd, tmp_path: Path) -> None:
    slow = tmp_path / "slow.sh"
    slow.write_text('#!/bin/sh\nsleep 0.5\neval "$SSH_ORIGINAL_COMMAND"\n')
    slow.chmod(0o755)
    sshd = make_sshd(options=[f"ForceCommand {slow}"])
    async with Pool(sshd.settings()) as pool:
        connection = await pool.connect(sshd.node())
        assert (await connection.run("echo there")).stdout == b"there\n"


async def test_a_hostile_banner_harms_nothing(make_sshd: MakeSshd, tmp_path: Path) -> None:
    (tmp_path / "banner").write_bytes(b"\xff\xfe\x1b]0;owned\x07[red]\x00" * 1000)
    sshd = make_sshd(options=[f"Banner {tmp_path}/banner"])
    stranger = Node("s", sshd.address, port=sshd.port, user=sshd.user, identity=str(keygen(tmp_path / "stranger")))
    async with Pool(sshd.settings()) as pool:
        assert (await pool.connect(sshd.node())).is_open
        with pytest.raises(LoginError) as caught:
            await pool.connect(stranger)
    shown = str(caught.value) + caught.value.evidence.stderr
    assert "owned" in caught.value.evidence.stderr
    assert shown.isprintable()


async def test_nodes_behind_a_jump_host_share_its_connection(make_sshd: MakeSshd) -> None:
    bastion = make_sshd()
    inner = make_sshd()
    both = bastion.known_hosts.read_text() + inner.known_hosts.read_text()
    inner.known_hosts.write_text(both)
    spec = f"{bastion.user}@127.0.0.1:{bastion.port}"
    home = Path(os.environ["HOME"])
    keygen_to_default(bastion, home)
    nodes = [inner.node(f"n{number}", ssh_options={"proxyjump": spec}) for number in range(6)]
    async with Pool(inner.settings()) as pool:
        found = await asyncio.gather(*(pool.connect(node) for node in nodes))
        assert (await pool.locate(nodes[0])).jump
        assert [(await connection.run("echo in")).stdout for connection in found] == [b"in\n"] * 6
        assert (bastion.logins(), inner.logins()) == (1, 6)
        bastion.stop()
        for connection in found:
            assert isinstance(await asyncio.wait_for(connection.closed(), 20), ConnectionLost)
        with pytest.raises(ConnectError, match="jump host"):
            await pool.connect(nodes[0])
        bastion.start()
        for node in nodes:
            pool.forget(node)
        assert (await pool.connect(nodes[0])).is_open


async def test_encrypted_jump_hosts_have_separate_connections(make_sshd: MakeSshd, home: Path) -> None:
    keygen_once(home)
    inner, *gateways = servers = [make_sshd(identity=home / ".ssh" / "id_ed25519") for _ in range(3)]
    inner.known_hosts.write_text("".join(server.known_hosts.read_text() for server in servers))
    async with Pool(inner.settings()) as pool:
        for number, gateway in enumerate(gateways):
            options = {"proxyjump": f"127.0.0.1:{gateway.port}"}
            await pool.connect(inner.node(f"n{number}", ssh_options=options, encrypted=frozenset(["ssh_options"])))
        assert [gateway.logins() for gateway in gateways] == [1, 1]
        options = {"proxyjump": ",".join(f"127.0.0.1:{gateway.port}" for gateway in gateways)}
        await pool.connect(inner.node("both", ssh_options=options, encrypted=frozenset(["ssh_options"])))
        assert [gateway.logins() for gateway in gateways] == [1, 2]


async def test_different_known_hosts_do_not_share_a_jump_host(make_sshd: MakeSshd, home: Path, tmp_path: Path) -> None:
    keygen_once(home)
    bastion, inner = (make_sshd(identity=home / ".ssh" / "id_ed25519") for _ in range(2))
    both = tmp_path / "both"
    one = tmp_path / "one"
    both.write_text(bastion.known_hosts.read_text() + inner.known_hosts.read_text())
    one.write_text(inner.known_hosts.read_text())
    jump = {"proxyjump": f"127.0.0.1:{bastion.port}"}
    trusting = inner.node("a", ssh_options={**jump, "userknownhostsfile": str(both)})
    refusals = []
    async with Pool(SshSettings()) as pool:
        for number in range(3):
            assert (await pool.connect(trusting)).is_open
            strict = inner.node(f"b{number}", ssh_options={**jump, "userknownhostsfile": str(one)})
            with pytest.raises(LoginError, match="not in known_hosts") as caught:
                await pool.connect(strict)
            refusals.append(caught.value.__cause__)
    assert refusals == [refusals[0]] * 3  # one attempt at the gateway, regardless of other nodes behind it


def keygen_to_default(sshd: Sshd, home: Path) -> None:
    """The jump host's login takes the user's default key."""
    sshd.authorize(keygen(home / ".ssh" / "id_ed25519"))


async def test_two_hops(make_sshd: MakeSshd, home: Path) -> None:
    servers = [make_sshd(identity=home / ".ssh" / "id_ed25519") for _ in range(3) if keygen_once(home)]
    servers[2].known_hosts.write_text("".join(sshd.known_hosts.read_text() for sshd in servers))
    spec = ",".join(f"127.0.0.1:{sshd.port}" for sshd in servers[:2])
    async with Pool(servers[2].settings()) as pool:
        connection = await pool.connect(servers[2].node(ssh_options={"proxyjump": spec}))
        assert (await connection.run("echo far")).stdout == b"far\n"
    assert [sshd.logins() for sshd in servers] == [1, 1, 1]


def keygen_once(home: Path) -> bool:
    key = home / ".ssh" / "id_ed25519"
    return key.exists() or bool(keygen(key))


async def test_jump_host_cannot_reach_the_node(make_sshd: MakeSshd, home: Path) -> None:
    keygen_once(home)
    bastion = make_sshd(identity=home / ".ssh" / "id_ed25519")
    closed = make_sshd()
    closed.stop()
    async with Pool(bastion.settings()) as pool:
        node = closed.node("far", ssh_options={"proxyjump": f"127.0.0.1:{bastion.port}"})
        with pytest.raises(ConnectError, match="the jump host cannot reach it"):
            await pool.connect(node)


async def test_waking_a_node_ends_the_pause_of_its_jump_host(make_sshd, home):
    keygen_once(home)
    bastion = make_sshd(identity=home / ".ssh" / "id_ed25519")
    inner = make_sshd()
    inner.known_hosts.write_text(bastion.known_hosts.read_text() + inner.known_hosts.read_text())
    node = inner.node("far", ssh_options={"proxyjump": f"127.0.0.1:{bastion.port}"})
    bastion.stop()
    async with Pool(replace(inner.settings(), backoff=600, backoff_max=600)) as pool:
        with pytest.raises(ConnectError, match="jump host"):
            await pool.connect(node)
        bastion.start()
        pool.wake(node)
        assert (await asyncio.wait_for(pool.connect(node), 30)).is_open


async def test_jump_host_forbids_forwarding(make_sshd: MakeSshd, home: Path) -> None:
    keygen_once(home)
    bastion = make_sshd(identity=home / ".ssh" / "id_ed25519", options=["AllowTcpForwarding no"])
    async with Pool(bastion.settings()) as pool:
        node = replace(bastion.node("far", ssh_options={"proxyjump": f"127.0.0.1:{bastion.port}"}), port=1)
        with pytest.raises(ConnectError, match=r"the jump host does not forward.*AllowTcpForwarding.*`restrict`"):
            await pool.connect(node)


async def test_jump_host_loop_is_reported(home: Path) -> None:
    (home / ".ssh" / "config").write_text("Host a\n ProxyJump b\nHost b\n ProxyJump a\n")
    async with Pool(SshSettings()) as pool:
        with pytest.raises(ResolveError, match="forms a loop"):
            await asyncio.wait_for(pool.connect(Node("a", "a")), 5)


async def test_a_proxy_command_carries_the_login(make_sshd: MakeSshd, tmp_path: Path) -> None:
    sshd = make_sshd()
    relay = tmp_path / "relay.py"
    relay.write_text(RELAY)
    node = sshd.node(ssh_options={"proxycommand": f"{sys.executable} {relay} %h %p 2>/dev/null"})
    async with Pool(sshd.settings()) as pool:
        connection = await pool.connect(node)
        assert (await connection.run("echo through")).stdout == b"through\n"
        assert (await pool.locate(node)).jump


RELAY = """
import os, socket, sys, threading
s = socket.create_connection((sys.argv[1], int(sys.argv[2])))
def up():
    while data := os.read(0, 65536):
        s.sendall(data)
    s.shutdown(socket.SHUT_WR)
threading.Thread(target=up, daemon=True).start()
while data := s.recv(65536):
    os.write(1, data)
"""


async def test_proxy_command_stderr_is_evidence(make_sshd: MakeSshd) -> None:
    sshd = make_sshd()
    node = sshd.node(ssh_options={"proxycommand": "echo 'no way\033[2J in' >&2; exit 1"})
    async with Pool(sshd.settings()) as pool:
        with pytest.raises(SshError, match="no way·") as caught:
            await pool.connect(node)
    assert "ProxyCommand" in caught.value.hint


async def test_ignored_options_are_reported_once(shared: Sshd, home: Path) -> None:
    (home / ".ssh" / "config").write_text("StrictHostKeyChecking no\n")
    notes: list[tuple[str, str]] = []
    settings = SshSettings(known_hosts=str(shared.known_hosts))
    async with Pool(settings, note=lambda *said: notes.append(said)) as pool:
        for name in "abc":
            await pool.connect(shared.node(name))
    assert len(notes) == 1
    assert "is ignored" in notes[0][1]


async def test_local_needs_no_server() -> None:
    async with Pool(SshSettings(config="none")) as pool:
        connection = await pool.connect(Node("me", "me", local=True))
        assert (await connection.run("id -u")).stdout.strip() == str(os.getuid()).encode()


CONTROLLER = """
import asyncio, sys
from pathlib import Path
from gridtui.model import Node
from gridtui.settings import Ssh
from gridtui.ssh import Pool

class Ear:
    def received(self, data): sys.stdout.buffer.write(data); sys.stdout.flush()
    def closed(self, error): pass

async def main(local, port, user, identity, known_hosts):
    pool = Pool(Ssh(config="none", known_hosts=known_hosts))
    node = Node("n", "127.0.0.1", port=int(port), user=user, identity=identity, local=local == "local")
    connection = await pool.connect(node)
    await connection.open("echo $$; while read -r tick; do echo $tick; done", Ear())
    await asyncio.sleep(60)

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.mark.parametrize("transport", ["remote", "local"])
def test_a_killed_controller_leaves_nothing_on_the_node(transport: str, shared: Sshd) -> None:
    node = shared.node()
    controller = subprocess.Popen(
        [
            sys.executable,
            "-c",
            CONTROLLER,
            transport,
            str(shared.port),
            shared.user,
            str(node.identity),
            str(shared.known_hosts),
        ],
        stdout=subprocess.PIPE,
    )
    assert controller.stdout is not None
    loop = int(controller.stdout.readline())
    assert Path(f"/proc/{loop}").exists()
    controller.send_signal(signal.SIGKILL)
    controller.wait()
    controller.stdout.close()
    until = time.monotonic() + 10
    while Path(f"/proc/{loop}").exists() and time.monotonic() < until:
        time.sleep(0.01)
    assert not Path(f"/proc/{loop}").exists()
