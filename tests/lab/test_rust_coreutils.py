"""Where the Rust coreutils of Debian testing, and of Ubuntu since 25.10, differ from GNU's."""

import pytest

from ..program import Program
from . import image

DEBIAN = ("testing",)
IMAGES = {"testing": image.NODE_TESTING}
pytestmark = pytest.mark.repeat


def test_a_log_survives_a_dd_that_reads_nothing(lab, tmp_path):
    """The log survives a dd that finds the end of the output.

    With the default limit of output, one dd copies 240 writes. The next finds the end, and would truncate the log.
    """
    with Program(tmp_path) as program:
        job = "-i", program.inventory(lab.inventory.read_text() + "    gridtui_slots: 2\n"), "job"
        command = "for line in $(seq 240); do echo $line; sleep 0.05; done"
        assert program.run(*job, "submit", "--wait", "-w", "node1", "--", command, timeout=200).status == 0
        assert program.run(*job, "logs", "1").stdout.split() == list(map(str, range(1, 241)))
