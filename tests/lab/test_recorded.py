"""The transcripts in tests/recorded/lab/, on two nodes whose sudo asks for a password and on the unreachable `gone1`.

The files `right` and `wrong` hold passwords. `./on NODE SCRIPT` runs a script as root, without a login.
"""

import pytest
import yaml

from tests.program import Program
from tests.recorded.transcript import list_transcripts, replay, unreachable_node
from tests.thresholds import disable_rules
from tests.waiting import until

from .chores import PASSWORD, REPOSITORY, sh
from .test_updates import Firmware

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]

NAMES = ("node1", "node2")
# With `nodelay`, a wrong password costs no time.
SUDO = f"""
echo lab:{PASSWORD} | chpasswd
echo 'lab ALL=(ALL) ALL' >/etc/sudoers.d/lab
sed -i 's/pam_unix.so/& nodelay/' /etc/pam.d/common-auth
"""


@pytest.fixture(scope="module")
def nodes(lab):
    for name in NAMES:
        sh(lab, name, SUDO + REPOSITORY)
    return lab


@pytest.fixture
def program(nodes, tmp_path):
    with Program(tmp_path) as program, unreachable_node() as gone:
        group = yaml.safe_load(nodes.inventory.read_text())["lab"]
        group["hosts"] = {name: group["hosts"][name] for name in NAMES} | {"gone1": gone}
        program.env["GRIDTUI_INVENTORY"] = str(program.inventory(yaml.safe_dump({"lab": group})))
        program.settings(disable_rules())
        (tmp_path / "right").write_text(f"{PASSWORD}\n")
        (tmp_path / "wrong").write_text("mistyped\n")
        container = nodes.node("node1").container.replace("node1", "$1")
        (tmp_path / "on").write_text(f'#!/bin/sh\nexec docker exec "{container}" sh -ec "$2"\n')
        (tmp_path / "on").chmod(0o755)
        yield program


@pytest.mark.parametrize("transcript", list_transcripts("lab"))
def test_commands_print_what_was_recorded(transcript, lab, program):
    if transcript.stem == "sleep":
        replay(transcript, program)
        # It ends by powering node2 off. The lab can start that node again only when it is off.
        until(lambda: lab.states()["node2"] == "exited", timeout=60)
    else:
        with Firmware(lab):
            replay(transcript, program)
