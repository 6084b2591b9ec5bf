"""Old names, keywords and module paths work, silently. Importing gridtui changes nothing in the program that does it."""

import dataclasses
import importlib
import pickle
import subprocess
import sys

import pytest

from gridtui import Fleet
from gridtui._base import compat
from gridtui.jobs.engines.guarded import GuardedEngine
from gridtui.jobs.engines.ssh import SshEngine

pytestmark = [pytest.mark.invariant, pytest.mark.filterwarnings("error")]


def run_python(code):
    done = subprocess.run([sys.executable, "-W", "error", "-c", code], capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


@pytest.mark.parametrize("module", compat.RENAMED)
def test_each_old_name_is_there(module):
    home = importlib.import_module(f"gridtui.{module}")
    for entry in compat.RENAMED[module].split():
        value = home
        for part in entry.partition("(")[0].partition("=")[0].split("."):
            value = getattr(value, part)


@pytest.mark.parametrize(("old", "new"), [pair.split("=") for pair in compat.MOVED.split()])
def test_an_old_path_has_the_same_objects(old, new):
    old, new = importlib.import_module(f"gridtui.{old}"), importlib.import_module(f"gridtui.{new}")
    assert all(getattr(old, name) is value for name, value in list(vars(new).items()) if isinstance(value, type))


@pytest.mark.slow
def test_modules_of_a_moved_package_are_loaded_once():
    code = """
import gridtui.health.rules, gridtui.monitor.health.rules, pickle
from gridtui.store import database
from gridtui.jobs.cluster.launcher import MAX_ARRAY
from gridtui.logs import LogQuery
from gridtui.exec import *
import gridtui._base.store.database
assert gridtui.health.rules is gridtui.monitor.health.rules and database is gridtui._base.store.database
assert Plan is ExecPlan and pickle.loads(pickle.dumps(LogQuery())) == LogQuery()
"""
    run_python(code)
    assert pickle.loads(b"cgridtui.health\nReport\n.").__name__ == "CheckReport"
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("gridtui.health.nothing")


async def test_old_keywords(tmp_path):
    (tmp_path / "hosts").write_text("a ansible_connection=local\nb ansible_connection=local\n")
    fleet, lines, ended = Fleet.open(tmp_path / "hosts"), [], []
    results = await fleet.exec("echo hi", leave="b", lines=lambda *line: lines.append(line), ended=ended.append)
    assert (list(results.values()), lines) == (ended, [("a", "stdout", [b"hi"])])
    report = await fleet.check(leave="b", keep=False)
    assert dataclasses.replace(report, here=report.nodes[0]).here is report.nodes[0]


@pytest.mark.parametrize("base", [object, SshEngine])
async def test_an_engine_with_the_old_members(base):
    class Plugin(base):
        name, places = "old", False

        def __init__(self):
            self.calls = []

        def ground(self, node):
            return node

        def trouble(self, node):
            return "no licence"

        async def end(self, node, keys, *, grace):
            self.calls.append("end")

        async def forget(self, node, keys):
            self.calls.append("forget")

    engine = GuardedEngine(plugin := Plugin(), print)
    await engine.terminate("n1", [], grace=1)
    await engine.remove("n1", [])
    assert (engine.self_placing, engine.capabilities("n1"), engine.last_error("")) == (True, "n1", "no licence")
    assert plugin.calls == ["end", "forget"]


@pytest.mark.slow
def test_the_importing_program_keeps_its_import_system_and_collector(tmp_path):
    (tmp_path / "hosts").write_text("a ansible_connection=local\n")
    code = f"""
import asyncio, gc, sys
from importlib import _bootstrap
def describe():
    return dict(vars(_bootstrap)), list(sys.path_hooks), gc.get_threshold(), gc.isenabled(), gc.get_freeze_count()
before = describe()
import gridtui
async def main():
    async with gridtui.Fleet.open({str(tmp_path / "hosts")!r}) as fleet:
        await fleet.exec("true")
        assert describe() == before
        assert not [finder for finder in sys.meta_path if "gridtui" in type(finder).__module__]
asyncio.run(main())
"""
    run_python(code)
