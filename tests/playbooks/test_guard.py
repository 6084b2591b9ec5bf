"""The controller's handling of guard replies, against an in-process SSH server."""

from __future__ import annotations

import asyncio
import contextlib
import shlex
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import asyncssh
import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridtui.model import Node, clean
from gridtui.playbooks import guard
from gridtui.playbooks.guard import ChangeState, GuardAccess, GuardedChange, GuardResult, GuardVerdict
from gridtui.playbooks.model import GuardChanged, GuardState, PlaybookEvent, PlaybookNotice
from gridtui.settings import SshSettings
from gridtui.ssh import preamble

pytestmark = pytest.mark.needs("ssh")

HOST = "127.0.0.1"
Answer = tuple[int, str, str]
"""Exit status, standard output, standard error."""


class FakeNode:
    """A fake node. `answer` receives the guard's arguments and standard input."""

    def __init__(self, folder: Path, answer: Callable[[list[str], str], Answer]) -> None:
        folder.mkdir()
        self.answer = answer
        self.calls: list[list[str]] = []
        self.connections = 0
        self.login = True
        self._key = asyncssh.generate_private_key("ssh-ed25519")
        self._known = folder / "known_hosts"
        self.identity = folder / "key"
        asyncssh.generate_private_key("ssh-ed25519").write_private_key(str(self.identity))
        self.identity.chmod(0o600)
        self._keys = folder / "authorized_keys"
        self._keys.write_bytes(asyncssh.read_private_key(str(self.identity)).export_public_key())
        self._server: asyncssh.SSHAcceptor | None = None
        self.port = 0

    async def start(self) -> None:
        server = self

        class Server(asyncssh.SSHServer):
            def connection_made(self, conn: asyncssh.SSHServerConnection) -> None:
                server.connections += 1

        self._server = await asyncssh.listen(
            HOST,
            self.port,
            server_factory=Server,
            server_host_keys=[self._key],
            authorized_client_keys=str(self._keys),
            process_factory=self._process,
        )
        self.port = self._server.get_port()
        public = self._key.export_public_key().decode().strip()
        self._known.write_text(f"[{HOST}]:{self.port} {public}\n")

    async def stop(self) -> None:
        if self._server:
            self._server.close()
            await self._server.wait_closed()
            self._server = None

    async def _process(self, process: asyncssh.SSHServerProcess[str]) -> None:
        assert process.command
        words = shlex.split(preamble.remove_marker(process.command))
        script = words[2]
        call = words[4:]
        given = await process.stdin.read() if "has_password=1" in script else ""
        self.calls.append(call)
        status, stdout, stderr = self.answer(call, given)
        process.stdout.write(f"{preamble.MARK}\n{stdout}")
        process.stderr.write(f"{preamble.MARK}\n{stderr}")
        process.exit(status)

    @property
    def access(self) -> GuardAccess:
        return GuardAccess(SshSettings(config="none", known_hosts=str(self._known), host_keys="accept-new"))

    @property
    def node(self) -> Node:
        return Node("n1", HOST, port=self.port, user="root", identity=str(self.identity))


@contextlib.asynccontextmanager
async def serve_guard(folder: Path, answer: Callable[[list[str], str], Answer]) -> AsyncIterator[FakeNode]:
    server = FakeNode(folder / "speaker", answer)
    await server.start()
    try:
        yield server
    finally:
        await server.stop()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("answer", "status", "error"),
    [
        ((0, "confirmed r1\n", ""), GuardVerdict.CONFIRMED, ""),
        (
            (3, "", "guard: change r1 (firewall) was rolled back\n"),
            GuardVerdict.ROLLED_BACK,
            "guard: change r1 (firewall) was rolled back",
        ),
        ((4, "", "guard: unknown change r1\n"), GuardVerdict.UNCHANGED, ""),
        ((127, "", f"guard: 1: {guard.GUARD}: not found\n"), GuardVerdict.UNCHANGED, ""),
        ((1, "", f"sudo: {guard.GUARD}: command not found\n"), GuardVerdict.UNCHANGED, ""),
        ((127, "", "guard: 1: sudo: not found\n"), GuardVerdict.FAILED, "guard: 1: sudo: not found"),
        ((1, "", "sudo: a password is required\n"), GuardVerdict.FAILED, "sudo: a password is required"),
        ((1, "", "\x1b[2Jevil\n"), GuardVerdict.FAILED, "·[2Jevil"),
        ((9, "", ""), GuardVerdict.FAILED, "the guard exited with status 9"),
    ],
)
async def test_each_reply_maps_to_a_result(tmp_path: Path, answer: Answer, status: GuardVerdict, error: str) -> None:
    async with serve_guard(tmp_path, lambda words, given: answer) as server:
        found = await guard.settle([server.node], "r1", 5.0, server.access)
    assert found == {"n1": GuardResult("n1", status, error)}
    # A second rollback undoes anything that a slow controller wrote after the first.
    again = [["rollback", "r1", "again"]] if status is GuardVerdict.ROLLED_BACK else []
    assert server.calls == [["confirm", "r1"], *again]
    assert bool(guard.unsettled(found)) == (status not in (GuardVerdict.CONFIRMED, GuardVerdict.UNCHANGED))


async def test_every_call_uses_a_new_login(tmp_path: Path) -> None:
    async with serve_guard(tmp_path, lambda words, given: (0, "", "")) as server:
        await guard.settle([server.node], "r1", 5.0, server.access)
        await guard.confirm([server.node], "r1", server.access)
        found = await guard.rollback([server.node], "r1", server.access)
    assert server.calls == [["confirm", "r1"], ["confirm", "r1"], ["rollback", "r1"], ["status"]]
    assert server.connections == 4
    assert found["n1"].status is GuardVerdict.ROLLED_BACK


@pytest.mark.slow
async def test_a_late_confirmation_repeats_no_rollback(tmp_path: Path) -> None:
    async with serve_guard(tmp_path, lambda words, given: (3, "", "guard: was rolled back")) as server:
        await guard.confirm([server.node], "r1", server.access)
    assert server.calls == [["confirm", "r1"]]


async def test_a_rollback_that_ends_the_login_is_a_lockout(tmp_path: Path) -> None:
    def answer(words: list[str], given: str) -> Answer:
        server._server.close()
        return 0, "", ""

    async with serve_guard(tmp_path, answer) as server:
        result = (await guard.rollback([server.node], "r1", server.access))["n1"]
    assert result.status is GuardVerdict.LOCKED_OUT
    assert result.error.startswith("rolled back, but a new login fails")


@pytest.mark.parametrize(
    ("refused", "tried", "error"),
    [("r2", ["r2"], "edited"), ("r1", ["r2", "r1"], "only a part of the run is rolled back: edited")],
)
async def test_a_refused_part_fails_the_rollback_of_a_run(tmp_path: Path, refused, tried, error) -> None:
    async with serve_guard(tmp_path, lambda words, given: (int(refused in words), "", "edited")) as server:
        results = await guard.confirm_or_roll_back("rollback", [server.node], ["r1", "r2"], server.access, None)
    assert (results["n1"].status, results["n1"].error) == (GuardVerdict.FAILED, error)
    assert [call[1] for call in server.calls if call[0] == "rollback"] == tried


async def test_a_run_is_rolled_back_as_a_whole(tmp_path: Path) -> None:
    async with serve_guard(tmp_path, lambda words, given: (4 if "r3" in words else 0, "", "")) as server:
        results = await guard.confirm_or_roll_back("rollback", [server.node], ["r1", "r2", "r3"], server.access, None)
    assert results["n1"].status is GuardVerdict.ROLLED_BACK
    assert [call[1] for call in server.calls if call[0] == "rollback"] == ["r3", "r2", "r1"]


async def test_a_rollback_names_its_backup(tmp_path: Path) -> None:
    async with serve_guard(tmp_path, lambda words, given: (0, "saved /var/b\nrolled-back r1\n", "")) as server:
        results = await guard.rollback([server.node], "r1", server.access)
    assert results["n1"].backup == "/var/b"


async def test_a_busy_guard_is_retried(tmp_path: Path) -> None:
    answers = iter([(75, "", "guard: another guard is busy\n"), (0, "", "")])
    async with serve_guard(tmp_path, lambda words, given: next(answers)) as server:
        found = await guard.settle([server.node], "r1", 20.0, server.access)
    assert found["n1"].status is GuardVerdict.CONFIRMED
    assert server.connections == 2


@pytest.mark.slow
@pytest.mark.invariant
async def test_a_busy_guard_is_not_a_lockout(tmp_path: Path) -> None:
    async with serve_guard(tmp_path, lambda words, given: (75, "", "guard: another guard is busy\n")) as server:
        found = await guard.settle([server.node], "r1", 0.2, server.access, margin=0.2)
    assert found["n1"] == GuardResult("n1", GuardVerdict.FAILED, "guard: another guard is busy")


@pytest.mark.slow
@pytest.mark.invariant
async def test_a_node_that_returns_has_rolled_back(tmp_path: Path) -> None:
    events: list[PlaybookEvent] = []
    failed = asyncio.Event()

    def listen(progress: PlaybookEvent) -> None:
        events.append(progress)
        failed.set()

    async with serve_guard(tmp_path, lambda words, given: (3, "", "guard: it was rolled back\n")) as server:
        await server.stop()
        settling = asyncio.create_task(guard.settle([server.node], "r1", 1.0, server.access, on_progress=listen))
        await failed.wait()  # the first login
        await server.start()
        found = await settling
    assert found["n1"].status is GuardVerdict.ROLLED_BACK
    first, last, state = events
    assert isinstance(first, PlaybookNotice) and first.alarm and "new login" in first.text
    assert isinstance(last, PlaybookNotice) and last.alarm and "automatically" in last.text
    assert state == GuardChanged("n1", GuardState.ROLLED_BACK)


@pytest.mark.slow
@pytest.mark.invariant
async def test_a_node_that_stays_unreachable_is_locked_out(tmp_path: Path) -> None:
    events: list[PlaybookEvent] = []
    async with serve_guard(tmp_path, lambda words, given: (0, "", "")) as server:
        await server.stop()
        found = await guard.settle([server.node], "r1", 0.3, server.access, on_progress=events.append, margin=0.3)
    assert found["n1"].status is GuardVerdict.LOCKED_OUT
    assert found["n1"].layer == "tcp"
    assert events[-1] == GuardChanged("n1", GuardState.LOCKED_OUT)


@pytest.mark.invariant
async def test_a_changed_host_key_confirms_nothing(tmp_path: Path) -> None:
    async with serve_guard(tmp_path, lambda words, given: (0, "", "")) as server:
        server._known.write_text("")  # new keys are rejected despite accept-new
        found = await guard.settle([server.node], "r1", 0.2, server.access, margin=0.2)
    assert found["n1"].status is GuardVerdict.LOCKED_OUT
    assert found["n1"].layer == "login"
    assert server.calls == []


async def test_the_password_goes_to_sudo_alone(tmp_path: Path) -> None:
    got: list[str] = []

    def answer(words: list[str], given: str) -> Answer:
        got.append(given)
        return 0, "", ""

    async with serve_guard(tmp_path, answer) as server:
        access = GuardAccess(server.access.ssh, "pass word'$1")
        assert "pass word" not in repr(access)
        await guard.settle([server.node], "r1", 5.0, access)
        await guard.settle([server.node], "r1", 5.0, server.access)
    assert got == ["pass word'$1\n", ""]
    assert server.calls == [["confirm", "r1"]] * 2


async def test_status_of_many(tmp_path: Path) -> None:
    text = "r1 firewall confirmed 1795296992 -\nr2 ssh armed 1795297019 41\n"
    async with serve_guard(tmp_path, lambda words, given: (0, text, "")) as server:
        gone = Node("n2", HOST, port=1, user="root", identity=str(server.identity))
        found = await guard.status([server.node, gone], server.access)
    assert found["n1"].changes == (
        GuardedChange("r1", "firewall", ChangeState.CONFIRMED, 1795296992.0),
        GuardedChange("r2", "ssh", ChangeState.ARMED, 1795297019.0, 41.0),
    )
    assert found["n2"].changes == () and found["n2"].layer == "tcp" and found["n2"].error


@pytest.mark.parametrize(
    ("answer", "error"),
    [
        ((127, "", f"sh: {guard.GUARD}: not found\n"), ""),
        ((1, "", "sudo: a password is required\n"), "sudo: a password is required"),
        ((0, "r1 firewall armed 1 \x1b[0m\n", ""), "unexpected reply from the guard: r1 firewall armed 1 ·[0m"),
    ],
)
async def test_status_without_an_answer(tmp_path: Path, answer: Answer, error: str) -> None:
    async with serve_guard(tmp_path, lambda words, given: answer) as server:
        found = await guard.status([server.node], server.access)
    assert (found["n1"].changes, found["n1"].error) == ((), error)


_NAMES = st.from_regex(r"[A-Za-z0-9][A-Za-z0-9._-]{0,20}", fullmatch=True)


@pytest.mark.slow
@given(
    st.lists(
        st.tuples(
            _NAMES, _NAMES, st.sampled_from(ChangeState), st.integers(0, 10**11), st.none() | st.integers(0, 99999)
        )
    )
)
def test_status_lines_are_parsed(changes: list[tuple[str, str, ChangeState, int, int | None]]) -> None:
    lines = [
        f"{run} {name} {state} {time} {'-' if left is None else left}\n" for run, name, state, time, left in changes
    ]
    assert guard.parse("".join(lines)) == tuple(
        GuardedChange(run, name, state, float(time), None if left is None else float(left))
        for run, name, state, time, left in changes
    )


@given(st.text())
def test_any_output_is_parsed_or_rejected(text: str) -> None:
    lines = text.splitlines()
    if all(guard._LINE.fullmatch(line) and line.split()[2] in set(ChangeState) for line in lines):
        assert len(guard.parse(text)) == len(lines)
    else:
        with pytest.raises(ValueError) as caught:
            guard.parse(text)
        assert clean(str(caught.value)) == str(caught.value)
