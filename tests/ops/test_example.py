"""The operation that docs/DEVELOPMENT.md shows, run as its command."""

import json
import re
import sys
from pathlib import Path
from types import ModuleType

import pytest

from gridtui.cli import main

MANUAL = Path(__file__).parents[2] / "docs/DEVELOPMENT.md"
MODULES = ("gridtui.ops.directories", "gridtui.cli.commands.mkdir")


@pytest.fixture
def mkdir(tmp_path, monkeypatch, capfd):
    section = MANUAL.read_text().partition("## Add an operation")[2].partition("\n## ")[0]
    for name, code in zip(MODULES, re.findall(r"```python\n(.*?)```", section, re.S), strict=True):
        module = ModuleType(name)
        module.__package__ = name.rpartition(".")[0]
        monkeypatch.setitem(sys.modules, name, module)
        exec(code, vars(module))
    monkeypatch.setitem(main.COMMANDS, "mkdir", "Create a directory.")
    monkeypatch.setattr(main.signal, "signal", lambda *_: None)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    inventory = tmp_path / "hosts"
    inventory.write_text("here ansible_connection=local\n")

    def run(path, *options, before=()):
        status = main.main(["-i", str(inventory), *before, "mkdir", *options, str(path)])
        return status, *capfd.readouterr()

    return run


def test_the_example_plans_applies_and_reports(mkdir, tmp_path):
    path = tmp_path / "scratch"
    assert mkdir(path, "--dry-run") == (0, f"here: will create {path}\n", "dry run: nothing was changed\n")
    assert mkdir(path, "--yes", before=["--read-only"])[0] == 2
    assert not path.exists()

    status, stdout, _ = mkdir(path, "--yes", "--json")
    assert (status, json.loads(stdout)["nodes"][0]["status"]) == (0, "changed")
    assert path.is_dir()
    assert mkdir(path, "--yes") == (0, "here: it exists\n", "")


def test_a_failing_script_is_the_outcome_of_its_node(mkdir):
    status, stdout, _ = mkdir("/dev/null/below", "--yes")
    assert status == 1
    assert "here: failed: mkdir: " in stdout
