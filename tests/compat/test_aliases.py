"""Old names, keywords and module paths work, silently.

Importing gridtui changes nothing else in the program that does it.
"""

import importlib
import inspect
import pkgutil
import pydoc
import re
import subprocess
import sys
from pathlib import Path

import pytest

from gridtui import Fleet, SyncFleet
from gridtui._base import compat
from gridtui.inventory import localhost
from gridtui.jobs.engines.guarded import GuardedEngine
from gridtui.jobs.engines.ssh import SshEngine
from gridtui.settings import Settings

HERE = Path(__file__).parent

pytestmark = [pytest.mark.invariant, pytest.mark.filterwarnings("error")]


def run_python(code, **options):
    # One program never closes its own `Jobs`. Python reports that like an unclosed file, and hides it by default.
    warnings = ["-W", "error", "-W", "ignore:unclosed database:ResourceWarning"]
    done = subprocess.run([sys.executable, *warnings, "-c", code], capture_output=True, text=True, **options)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


@pytest.mark.slow
@pytest.mark.parametrize("path", sorted(HERE.glob("*/program.py")), ids=lambda path: path.parent.name)
def test_a_program_written_against_a_release(tmp_path, path):
    (tmp_path / "inventory.yaml").write_text("all: {vars: {ansible_connection: local}, hosts: {a: {}, b: {}}}\n")
    run_python(path.read_text(), cwd=tmp_path)


@pytest.mark.parametrize("old", compat.MOVED)
def test_an_old_path_is_the_module_itself_and_hides_none(old):
    module = importlib.import_module(f"gridtui.{old}")
    assert module is sys.modules[module.__name__] and module.__spec__.name == module.__name__ != f"gridtui.{old}"
    path = HERE.parents[1].joinpath("gridtui", *old.split("."))
    assert not path.with_suffix(".py").exists() and not (path / "__init__.py").exists()
    # Importing a module sets an attribute of its package, which must not replace an export.
    modules = {found.name for found in pkgutil.iter_modules(getattr(module, "__path__", ()))}
    assert all(inspect.ismodule(vars(module)[name]) for name in modules & set(vars(module)))
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module(f"gridtui.{old}.nothing")


async def test_an_old_keyword_never_overrides_the_new_one():
    with pytest.raises(TypeError, match="exclude"):
        await Fleet(localhost(), Settings()).choose(leave="a", exclude="b")


def test_help_shows_only_the_new_keywords():
    text = pydoc.render_doc(Fleet.push)
    assert "on_progress" in text and not re.search(r"\b(leave|say|told)\b", text)


@pytest.mark.parametrize("base", [object, SshEngine])
async def test_an_engine_with_the_old_members(base):
    class Plugin(base):
        name = "old"
        places = False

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


def test_an_engine_finds_the_old_name_of_hold_connections():
    view = Fleet(localhost(), Settings()).job_view
    assert view.holding == view.hold_connections


def test_fleet_gets_no_new_members():
    released = "".join(path.read_text() for path in HERE.glob("*/surface.txt"))
    instance_attributes = {"inventory", "settings", "configured", "warnings", "ask", "note", "attached", "notifies"}
    for cls in (Fleet, SyncFleet):
        members = {name for name in vars(cls) if not name.startswith("_") and f"{cls.__name__}.{name}:" not in released}
        assert members <= {*instance_attributes, "on_members_changed"}, "add it to `gridtui.connect` instead"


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
        assert sys.meta_path[0].find_spec("health", None) is None and gridtui.__path__[1:] == []
asyncio.run(main())
"""
    run_python(code)
