"""The commands of docs/TUTORIAL.md, on three machines that have only a password."""

import json
import re
from pathlib import Path

import pytest
import yaml
from ptyprocess import PtyProcessUnicode

from ..program import Program
from ..ssh.openssh import keygen
from ..thresholds import disable_rules
from .bare import bare_nodes
from .image import ROOT_PASSWORD

TUTORIAL = (Path(__file__).parents[2] / "docs" / "TUTORIAL.md").read_text()
STEPS = re.findall(r"(?m)^\$ (.*)\n((?:(?!\$ |```).*\n)*)", TUTORIAL)


def follow(script, program):
    """Run a script in a terminal, and answer its questions as the tutorial says."""
    terminal, text = (
        PtyProcessUnicode.spawn(["sh", "-ec", script], str(program.folder), program.env, dimensions=(50, 200)),
        "",
    )
    try:
        while True:
            text += terminal.read()
            if re.search(r"(?i)password[^\n]*: $", text[-200:]):
                terminal.write(f"{ROOT_PASSWORD}\n")
            elif re.search(r"\[y/N\]:? $", text[-200:]):
                terminal.write("y\n")
    except EOFError:
        assert terminal.wait() == 0, text
    finally:
        terminal.close()
    return re.sub(r"\x1b\[[0-9;?]*\w", "", text).replace("\r\n", "\n")


@pytest.mark.timeout(900)
def test_the_tutorial(lab, tmp_path):
    with bare_nodes(lab, 3) as bare, Program(tmp_path) as program:
        program.settings(disable_rules())
        (group,) = yaml.safe_load(
            bare.inventory(tmp_path, key=keygen(tmp_path / "key"), known_hosts=tmp_path / "known_hosts").read_text()
        ).values()
        inventory = re.search(r"```yaml\n(.*?)```", TUTORIAL, re.S)[1]
        for number, host in enumerate(group["hosts"].values(), 1):
            inventory = inventory.replace(f"192.0.2.{number}", host["ansible_host"])
        (tmp_path / "inventory.yaml").write_text(inventory)
        (tmp_path / "group_vars").mkdir()
        (tmp_path / "group_vars" / "all.yaml").write_text(json.dumps(group["vars"]))
        printed = follow("\n".join(f"echo @step; {command}" for command, _ in STEPS), program)
    for (command, shown), found in zip(STEPS, printed.split("@step\n")[1:], strict=True):
        # Names, numbers and the width of columns vary.
        for word in re.findall(r"\b(?!min|node\d)[A-Za-z]{3,}|\d{9,}|(?m:^\d$)", shown):
            assert word in found, (command, found)
