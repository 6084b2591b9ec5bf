"""Run the commands of docs/guides/team.md."""

import re
import subprocess
from pathlib import Path

import pytest

from tests.waiting import until

from . import controller
from .team import Laptop, WatcherMachine, add_login

pytestmark = [controller.SAME_PYTHON, pytest.mark.timeout(600)]
GUIDE = (Path(__file__).parents[2] / "docs/guides/team.md").read_text()
BLOCKS = re.findall(r"(?s)```(\w+)\n(.*?)```", GUIDE)
STEP = re.compile(r"(?m)^(\w+)\$ (.*)\n((?:(?!\w+\$ ).*\n)*)")


def test_the_guide(lab, tmp_path):
    laptops = {name: Laptop(lab, tmp_path, name) for name in ("ada", "bo")}
    add_login(lab, "ada", laptops["ada"].public_key, sudo=True)
    watcher = WatcherMachine(lab, laptops["ada"])
    (tmp_path / "keys").mkdir()
    (tmp_path / "keys/bo.pub").write_text(laptops["bo"].public_key)

    first = next(text for language, text in BLOCKS if language == "yaml")
    for number, node in enumerate(lab.nodes, 1):
        first = first.replace(f"192.0.2.{number}", node.address)
    # Nodes without a cgroup of their own show this machine's load.
    first = first.replace("  vars:\n", "  vars:\n    gridtui_slots: 2\n")
    watcher.write("inventory.yaml", first)

    def run(where, command):
        if where == "node1":
            return watcher.type(command)
        laptop = laptops[where]
        options = {"env": laptop.env, "cwd": laptop.project, "stdin": subprocess.DEVNULL, "text": True}
        return subprocess.run(["sh", "-c", f"exec 2>&1; {command}"], stdout=subprocess.PIPE, **options).stdout

    for language, text in BLOCKS:
        if language == "yaml":  # each later block is a list of further people
            (tmp_path / "inventory.yaml").write_text(first if text.startswith("all:") else first + text)
            continue
        for where, command, shown in STEP.findall(text):
            if "events" in command:  # the watcher writes its events after a few seconds
                until(lambda where=where, command=command: "note" in run(where, command))
            found = run(where, command)
            # Names, numbers and the width of columns vary.
            for word in re.findall(r"\b(?!min\b)[A-Za-z]{2,}\d?", shown):
                assert word in found, (command, found)
