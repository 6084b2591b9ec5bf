"""Run the commands of docs/TUTORIAL.md.

The user's key is in an agent, sudo asks for a password, and there is no mail server.
"""

import re
from pathlib import Path

import pytest

from tests.waiting import until

from . import controller, image
from .bare import bare_nodes
from .docker import docker

# dnf on Debian must not be taken for its package manager.
FIREWALLD = image.Recipe("firewalld", image.BARE, ("dnf", "firewalld", "netbase"), "")
NODES = {12: image.BARE, 11: image.BARE_11, "testing": image.BARE_TESTING, "firewalld": FIREWALLD}
IMAGES = dict.fromkeys(NODES, controller.IMAGES[12]) | {"testing": controller.TESTING}
DEBIAN = (
    pytest.param(12, marks=controller.SAME_PYTHON),
    *(pytest.param(name, marks=[controller.SAME_PYTHON, pytest.mark.repeat]) for name in (11, "firewalld", "testing")),
)
TUTORIAL = (Path(__file__).parents[2] / "docs" / "TUTORIAL.md").read_text()
INVENTORY = re.search(r"```yaml\n(.*?)```", TUTORIAL, re.S)[1]
STEPS = re.findall(r"(?m)^\$ (.*)\n((?:(?!\$ |```).*\n)*)", TUTORIAL)


@pytest.mark.timeout(900)
def test_the_tutorial(lab, request):
    laptop = controller.Controller(lab)
    inventory = INVENTORY + "    gridtui_slots: 2\n"  # nodes without a cgroup of their own show this machine's load
    with bare_nodes(lab, 3, NODES[request.node.callspec.params["lab"]]) as bare:
        for number, node in enumerate(bare.nodes, 1):
            inventory = inventory.replace(f"192.0.2.{number}", node.address)
            bare.run(
                node.name, ["sh", "-ec", f"{image.INSTALL}\nusermod -aG sudo admin", "sh", "sudo", "rsync"], timeout=300
            )
            laptop.authorize(node.name, "admin")
        laptop.write("inventory.yaml", inventory)
        printed = laptop.type("\n".join(f"echo @step; {command}" for command, _ in STEPS))
        for (command, shown), found in zip(STEPS, printed.split("@step\n")[1:], strict=True):
            # Names, numbers and the width of columns vary.
            for word in re.findall(r"\b(?!min|node\d)[A-Za-z]{3,}|\d{9,}|(?m:^\d$)", shown):
                assert word in found, (command, found)
        assert ("firewalld is active and stays in charge" in printed) == (bare.recipe is FIREWALLD)
        assert "This is a test" in laptop.read_messages()
        assert "CRITICAL" not in laptop.read_messages()
        docker("kill", bare.nodes[2].container)
        alert = re.search(r"```text\n(.*)", TUTORIAL)[1]
        until(lambda: alert in laptop.read_messages(), "cron does not report the outage", timeout=300)
