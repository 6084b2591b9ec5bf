"""How a user starts something from each front end, and what comes back."""

from __future__ import annotations

import asyncio
import inspect
import io
import logging
import signal
import threading
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest
from textual import events
from textual.keys import _character_to_key
from textual.pilot import Pilot

import gridtui
from gridtui._base.fanout import Stop
from gridtui.cli import prompts
from gridtui.cli.main import main
from gridtui.errors import Cause, UsageError
from gridtui.fleet import Fleet
from gridtui.fleet.core import FleetCore
from gridtui.settings import load
from gridtui.tui.app import Dashboard
from gridtui.tui.kit.dialogs import ConfirmScreen, SecretScreen
from tests.waiting import async_until

from .nodes import NAMES, Nodes

LAST = NAMES[-1]
"""The node that becomes unreachable, and the one for what works on a single node."""
REFUSAL = "cannot change nodes in read-only mode"
AUDIT_WARNING = "change missing from the audit log"


class Condition(Enum):
    READ_ONLY = "read-only"
    DRY_RUN = "dry run"
    PASSWORD = "password sudo"
    WRONG_PASSWORD = "wrong password"
    UNREACHABLE = "unreachable node"
    CTRL_C = "Ctrl-C"
    UNWRITABLE_LOG = "unwritable audit log"


@dataclass(slots=True)
class Run:
    """One call of the executor or of an engine, seen from outside."""

    stop: Stop | None
    outcomes: Mapping[str, Any] = field(default_factory=dict)
    has_ended: bool = False


@dataclass(slots=True)
class Scene:
    """One test: what the user does, and what the front end has said."""

    nodes: Nodes
    folder: Path
    monkeypatch: pytest.MonkeyPatch
    targets: tuple[str, ...]
    is_dry_run: bool = False
    password: str | None = None
    prepare: Callable[[], object] = lambda: None
    """Called just before the user's last key."""
    press_ctrl_c: Callable[[], object] = lambda: signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    runs: list[Run] = field(default_factory=list)
    questions: int = 0
    """How often the user was asked for the password."""
    text: str = ""
    exit_status: int | None = None
    results: gridtui.Results | None = None
    is_interrupted: bool = False

    @property
    def settings(self) -> Path:
        return self.folder / "settings.toml"

    @property
    def outcomes(self) -> dict[str, Any]:
        return {name: outcome for run in self.runs for name, outcome in run.outcomes.items()}

    @property
    def causes(self) -> dict[str, Cause | None]:
        """None means that all went well on the node."""
        return {name: outcome.cause for name, outcome in self.outcomes.items()}

    async def type_password(self, question: str, **_: object) -> str | None:
        self.questions += 1
        return self.password


class Way:
    """How one front end starts an operation. It uses sudo wherever that is optional."""

    front_end: str
    on_one_node = False
    has_dry_run = False
    prompts = True
    """Whether it asks for the password, and does not take it as an argument."""

    def can_have(self, condition: Condition) -> bool:
        return condition is not Condition.DRY_RUN or self.has_dry_run

    def start(self, scene: Scene) -> None:
        raise NotImplementedError


class Command(Way):
    """`gridtui LINE`, in this process. NODES stands for the selection."""

    front_end = "cli"

    def __init__(self, line: str, *, dry_run: bool = False, unreachable_status: int = 4) -> None:
        self._line = line
        self.has_dry_run = dry_run
        self.unreachable_status = unreachable_status
        """As the command's help has it."""

    def start(self, scene: Scene) -> None:
        scene.monkeypatch.setattr(prompts, "has_terminal", lambda: True)
        scene.monkeypatch.setattr(prompts, "read_secret", scene.type_password)
        words = self._line.replace("NODES", ",".join(scene.targets)).split()
        if scene.is_dry_run:
            words.append("--dry-run")
        terminal = io.TextIOWrapper(io.BytesIO(), "utf-8", write_through=True)
        on_terminate = signal.getsignal(signal.SIGTERM)
        scene.prepare()
        try:
            with redirect_stdout(terminal), redirect_stderr(terminal):
                scene.exit_status = main(["-i", str(scene.nodes.inventory), "-c", str(scene.settings), *words])
        finally:
            signal.signal(signal.SIGTERM, on_terminate)
        scene.text = terminal.buffer.getvalue().decode()


class Method(Way):
    """A method of the node groups of `gridtui.connect`. Its signature says whether it has a dry run."""

    front_end = "python"
    prompts = False

    def __init__(self, name: str, *arguments: object, **options: object) -> None:
        self.name = name
        self._arguments = arguments
        self._options = options
        parameters = inspect.signature(getattr(gridtui.NodeGroup, name)).parameters
        # `updates` has a dry run only of an upgrade.
        self.has_dry_run = "dry_run" in parameters and (name != "updates" or "apply" in options)

    def start(self, scene: Scene) -> None:
        options = dict(self._options)
        if scene.is_dry_run:
            options["dry_run"] = True
        if scene.password:
            options["sudo_password"] = scene.password
        with _catch_ending(scene), gridtui.connect(scene.nodes.inventory, settings=scene.settings) as grid:
            scene.prepare()
            scene.results = getattr(grid.on(scene.targets), self.name)(*self._arguments, **options)
            scene.text += repr(list(scene.results.values()))


class FleetCall(Way):
    """A call of `Fleet`, the Python API of the first releases."""

    front_end = "fleet"

    def __init__(
        self, call: Callable[[Fleet, Scene], Awaitable[object]], *, dry_run: bool = False, on_one_node: bool = False
    ) -> None:
        self._call = call
        self.has_dry_run = dry_run
        self.on_one_node = on_one_node

    def start(self, scene: Scene) -> None:
        async def call() -> None:
            fleet = Fleet.open([scene.nodes.inventory], load(scene.settings))
            scene.prepare()
            try:
                scene.text += repr(await self._call(fleet, scene))
            finally:
                await fleet.close()

        with _catch_ending(scene):
            asyncio.run(call())


def list_updates(fleet: Fleet, scene: Scene) -> Awaitable[object]:
    return fleet.updates.list(scene.targets)


def refresh_updates(fleet: Fleet, scene: Scene) -> Awaitable[object]:
    return fleet.updates.list(scene.targets, refresh=True, ask=scene.type_password)


def install_updates(fleet: Fleet, scene: Scene) -> Awaitable[object]:
    options = SimpleNamespace(security=False, reboot=False, batches=["1"], refresh=False, dry_run=scene.is_dry_run)
    return fleet.updates.apply(scene.targets, options, confirm=_agree, on_result=repr, ask=scene.type_password)


def reboot(fleet: Fleet, scene: Scene) -> Awaitable[object]:
    return fleet.reboots.run(
        scene.targets, dry_run=scene.is_dry_run, confirm=_agree, on_result=repr, ask=scene.type_password
    )


def send_signal(fleet: Fleet, scene: Scene) -> Awaitable[object]:
    process = SimpleNamespace(pid=811, started=1111, boot="", name="containerd", user="root")
    return fleet.signal(LAST, process, "TERM", sudo=True, ask=scene.type_password)


async def _agree(plans: object) -> bool:
    return True


@contextmanager
def _catch_ending(scene: Scene) -> Iterator[None]:
    """Store what a script would print: gridtui's log, and the exception."""
    log = io.StringIO()
    handler = logging.StreamHandler(log)
    logging.getLogger("gridtui").addHandler(handler)
    try:
        yield
    except UsageError as error:
        scene.text += str(error)
    except KeyboardInterrupt:
        scene.is_interrupted = True
    finally:
        logging.getLogger("gridtui").removeHandler(handler)
        scene.text += log.getvalue()


class Tool(Way):
    """A tool of `gridtui mcp`. A call that is not confirmed is its dry run."""

    front_end = "mcp"
    has_dry_run = True

    def __init__(self, name: str, **arguments: object) -> None:
        self._name = name
        self._arguments = arguments

    def can_have(self, condition: Condition) -> bool:
        """An agent has neither sudo nor a keyboard."""
        return condition not in (Condition.PASSWORD, Condition.WRONG_PASSWORD, Condition.CTRL_C)

    def start(self, scene: Scene) -> None:
        asyncio.run(self._call(scene))

    async def _call(self, scene: Scene) -> None:
        from mcp import Client
        from mcp.server import Server

        from gridtui.servers.mcp.access import KINDS, AccessOptions, AgentAccess
        from gridtui.servers.mcp.redaction import Redactor
        from gridtui.servers.mcp.server import AgentServer

        fleet = FleetCore.open([scene.nodes.inventory], load(scene.settings))
        access = AgentAccess(fleet, AccessOptions(allow=KINDS, push_from=Path.cwd()), warn=lambda text: None)
        agent = AgentServer(access, Redactor([]))
        server = Server("gridtui", on_list_tools=agent._list_tools, on_call_tool=agent._call_tool)
        arguments = {"where": ",".join(scene.targets), **self._arguments}
        scene.prepare()
        try:
            async with Client(server) as client:
                reply = await client.call_tool(self._name, arguments)
                if not (reply.is_error or scene.is_dry_run):
                    confirmed = arguments | {"confirm": reply.structured_content["confirm"]}
                    reply = await client.call_tool(self._name, confirmed)
        finally:
            await fleet.close()
        scene.text = reply.content[0].text


class See(NamedTuple):
    """A step in the dashboard: wait for this text."""

    text: str


class Type(NamedTuple):
    """A step in the dashboard: type a line into a prompt."""

    text: str


class Confirm(NamedTuple):
    """A step in the dashboard: answer the question. To decline it is the dashboard's dry run."""

    yes: str = "y"
    no: str = "n"


class Keys(Way):
    """Keys and `:` commands in the dashboard, with the targets marked. The last step starts the work.

    The stop key plays the role of Ctrl-C for the runs that have one. Otherwise Ctrl-C stops a command, or quits.
    """

    front_end = "dashboard"

    def __init__(self, *steps: str | See | Type | Confirm, on_one_node: bool = False, stop_key: str = "ctrl+c") -> None:
        self.steps = steps
        self.on_one_node = on_one_node
        self.stop_key = stop_key
        self.has_dry_run = isinstance(steps[-1], Confirm)

    def start(self, scene: Scene) -> None:
        async def edit(shells: object, path: Path) -> None:
            await asyncio.to_thread(path.write_text, "edited\n")

        async def visit() -> None:
            fleet = FleetCore.open([scene.nodes.inventory], load(scene.settings))
            try:
                async with Dashboard(fleet).run_test(size=(200, 40)) as pilot:
                    await _Visit(self, scene, fleet, pilot).finish()
            finally:
                await fleet.close()

        scene.monkeypatch.setattr("gridtui.tui.files.editing.open_editor", edit)
        scene.monkeypatch.setattr("gridtui.tui.kit.base_app.TYPING_PAUSE", 0.0)
        asyncio.run(visit())


class _Visit:
    """A user in front of the dashboard, who types the password whenever it is asked for."""

    def __init__(self, keys: Keys, scene: Scene, fleet: FleetCore, pilot: Pilot[int]) -> None:
        self._keys = keys
        self._scene = scene
        self._fleet = fleet
        self._pilot = pilot
        self._app = pilot.app
        loop = asyncio.get_running_loop()
        scene.press_ctrl_c = lambda: loop.call_soon_threadsafe(self._send_key, keys.stop_key)

    async def finish(self) -> None:
        scene = self._scene
        await self._wait(lambda: all(map(self._is_up, NAMES)))
        await self._take(f":filter {','.join(scene.targets)}")
        await self._take(":mark_all")
        *first_steps, last_step = self._keys.steps
        for step in first_steps:
            await self._take(step)
        if isinstance(last_step, Confirm):
            await self._answer(last_step)
        else:
            await self._wait(lambda: not self._is_working())
            scene.runs.clear()  # those that have filled the screen
            scene.prepare()
            await self._take(last_step)
        await self._wait(self._has_ended)
        if self._app.is_running and not self._app._exit:
            await self._pilot.pause()
            scene.text = self._read_screen()

    async def _answer(self, question: Confirm) -> None:
        """The question does not come if the plan has found no work."""
        if question == Confirm():
            await self._wait(lambda: isinstance(self._app.screen, ConfirmScreen) or self._scene.outcomes)
        if not self._scene.outcomes:
            self._scene.prepare()
            await self._take(question.no if self._scene.is_dry_run else question.yes)

    async def _take(self, step: str | See | Type) -> None:
        if self._is_refused():
            return
        if isinstance(step, See):
            await self._wait(lambda: step.text in self._read_screen())
        elif isinstance(step, Type):
            await self._type(step.text)
        elif step.startswith(":"):
            await self._type(step)
        else:
            self._send_key(step)
            await self._settle()

    async def _type(self, line: str) -> None:
        for character in line:
            self._send_key(_character_to_key(character), character)
        self._send_key("enter")
        await self._settle()

    def _send_key(self, key: str, character: str | None = None) -> None:
        event = events.Key(key, character)
        event.set_sender(self._app)
        self._app.post_message(event)

    async def _settle(self) -> None:
        app = self._app
        await async_until(lambda: app._exit or not (app.message_queue_size or app._queued or app._settling))
        if not app._exit:
            await self._pilot.pause(0)

    async def _wait(self, condition: Callable[[], object]) -> None:
        async def look() -> object:
            if self._app._exit:
                return True
            if isinstance(self._app.screen, SecretScreen) and self._app.screen.focused:
                self._scene.questions += 1
                await self._type(self._scene.password)
                return False
            return condition() or self._is_refused()

        await async_until(look, self._read_screen)

    def _has_ended(self) -> bool:
        if self._is_working():
            return False
        if self._keys.has_dry_run:
            return self._scene.is_dry_run or bool(self._scene.runs)
        # A screen does not ask a node that the monitor knows to be down.
        missing = set(self._scene.targets) - self._scene.outcomes.keys()
        return not any(map(self._is_up, missing))

    def _is_working(self) -> bool:
        return any(not run.has_ended for run in self._scene.runs)

    def _is_up(self, name: str) -> bool:
        return self._fleet.live.monitor is not None and self._fleet.live.status(name).reach.up

    def _is_refused(self) -> bool:
        return self._fleet.settings.guard.read_only and REFUSAL in self._read_screen()

    def _read_screen(self) -> str:
        lines = [strip.text for strip in self._app.screen._compositor.render_strips()]
        return "\n".join([*lines, *(notification.message for notification in self._app._notifications)])
