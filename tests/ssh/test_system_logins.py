"""Logins through the system's ssh, and what it shares with the pool.

tests/lab/test_second_factor.py has real second factors.
"""

import asyncio
import contextlib
import re
import shutil
import socket
from dataclasses import replace

import asyncssh
import pytest
from asyncssh.sk_eddsa import _SKEd25519Key

from gridtui._base import lookup
from gridtui.errors import ConnectError, ConnectionLost, LoginError, ShellError
from gridtui.model import Node
from gridtui.ops.forwards import Forwards
from gridtui.ping import resolve_address
from gridtui.settings import SshSettings
from gridtui.ssh import Pool, interactive, keys, multiplexed
from gridtui.ssh.agent import get_unlocked, serve
from gridtui.ssh.masters import ControlMasters
from gridtui.ssh.route import Endpoint, Route
from tests.waiting import async_until

from .openssh import keygen, public

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("ssh_user")]
GRACE_TIME = 5


class Prompt:
    def __init__(self, answer):
        self.answer = answer
        self.questions = []

    async def __call__(self, question):
        self.questions.append(question)
        return self.answer


@pytest.fixture
async def passwords(tmp_path):
    """A server that accepts the password `right`. Yields its settings, two logins and the passwords that it got."""
    tried = []
    connections = []

    class Server(asyncssh.SSHServer):
        def connection_made(self, conn):
            connections.append(conn)

        def password_auth_supported(self):
            return True

        def validate_password(self, username, password):
            tried.append(password)
            return password == "right"

    key = keygen(tmp_path / "host")
    async with asyncssh.listen(
        "127.0.0.1", 0, server_factory=Server, server_host_keys=[key], login_timeout=GRACE_TIME
    ) as server:
        (tmp_path / "known").write_text(f"[127.0.0.1]:{server.get_port()} {public(key)}\n")
        nodes = [Node(user, "127.0.0.1", port=server.get_port(), user=user) for user in ("one", "two")]
        yield SshSettings(config="none", known_hosts=str(tmp_path / "known")), nodes, tried
        for connection in connections:
            connection.abort()
            await connection.wait_closed()


@pytest.mark.parametrize(("answer", "sent"), [("right", ["right"]), ("wrong", ["wrong"]), (None, [])])
async def test_a_host_asks_once_under_all_its_names(passwords, answer, sent):
    settings, (node, _), tried = passwords
    async with Pool(settings, ask := Prompt(answer)) as pool:
        for _ in range(2):
            found = await asyncio.gather(
                *(pool.connect(replace(node, name=name)) for name in "abc"), return_exceptions=True
            )
            assert [isinstance(result, LoginError) for result in found] == [answer != "right"] * 3
    assert tried == sent and len(ask.questions) == 1 and "one@127.0.0.1" in ask.questions[0]


async def test_no_answer_ends_the_questions_until_the_user_retries(passwords):
    settings, nodes, _ = passwords
    async with Pool(settings, ask := Prompt(None)) as pool:
        await asyncio.gather(*map(pool.connect, nodes), return_exceptions=True)
        assert len(ask.questions) == 1
        ask.answer = "right"
        pool.forget(nodes[1])
        assert (await pool.connect(nodes[1])).is_open


async def test_an_answer_after_the_server_has_given_up_is_not_lost(passwords, monkeypatch):
    settings, (node, _), tried = passwords

    async def answer_late(question):
        assert pool.waits_for_user(node)
        await asyncio.sleep(GRACE_TIME + 0.5)
        return await prompt(question)

    monkeypatch.setattr(interactive, "LATE_ANSWER", GRACE_TIME / 2)
    prompt = Prompt("right")
    async with Pool(settings, answer_late) as pool:
        assert (await pool.connect(node)).is_open and not pool.waits_for_user(node)
    assert tried == ["right"] and len(prompt.questions) == 1


async def test_a_question_of_another_process_holds_up_the_login_visibly(passwords):
    settings, (node, _), tried = passwords
    answer = asyncio.Future()
    notes = []
    second = Pool(settings, ask := Prompt("right"), note=lambda node, text: notes.append(text))
    async with Pool(settings, lambda question: answer) as first, second:
        logins = [asyncio.create_task(first.connect(node))]
        await async_until(lambda: first.waits_for_user(node))
        logins.append(asyncio.create_task(second.connect(node)))
        await async_until(lambda: second.waits_for_user(node) and notes)
        answer.set_result("right")
        await asyncio.gather(*logins)
    assert tried == ["right"] and not ask.questions and "answer it there" in notes[0]


async def test_neither_a_password_nor_a_master_proves_that_keys_work(passwords):
    settings, (node, _), _ = passwords
    async with Pool(settings, ask := Prompt("right")) as pool, Pool(settings, ask, fresh=True) as fresh:
        await pool.connect(node)
        with pytest.raises(LoginError):
            await fresh.connect(node)


@pytest.mark.parametrize("option", [{"batchmode": "yes"}, {"preferredauthentications": "publickey"}])
async def test_ssh_config_can_forbid_questions(passwords, option):
    settings, (node, _), _ = passwords
    async with Pool(settings, ask := Prompt("right")) as pool:
        with pytest.raises(LoginError):
            await pool.connect(replace(node, ssh_options=option))
    assert not ask.questions


@pytest.mark.parametrize(
    ("option", "passphrase", "asked"),
    [
        ({}, None, ["password"]),
        ({"batchmode": "yes"}, None, []),
        ({"preferredauthentications": "publickey"}, None, []),
        ({}, "phrase", ["passphrase"]),
        ({"batchmode": "yes"}, "phrase", []),
    ],
)
async def test_ssh_config_also_forbids_questions_with_a_security_key(
    make_sshd, tmp_path, monkeypatch, option, passphrase, asked
):
    monkeypatch.setattr(keys, "sk_available", False)
    key = _SKEd25519Key(b"x" * 32, "ssh:", 1, b"handle")
    path = tmp_path / "sk"
    path.touch(0o600)
    key.write_private_key(path, passphrase=passphrase)
    key.write_public_key(f"{path}.pub")
    sshd = make_sshd(options=["PasswordAuthentication yes"], identity=path if passphrase else None)
    async with Pool(sshd.settings(), ask := Prompt(None)) as pool:
        with pytest.raises(LoginError):
            await pool.connect(replace(sshd.node(ssh_options=option), identity=str(path)))
    assert [re.search("password|passphrase", question)[0] for question in ask.questions] == asked


def test_a_question_names_its_host():
    route = Route("n", Endpoint("far", user="me"))
    assert interactive._word_question(b"Passphrase\n\x1b[2Jfor key: ", route) == "(me@far) Passphrase ·[2Jfor key"


async def test_the_end_of_a_master_is_a_lost_connection(shared):
    with shared.share_master() as master:
        async with Pool(shared.settings()) as pool:
            connection = await pool.connect(shared.node())
            running = asyncio.create_task(connection.run("sleep 5"))
            assert (await connection.run("exit 255")).exit_status == 255
            master.kill()
            with pytest.raises(ConnectionLost):
                await running
            assert isinstance(await connection.closed(), ConnectionLost)


async def test_commands_wait_for_the_sessions_of_a_master(make_sshd, monkeypatch):
    sshd = make_sshd(options=["MaxSessions 2"])
    with sshd.share_master():
        async with Pool(sshd.settings()) as pool:
            connection = await pool.connect(sshd.node())
            found = await asyncio.gather(*(connection.run("sleep 0.2; cat", input=b"%d" % at) for at in range(5)))
            assert [int(done.stdout) for done in found] == list(range(5))
            monkeypatch.setattr(multiplexed, "SESSION_WAIT", 0)
            found = await asyncio.gather(*(connection.run("sleep 2") for _ in range(3)), return_exceptions=True)
            assert sum(isinstance(done, ShellError) for done in found) == 1
    assert sshd.logins() == 1


async def test_nodes_and_ports_are_reached_through_a_master(make_sshd, tmp_path):
    gate = make_sshd()
    inner = make_sshd(identity=gate.identity)
    gate.known_hosts.write_text(gate.known_hosts_line() + inner.known_hosts_line())
    node = inner.node(ssh_options={"proxyjump": f"{gate.user}@{gate.address}:{gate.port}"})
    with gate.share_master():
        async with Pool(gate.settings()) as pool, ControlMasters(gate.settings()) as masters:
            assert (await pool.connect(node)).ssh
            assert (await (await masters.open(node)).run("echo in", timeout=10))[1] == b"in\n"
            forwards = Forwards(lambda: {"gate": gate.node()}, lambda: contextlib.nullcontext(pool), lambda: None)
            forward = await forwards.add("gate", f"0:127.0.0.1:{inner.port}")
            reader, writer = await asyncio.open_connection("127.0.0.1", forward.local_port)
            assert await reader.readexactly(4) == b"SSH-"
            writer.close()
            await forwards.close()
            inner.stop()
            with pytest.raises(ConnectError, match="the jump host cannot reach"):
                await pool.connect(replace(node, name="off"))
    assert gate.logins() == 1


@pytest.mark.parametrize("kind", ["ed25519", "rsa", "ecdsa"])
async def test_one_passphrase_serves_pools_and_the_systems_ssh(make_sshd, tmp_path, kind):
    sshd = make_sshd(identity=keygen(tmp_path / "locked", kind, "phrase"))
    ask = Prompt("phrase")
    async with ControlMasters(sshd.settings(), ask) as masters:
        assert (await (await masters.open(sshd.node())).run("echo in", timeout=10))[1] == b"in\n"
    async with Pool(sshd.settings(), ask) as pool:
        await pool.connect(sshd.node())
    assert len(ask.questions) == 1


async def test_the_lent_keys_join_those_of_the_users_agent(tmp_path, agent):
    theirs = agent
    ask = Prompt("")
    theirs.add(keygen(tmp_path / "theirs"))
    get_unlocked(ask)[b""] = asyncssh.generate_private_key("ssh-ed25519")
    async with serve(ask, str(theirs.socket)) as path, asyncssh.connect_agent(path) as client:
        lent = await client.get_keys()
        assert [key.get_comment() for key in lent] == ["gridtui", "theirs"]
        assert all([await key.sign_async(b"text") for key in lent])


async def test_the_systems_ssh_reads_the_files_in_home(shared, home):
    shutil.copy(shared.known_hosts, home / ".ssh/known_hosts")
    shutil.copy(shared.identity, home / ".ssh/id_ed25519")
    async with ControlMasters(SshSettings()) as masters:
        await masters.open(replace(shared.node(), identity=None))


async def test_a_dead_address_does_not_hide_a_working_one(shared, monkeypatch):
    with (
        socket.create_server(("127.0.0.2", shared.port), backlog=0) as dead,
        socket.create_connection(dead.getsockname()),
    ):

        async def resolve(host, port, family=0):  # a full queue drops packets
            return [lookup.ResolvedAddress(socket.AF_INET, (name, port)) for name in ("127.0.0.2", "127.0.0.1")]

        monkeypatch.setattr(lookup, "resolve_host", resolve)
        assert (await resolve_address("both", port=shared.port))[0] == "127.0.0.1"
        async with Pool(shared.settings()) as pool:
            assert (await pool.connect(shared.node())).login_seconds < 4


async def test_a_master_that_is_opened_later_ends_a_rejection(make_sshd):
    gate = make_sshd(options=["PasswordAuthentication yes"])
    inner = make_sshd()
    gate.known_hosts.write_text(gate.known_hosts_line() + inner.known_hosts_line())
    node = inner.node(ssh_options={"proxyjump": f"{gate.user}@{gate.address}:{gate.port}"})  # the hop has no key
    async with Pool(gate.settings()) as pool:
        with pytest.raises(LoginError, match="open a master: ssh -fNM"):
            await pool.connect(node)
        with gate.share_master():
            assert (await pool.connect(node)).is_open
