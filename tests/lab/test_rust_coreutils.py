"""Where the Rust coreutils of Debian testing, and of Ubuntu since 25.10, differ from GNU's."""

import pytest

from ..program import Program
from ..waiting import until
from . import image

DEBIAN = ("testing",)
IMAGES = {"testing": image.NODE_TESTING}
pytestmark = pytest.mark.repeat


@pytest.fixture
def program(lab, tmp_path):
    with Program(tmp_path) as program:
        inventory = program.inventory(lab.inventory.read_text() + "    gridtui_slots: 2\n")
        program.env["GRIDTUI_INVENTORY"] = str(inventory)
        yield program


@pytest.mark.parametrize("node", ["node1", "node2"])
def test_output_arrives_at_once_and_completely(lab, program, tmp_path, node):
    """The Rust dd holds output back, cuts the log off if it reads nothing, and speaks the language of LANG.

    With the default limit of output, one dd of GNU copies 240 writes. node2 has a `gnudd`, like Ubuntu.
    """
    lab.run(node, ["sh", "-c", "echo LANG=fr_FR.UTF-8 >>/etc/environment"])
    if node == "node2":
        lab.run(node, ["sh", "-c", "printf '#!/bin/sh\\nexec busybox dd \"$@\"' >/bin/gnudd; chmod 755 /bin/gnudd"])
    (tmp_path / "project").mkdir()
    command = "echo $LANG; until [ -e /tmp/go ]; do sleep 0.1; done; for n in $(seq 300); do echo $n; sleep 0.02; done"
    running = program.start("run", "--raw", "-w", node, "--", command, cwd=tmp_path / "project")
    until(lambda: b"fr_FR" in running.so_far(), "the output is held back", timeout=100)
    lab.run(node, ["touch", "/tmp/go"])
    done = running.wait()
    assert (done.status, done.stdout.split()[1:]) == (0, list(map(str, range(1, 301))))
