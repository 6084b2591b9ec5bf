"""Three simulated nodes that record what they are asked to do. They speak real SSH, and execute nothing."""

from __future__ import annotations

import asyncio
import re
import shlex
import threading
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

from gridtui import sim
from gridtui.errors import Cause
from gridtui.fleet.upkeep import FleetUpkeep
from gridtui.monitor import probes
from gridtui.playbooks import PlaybookOutcome, PlaybookResult, PlaybookStatus
from gridtui.sim import jobs
from gridtui.sim.commands import create_handler
from gridtui.sim.server import SimChannel
from gridtui.ssh import preamble

NAMES = ("web01", "db01", "gpu01")
PASSWORD = "correct-horse-7"

# What a command does, by a pattern for its text and its input. The first match counts.
CHANGES = {
    "refresh": r"set -- gridtui-updates refresh",
    "upgrade": r"set -- gridtui-updates (start|blame)",
    "clean": r"^refusal_status=\d+\nset -- ''",
    "prepare": r"set -- gridtui-uninstall prepare",
    "uninstall": r"set -- gridtui-uninstall remove",
    "suspend": r"set -- sleep (suspend|poweroff)",
    "restart unit": r"set -- restart \S+\.service",
    "restart container": r"; docker restart -- ",
    "write file": r"set -- gridtui-files write",
    "kill": r"set -- TERM \d+",
    "touch": r"^touch done",
    "witness": r"gridtui/witness.*exec cat >>",
}
READS = {
    "list updates": r"set -- gridtui-updates list",
    "follow updates": r"set -- gridtui-updates (plan|wait)|gridtui-updates count",
    "list accounts": r"set -- gridtui-users",
    "measure": r"set -- gridtui-du",
    "read file": r"set -- gridtui-files (open|stat|hash)",
    "plan reboot": r"set -- gridtui-reboot \"",
    "list running containers": r"set -- gridtui-containers",
    "list enabled services": r"set -- gridtui-services",
    "plan clean": r"^refusal_status=\d+\nset -- dry",
    "inspect login": r"set -- gridtui-uninstall inspect_login",
    "inspect system": r"set -- gridtui-uninstall inspect_system",
    "inspect undo": r"preview_undo \"\$@\"",
    "list results": r"set -- gridtui-uninstall list_results",
    "list leftovers": r"set -- gridtui-uninstall list_leftovers",
    "plan sleep": r"set -- inspect ",
    "list uses": r"list_uses \"\$\{1-\}\"; echo end",
    "show unit": r"set -- (list|show \S+) \"",
    "list containers": r"nonce=[0-9a-f]{16};",
    "list container links": r"^systemctl show --state=running",
    "list data mounts": r"^can_hold_data\(\)",
    "list processes": r"@owners",
    "facts": r"@gridtui-facts",
    "list cards": r"ip -o addr",
    "answer": r"\Atrue$",
}
REPLIES = {
    "clean": "/home/sim/.local/state/gridtui\n",
    "plan clean": "/home/sim/.local/state/gridtui\n",
    "inspect login": "login sim\nneeds_root yes\n",
    "plan reboot": "\n== uses\nend\n== end\n",
    "plan sleep": "suspends\n",
    "list container links": "",
    "list enabled services": "",
    "list uses": "end\n",
    "kill": "sent\n",
    **dict.fromkeys(("inspect undo", "list results", "prepare", "uninstall", "list leftovers"), ""),
    **dict.fromkeys(("suspend", "touch", "witness"), ""),
}
"""For what the simulator does not know, or would refuse."""


@dataclass(slots=True)
class Request:
    """Something that a node was asked to do."""

    node: str
    action: str
    text: str = ""
    is_root: bool = False
    is_done: bool = False


class Nodes:
    """The tests' view of the nodes. Their servers run in a thread, so that a command line can have the main one."""

    def __init__(self, simulation: sim.Simulation) -> None:
        self.inventory = simulation.folder.inventory
        self.requests: list[Request] = []
        self.needs_password = False
        self.passwords: list[tuple[str, str]] = []
        """Each password that sudo has read, with its node."""
        self.hangs_in = ""
        """The action that does not end before `release`."""
        self.on_hang: Callable[[], object] = lambda: None
        self.hanging: dict[str, Callable[[], object]] = {}
        self._hosts = {host.endpoint.profile.name: host for host in simulation.hosts}
        self._folder = simulation.folder.path
        self._loop = asyncio.get_running_loop()
        self._asleep: set[str] = set()

    # For tests

    def list_started(self, action: str) -> set[str]:
        return {request.node for request in self.requests if request.action == action}

    def list_done(self, action: str) -> set[str]:
        return {request.node for request in self.requests if request.action == action and request.is_done}

    def list_changes(self) -> list[tuple[str, str]]:
        """All that is not known to be harmless."""
        return [(request.node, request.action) for request in self.requests if request.action not in READS]

    def cut_off(self, names: Collection[str], *, can_wake: bool = False) -> None:
        async def cut() -> None:
            for name in names:
                self._hosts[name].down()
            if can_wake:
                self._asleep.update(names)
            else:
                self._asleep.difference_update(names)

        asyncio.run_coroutine_threadsafe(cut(), self._loop).result()

    def release(self) -> None:
        def finish_all() -> None:
            self.hangs_in = ""
            while self.hanging:
                self.hanging.popitem()[1]()

        self._loop.call_soon_threadsafe(finish_all)

    # On the nodes

    def work(self, request: Request, on_done: Callable[[], object]) -> None:
        def finish() -> None:
            request.is_done = True
            on_done()
            if request.action == "suspend":
                self._hosts[request.node].down()

        self.requests.append(request)
        if request.action == self.hangs_in:
            self.hanging[request.node] = finish
            self.on_hang()
        else:
            finish()

    def accepts(self, name: str, password: str) -> bool:
        self.passwords.append((name, password))
        return password == PASSWORD

    async def watch_power_buttons(self) -> None:
        """The inventory's wake command creates a file for its node."""
        while True:
            await asyncio.sleep(0.02)
            for name in self._asleep & {path.stem for path in self._folder.glob("*.wake")}:
                self._asleep.remove(name)
                self.work(Request(name, "wake"), partial(self._boot, name))

    def _boot(self, name: str) -> None:
        self._booting = self._loop.create_task(self._hosts[name].up())

    async def run_playbook(self, plan, names, *, ask, **_) -> PlaybookResult:
        """Stands in for Ansible, on the controller's loop."""
        outcomes = {}
        for name in names:
            if self.needs_password and not self.accepts(name, await ask("sudo password")):
                outcomes[name] = PlaybookOutcome(name, PlaybookStatus.FAILED, cause=Cause.WRONG_SUDO_PASSWORD)
                continue
            if plan.check:
                outcomes[name] = PlaybookOutcome(name, PlaybookStatus.CHANGED)
                continue
            done: Future[None] = Future()
            request = Request(name, f"playbook {plan.playbooks[0].name}", repr(plan), is_root=True)
            self._loop.call_soon_threadsafe(self.work, request, partial(done.set_result, None))
            await asyncio.wrap_future(done)
            outcomes[name] = PlaybookOutcome(name, PlaybookStatus.CHANGED)
        return PlaybookResult("run", self._folder, outcomes)


class RecordedChannel(SimChannel):
    """One command. It plays sudo, and reads all input before it answers, because most scripts arrive as input."""

    def __init__(self, nodes: Nodes, machine) -> None:
        super().__init__(machine)
        self._nodes = nodes
        self._name = machine.profile.name
        self._command = ""
        self._input = b""
        self._prompt = ""
        """sudo's, while it waits for a password."""
        self._is_root = False

    def exec_requested(self, command: str) -> bool:
        self._command = command
        return True

    def session_started(self) -> None:
        if not preamble.remove_marker(self._command).startswith("exec sudo -S"):
            self._start(self._command)
            return
        self._print_marker(self._command)
        if self._nodes.needs_password:
            self._prompt = re.search(r"sudo-asks-\w+:", self._command)[0]
            self._channel.write_stderr(self._prompt.encode())
        else:
            self._become_root()

    def _print_marker(self, command: str) -> None:
        if preamble.remove_marker(command) != command:
            self._channel.write(f"{preamble.MARK}\n".encode())
            self._channel.write_stderr(f"{preamble.MARK}\n".encode())

    def _become_root(self) -> None:
        self._prompt = ""
        self._is_root = True
        self._channel.write_stderr(re.search(r"sudo-runs-\w+:", self._command)[0].encode())
        script = _decode(shlex.split(self._command)[-2])
        self._start(shlex.split(script)[-1])

    def _start(self, command: str) -> None:
        self._print_marker(command)
        self._command = preamble.remove_marker(command)
        is_runner = jobs.SERVE.fullmatch(self._command)
        if is_runner:
            self._nodes.requests.append(Request(self._name, "run jobs"))
        if is_runner or self._command == probes.COMMAND:  # these answer while their input is open
            self._handler = create_handler(self._command, self._machine)
            self.data_received(b"", None)

    def data_received(self, data: bytes, datatype) -> None:
        if self._handler:
            super().data_received(data, datatype)
        elif not self._prompt:
            self._input += data
        elif self._nodes.accepts(self._name, data.decode().removesuffix("\n")):
            self._become_root()
        else:
            self._channel.write_stderr(f"Sorry, try again.\n{self._prompt}".encode())

    def eof_received(self) -> bool:
        if self._handler:
            return super().eof_received()
        if self._prompt:
            self._send(b"", b"sudo: no password was provided\n", 1)
            return True
        text = f"{_decode(self._command)}\n{self._input.decode(errors='replace')}"
        request = Request(self._name, _name_action(text), text, self._is_root)
        self._nodes.work(request, partial(self._reply, request.action))
        return True

    def signal_received(self, signal: str) -> None:
        self._channel.exit_with_signal(signal)

    def _reply(self, action: str) -> None:
        if action in REPLIES:
            self._send(REPLIES[action].encode(), b"", 0)
        elif action == "inspect system":
            is_undone = self._name in self._nodes.list_done("playbook ssh")
            self._send(b"" if is_undone else b"playbook ssh\n", b"", 0)
        elif action == "list containers":  # sudo lets the login list root's container without a password
            mark = "@" + re.search(r"nonce=([0-9a-f]{16})", self._command)[1]
            container = "0123456789ab\tapp\tapp:1\tUp 5 days\t\n= 0123456789ab false always"
            self._send(f"{mark} docker root 0\n{container}\n{mark} end\n".encode(), b"", 0)
        else:
            handler = create_handler(self._command, self._machine)
            reply = handler.feed(self._input) + handler.end_input()
            # The simulator's login is root, and ours needs sudo.
            reply = reply.replace(b"\nUid=0\n", b"\nUid=1000\n").replace(b"\n0 sim\n", b"\n1000 sim\n")
            self._send(reply, handler.stderr, handler.status)


def _decode(command: str) -> str:
    """Undo the escapes of `ssh.portable`."""
    return re.sub(r"\\0([0-3][0-7]{2})", lambda code: chr(int(code[1], 8)), command.replace(r"\n", "\n"))


def _name_action(text: str) -> str:
    for action, pattern in (CHANGES | READS).items():
        if re.search(pattern, text, re.M):
            return action
    return f"unknown: {text[:300]}"


@contextmanager
def start_nodes(folder: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Nodes]:
    started: Future[Nodes] = Future()
    ended: Future[None] = Future()

    async def serve() -> None:
        async with sim.serve(len(NAMES), folder, calm=True) as simulation:
            nodes = Nodes(simulation)
            buttons = asyncio.create_task(nodes.watch_power_buttons())
            started.set_result(nodes)
            await asyncio.wrap_future(ended)
            buttons.cancel()
        await asyncio.sleep(0)  # lets the sockets close

    thread = threading.Thread(target=lambda: asyncio.run(serve()))
    thread.start()
    try:
        nodes = started.result(timeout=50)
        monkeypatch.setattr("gridtui.sim.server.SimChannel", partial(RecordedChannel, nodes))
        monkeypatch.setattr(FleetUpkeep, "run_playbook", nodes.run_playbook)
        with nodes.inventory.open("a") as inventory:
            inventory.write(f"  vars:\n    gridtui_wake_command: touch {folder}/$GRIDTUI_NODE.wake\n")
        yield nodes
    finally:
        ended.set_result(None)
        thread.join()
