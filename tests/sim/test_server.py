"""The servers, with the real `ssh` client and strict host keys."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from pathlib import Path

import asyncssh
import pytest

from gridtui import sim

from .conftest import hosts, ssh_words


async def ssh(folder: Path, name: str, command: str, *options: str) -> tuple[int, str, str]:
    process = await asyncio.create_subprocess_exec(
        *ssh_words(folder, name, *options),
        command,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    out, err = await process.communicate()
    assert process.returncode is not None
    return process.returncode, out.decode(), err.decode()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "status", "output"),
    [
        ("true", 0, ""),
        ("false", 1, ""),
        ("hostname", 0, "web01\n"),
        ("echo two  words", 0, "two words\n"),
        ("nproc", 0, "4\n"),
        ("uname -m", 0, "x86_64\n"),
        ("vim /tmp/never; true", 127, ""),
        ("echo $(id)", 127, ""),
        ("echo 'open", 2, ""),
        ("", 0, ""),
    ],
)
async def test_known_and_unknown_commands(tmp_path: Path, command: str, status: int, output: str) -> None:
    async with sim.serve(1, tmp_path, calm=True) as running:
        key = asyncssh.read_private_key(tmp_path / "id_ed25519")
        endpoint = running.hosts[0].endpoint
        async with asyncssh.connect(
            endpoint.host,
            endpoint.port,
            username="sim",
            client_keys=[key],
            known_hosts=str(tmp_path / "known_hosts"),
            config=None,
        ) as connection:
            result = await connection.run(command or " ")
    assert (result.exit_status, result.stdout) == (status, output)
    assert bool(result.stderr) is (status in (2, 127))


@pytest.mark.slow
async def test_the_real_client_logs_in_with_strict_host_keys(tmp_path: Path) -> None:
    async with sim.serve(30, tmp_path) as running:
        names = [profile.name for profile in running.profiles]
        assert len({endpoint["ansible_host"] for endpoint in hosts(tmp_path).values()}) == 30
        status, output, _ = await ssh(tmp_path, names[1], "uptime")
        assert status == 0
        assert "load average" in output
        stranger = next(profile.name for profile in running.profiles if "stranger" in profile.faults)
        impostor = next(profile.name for profile in running.profiles if "impostor" in profile.faults)
        status, _, stderr = await ssh(tmp_path, stranger, "true")
        assert status == 255
        assert "No ED25519 host key is known" in stderr
        status, _, stderr = await ssh(tmp_path, impostor, "true")
        assert status == 255
        assert "IDENTIFICATION HAS CHANGED" in stderr


async def test_only_the_key_and_only_commands(tmp_path: Path) -> None:
    async with sim.serve(1, tmp_path, calm=True):
        other = tmp_path / "other"
        other.write_bytes(asyncssh.generate_private_key("ssh-ed25519").export_private_key("openssh"))
        other.chmod(0o600)
        name = next(iter(hosts(tmp_path)))
        args = [str(other) if word.endswith("id_ed25519") else word for word in ssh_words(tmp_path, name)]
        process = await asyncio.create_subprocess_exec(*args, "true", stderr=asyncio.subprocess.PIPE)
        _, stderr = await process.communicate()
        assert process.returncode == 255
        assert b"Permission denied" in stderr
        # neither a shell without a terminal, nor a subsystem, nor a tunnel into this machine
        values = hosts(tmp_path)[name]
        async with asyncssh.connect(
            values["ansible_host"], values["ansible_port"], username="sim", config=None,
            client_keys=[str(tmp_path / "id_ed25519")], known_hosts=str(tmp_path / "known_hosts"),
        ) as connection:  # fmt: skip
            with pytest.raises(asyncssh.ChannelOpenError):
                await connection.create_session(asyncssh.SSHClientSession)
            with pytest.raises(asyncssh.ChannelOpenError):
                await connection.start_sftp_client()
            with pytest.raises(asyncssh.ChannelOpenError):
                await connection.open_connection(values["ansible_host"], values["ansible_port"])
            with pytest.raises(asyncssh.ChannelListenError):
                await connection.forward_remote_port("127.0.0.1", 0, values["ansible_host"], values["ansible_port"])


@pytest.mark.slow
async def test_the_rebooting_node_returns_with_a_new_boot_id(tmp_path: Path) -> None:
    async with sim.serve(5, tmp_path, cycle=(1.0, 1.0)) as running:
        host = next(host for host in running.hosts if "dies" in host.endpoint.profile.faults)
        steady = running.hosts[0]
        connect = {
            "username": "sim",
            "client_keys": [str(tmp_path / "id_ed25519")],
            "known_hosts": str(tmp_path / "known_hosts"),
            "config": None,
        }

        async def logged_in(command: str) -> tuple[asyncssh.SSHClientConnection, int | None]:
            """Retries if the node goes down before the command exits."""
            async with asyncio.timeout(20):
                while True:
                    with contextlib.suppress(OSError, asyncssh.Error):
                        connection = await asyncssh.connect(host.endpoint.host, host.endpoint.port, **connect)
                        return connection, (await connection.run(command)).exit_status
                    await asyncio.sleep(0.05)

        async def last_boot() -> str:
            """Return the last value before a connection is refused."""
            async with asyncio.timeout(20):
                while True:
                    boot = host.machine.boot_id
                    try:
                        _, writer = await asyncio.open_connection(host.endpoint.host, host.endpoint.port)
                    except ConnectionRefusedError:
                        return boot
                    writer.close()

        async with asyncssh.connect(steady.endpoint.host, steady.endpoint.port, **connect) as other:
            connection, _ = await logged_in("true")
            await connection.wait_closed()  # its connection is dropped when it dies
            first_boot = await last_boot()
            connection, status = await logged_in("uptime")
            connection.close()
            assert status == 0
            assert host.machine.boot_id != first_boot
            assert host.machine.uptime < 10
            assert (await other.run("true")).exit_status == 0, "nobody else noticed"


@pytest.mark.slow
async def test_the_slow_node_answers_late_and_in_order(tmp_path: Path) -> None:
    async with sim.serve(7, tmp_path) as running:
        host = next(host for host in running.hosts if "slow" in host.endpoint.profile.faults)
        async with asyncssh.connect(
            host.endpoint.host, host.endpoint.port, username="sim", config=None,
            client_keys=[str(tmp_path / "id_ed25519")], known_hosts=str(tmp_path / "known_hosts"),
        ) as connection:  # fmt: skip
            start = time.monotonic()
            for _ in range(5):
                assert (await connection.run("echo here")).stdout == "here\n"
            assert time.monotonic() - start > 0.2
            # The reply to the end of the input must not overtake the output.
            host.machine.latency = 0.02
            for _ in range(15):
                results = await asyncio.gather(*(connection.run("echo here", input="x") for _ in range(5)))
                assert {result.stdout for result in results} == {"here\n"}
        # the client's end of input does not cut the answer off
        name = host.endpoint.profile.name
        assert await ssh(tmp_path, name, "hostname") == (0, f"{name}\n", "")


async def test_ports_and_sockets_are_released(tmp_path: Path) -> None:
    before = set(asyncio.all_tasks())
    async with sim.serve(30, tmp_path) as running:
        endpoints = [host.endpoint for host in running.hosts]
    for endpoint in endpoints:
        with contextlib.closing(socket.socket()) as again:
            again.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            again.bind((endpoint.host, endpoint.port))
    assert set(asyncio.all_tasks()) == before


async def test_without_other_loopback_addresses_ports_tell_nodes_apart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from gridtui.sim import server

    real = server._bind

    def only_one(address: str, port: int) -> socket.socket:
        if address != "127.0.0.1":
            raise OSError(99, "Cannot assign requested address")
        return real(address, port)

    monkeypatch.setattr(server, "_bind", only_one)
    async with sim.serve(4, tmp_path, calm=True):
        values = hosts(tmp_path)
        assert {value["ansible_host"] for value in values.values()} == {"127.0.0.1"}
        assert len({value["ansible_port"] for value in values.values()}) == 4
        status, output, _ = await ssh(tmp_path, "db01", "hostname")
        assert (status, output) == (0, "db01\n")
