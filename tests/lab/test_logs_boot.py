"""The previous boot of a node with its own kernel, after a power cut."""

from __future__ import annotations

from pathlib import Path

import pytest

from . import kernel
from .lab import Lab


@pytest.mark.timeout(240)
def test_each_boot_has_its_own_lines(kernel_lab: Lab, tmp_path: Path) -> None:
    kernel_lab.ssh("node1", "logger -p alert before; journalctl --sync; sync")
    kernel_lab.stop("node1")
    kernel_lab.start("node1")
    kernel_lab.ssh("node1", "logger -p alert after; journalctl --sync")
    with kernel.open_program(kernel_lab, tmp_path) as program:
        for boot, text in ("0", "after"), ("-1", "before"):
            lines = program.run("logs", "--boot", boot, "-p", "alert", "--json").json["lines"]
            assert [line["text"] for line in lines] == [text]
        done = program.run("logs", "--boot", "-2")
        assert done.status == 1
        assert "node1: cannot read boot -2: the journal does not go back that far" in done.stderr
