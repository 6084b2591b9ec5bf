"""What the real executor needs below and above it: nodes that answer scripts without SSH, and an `Upkeep`."""

from __future__ import annotations

import re
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

from gridtui.errors import Cause
from gridtui.exec import ExecResult, ExecStatus
from gridtui.exec.sudo import NoPasswordError
from gridtui.playbooks import uses
from gridtui.playbooks.model import PlaybookOutcome, PlaybookResult, PlaybookStatus
from gridtui.sim import chores
from gridtui.sim.file_tree import parse_request

WRONG_PASSWORD = "wrong"
"""sudo takes any other one."""


class FakeMachine:
    uptime = 7200
    full = False
    io300 = 0.0
    deleted_files = frozenset()

    def __init__(self, name, now):
        self.now = now
        volume = SimpleNamespace(mount="/", size=500 << 30, kind="ext4", used=0.8)
        self.profile = SimpleNamespace(
            name=name, index=0, faults=(), hardware=SimpleNamespace(gpus=(), volumes=[volume])
        )
        self.spool = SimpleNamespace(has_unfinished=lambda: False)
        self.playbooks = ["firewall", "ssh"]
        """Those that are applied."""
        self.uses = ""
        """Lines of the script that lists who uses a node."""

    def sessions(self):
        return []

    def gpu_process(self, index):
        return None

    def answer_uninstall(self, verb):
        if verb == "inspect_login":
            return "login ada\nneeds_root 1\n"
        if verb == "inspect_system":
            return "".join(f"playbook {name}\n" for name in self.playbooks)
        return ""


class FakeRunner:
    """Stands for `ScriptRunner`. Scripts need no sudo password, but commands do."""

    def __init__(self, fleet, sudo):
        self._fleet = fleet
        self.sudo = sudo
        self.pool = SimpleNamespace(wake=lambda node: None)

    async def run(self, node, script, *arguments, on_lines=None, **options):
        hostile_user = "ada" + "".join(self._fleet.hostile_text.split()).replace("/", "")
        reply = self._answer_script(self._fleet.get_machine(node.name), script, *arguments)
        output = reply.replace("ada", hostile_user).encode(errors="replace")
        if on_lines:
            on_lines(node.name, "stdout", output.split(b"\n"))
        return ExecResult(node.name, ExecStatus.OK, 0, output)

    def _answer_script(self, machine, script, name="", *arguments):
        if name == "gridtui-uninstall":
            return machine.answer_uninstall(arguments[0])
        if name in ("gridtui-updates", "gridtui-du", "gridtui-users", "gridtui-reboot"):
            return chores.run_script(name.removeprefix("gridtui-"), arguments, machine)
        if nonce := re.search(r"nonce=(\w{16});", script):  # the list of root's containers
            return f"@{nonce[1]} end\n"
        if script == uses.build_script():
            return f"{machine.uses}end\n"
        return ""

    async def execute(self, node, task):
        if task.sudo and (refusal := await self._ask_password(node)):
            return refusal
        if request := parse_request(task.command):
            output = self._fleet.files.answer(node.name, request, task)
        else:
            output = (await self._fleet.services.answer(node.name, task.command, task.sudo)).stdout
        return ExecResult(node.name, ExecStatus.OK, 0, output)

    async def _ask_password(self, node):
        """Return the result of a command that sudo refuses, or None."""
        password = self.sudo.get_password(node)
        try:
            secret = await password.get(node.name)
        except NoPasswordError as error:
            return ExecResult(node.name, ExecStatus.FAILED, error=str(error), cause=error.cause)
        if secret != WRONG_PASSWORD:
            password.mark_accepted()
            return None
        password.mark_refused(node.name)
        error = "sudo: the password was refused"
        return ExecResult(node.name, ExecStatus.FAILED, 1, error=error, cause=Cause.WRONG_SUDO_PASSWORD)


class FakeUpkeep:
    """All nodes are healthy, and every playbook works. It does not end while one of its nodes is `held`."""

    def __init__(self, fleet):
        self._fleet = fleet

    async def list_problems(self, name, *, only_unaccepted, remember):
        return {}

    async def list_unhealthy(self, names):
        return []

    async def examine(self, names):
        return {}

    async def find_dependents(self, nodes):
        return {node.name: set() for node in nodes}

    def close_to_jobs(self, name, why, on_step, stop):
        return nullcontext()

    def drain(self, name, on_step, stop, patience):
        return nullcontext()

    async def run_playbook(self, plan, names, **options):
        fleet = self._fleet
        if plan.check:
            return PlaybookResult("", Path(), {name: PlaybookOutcome(name, PlaybookStatus.CHANGED) for name in names})
        fleet.played.append((plan, tuple(names)))
        if fleet.held.intersection(names):
            await fleet.wait_until_let_go()
        if plan.undo:
            for name in names:
                fleet.get_machine(name).playbooks.remove(plan.playbooks[0].name)
        return PlaybookResult("", Path(), {name: PlaybookOutcome(name, PlaybookStatus.CHANGED) for name in names})
