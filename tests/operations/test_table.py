"""Every operation, from every front end that offers it, under each condition.

A new operation needs a row in `TABLE`, and its scripts a name in `nodes.py`. Its class says which conditions apply.
"""

from __future__ import annotations

import ast
import importlib
import importlib.util
import inspect
import pkgutil
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import KW_ONLY, dataclass
from pathlib import Path

import pytest

import gridtui
from gridtui.errors import Cause
from gridtui.fleet.changes import Changes
from gridtui.fleet.uninstall import Uninstall
from gridtui.jobs.cleaning import Clean
from gridtui.jobs.jobs import Jobs, queue_exists
from gridtui.ops.accounts import ListAccounts
from gridtui.ops.audit import log
from gridtui.ops.executor import OperationExecutor
from gridtui.ops.files.access import ReadFile, WriteFile
from gridtui.ops.network.power import Sleep, Wake
from gridtui.ops.operation import Operation
from gridtui.ops.processes import SignalProcess
from gridtui.ops.reboots import Reboot
from gridtui.ops.services import ChangeContainer, ChangeUnit
from gridtui.ops.space import MeasureSpace
from gridtui.ops.updates import ListUpdates, RefreshUpdates
from gridtui.ops.upgrades import InstallUpdates
from gridtui.settings import state_folder
from tests.tui.conftest import _lasting, _shared_styles  # noqa: F401

from .front_ends import (
    AUDIT_WARNING,
    LAST,
    REFUSAL,
    Command,
    Condition,
    Confirm,
    FleetCall,
    Keys,
    Method,
    Run,
    Scene,
    See,
    Tool,
    Type,
    Way,
    install_updates,
    list_updates,
    reboot,
    refresh_updates,
    send_signal,
)
from .nodes import NAMES, PASSWORD, start_nodes

SETTINGS = "[guard]\nconfirm_above = 1\n"
"""Whatever can ask before it changes several nodes does."""
SUDO_CONDITIONS = {Condition.PASSWORD, Condition.WRONG_PASSWORD}


@dataclass(frozen=True)
class Row:
    subject: type[Operation] | Callable[..., object]
    """An operation's class, or an engine's method."""
    work: str
    """What a node has done if it has worked, by its name in `nodes.py`."""
    ways: list[Way]
    _: KW_ONLY
    facade: str = ""
    """A pattern for the calls that run the operation without naming its class."""
    in_turn: bool = False
    """Whether one node ends before the next one starts."""
    unreachable_cause: Cause = Cause.UNREACHABLE
    engine_conditions: frozenset[Condition] = frozenset(Condition)
    """For an engine: those that the simulated nodes can show."""

    @property
    def is_operation(self) -> bool:
        return inspect.isclass(self.subject)

    @property
    def changes(self) -> bool:
        return not self.is_operation or self.subject.changes

    def list_conditions(self) -> set[Condition]:
        if not self.is_operation:
            return set(self.engine_conditions)
        conditions = set(Condition)
        if not self.changes:
            conditions.remove(Condition.DRY_RUN)
        may_need_root = self.subject.needs_root or "self.needs_root = " in inspect.getsource(self.subject)
        return conditions if may_need_root else conditions - SUDO_CONDITIONS


# The simulated nodes have neither rsync nor Python for Ansible. A job waits for an unreachable node, and has no cause.
WITHOUT_WORK = frozenset({Condition.READ_ONLY, Condition.UNREACHABLE})
ONLY_READ_ONLY = frozenset({Condition.READ_ONLY})

# fmt: off
TABLE = [
    Row(ListAccounts, "list accounts", [
        Command("users -w NODES"),
        Method("users"),
        Keys(":users"),
    ]),
    Row(MeasureSpace, "measure", [
        Command("du -w NODES --sudo /"),
        Method("du", "/", sudo=True),
        Keys(":du /", See("home/"), "f2", on_one_node=True),
    ]),
    Row(ListUpdates, "list updates", [
        Command("updates -w NODES"),
        Method("updates"),
        FleetCall(list_updates),
        Keys(":updates"),
    ]),
    Row(RefreshUpdates, "refresh", [
        Command("updates -w NODES --refresh"),
        Method("updates", refresh=True),
        FleetCall(refresh_updates),
        Keys(":updates", See("on 3 nodes"), "u"),
    ]),
    Row(InstallUpdates, "upgrade", [
        Command("updates -w NODES --apply --yes", dry_run=True),
        Method("updates", apply=True),
        FleetCall(install_updates, dry_run=True),
        Keys(":updates", See("on 3 nodes"), "a", Confirm(), stop_key="K"),
    ], in_turn=True),
    Row(Reboot, "playbook reboot", [
        Command("reboot -w NODES --yes", dry_run=True),
        Method("reboot"),
        FleetCall(reboot, dry_run=True),
        Keys(":reboot", Confirm(), stop_key="K"),
    ], in_turn=True),
    Row(Uninstall, "uninstall", [
        Command("uninstall -w NODES --yes", dry_run=True),
        Method("uninstall"),
        Keys(":uninstall", Confirm(), stop_key="K"),
    ]),
    Row(Clean, "clean", [
        Command("clean -w NODES --yes", dry_run=True),
    ]),
    Row(Sleep, "suspend", [
        Command("sleep -w NODES --yes", dry_run=True, unreachable_status=1),
    ]),
    # All its nodes are unreachable at first. One that stays so has not woken in time.
    Row(Wake, "wake", [
        Command("wake -w NODES --timeout 6s", dry_run=True, unreachable_status=1),
    ], unreachable_cause=Cause.TIMEOUT),
    Row(ChangeUnit, "restart unit", [
        Keys(":services cron.service", See("3 active"), "r", Confirm()),
    ], facade=r"services\.change\b"),
    Row(ChangeContainer, "restart container", [
        Keys(":services container:app", See("3 active"), "r", Confirm()),
    ], facade=r"services\.change\b"),
    Row(SignalProcess, "kill", [
        FleetCall(send_signal, on_one_node=True),
        Keys(":processes containerd", See("/usr/bin/containerd"), "K", "enter", Confirm(), on_one_node=True),
    ], facade=r"[Cc]hanges\.signal\b"),
    Row(ReadFile, "read file", [
        Keys(":files /etc/motd", See("Authorised use"), "f2", on_one_node=True),
    ], facade=r"fleet\.files\.(open|read|compare)\b"),
    Row(WriteFile, "write file", [
        Keys(":files /etc/motd", See("Authorised use"), "e", See("+edited"), "f2", Confirm("w", "escape"),
             on_one_node=True),
    ], facade=r"files\.write\(before|fleet\.files\.write\b"),

    Row(Changes.exec, "touch", [
        Command("exec -w NODES --yes --sudo -- touch done"),
        Method("run", "touch done", sudo=True),
        Keys(":exec", "f2", Type("touch done"), Confirm()),
        Tool("exec", command="touch done"),
    ]),
    Row(Changes.push, "", [
        Command("push -w NODES --yes page /tmp/"),
        Method("push", "page", "/tmp/"),
        Keys(":push page /tmp/", Confirm()),
        Tool("push", source="page", destination="/tmp/"),
    ], engine_conditions=WITHOUT_WORK),
    Row(Changes.playbook, "", [
        Command("playbook run updates -w NODES --yes"),
        Method("playbook", "updates"),
        Keys(":playbooks updates", "r", Confirm()),
    ], engine_conditions=WITHOUT_WORK),
    Row(Jobs.submit_all, "", [
        Command("job submit -w NODES -- true"),
        Method("submit", "true"),
        Keys(":submit true"),
        Tool("job_submit", command="true"),
    ], engine_conditions=ONLY_READ_ONLY),
]
# fmt: on


# Nothing is left out

PACKAGE = Path(gridtui.__file__).parent
FRONT_ENDS = {
    "cli": sorted(PACKAGE.glob("cli/**/*.py")),
    "python": [PACKAGE / "fleet" / f"{name}.py" for name in ("grid", "blocking")],
    "fleet": [PACKAGE / "fleet" / f"{name}.py" for name in ("interface", "sync", "chores")],
    "dashboard": sorted(PACKAGE.glob("tui/**/*.py")),
    "mcp": sorted(PACKAGE.glob("servers/mcp/*.py")),
}


def find_operations() -> set[type]:
    """Other tests define operations too, so only those of the package's own modules count."""
    modules = [module.name for module in pkgutil.walk_packages(gridtui.__path__, "gridtui.")]
    for name in modules:
        if not name.endswith("__main__"):
            importlib.import_module(name)
    return {operation for operation in walk_subclasses(Operation) if operation.__module__ in modules}


def walk_subclasses(parent: type) -> Iterator[type]:
    for child in parent.__subclasses__():
        yield child
        yield from walk_subclasses(child)


def refers_to(path: Path, source: str, row: Row) -> bool:
    """Return whether a module imports the operation's class, or calls one of its facades."""
    facades = [rf"grid\b.*\.{way.name}\(" for way in row.ways if isinstance(way, Method)]
    if any(re.search(pattern, source) for pattern in filter(None, [row.facade, *facades])):
        return True
    name = row.subject.__name__
    if name not in source:
        return False
    package = ".".join(path.relative_to(PACKAGE.parent).parent.parts)
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Attribute) and node.attr == name:
            return True
        if isinstance(node, ast.ImportFrom) and name in [alias.name for alias in node.names]:
            module = importlib.import_module("." * node.level + (node.module or ""), package)
            if getattr(module, name) is row.subject:
                return True
    return False


def test_each_operation_has_a_row():
    assert find_operations() == {row.subject for row in TABLE if row.is_operation}


@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_each_front_end_is_in_the_rows_of_what_it_offers(front_end):
    sources = {path: path.read_text() for path in FRONT_ENDS[front_end]}
    for row in TABLE:
        if row.is_operation:
            callers = [path.name for path, source in sources.items() if refers_to(path, source, row)]
            has_way = any(way.front_end == front_end for way in row.ways)
            assert has_way == bool(callers), f"{row.subject.__name__} is used by {callers}"


# The conditions


def check_read_only(row: Row, way: Way, scene: Scene) -> None:
    with scene.settings.open("a") as settings:
        settings.write("read_only = true\n")
    way.start(scene)
    assert scene.nodes.list_changes() == []
    assert log.read_records() == []
    assert not queue_exists()
    if row.changes:
        assert REFUSAL in scene.text
        assert scene.exit_status in (None, 2)
    else:
        assert_done(row, scene, scene.targets)


def check_dry_run(row: Row, way: Way, scene: Scene) -> None:
    scene.is_dry_run = True
    way.start(scene)
    # The dashboard's upgrade is a real one until its question, so it has downloaded the package lists.
    is_refreshed = row.subject is InstallUpdates and isinstance(way, Keys)
    expected = {"refresh", "witness"} if is_refreshed else set()
    assert {action for _, action in scene.nodes.list_changes()} == expected
    assert {record.what for record in log.read_records()} <= ({"refresh the package lists"} if is_refreshed else set())
    if isinstance(way, Command):
        assert scene.text.splitlines()[-1] == "dry run: nothing was changed"
        assert scene.exit_status == 0
    if isinstance(way, Command | Method | FleetCall):
        assert [outcome.status for outcome in scene.outcomes.values()] == ["planned"] * len(scene.targets)


def check_password(row: Row, way: Way, scene: Scene) -> None:
    scene.nodes.needs_password = True
    scene.password = PASSWORD
    way.start(scene)
    assert_done(row, scene, scene.targets)
    assert_audited(row, ok=scene.targets)
    as_root = {request.node for request in scene.nodes.requests if request.action == row.work and request.is_root}
    assert as_root == set(scene.targets)
    assert scene.questions == (1 if way.prompts else 0)


def check_wrong_password(row: Row, way: Way, scene: Scene) -> None:
    scene.nodes.needs_password = True
    scene.password = "wrong-horse-8"
    way.start(scene)
    assert len({name for name, _ in scene.nodes.passwords}) == 1
    assert {action for _, action in scene.nodes.list_changes()} <= {"witness"}
    assert scene.causes == dict.fromkeys(scene.targets, Cause.WRONG_SUDO_PASSWORD)
    assert scene.exit_status in (None, 1)
    assert "password" in scene.text
    assert read_audited_nodes("ok") == set()


def check_unreachable(row: Row, way: Way, scene: Scene) -> None:
    lost = [LAST] if row.work else NAMES
    others = [name for name in scene.targets if name not in lost]
    scene.prepare = lambda: scene.nodes.cut_off(lost)
    way.start(scene)
    assert scene.nodes.list_done(row.work) - {LAST} == set(others)
    expected = dict.fromkeys(others) | dict.fromkeys(lost, row.unreachable_cause)
    # Without a question, the monitor may be faster than the user's last key. The screen then leaves the node out.
    if isinstance(way, Keys) and not way.has_dry_run and LAST not in scene.causes:
        del expected[LAST]
    assert scene.causes == expected
    if isinstance(way, Command):
        assert scene.exit_status == way.unreachable_status
    assert re.search("unreachable|connection refused|no login within", scene.text)
    assert_audited(row, ok=others)


def check_ctrl_c(row: Row, way: Way, scene: Scene) -> None:
    """The nodes hang in their work. They go on after Ctrl-C only if the operation promises to let them finish."""
    nodes = scene.nodes
    working = set(scene.targets[:1] if row.in_turn else scene.targets)
    may_finish = row.is_operation and row.changes and not row.subject.is_interruptible

    def on_hang() -> None:
        if len(nodes.hanging) < len(working):
            return
        stop = scene.runs[-1].stop
        if stop and may_finish:
            stop.listen(nodes.release)
        scene.press_ctrl_c()

    def hang() -> None:
        nodes.requests.clear()
        nodes.hangs_in = row.work

    nodes.on_hang = on_hang
    scene.prepare = hang
    way.start(scene)
    assert len(nodes.list_started(row.work)) == len(working)
    done = nodes.list_done(row.work)
    assert {name for name, cause in scene.causes.items() if cause is None} <= done
    assert all(run.has_ended for run in scene.runs)
    if isinstance(way, Command):
        assert scene.exit_status == 130
    if isinstance(way, Method | FleetCall):
        assert scene.is_interrupted
    if row.changes:
        last = log.read_records()[-1]
        assert nodes.list_started(row.work) <= set(last.nodes)
        assert set(last.results.get("ok", ())) <= done


def check_unwritable_log(row: Row, way: Way, scene: Scene) -> None:
    state_folder().mkdir(mode=0o700, parents=True)
    log.own_path().parent.write_text("a file instead of the folder, which stops root too")
    way.start(scene)
    if isinstance(way, Tool):
        assert "cannot write the audit log" in scene.text
        assert scene.nodes.list_changes() == []
    else:
        assert_done(row, scene, scene.targets)
        assert scene.text.count(AUDIT_WARNING) == (1 if row.changes else 0)


def assert_done(row: Row, scene: Scene, names: tuple[str, ...]) -> None:
    assert scene.nodes.list_done(row.work) == set(names)
    assert scene.causes == dict.fromkeys(names)
    assert scene.exit_status in (None, 0)


def assert_audited(row: Row, ok: Sequence[str]) -> None:
    assert read_audited_nodes("ok") == (set(ok) if row.changes else set())


def read_audited_nodes(status: str) -> set[str]:
    """Return the nodes that have this status in the audit log's last change."""
    records = log.read_records()
    return set(records[-1].results.get(status, ())) if records else set()


def check_always(scene: Scene, logged: str) -> None:
    assert [request.action for request in scene.nodes.requests if request.action.startswith("unknown")] == []
    assert [record.what for record in log.read_records() if "started" in record.results] == [], "an entry is open"
    if scene.results is not None:
        assert {name: result.cause for name, result in scene.results.items()} == scene.causes
        assert all(result.ok == (result.cause is None) for result in scene.results.values())
    if scene.password:
        stored = [path.read_text("latin-1") for path in state_folder().rglob("*") if path.is_file()]
        sent = [request.text for request in scene.nodes.requests]
        assert not any(scene.password in text for text in (scene.text, logged, *sent, *stored))


CHECKS = {
    Condition.READ_ONLY: check_read_only,
    Condition.DRY_RUN: check_dry_run,
    Condition.PASSWORD: check_password,
    Condition.WRONG_PASSWORD: check_wrong_password,
    Condition.UNREACHABLE: check_unreachable,
    Condition.CTRL_C: check_ctrl_c,
    Condition.UNWRITABLE_LOG: check_unwritable_log,
}


def list_cases() -> Iterator[object]:
    for row in TABLE:
        for way in row.ways:
            for condition in Condition:
                if condition in row.list_conditions() and way.can_have(condition):
                    name = f"{row.subject.__name__}-{way.front_end}-{condition.name.lower()}"
                    yield pytest.param(row, way, condition, id=name)


def watch_runs(row: Row, scene: Scene) -> None:
    """Note each run of the row's subject, without changing it."""
    owner, name = (OperationExecutor, "run") if row.is_operation else (Changes, row.subject.__name__)
    original = getattr(owner, name, None)

    async def watch(self, first, *arguments, **options):
        if row.is_operation and type(first) is not row.subject:
            return await original(self, first, *arguments, **options)
        run = Run(options.get("stop"))
        scene.runs.append(run)
        try:
            result = await original(self, first, *arguments, **options)
            run.outcomes = getattr(result, "outcomes", result)
            return result
        finally:
            run.has_ended = True

    if original:
        scene.monkeypatch.setattr(owner, name, watch)


@pytest.mark.slow
@pytest.mark.parametrize(("row", "way", "condition"), list(list_cases()))
def test_operation(row, way, condition, tmp_path, monkeypatch, caplog):
    caplog.set_level("DEBUG", "gridtui")
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    (tmp_path / "site").mkdir()
    (tmp_path / "site/page").write_text("to push")
    monkeypatch.chdir(tmp_path / "site")
    with start_nodes(tmp_path / "nodes", monkeypatch) as nodes:
        scene = Scene(nodes, tmp_path, monkeypatch, targets=(LAST,) if way.on_one_node else NAMES)
        scene.settings.write_text(SETTINGS)
        if row.work == "wake":
            nodes.cut_off(NAMES, can_wake=True)
        watch_runs(row, scene)
        CHECKS[condition](row, way, scene)
        check_always(scene, caplog.text)
