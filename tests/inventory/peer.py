"""Run the real ansible-inventory in an isolated environment, for comparison."""

from __future__ import annotations

import atexit
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Collection, Mapping, Sequence
from datetime import date, datetime
from functools import cache
from pathlib import Path
from typing import Any

from gridtui import inventory
from gridtui.inventory import Inventory

PROGRAM = Path(sys.executable).parent / "ansible-inventory"

LISTING = """
import json, os, sys
from ansible import constants
from ansible.cli.inventory import main
from ansible.plugins.loader import init_plugin_loader
init_plugin_loader()
import ansible_collections.ansible.builtin
for line in sys.stdin:
    words, env, folder, out, strict = json.loads(line)
    child = os.fork()
    if child == 0:
        for number, name in ((1, out), (2, out + ".err")):
            os.dup2(os.open(name, os.O_WRONLY | os.O_CREAT | os.O_TRUNC), number)
        os.environ.update(env)
        constants.INVENTORY_ANY_UNPARSED_IS_FAILED = strict
        os.chdir(folder)
        sys.exit(main(words))
    print(os.waitpid(child, 0)[1], flush=True)
"""
"""Forks ansible-inventory for each line: its imports take 0.3 CPU seconds."""

Picture = tuple[dict[str, dict[str, list[str]]], dict[str, Any]]
"""Groups with their hosts and children, and effective variables by host."""


def environment(folder: Path) -> dict[str, str]:
    """A clean environment with an empty ansible.cfg in `folder`."""
    config = folder / "ansible-of-the-test.cfg"
    config.write_text("[defaults]\n")
    return {
        "PATH": os.environ["PATH"],
        "HOME": str(folder),
        "LC_ALL": "C.UTF-8",
        "ANSIBLE_CONFIG": str(config),
        "ANSIBLE_DEPRECATION_WARNINGS": "false",
        "ANSIBLE_INVENTORY_ANY_UNPARSED_IS_FAILED": "true",
    }


@cache
def listing() -> subprocess.Popen[str]:
    """The process that lists inventories, for all tests of this process."""
    folder = Path(tempfile.mkdtemp())
    process = subprocess.Popen(
        [sys.executable, "-c", LISTING],
        env=environment(folder),
        cwd=folder,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
    )

    def end() -> None:
        process.communicate()
        shutil.rmtree(folder)

    atexit.register(end)
    return process


def folder(source: Path, folder: Path) -> tuple[Picture, set[str]]:
    """Return what ansible-inventory lists of a folder of inventories, and the files that it refuses.

    The names of the files have no suffix.
    """
    picture = theirs([source], folder, strict=False)
    assert picture is not None
    messages = (folder / "ansible-of-the-test.json.err").read_text()
    return picture, {Path(file).stem for file in re.findall(r"Unable to parse (\S+) as an inventory source", messages)}


def theirs(sources: Sequence[Path], folder: Path, strict: bool = True) -> Picture | None:
    """What ansible-inventory lists, or None when it refuses."""
    words = [str(PROGRAM), "--list"]
    out = folder / "ansible-of-the-test.json"
    for source in sources:
        words += ["-i", str(source)]
    there = listing()
    assert there.stdin and there.stdout
    there.stdin.write(json.dumps([words, environment(folder), str(folder), str(out), strict]) + "\n")
    there.stdin.flush()
    if int(there.stdout.readline()):
        return None
    data = json.loads(out.read_text())
    hostvars = data.pop("_meta")["hostvars"]
    groups = {
        name: {key: sorted(content[key]) for key in ("hosts", "children") if content.get(key)}
        for name, content in data.items()
    }
    hosts = {host for content in groups.values() for host in content.get("hosts", ())}
    return groups, {host: plain(hostvars.get(host, {})) for host in hosts}


def ours(loaded: Inventory) -> Picture:
    """Convert our inventory to Ansible's listing, which omits empty groups and the hosts of `all`."""
    groups: dict[str, dict[str, list[str]]] = {}
    for name in loaded.groups:
        content = {
            "hosts": sorted(loaded.members[name]) if name != "all" else [],
            "children": sorted(loaded.children[name]),
        }
        if filled := {key: value for key, value in content.items() if value}:
            groups[name] = filled
    return groups, {name: plain(node.vars) for name, node in loaded.nodes.items()}


def compare(ours: Picture, theirs: Picture, texts: Mapping[str, Any], without: Collection[str] = ()) -> None:
    """Compare the listings of many inventories, except those in `without`.

    All names in an inventory start with its key.
    """

    def source(name: str) -> str:
        return next((key for key in texts if name.startswith(key)), "")

    for one, two in zip(ours, theirs, strict=True):
        for name in one.keys() | two.keys():
            if (
                one.get(name) != two.get(name)
                and (key := source(name)) not in without
                and name not in ("all", "ungrouped")
            ):
                raise AssertionError(f"{name}: {one.get(name)}, but Ansible has {two.get(name)}, in\n{texts.get(key)}")


def plain(value: Any) -> Any:
    """Values as JSON gives them: dates are text, keys are text, text marked unsafe is text."""
    if isinstance(value, Mapping):
        if set(value) == {"__ansible_unsafe"}:
            return value["__ansible_unsafe"]
        return {key if isinstance(key, str) else json.dumps(key): plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple | set):
        return [plain(item) for item in value]
    return value.isoformat() if isinstance(value, date | datetime) else value


def load(sources: Sequence[Path]) -> Inventory:
    return inventory.load(list(sources))


def write(folder: Path, files: Mapping[str, str]) -> None:
    for name, text in files.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
